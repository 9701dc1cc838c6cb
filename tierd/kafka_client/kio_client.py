"""Sends kio's messages over the connections of a `BatchClient`. Importing it loads kafka-python, which is slow."""

import asyncio
import io
import struct
from collections.abc import Mapping
from typing import Any, Final

from kio.index import load_request_schema, load_response_schema
from kio.schema.index import api_key_map
from kio.serial import entity_writer

from tierd.kafka_client.batch_client import BatchClient
from tierd.kafka_client.broker_connection import Response
from tierd.kafka_client.source_cluster import ClusterMetadata, RequestFailed
from tierd.wire.primitives import I32, string
from tierd.wire.schema_decoder import DecodeCursor, field_specs, get_reader

_MAX_ELEMENTS: Final = 1_000_000
_CONNECT_ATTEMPTS: Final = 2


class KioClient(BatchClient):
    """Methods raise RequestFailed. After `disconnect`, it can be used on another event loop."""

    def __init__(self, properties: Mapping[str, str], timeout_s: float) -> None:
        super().__init__(properties)
        self._timeout_s = timeout_s

    @property
    def broker_ids(self) -> list[int]:
        return sorted(self._metadata.brokers)

    async def connect(self) -> ClusterMetadata:
        """Find a broker that responds, and learn the addresses of the others."""
        for _ in self._metadata_servers[:_CONNECT_ATTEMPTS]:
            try:
                async with asyncio.timeout(self._timeout_s):
                    return await self.fetch_metadata([])
            except TimeoutError:
                self._metadata_servers.append(self._metadata_servers.pop(0))
        raise RequestFailed(f"no broker responded within {self._timeout_s:g} s")

    def disconnect(self) -> None:
        while self._connections:
            self._connections.popitem()[1].close()

    async def send(self, api: tuple[int, range], broker_id: int | None = None, **fields: object) -> Any:
        """Send a request to one broker or to any, and return kio's response.

        *api* is the key and the usable versions. *fields* has every field of these, with mappings for nested messages.
        """
        connection = self._connection(*self._last_server) if broker_id is None else self._broker(broker_id)
        request = _Request(*api, fields)
        try:
            async with asyncio.timeout(self._timeout_s):
                return await connection.send(request, request.decode_response)
        except TimeoutError:
            reason = f"no response to {request.name} within {self._timeout_s:g} s"
            raise RequestFailed(connection.format_error(reason)) from None


class _Request:
    """Stands in for kafka-python's request, its header and its response class. That library lacks the share APIs."""

    _min_version = _max_version = None

    def __init__(self, api_key: int, versions: range, fields: Mapping[str, object]) -> None:
        self.API_KEY = self.request_api_key = api_key
        self.API_VERSION: Any = None
        self.name = api_key_map[api_key].title().replace("_", "")
        self.min_version, self.max_version = versions[0], versions[-1]
        self.header = self
        self._fields = fields
        self._header_bytes = b""

    @property
    def request_api_version(self) -> int:
        return int(self.API_VERSION)

    def expect_response(self) -> bool:
        return True

    def get_response_class(self) -> "_Request":
        return self

    def flexible_version_q(self, version: int) -> bool:
        return load_request_schema(self.API_KEY, version).__flexible__

    def with_header(self, correlation_id: int, client_id: str) -> None:
        numbers = struct.pack(">hhi", self.API_KEY, self.API_VERSION, correlation_id)
        no_tags = b"\0" if self.flexible_version_q(self.API_VERSION) else b""
        self._header_bytes = numbers + string(client_id) + no_tags

    def encode(self, **_: Any) -> bytes:
        entity = load_request_schema(self.API_KEY, self.API_VERSION)
        frame = io.BytesIO()
        frame.write(self._header_bytes)
        entity_writer(entity)(frame, _build(entity, self._fields))
        return I32.pack(frame.tell()) + frame.getvalue()

    def decode_response(self, response: Response) -> Any:
        cursor = DecodeCursor(response.body, 0)
        cursor.elements = _MAX_ELEMENTS
        return get_reader(load_response_schema(self.API_KEY, response.version))(cursor)


def _build(entity: type[Any], fields: Mapping[str, Any]) -> Any:
    values = {}
    for spec in field_specs(entity):
        value = fields[spec.name]
        if spec.entity is not None and value is not None:
            value = tuple(_build(spec.entity, element) for element in value)
        values[spec.name] = value
    return entity(**values)
