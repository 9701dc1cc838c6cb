"""A proxy that makes one plaintext Kafka broker imitate another service, by changing its API versions and responses."""

import io
import socket
import struct
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any

from kio.index import load_request_schema, load_response_schema
from kio.serial import entity_reader, entity_writer

PRODUCE, FETCH, LIST_OFFSETS, METADATA, FIND_COORDINATOR, API_VERSIONS = 0, 1, 2, 3, 10, 18
CREATE_TOPICS, DESCRIBE_CLUSTER = 19, 60

Versions = Mapping[int, tuple[int, int] | None]
"""By API key, the lowest and highest version, or None if the API is absent. Other APIs are the broker's."""


class KafkaProxy:
    """Advertises itself as the broker. The hooks get and return kio's messages, and can be changed at any time.

    It forwards one request of a connection at a time, so it does not support `acks=0`.
    """

    def __init__(self, address: str, versions: Versions) -> None:
        self.versions = versions
        """A request of another version closes its connection. Call `disconnect` after a change."""
        self.responders: dict[int, Callable[[Any], Any]] = {}
        """By API key, a function of the request that returns a response, or None to forward the request."""
        self.request_rewriters: dict[int, Callable[[Any], Any]] = {}
        """By API key, a function that returns the request to forward."""
        self.rewriters: dict[int, Callable[[Any, Any], Any]] = {}
        """By API key, a function of the client's request and the broker's response that returns the response."""
        self.requests: Counter[tuple[int, int]] = Counter()
        """By API key and version."""
        host, _, port = address.rpartition(":")
        self._broker = host, int(port)
        self._clients: set[socket.socket] = set()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self.address = f"127.0.0.1:{self.port}"
        threading.Thread(target=self._accept, daemon=True).start()

    def disconnect(self) -> None:
        """Close the current connections."""
        for client in list(self._clients):
            with suppress(OSError):
                client.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self.disconnect()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                self._clients.add(client)
                threading.Thread(target=self._serve, args=(client,), daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        with suppress(OSError), client, socket.create_connection(self._broker) as broker:
            while True:
                _send_frame(client, self._respond(_receive_frame(client), broker))
        self._clients.discard(client)

    def _respond(self, frame: bytes, broker: socket.socket) -> bytes:
        key, version, correlation_id = struct.unpack_from(">hhi", frame)
        self.requests[key, version] += 1
        allowed = self.versions.get(key, (version, version))
        if key == API_VERSIONS and version > allowed[1]:
            return struct.pack(">ihihhh", correlation_id, 35, 1, API_VERSIONS, *allowed)  # UNSUPPORTED_VERSION
        if key != API_VERSIONS and not (allowed and allowed[0] <= version <= allowed[1]):
            raise ConnectionError(f"version {version} of API {key} was not advertised")
        hooked = {*self.responders, *self.request_rewriters, *self.rewriters}
        if key not in {API_VERSIONS, METADATA, FIND_COORDINATOR, DESCRIBE_CLUSTER, *hooked}:
            _send_frame(broker, frame)
            return _receive_frame(broker)
        header, request = _decode(load_request_schema(key, version), frame)
        response = self.responders.get(key, lambda _: None)(request) or self._forward(header, request, broker)
        return _encode(response.__header_schema__(correlation_id=correlation_id), response)

    def _forward(self, header: Any, request: Any, broker: socket.socket) -> Any:
        key, version = header.request_api_key, header.request_api_version
        _send_frame(broker, _encode(header, self.request_rewriters.get(key, lambda same: same)(request)))
        _, response = _decode(load_response_schema(key, version), _receive_frame(broker))
        response = self._limit_versions(response) if key == API_VERSIONS else self._advertise(response)
        return self.rewriters.get(key, lambda _, same: same)(request, response)

    def _limit_versions(self, response: Any) -> Any:
        apis = []
        for api in response.api_keys:
            if allowed := self.versions.get(api.api_key, (api.min_version, api.max_version)):
                lowest, highest = max(api.min_version, allowed[0]), min(api.max_version, allowed[1])
                apis.append(replace(api, min_version=lowest, max_version=highest))
        return replace(response, api_keys=tuple(api for api in apis if api.min_version <= api.max_version))

    def _advertise(self, message: Any) -> Any:
        for name in ("brokers", "coordinators"):
            if hasattr(message, name):
                return replace(message, **{name: tuple(map(self._advertise, getattr(message, name)))})
        return replace(message, host="127.0.0.1", port=self.port) if hasattr(message, "port") else message


def _decode(schema: Any, frame: bytes) -> tuple[Any, Any]:
    header, size_bytes = entity_reader(schema.__header_schema__)(frame, 0)
    return header, entity_reader(schema)(frame, size_bytes)[0]


def _encode(*parts: Any) -> bytes:
    buffer = io.BytesIO()
    for part in parts:
        entity_writer(type(part))(buffer, part)
    return buffer.getvalue()


def _receive_frame(connection: socket.socket) -> bytes:
    return _receive(connection, int.from_bytes(_receive(connection, 4)))


def _receive(connection: socket.socket, size_bytes: int) -> bytes:
    data = b""
    while len(data) < size_bytes:
        if not (more := connection.recv(size_bytes - len(data), socket.MSG_WAITALL)):
            raise ConnectionError("the connection is closed")
        data += more
    return data


def _send_frame(connection: socket.socket, frame: bytes) -> None:
    connection.sendall(len(frame).to_bytes(4) + frame)


@contextmanager
def kafka_proxy_to(address: str, versions: Versions | None = None) -> Iterator[KafkaProxy]:
    proxy = KafkaProxy(address, versions or {})
    try:
        yield proxy
    finally:
        proxy.close()
