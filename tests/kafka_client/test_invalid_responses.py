"""The batch client against a broker that breaks the protocol. Each request must fail, in bounded time and memory."""

import asyncio
import struct
from contextlib import closing, suppress

import pytest

from tierd.kafka_client import broker_connection
from tierd.kafka_client.batch_client import BatchClient
from tierd.kafka_client.source_cluster import RequestFailed
from tierd.protocol.codes import ApiKey

SCRAM = {
    "security.protocol": "SASL_PLAINTEXT",
    "sasl.mechanism": "SCRAM-SHA-256",
    "sasl.username": "user",
    "sasl.password": "password",
}


def string(raw):
    return struct.pack(">h", -1) if raw is None else struct.pack(">h", len(raw)) + raw


def api_versions(metadata_version):
    """Version 3 or later."""
    versions = {ApiKey.METADATA: metadata_version, ApiKey.SASL_HANDSHAKE: 1, ApiKey.SASL_AUTHENTICATE: 1}
    versions |= {ApiKey.FETCH: 10, ApiKey.LIST_OFFSETS: 4}
    return b"\0\0\6" + b"".join(struct.pack(">hhhb", key, 0, last, 0) for key, last in versions.items()) + bytes(5)


def metadata(host=b"127.0.0.1", port=1, topic=b"t", throttle_ms=0):
    """Version 7."""
    brokers = struct.pack(">ii", 1, 1) + string(host) + struct.pack(">i", port) + string(None)
    topics = struct.pack(">ih", 1, 0) + string(topic) + bytes(5)
    return struct.pack(">i", throttle_ms) + brokers + string(b"id") + bytes(4) + topics


def fetch_metadata(bodies, properties=(), metadata_version=7):
    """*bodies* has the response to each API key: its body, a coroutine function that writes it, or a list of them."""
    bodies = {ApiKey.API_VERSIONS: api_versions(metadata_version), **bodies}

    async def respond(reader, writer):
        with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionError):
            while request := await reader.readexactly(int.from_bytes(await reader.readexactly(4))):
                if isinstance(body := bodies[int.from_bytes(request[:2])], list):
                    body = body.pop(0)
                if callable(body):
                    await body(writer)
                else:
                    writer.write(struct.pack(">i", 4 + len(body)) + request[4:8] + body)

    async def run():
        async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
            address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
            with closing(BatchClient({"bootstrap.servers": address, **dict(properties)})) as client:
                await asyncio.wait_for(client.fetch_metadata(), 30)
                return await asyncio.wait_for(client.fetch_metadata(), 30)

    return asyncio.run(run())


@pytest.mark.parametrize("fault", [{"host": None}, {"port": 70_000}, {"topic": None}])
def test_invalid_metadata(fault):
    with pytest.raises(RequestFailed, match="invalid response to MetadataRequest"):
        fetch_metadata({ApiKey.METADATA: metadata(**fault)})


def test_endless_varint():
    with pytest.raises(RequestFailed, match="varint longer than five bytes"):
        fetch_metadata({ApiKey.METADATA: bytes(5) + b"\xff" * 10_000}, metadata_version=9)


def test_array_that_is_longer_than_the_response():
    with pytest.raises(RequestFailed, match="array of 2147483647 elements"):
        fetch_metadata({ApiKey.METADATA: struct.pack(">ii", 0, 2**31 - 1)})


def test_api_versions_that_are_malformed_in_every_version():
    with pytest.raises(RequestFailed, match="not in the Kafka protocol"):
        fetch_metadata({ApiKey.API_VERSIONS: b"\0"})


def test_only_a_fetch_response_may_be_as_large_as_a_batch():
    async def announce(writer):
        writer.write(struct.pack(">i", 100 << 20))
        writer.close()

    with pytest.raises(RequestFailed, match="a response of 104857600 bytes"):
        fetch_metadata({ApiKey.METADATA: announce})


def test_response_that_arrives_byte_by_byte_times_out(monkeypatch):
    async def trickle(writer):
        writer.write(struct.pack(">i", 1 << 20))
        while True:
            writer.write(b"\0")
            await writer.drain()
            await asyncio.sleep(0.002)

    monkeypatch.setattr(broker_connection, "_TIMEOUT_S", 0.2)
    with pytest.raises(RequestFailed, match="no complete response to MetadataRequest"):
        fetch_metadata({ApiKey.METADATA: trickle})


def test_throttle_time_is_limited(monkeypatch):
    monkeypatch.setattr(broker_connection, "_MAX_THROTTLE_MS", 1)
    assert list(fetch_metadata({ApiKey.METADATA: metadata(throttle_ms=2**31 - 1)}).topics) == ["t"]


def test_invalid_scram_challenge():
    bodies = {
        ApiKey.SASL_HANDSHAKE: struct.pack(">hi", 0, 1) + string(b"SCRAM-SHA-256"),
        ApiKey.SASL_AUTHENTICATE: b"\0\0" + string(None) + struct.pack(">i", 7) + b"e=other" + bytes(8),
    }
    with pytest.raises(RequestFailed, match="the SCRAM challenge is malformed"):
        fetch_metadata(bodies, SCRAM)


@pytest.mark.parametrize("has_worked", [False, True])
def test_closed_connection_casts_doubt_only_on_a_protocol_that_has_never_worked(has_worked):
    async def close(writer):
        writer.close()

    with pytest.raises(RequestFailed) as failure:
        fetch_metadata({ApiKey.METADATA: [metadata(), close] if has_worked else close})
    assert ("security.protocol" in str(failure.value)) != has_worked
