"""Writes the fixture `selections`: the progress of exports and replays with --where, --latest-per-key and schemas."""

import io
import json

import confluent_kafka
import fastavro

from compat.installation import (
    EXPORT_DECODED,
    EXPORT_STATE,
    EXPORT_WHERE,
    REPLAY_DECODED,
    REPLAY_SHARED,
    REPLAY_STATE,
    REPLAY_WHERE,
)
from compat.writers.configuration import OWN, install
from compat.writers.workload import Workload
from kit.clients import transactions

_FIELDS = [{"name": "round", "type": "int"}, {"name": "key", "type": "string"}]
_SCHEMAS = {"key": {"type": "string"}, "value": {"type": "record", "name": "Value", "fields": _FIELDS}}


def _encode_avro(field, datum):
    encoded = io.BytesIO()
    fastavro.schemaless_writer(encoded, _SCHEMAS[field], datum)
    return encoded.getvalue()


def _archive_round(installation, address, number):
    """Archive a JSON value for each of three keys, and one value for which no expression can be evaluated.

    The topic `avro` gets the first three in Avro. Return the records of `keyed`, and the Avro values in hex by key.
    """
    records = [[key, json.dumps({"round": number, "key": key})] for key in ("a", "b", "c")]
    avro = {key: _encode_avro("value", json.loads(value)) for key, value in records}
    records.append([f"text-{number}", "not JSON"])
    producer = confluent_kafka.Producer({"bootstrap.servers": address, "enable.idempotence": True})
    for key, value in records:
        producer.produce("keyed", value, key)
    for key, value in avro.items():
        producer.produce("avro", value, _encode_avro("key", key))
    assert producer.flush(60) == 0
    producer.close()
    installation.json("copy", "--wait", "--roll")
    return records, {key: value.hex() for key, value in avro.items()}


def write_selections(name, checkout):
    """The commands have seen two of three rounds. Only the replay that shares its target has continued."""
    installation = install(name, checkout, OWN)
    for field, schema in _SCHEMAS.items():
        (installation.root / f"{field}.avsc").write_text(json.dumps(schema))
    with installation.serve() as daemon:
        for topic in ("keyed", "avro", "_schemas"):
            Workload(daemon.address).create(topic, {})
        rounds = [_archive_round(installation, daemon.address, number) for number in range(2)]
        for command in (EXPORT_WHERE, REPLAY_WHERE, REPLAY_STATE, EXPORT_STATE, EXPORT_DECODED, REPLAY_DECODED):
            installation.run_checked(command, daemon.address, code=int(command in (EXPORT_WHERE, REPLAY_WHERE)))
        installation.run_checked(REPLAY_SHARED, daemon.address)
        transactions.write(transactions.producer(daemon.address, "other"), "shared", [b"other"], commit=True)
        rounds.append(_archive_round(installation, daemon.address, 2))
        installation.run_checked(REPLAY_SHARED, daemon.address)
    return {"rounds": [records for records, _ in rounds], "avro_rounds": [avro for _, avro in rounds]}
