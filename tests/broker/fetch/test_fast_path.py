"""The Fetch fast path either responds like the normal path or declines."""

import asyncio
import random
import struct
import uuid
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from broker.client import Client, batch, request_frame
from broker.file_tier import FileTier
from broker.running import RunningBroker, running
from tierd.base.session import NO_SESSION
from tierd.protocol.primitives import parse_request_header
from tierd.storage.view import LogSlice

SMALL = {"internal_segment_bytes": "6000", "index_interval_bytes": "300"}
MAX_BYTES_VALUES = (0, 1, 60, 300, 700, 2000, 5900, 1 << 20, 2**31 - 1)


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningBroker]:
    """Topic `t`, whose oldest segments are only remote, and topic `u`, which is local. Batch sizes vary."""
    root: Path = tmp_path_factory.mktemp("again")
    rng = random.Random(1)
    with running(root, FileTier(root / "held")) as started:
        with Client(started.address) as client:
            for topic in ("t", "u"):
                client.create(topic, **SMALL)
                for _ in range(120):
                    assert client.produce(topic, batch(rng.randint(1, 40))).error_code == 0
        started.copy_and_evict("t", started.log("t").closed()[3].base)
        yield started


def frame_of(offset: int, **fields: Any) -> memoryview:
    row = {
        "partition": fields.pop("partition", 0),
        "fetch_offset": offset,
        "partition_max_bytes": fields.pop("partition_max_bytes", 1 << 20),
        "current_leader_epoch": fields.pop("epoch", -1),
    }
    random_request = {"max_wait": 0, "min_bytes": 1, "max_bytes": 1 << 20, "rack_id": "", **fields}
    number, version = random_request.pop("number", 7), random_request.pop("version", 12)
    random_request |= {"replica_id": -1} if version < 15 else {}
    topic = (
        {"topic": random_request.pop("topic", "t")} if version < 13 else {"topic_id": random_request.pop("topic_id")}
    )
    topics = [{**topic, "partitions": [row]}]
    return memoryview(
        bytearray(request_frame(1, version, number, topics=topics, forgotten_topics_data=(), **random_request)[4:])
    )


def normal_path(broker: RunningBroker, frame: memoryview, connection: Any) -> Any:
    header, position = parse_request_header(frame)
    return broker.broker.components.fetch(header, frame, position, connection)


def contents(reply: Any) -> Any:
    """Return the bytes and spans of a response and release it. Return None if the response is still pending."""
    if asyncio.iscoroutine(reply):
        reply.close()
        return None
    if reply is None or isinstance(reply, bytes):
        return reply
    parts = [[*part.spans, part.aborted] if isinstance(part, LogSlice) else part for part in reply]
    for part in reply:
        if isinstance(part, LogSlice):
            part.release()
    return parts


def random_request(rng: random.Random, broker: RunningBroker) -> dict[str, Any]:
    topic, version = rng.choice("tu"), rng.choice([12, 13, 14, 15, 17, 18])
    known = broker.partitions.topic(topic)
    assert known is not None
    return {
        "version": version,
        **({"topic": topic} if version < 13 else {"topic_id": uuid.UUID(bytes=known.id.raw)}),
        "partition": rng.choice([0, 0, 0, 0, 1]),
        "partition_max_bytes": rng.choice(MAX_BYTES_VALUES),
        "max_bytes": rng.choice(MAX_BYTES_VALUES),
        "min_bytes": rng.choice([0, 1, 1, 1, 500, 1 << 20]),
        "max_wait": rng.choice([0, 100]),
        "isolation_level": rng.choice([0, 1]),
        "epoch": rng.choice([-1, -1, 0, 1, 5]),
    }


@pytest.mark.parametrize("seed", range(4))
def test_fast_and_normal_path_agree(served: RunningBroker, seed: int) -> None:
    rng = random.Random(seed)

    def compare() -> int:
        fast_hits = 0
        for _ in range(15):
            end = served.log("t").log_end
            kind, connection = random_request(rng, served), SimpleNamespace(fetch_fast_path=None, session=NO_SESSION)
            contents(normal_path(served, frame_of(0, **kind), connection))
            for number in range(20):
                frame = frame_of(rng.choice([-1, 0, end - 1, end, end + 1, rng.randrange(end)]), **kind, number=number)
                fast = (
                    None
                    if connection.fetch_fast_path is None
                    else contents(connection.fetch_fast_path.answer(frame, NO_SESSION))
                )
                if fast is not None:
                    fast_hits += 1
                    assert fast == contents(
                        normal_path(served, frame, SimpleNamespace(fetch_fast_path=None, session=NO_SESSION))
                    )
        return fast_hits

    assert served.call(compare) > 0


def test_different_request_takes_the_normal_path(served: RunningBroker) -> None:
    def declined() -> list[bool]:
        connection = SimpleNamespace(fetch_fast_path=None, session=NO_SESSION)
        first = frame_of(0, topic="u")
        contents(normal_path(served, first, connection))
        others = [
            frame_of(0),
            frame_of(0, topic="u", partition_max_bytes=5),
            frame_of(0, topic="u", min_bytes=3),
            frame_of(0, topic="u", isolation_level=1),
            frame_of(0, topic="u", rack_id="x"),
            frame_of(0, topic="u", session_id=9, session_epoch=1),
            frame_of(0, topic="longer"),
            first[:-1],
            first[:40],
        ]
        assert contents(connection.fetch_fast_path.answer(first, NO_SESSION)) is not None
        return [connection.fetch_fast_path.answer(other, NO_SESSION) is None for other in others]

    assert all(served.call(declined))


def test_mutated_requests_agree_or_are_declined(served: RunningBroker) -> None:
    def compare() -> int:
        rng, fast_hits = random.Random(5), 0
        connection = SimpleNamespace(fetch_fast_path=None, session=NO_SESSION)
        original = frame_of(3, topic="u")
        contents(normal_path(served, original, connection))
        for _ in range(2_000):
            mutated = memoryview(bytearray(original))
            for _ in range(rng.randint(1, 2)):
                mutated[rng.randrange(len(mutated))] = rng.choice([0, 0x7F, 0x80, 0xFF, rng.randrange(256)])
            fast = contents(connection.fetch_fast_path.answer(mutated, NO_SESSION))
            if fast is not None:
                fast_hits += 1
                assert fast == contents(
                    normal_path(served, mutated, SimpleNamespace(fetch_fast_path=None, session=NO_SESSION))
                )
        return fast_hits

    assert served.call(compare) > 0


def test_deleted_topic_is_not_served_by_the_fast_path(tmp_path: Path) -> None:
    with running(tmp_path) as broker, Client(broker.address) as client:
        for records in (1, 5):
            client.create("v")
            client.produce("v", batch(records))
            for _ in range(3):
                assert client.fetch("v", 0).high_watermark == records
            client.call(20, 6, topics=[{"name": "v", "topic_id": None}], timeout=5000)
            assert client.fetch("v", 0).error_code == 3


def test_fast_path_uses_each_requests_offset_and_correlation_id(served: RunningBroker) -> None:
    with Client(served.address) as client:
        for offset in (0, 5, 3, 70, 3):
            got = client.fetch("u", offset, partition_max_bytes=1)
            first, delta = struct.unpack_from(">q", got.records)[0], struct.unpack_from(">i", got.records, 23)[0]
            assert first <= offset <= first + delta
