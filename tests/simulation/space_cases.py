"""Scripted runs on a disk so small that writes continue only through rolls and evictions for space."""

from functools import partial
from unittest.mock import patch

from simulation import mirror_cases, own_clients_scenario, wal_cases
from simulation.data_disk import DataDisk
from simulation.kernel import kernel
from simulation.wal import recoveries
from simulation.wal.clients import INPUT
from tierd.broker.maintenance import space_keeper
from tierd.storage.fs import ballast
from tierd.tiering.wal import object_uploader

_CAPACITY_BYTES = 4_000
_RESERVE_BYTES = 1_000
_THRESHOLDS = {"tierd.disk.reserve.bytes": _RESERVE_BYTES, "tierd.disk.evict.bytes": 3_000}
_HOUR_MS = 3_600_000
_PLACE = ("t-plain", 0)


def _lower_sizes():
    space_keeper.MIN_ROLL_BYTES = 200
    ballast.BALLAST_BYTES = 100  # The reserve is at least as large.


def _start_own(rng, root, settings=()):
    """Return a case with the WAL, and the small disk of its owner."""
    case = wal_cases.Case(rng, root)
    case.a.stop()
    case.a.settings |= _THRESHOLDS | dict(settings)
    _lower_sizes()
    disk = DataDisk(case.a.data)
    disk.capacity_bytes = _CAPACITY_BYTES
    case.a.start()
    assert case.a.wait_until_ready(), case.a.daemon.err
    return case, disk


def _produce(case, batches, place=_PLACE, pause_s=0.3):
    """Return the number of refused batches. Each has about 90 bytes."""
    refused = 0
    for _ in range(batches):
        try:
            case.clients.produce(case.a, place)
        except OSError:
            refused += 1
        kernel.sleep(pause_s)
    return refused


def _health(node):
    return node.command("status")[1]["health"]["status"]


def _check_records(case):
    case.await_cut(case.a)
    case.ledger.check(partial(recoveries.consume, case.a, (), INPUT))
    case.check_restore()


def space_returns_after_an_outage(rng, root):
    case, _ = _start_own(rng, root)
    assert _produce(case, 60) == 0
    case.bucket.unreachable.add(case.a.name)
    assert _produce(case, 60) > 0
    assert _health(case.a) == "failing"
    assert "eviction waits for the bucket" in str(case.a.command("status")[1]["bucket"]["notes"])
    case.bucket.unreachable.clear()
    kernel.sleep(40)
    assert _health(case.a) == "ok"
    assert _produce(case, 40) == 0
    _check_records(case)


def space_spares_the_files_of_a_slow_cut(rng, root):
    """Their segments are rolled, uploaded and evicted before the WAL has read them."""
    case, _ = _start_own(rng, root)
    errors = []

    def read_late(ranges, chunk_bytes):
        kernel.sleep(4)
        errors.append(object_uploader.find_read_error(ranges))
        return object_uploader.read_chunks(ranges, chunk_bytes)

    with patch.object(object_uploader, "read_chunks", read_late):
        assert _produce(case, 60, pause_s=0.6) == 0
    assert set(errors) == {None}, errors


def space_ends_the_wait_for_compaction(rng, root):
    case, _ = _start_own(rng, root)
    case.add_topic("t-late", 1, {"cleanup.policy": "compact", "min.compaction.lag.ms": _HOUR_MS})
    assert _produce(case, 60, ("t-late", 0), pause_s=0.6) == 0
    _check_records(case)


def space_does_not_end_the_copy_lag(rng, root):
    case, _ = _start_own(rng, root)
    case.add_topic("t-late", 1, {"tierd.copy.lag.ms": _HOUR_MS // 2})
    assert 0 < _produce(case, 50, ("t-late", 0)) < 30
    assert not [key for key in case.bucket.keys(".log") if key.startswith("t-late")]


def space_is_not_freed_if_that_is_turned_off(rng, root):
    case, _ = _start_own(rng, root, {"tierd.disk.evict.bytes": 0})
    uploaded = case.bucket.keys(".log")
    assert 0 < _produce(case, 50) < 30
    assert case.bucket.keys(".log") == uploaded


def space_of_other_files_causes_no_small_segments(rng, root):
    """The disk stays below both default thresholds, whatever tierd does."""
    case, disk = _start_own(rng, root, {"tierd.disk.evict.bytes": "1GiB"})
    disk.capacity_bytes = 100_000
    uploaded = case.bucket.keys(".log")
    assert _produce(case, 40) == 0
    assert case.bucket.keys(".log") == uploaded
    assert _health(case.a) == "ok"


class _Clients(own_clients_scenario.Scenario):
    def _choose_settings(self):
        return super()._choose_settings() | _THRESHOLDS | {"defaults.file.delete.delay.ms": _HOUR_MS}

    def run(self):
        _lower_sizes()
        self._supervise()
        self._disk.capacity_bytes = 2 * _CAPACITY_BYTES
        self.ledger.topics["plain"] = 3
        self._command("topics", "create", "plain", "--partitions", 3)
        self._create_producers()
        for event in (self.crash_before_a_write, self.restart, self.crash_before_a_write, self.fill_disk) * 2:
            for step in (self._write_some, event):
                step()
                self._end_transactions()  # An open one would keep its segments on the disk.
                kernel.sleep(3)
            self._read_some()
        assert any(row["local_start"] for row in self._command("status")["partitions"] if row["topic"] == "plain")
        self._check_archive()


def space_is_freed_among_crashes_and_transactions(rng, root):
    _Clients(rng, root).run()


def space_of_a_mirror_returns_after_an_outage(rng, root):
    kept = {"defaults.internal.segment.bytes": 2**20, "defaults.local.retention.ms": _HOUR_MS}
    _lower_sizes()
    case = mirror_cases.Case(rng, root, settings=_THRESHOLDS | kept)
    case.mirror.disk.capacity_bytes = _CAPACITY_BYTES
    case.bucket.unreachable.add(case.mirror.name)
    case.produce("abcde" * 20)
    assert case.wait_for_mirror()["log_end"] < 100
    case.bucket.unreachable.clear()
    kernel.sleep(45)
    assert case.wait_for_mirror()["log_end"] == 100
    case.converge()


CASES = {
    name: function for name, function in list(globals().items()) if name.startswith("space_") and callable(function)
}
