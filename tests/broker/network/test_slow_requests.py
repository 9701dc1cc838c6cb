"""Slow requests are logged with the place where they wait, except for those that wait by design."""

import logging
from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.client import Client, batch
from broker.running import RunningBroker, settings
from kit.fakes.blocking_disk import BlockingDisk
from kit.fakes.clock import FakeClock
from kit.harnesses.daemon_ops import until
from tierd.broker.network.server import SLOW_REQUEST_S, PendingRequest, SlowRequestLog, describe_await_chain
from tierd.protocol.codes import ApiKey, ErrorCode

MESSAGE = "requests are slow to complete"


def logged_lines(caplog: pytest.LogCaptureFixture) -> list[tuple[str, int, int]]:
    """Return the API, request count and seconds of each log line."""
    records = [vars(record) for record in caplog.records if record.getMessage() == MESSAGE]
    return [(record["api"], record["requests"], record["longest_s"]) for record in records]


@pytest.fixture
def disk() -> BlockingDisk:
    return BlockingDisk("commit", open_files=True)


@pytest.fixture
def broker(tmp_path: Path, disk: BlockingDisk) -> Iterator[RunningBroker]:
    started = RunningBroker(settings(tmp_path), None, FakeClock())
    started.disk = disk
    started.start()
    yield started
    disk.gate.set()
    started.stop()


def sweep(broker: RunningBroker, *, after_s: float) -> None:
    assert isinstance(broker.clock, FakeClock)
    broker.clock.advance(round(after_s * 1000))
    broker.call(broker.broker.server._sweep)


def test_produce_blocked_on_the_disk_is_logged_at_doubling_intervals(
    broker: RunningBroker, disk: BlockingDisk, caplog: pytest.LogCaptureFixture
) -> None:
    with Client(broker.address) as first, Client(broker.address) as second, Client(broker.address) as reader:
        first.create("t")
        reader.send_fetch([("t", 0, 0, 1 << 20)], max_wait=3_600_000)
        disk.blocked.clear()
        disk.gate.clear()
        for client in (first, second):
            rows = [{"name": "t", "partition_data": [{"index": 0, "records": batch()}]}]
            client.send(0, 9, transactional_id=None, acks=-1, timeout=5000, topic_data=rows)
        assert disk.blocked.wait(60)
        connections = broker.broker.server._connections
        until("all requests wait", lambda: broker.call(lambda: sum(one.waiting for one in connections)) == 3)
        sweep(broker, after_s=0)
        sweep(broker, after_s=SLOW_REQUEST_S - 1)
        assert logged_lines(caplog) == []
        sweep(broker, after_s=1)
        sweep(broker, after_s=1)
        assert logged_lines(caplog) == [("PRODUCE", 2, 10)]
        assert "ProduceContext.respond_when_done" in vars(caplog.records[-1])["at"]
        sweep(broker, after_s=SLOW_REQUEST_S)
        assert logged_lines(caplog)[1:] == [("PRODUCE", 2, 21)]
        disk.gate.set()
        assert first.receive(0, 9).responses[0].partition_responses[0].error_code == ErrorCode.NONE
        assert second.receive(0, 9).responses[0].partition_responses[0].error_code == ErrorCode.NONE


def test_waits_at_different_places_are_logged_separately(caplog: pytest.LogCaptureFixture) -> None:
    async def innermost() -> None:
        """Never started."""

    async def outer() -> None:
        await innermost()

    caplog.set_level(logging.WARNING)
    first, second = outer(), innermost()
    slow_log = SlowRequestLog()
    for _ in range(2):
        slow_log.report(
            [
                PendingRequest(ApiKey.END_TXN, SLOW_REQUEST_S, first),
                PendingRequest(ApiKey.END_TXN, SLOW_REQUEST_S, second),
                PendingRequest(None, 99, second),
            ]
        )
    assert logged_lines(caplog) == [("END_TXN", 1, 10), ("END_TXN", 1, 10), ("?", 1, 99)]
    slow_log.report([])
    slow_log.report(
        [PendingRequest(ApiKey.END_TXN, SLOW_REQUEST_S, first), PendingRequest(ApiKey.JOIN_GROUP, 300, first)]
    )
    assert logged_lines(caplog)[3:] == [("END_TXN", 1, 10)]
    assert describe_await_chain(first).endswith("outer")
    first.close()
    second.close()
