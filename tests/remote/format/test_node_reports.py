"""Node reports of watch mode instances."""

import os
from dataclasses import replace

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from tierd.base.clock_guard import CLOCK_LIMIT_MS
from tierd.base.ids import Uuid
from tierd.remote.crc import crc32c
from tierd.remote.format.node_reports import NodeReport, RecoveryPoint, put_node, read_node, read_nodes
from tierd.remote.object_keys import Keys
from tierd.remote.stores.file.store import FileStore
from tierd.storage.fs.posix_disk import PosixDisk

KEYS = Keys("p/")


def report(node: int) -> NodeReport:
    return NodeReport(
        node=node,
        host="host",
        tierd="0.1.0",
        written_ms=1,
        partitions=2,
        waiting_segments=0,
        waiting_bytes=0,
        oldest_waiting_ms=None,
        only_here_bytes=0,
    )


def test_each_node_has_one_report_and_corrupt_ones_are_skipped(caplog: pytest.LogCaptureFixture) -> None:
    store = MemoryStore(FakeClock())
    for node_report in (report(1), report(12), report(1)):
        put_node(store, KEYS, node_report)
    assert list(read_nodes(store, KEYS)) == [report(1), report(12)]
    store.put(KEYS.node(1), b"{", crc32c=crc32c(b"{"))
    assert list(read_nodes(store, KEYS)) == [report(12)]
    assert "unreadable node report" in caplog.text


def test_recovery_points_in_the_future_are_ignored() -> None:
    clock = FakeClock()
    store = MemoryStore(clock)
    plausible = RecoveryPoint(
        topic="a", topic_id=Uuid(bytes(16)), partitions=(0,), time_ms=clock.now_ms() + CLOCK_LIMIT_MS
    )
    future = replace(plausible, partitions=(1,), time_ms=plausible.time_ms + 1)
    put_node(store, KEYS, replace(report(1), recovery_points=(plausible, future)))
    expected = replace(report(1), recovery_points=(plausible,))
    assert list(read_nodes(store, KEYS)) == [expected]
    assert read_node(store, KEYS, 1) == expected
    clock.advance(10 * CLOCK_LIMIT_MS)
    assert read_node(store, KEYS, 1) == expected, "the point does not become true when its time passes"


def test_recovery_points_in_a_directory_do_not_depend_on_file_times(tmp_path) -> None:
    clock = FakeClock()
    store = FileStore(tmp_path, disk=PosixDisk(), clock=clock)
    point = RecoveryPoint(topic="a", topic_id=Uuid(bytes(16)), partitions=(0,), time_ms=clock.now_ms())
    put_node(store, KEYS, expected := replace(report(1), recovery_points=(point,)))
    os.utime(tmp_path / KEYS.node(1), (0, 0))
    assert read_node(store, KEYS, 1) == expected
