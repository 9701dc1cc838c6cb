"""Only producers to a disk that is low on space are throttled."""

import shutil
import time
from pathlib import Path

import pytest

from broker.client import Client, batch
from broker.running import running
from kit.fakes.clock import FakeClock
from tierd.broker.partitions import disk_throttle
from tierd.broker.partitions.data_dirs import DataDir, LowSpace
from tierd.broker.partitions.disk_throttle import MAX_DELAY_MS, MIN_DELAY_MS, DiskThrottle, throttle_delay_ms
from tierd.protocol.codes import ApiKey, ErrorCode
from tierd.storage.fs.disk_space import DiskSpace


@pytest.mark.parametrize(
    ("free_bytes", "expected"),
    [
        (1999, MIN_DELAY_MS),
        (1980, MIN_DELAY_MS),
        (1900, 100),
        (1500, 500),
        (1001, 999),
        (1000, MAX_DELAY_MS),
        (0, MAX_DELAY_MS),
    ],
)
def test_delay_grows_as_the_disk_fills(free_bytes: int, expected: int) -> None:
    assert throttle_delay_ms(free_bytes, 2000, 1000) == expected


def test_limit_equal_to_the_reserve_gives_the_maximum_delay() -> None:
    assert throttle_delay_ms(999, 1000, 1000) == MAX_DELAY_MS


class _Disk(DataDir):
    """A data directory with a configurable amount of free space."""

    free_bytes: int | None = 0
    free_inodes = 800

    def measure(self) -> DiskSpace | None:
        if self.free_bytes is None:
            return None
        return DiskSpace(total_bytes=10_000, free_bytes=self.free_bytes, total_inodes=800, free_inodes=self.free_inodes)


def _disk(name: str, free_bytes: int | None) -> _Disk:
    disk = _Disk(Path(name), None, None)
    disk.free_bytes = free_bytes
    return disk


def test_each_disk_is_polled_periodically_with_hysteresis(monkeypatch) -> None:
    monkeypatch.setattr(disk_throttle, "_BURST_BYTES", 0)
    clock, full, empty, offline = FakeClock(), _disk("/f", 1500), _disk("/e", 2000), _disk("/g", None)
    # The throttle only iterates over them.
    throttle = DiskThrottle((full, empty, offline), clock, 2000, 1000)  # type: ignore[arg-type]
    assert [throttle.delay_for(disk) for disk in (full, empty, offline)] == [500, 0, 0]
    assert throttle.throttled_dirs() == [full]
    full.free_bytes, empty.free_bytes = 2249, 1999
    assert [throttle.delay_for(disk) for disk in (full, empty)] == [500, 0]
    clock.advance(1000)
    assert [throttle.delay_for(disk) for disk in (full, empty)] == [MIN_DELAY_MS, MIN_DELAY_MS]
    full.free_bytes, empty.free_bytes = 2250, 1000
    clock.advance(1000)
    assert [throttle.delay_for(disk) for disk in (full, empty)] == [0, MAX_DELAY_MS]


def test_burst_cannot_reach_the_reserve_between_two_polls() -> None:
    disk = _disk("/f", 2000)
    throttle = DiskThrottle((disk,), FakeClock(), 2000, 1000)
    disk.free_bytes = 1500
    assert throttle.delay_for(disk) == 500


@pytest.mark.parametrize(("pending_bytes", "expected"), [(0, 0), (400, 0), (600, 200), (5000, 600)])
def test_default_limit_applies_only_if_uploads_do_not_keep_up(pending_bytes: int, expected: int) -> None:
    disk = _disk("/f", 1400)
    disk.low_space = LowSpace(disk.measure(), pending_bytes, 1)
    assert DiskThrottle((disk,), FakeClock(), 2000, 1000, is_default=True).delay_for(disk) == expected
    assert DiskThrottle((disk,), FakeClock(), 2000, 1000).delay_for(disk) == 600


@pytest.mark.parametrize(("pending_segments", "expected"), [(0, 0), (100, 500)])
def test_backlog_that_uses_up_the_inodes_is_throttled(pending_segments: int, expected: int) -> None:
    disk = _disk("/f", 9000)
    disk.free_inodes = 50
    disk.low_space = LowSpace(disk.measure(), 0, pending_segments)
    assert DiskThrottle((disk,), FakeClock(), 2000, 1000, is_default=True).delay_for(disk) == expected


@pytest.mark.parametrize("limit", [None, 0])
def test_throttle_is_disabled_without_a_limit(limit: int | None) -> None:
    throttle = DiskThrottle((_disk("/f", 0),), FakeClock(), limit, 0)  # type: ignore[arg-type]
    assert (throttle.enabled, throttle.throttled_dirs()) == (False, [])


def _produce(client: Client) -> int:
    """Produce one batch and return the throttle time in ms."""
    fields = {"transactional_id": None, "acks": -1, "timeout": 5000}
    data = [{"name": "t", "partition_data": [{"index": 0, "records": batch(1, size=800)}]}]
    answer = client.call(ApiKey.PRODUCE, 9, **fields, topic_data=data)
    assert answer.responses[0].partition_responses[0].error_code == ErrorCode.NONE
    return int(answer.throttle_time.total_seconds() * 1000)


def test_delay_is_reported_in_the_response_and_enforced(tmp_path: Path) -> None:
    free_bytes = shutil.disk_usage(tmp_path).free
    with running(tmp_path, disk_slow_bytes=2 * free_bytes) as broker, Client(broker.address) as client:
        client.create("t")
        for _ in range(2):  # The second request takes the fast path.
            begun = time.monotonic()
            named_ms = _produce(client)
            assert MIN_DELAY_MS <= named_ms <= MAX_DELAY_MS
            client.list_offsets("t", -1)
            assert (time.monotonic() - begun) * 1000 >= named_ms
        assert broker.call(lambda: broker.broker.counters.throttled) == 2
        with Client(broker.address) as other:
            assert other.call(ApiKey.METADATA, 9, topics=()).throttle_time.total_seconds() == 0
            assert other.list_offsets("t", -1).offset == 2


def test_disk_with_enough_space_is_not_throttled(tmp_path: Path) -> None:
    with running(tmp_path, disk_slow_bytes=1) as broker, Client(broker.address) as client:
        client.create("t")
        assert _produce(client) == 0
