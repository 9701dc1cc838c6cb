"""A schema registry in memory with its `_schemas` topic, and records that confluent-kafka's serializers write."""

import io
import json
import warnings
from contextlib import contextmanager
from hashlib import md5
from urllib.parse import unquote, urlsplit
from uuid import UUID

from kit.builders.plugin_bucket import EPOCH, PartitionBuilder
from kit.fakes.scripted_http import scripted_server
from kit.harnesses.record_outputs import upload
from kit.harnesses.records import T0_MS
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record


class Registry:
    """`records` has the keys and values of its topic. `handle` is a handler for a ScriptedServer."""

    def __init__(self):
        self.schemas, self.records, self.url = [], [], None

    def register(self, subject, schema, kind="AVRO", references=(), **fields):
        """Return the new id. *references* are (name, subject, version), and *fields* replace those of the record."""
        number = len(self.schemas) + 1
        value = {
            "subject": subject,
            "version": 1 + sum(item["subject"] == subject for item in self.schemas),
            "id": number,
            "schema": schema if isinstance(schema, str) else json.dumps(schema),
            "deleted": False,
        }
        if kind != "AVRO":
            value["schemaType"] = kind
        if references:
            value["references"] = [dict(zip(("name", "subject", "version"), item, strict=True)) for item in references]
        value |= fields
        hashed = b"".join(f"{name}{target}".encode() + version.to_bytes(4) for name, target, version in references)
        guid = UUID(bytes=md5(value["schema"].encode() + hashed, usedforsecurity=False).digest())
        self.schemas.append(value | {"guid": str(guid)})  # only the REST API has it
        self.write({"keytype": "SCHEMA", "subject": subject, "version": value["version"], "magic": 1}, value)
        return value["id"]

    def write(self, key, value):
        self.records.append((json.dumps(key).encode(), None if value is None else json.dumps(value).encode()))

    def handle(self, exchange):
        body = json.loads(exchange.read_body() or "{}")
        match [unquote(part) for part in urlsplit(exchange.target).path.strip("/").split("/")]:
            case ["subjects", subject, *rest] if exchange.method == "POST":
                found = self._select(subject=subject, schema=body["schema"])
                if not found and rest:
                    references = [(r["name"], r["subject"], r["version"]) for r in body.get("references") or ()]
                    self.register(subject, body["schema"], body.get("schemaType", "AVRO"), references)
                    found = self.schemas[-1:]
            case ["schemas", kind, name]:
                found = self._select(id=int(name)) if kind == "ids" else self._select(guid=name)
            case ["subjects", subject, "versions", version]:
                found = self._select(subject=subject, version=int(version))
            case ["subjects", subject, "versions"]:
                found = [[item["version"]] for item in self._select(subject=subject)]
            case _:
                found = []
        document = found[0] if found else {"error_code": 40403, "message": "not found"}
        exchange.respond(200 if found else 404, json.dumps(document).encode())

    def _select(self, **fields):
        return [item for item in self.schemas if fields.items() <= item.items()]


@contextmanager
def running_registry(tls=None):
    """Yield a Registry that listens on loopback. Its `server` is the ScriptedServer."""
    with scripted_server(tls) as server:
        registry = Registry()
        registry.server, registry.url, server.default = server, server.endpoint, registry.handle
        yield registry


def serialize(registry, topic, kind, schema, values, *, field="value", headers=None):
    """Return *values* as a serializer writes them. With the list *headers*, it appends the ids to that instead.

    *schema* is a dict or a confluent-kafka Schema, or for PROTOBUF the message class.
    """
    with warnings.catch_warnings(action="ignore"):
        from confluent_kafka import schema_registry
        from confluent_kafka.schema_registry import avro, json_schema, protobuf
        from confluent_kafka.serialization import SerializationContext

    conf = {} if headers is None else {"schema.id.serializer": schema_registry.header_schema_id_serializer}
    schema = json.dumps(schema) if isinstance(schema, dict | list) else schema
    with schema_registry.SchemaRegistryClient({"url": registry.url}) as client:
        if kind == "AVRO":
            serializer = avro.AvroSerializer(client, schema, conf=conf)
        else:
            build = json_schema.JSONSerializer if kind == "JSON" else protobuf.ProtobufSerializer
            serializer = build(schema, client, conf=conf)
        return [serializer(value, SerializationContext(topic, field, headers)) for value in values]


def frame(schema_id, payload):
    return b"\0" + schema_id.to_bytes(4) + payload


def record(name, /, **fields):
    """Return an Avro record schema."""
    return {"type": "record", "name": name, "fields": [{"name": key, "type": kind} for key, kind in fields.items()]}


def to_avro(schema, value):
    import fastavro

    fastavro.schemaless_writer(out := io.BytesIO(), schema, value)
    return out.getvalue()


def proto_field(number, content):
    """Return a Protobuf field with a length: a string, bytes or a message of less than 128 bytes."""
    return bytes([number << 3 | 2, len(content)]) + content


def upload_topic(folder, topic, records, *ranges, time_ms=T0_MS):
    """Add a topic with *records*, each (key, value) or (key, value, headers), to the directory bucket *folder*."""
    log = PartitionBuilder(topic)
    log.batches += [encode_batch([Record(n, time_ms, *fields)], leader_epoch=EPOCH) for n, fields in enumerate(records)]
    upload(folder, log, *(ranges or [(0, log.end)]))
    return log
