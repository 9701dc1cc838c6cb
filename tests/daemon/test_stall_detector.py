"""An event loop stall is logged while it lasts, with the loop's stack. These tests use real threads."""

import asyncio
import logging
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from kit.fakes.clock import FakeClock
from tierd.base.clock import SystemClock
from tierd.daemon.run import EventLoopStallDetector

TIMEOUT_S = 60
STALLED, RESUMED, NOT_SCHEDULED = (
    "event loop stalled: no requests are being served",
    "event loop resumed",
    "the process was not scheduled on a CPU",
)


class LogEvents(logging.Handler):
    """Sets an event for each expected log message."""

    def __init__(self) -> None:
        super().__init__()
        self.events = {message: threading.Event() for message in (STALLED, RESUMED, NOT_SCHEDULED)}
        self.records: dict[str, dict[str, object]] = {}

    def emit(self, record: logging.LogRecord) -> None:
        self.records.setdefault(record.getMessage(), vars(record))
        self.events[record.getMessage()].set()


@pytest.fixture
def logged() -> Iterator[LogEvents]:
    handler, logger = LogEvents(), logging.getLogger("tierd.daemon.run")
    logger.addHandler(handler)
    yield handler
    logger.removeHandler(handler)


def block_until_logged(logged: LogEvents) -> None:
    assert logged.events[STALLED].wait(TIMEOUT_S)


def test_stall_is_logged_with_the_stack_of_the_loop(logged: LogEvents) -> None:
    async def scenario() -> None:
        detector = EventLoopStallDetector(SystemClock(), interval_s=0.01, threshold_ms=200)
        detector.start()
        block_until_logged(logged)
        assert await asyncio.to_thread(logged.events[RESUMED].wait, TIMEOUT_S)
        detector.stop()

    asyncio.run(scenario())
    stalled, resumed = logged.records[STALLED], logged.records[RESUMED]
    assert stalled["for_ms"] >= 200  # type: ignore[operator]
    assert f"block_until_logged ({Path(__file__).name}:" in str(stalled["at"])
    assert resumed["stood_ms"] >= stalled["for_ms"]  # type: ignore[operator]


def test_unscheduled_process_is_not_reported_as_a_loop_stall(logged: LogEvents) -> None:
    clock = FakeClock()

    async def scenario() -> None:
        detector = EventLoopStallDetector(clock, interval_s=0.01)
        detector.start()
        while not await asyncio.to_thread(logged.events[NOT_SCHEDULED].wait, 0.05):
            clock.advance(60_000)  # repeated, because the jump must fall between two checks
        detector.stop()

    asyncio.run(scenario())
    assert NOT_SCHEDULED in logged.records
