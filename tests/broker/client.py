"""A minimal blocking Kafka client, built on kio's request and response classes."""

import dataclasses
import select
import socket
from contextlib import suppress
from io import BytesIO
from typing import Any

from kio.index import load_request_schema, load_response_schema
from kio.serial import entity_reader, entity_writer

from tierd.protocol.generic_codec import FieldSpec, _convert_element, _zero_value, field_specs
from tierd.storage.format.batch import encode_batch, iter_batches
from tierd.storage.format.records import Record, iter_records

T0 = 1_700_000_000_000


class Client:
    """One blocking connection. Requests are built from plain values; responses are kio entities."""

    def __init__(self, address: tuple[str, int], host: str = "") -> None:
        """*host* is the local address to connect from."""
        self._sock = socket.create_connection(address, source_address=(host, 0))
        self._sock.settimeout(60)
        self._number = 0

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self._sock.close()

    def call(self, key: int, version: int, /, **fields: Any) -> Any:
        self.send(key, version, **fields)
        return self.receive(key, version)

    def send(self, key: int, version: int, /, **fields: Any) -> None:
        self._number += 1
        self._sock.sendall(request_frame(key, version, self._number, **fields))

    def send_raw(self, raw: bytes) -> None:
        self._sock.sendall(raw)

    def receive(self, key: int, version: int, *, is_pipelined: bool = False) -> Any:
        raw = self.frame()
        schema = load_response_schema(key, version)
        header, size = entity_reader(schema.__header_schema__)(raw, 0)
        assert is_pipelined or header.correlation_id == self._number
        entity, _ = entity_reader(schema)(raw, size)
        return entity

    def frame(self) -> bytes:
        return self._exactly(int.from_bytes(self._exactly(4), "big"))

    def has_response(self) -> bool:
        """Return whether a response has started to arrive."""
        poller = select.poll()  # select() handles only descriptors below 1024.
        poller.register(self._sock, select.POLLIN)
        return bool(poller.poll(0))

    def closed(self) -> bool:
        """Return whether the peer has closed the connection without sending more."""
        try:
            return self._sock.recv(1) == b""
        except ConnectionResetError:
            return True

    def read_until_closed(self) -> bytes:
        """Shut down the sending side, and read until the peer closes."""
        self._sock.shutdown(socket.SHUT_WR)
        received = b""
        with suppress(ConnectionResetError):
            while more := self._sock.recv(65536):
                received += more
        return received

    def _exactly(self, size: int) -> bytes:
        data = b""
        while len(data) < size:
            more = self._sock.recv(size - len(data))
            if not more:
                raise ConnectionError("closed")
            data += more
        return data

    # Common requests.

    def create(self, topic: str, partitions: int = 1, **config: str) -> Any:
        configs = [{"name": name.replace("_", "."), "value": value} for name, value in config.items()]
        request = {
            "name": topic,
            "num_partitions": partitions,
            "replication_factor": 1,
            "assignments": (),
            "configs": configs,
        }
        return self.call(19, 7, topics=[request], timeout=5000, validate_only=False).topics[0]

    def produce(self, topic: str, records: bytes | None, partition: int = 0, *, version: int = 9, **fields: Any) -> Any:
        data = [{"name": topic, "partition_data": [{"index": partition, "records": records}]}]
        request = {"transactional_id": None, "acks": -1, "timeout": 5000, "topic_data": data, **fields}
        return self.call(0, version, **request).responses[0].partition_responses[0]

    def fetch(self, topic: str, offset: int, partition: int = 0, *, version: int = 12, **fields: Any) -> Any:
        return self.fetch_many(
            [(topic, partition, offset, fields.pop("partition_max_bytes", 1 << 20))], version, **fields
        )[0]

    def fetch_many(self, wanted: list[tuple[str, int, int, int]], version: int = 12, **fields: Any) -> list[Any]:
        self.send_fetch(wanted, version, **fields)
        return self.fetched(version)

    def send_fetch(self, wanted: list[tuple[str, int, int, int]], version: int = 12, **fields: Any) -> None:
        topics = [
            {
                "topic": topic,
                "partitions": [
                    {
                        "partition": partition,
                        "fetch_offset": offset,
                        "partition_max_bytes": max_bytes,
                        "current_leader_epoch": -1,
                    }
                ],
            }
            for topic, partition, offset, max_bytes in wanted
        ]
        limits = {"max_wait": 0, "min_bytes": 1, "max_bytes": 1 << 26, "isolation_level": 0, **fields}
        self.send(1, version, replica_id=-1, topics=topics, **{"session_epoch": -1} | limits)

    def fetched(self, version: int = 12) -> list[Any]:
        return [partition for topic in self.receive(1, version).responses for partition in topic.partitions]

    def list_offsets(self, topic: str, timestamp: int, *, version: int = 8, **fields: Any) -> Any:
        request = [{"partition_index": 0, "timestamp": timestamp, "current_leader_epoch": -1}]
        topics = [{"name": topic, "partitions": request}]
        return self.call(2, version, replica_id=-1, topics=topics, **fields).topics[0].partitions[0]


def request_frame(key: int, version: int, number: int, /, **fields: Any) -> bytes:
    schema = load_request_schema(key, version)
    entity = build(schema, fields)
    header_schema = schema.__header_schema__
    header = build(
        header_schema,
        {"request_api_key": key, "request_api_version": version, "correlation_id": number, "client_id": "test"},
    )
    out = BytesIO()
    entity_writer(header_schema)(out, header)
    entity_writer(schema)(out, entity)
    raw = out.getvalue()
    return len(raw).to_bytes(4, "big") + raw


def build(schema: Any, fields: dict[str, Any]) -> Any:
    """Like `make_response`, but for requests. Fields that this version lacks are ignored."""
    values = {}
    for shape in field_specs(schema):
        if shape.name in fields:
            values[shape.name] = _filled(shape, fields[shape.name])
        else:
            values[shape.name] = _zero_value(shape) if shape.default is dataclasses.MISSING else shape.default
    return schema(**values)


def _filled(shape: FieldSpec, value: Any) -> Any:
    def convert(item: Any) -> Any:
        return (
            build(shape.entity, item)
            if shape.entity is not None and isinstance(item, dict)
            else _convert_element(shape, item)
        )

    return tuple(map(convert, value)) if shape.array and value is not None else convert(value)


def batch(count: int = 3, *, t0: int = T0, step: int = 1, size: int = 20, **fields: Any) -> bytes:
    records = [Record(n, t0 + n * step, b"k%d" % n, b"v" * size) for n in range(count)]
    return bytes(encode_batch(records, **fields))


def offsets_of(records: bytes | None) -> list[int]:
    """Return the offsets of all fetched records."""
    raw = memoryview(records or b"")
    return [
        record.offset
        for at, header in iter_batches(raw)
        for record in iter_records(raw[at : at + header.size_bytes], header)
    ]
