"""A broker in this process and its tierer write a WAL to a directory. The tests take each cut themselves."""

import asyncio
import os
import signal
from collections import defaultdict
from io import BytesIO
from itertools import count

import pytest

from kit.builders.logs import batch
from kit.harnesses.bucket import in_folder
from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import until
from kit.harnesses.power_cut_machine import Machine, MachineRun
from tierd.broker.common.ports import CutDemands, CutListener
from tierd.broker.wal import cursor, cutter
from tierd.broker.wal.cursor import Cursor
from tierd.broker.wal.cutter import WalPaused
from tierd.daemon.tierer import messages as m
from tierd.reader.wal.tail import read_wal_tail
from tierd.remote.format.failures import Operation
from tierd.remote.format.wal.objects import CHUNK_HEADER_BYTES, parse_preamble
from tierd.remote.format.wal.tables import CutResult, LoggedEnd, WalSection
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.compression import Codec
from tierd.storage.format.records import Record

pytestmark = pytest.mark.e2e

HOUR_MS = 3_600_000
_NUMBERS = count()


class WalMachine(Machine):
    @property
    def settings(self):
        changes = {"wal_interval_ms": HOUR_MS, "groups_interval_ms": HOUR_MS, "compression": "none"}
        remote = super().settings.remote.model_copy(update=changes)
        return super().settings.model_copy(update={"remote": remote, "retention_check_ms": HOUR_MS})


class Host:
    def __init__(self, folder):
        self.machine = WalMachine(folder, {"segment.index.bytes": "4096", "local.retention.ms": "-1"})
        self.start()
        self.bucket = in_folder(self.machine.bucket).bucket

    def start(self):
        self.boot = MachineRun(self.machine)
        self.boot.start()
        self.broker, self.wal = self.boot.broker, self.boot.broker.wal
        for service in (self.wal, *self.broker.components.exports):
            self.boot.call(self.broker._background[service].cancel)
        self.cut()

    def create(self, partitions=1, **settings):
        config = {name.replace("_", "."): str(value) for name, value in settings.items()}
        return list(
            self.boot.run(self.broker.topics.create(f"t{next(_NUMBERS)}", partitions, config)).partitions.values()
        )

    def append(self, partition, batches=1):
        """Each batch has two records and about 300 bytes."""

        def append():
            now_ms = self.machine.clock.now_ms()
            for _ in range(batches):
                partition.log.append(batch(2, size=110, at_ms=now_ms), now_ms=now_ms)
            self.broker.housekeeping.appended(partition)

        self.boot.call(append)

    def cut(self):
        assert self.boot.run(self.wal.catch_up()) is None

    def append_during_pause(self, *loads):
        self.boot.run_command("pause", since_ms=0, why="")
        before = self.tail.last
        for partition, batches in loads:
            self.append(partition, batches)
        assert isinstance(self.boot.run(self.wal.sync()), WalPaused)
        assert self.tail.last == before
        self.boot.run_command("resume")

    @property
    def tail(self):
        return read_wal_tail(self.bucket, ())

    def find_row(self, partition):
        return self.tail.state.get(partition.id)

    def read(self, partition):
        """Return the partition's ranges from `since` on, and their bytes. Each object must have one plain chunk."""
        tail, found = self.tail, defaultdict(bytes)
        for position, info in tail.objects.items():
            stream = BytesIO(self.bucket.store.get(info.key))
            ranges = parse_preamble(stream.read, info.key, position).parse_ranges()
            stream.read(CHUNK_HEADER_BYTES)
            for item in ranges:
                raw = stream.read(item.size_bytes)
                if item.part == partition.id and position >= tail.state[item.part].since:
                    found[item.start, item.stop] += raw
        return dict(sorted(found.items()))

    def check_logged(self, partition, start=0):
        """Check that the WAL has each batch from *start* on exactly once, and return its ranges."""
        found = self.read(partition)
        assert b"".join(found.values()) == self.boot.call(
            lambda: b"".join(raw for _, raw in partition.log.batches(start))
        )
        assert self.find_row(partition).logged_end == partition.log.log_end
        return list(found)


class Listener(CutListener):
    def __init__(self):
        self.demands = CutDemands()
        self.confirmed = []

    def on_cut(self, *, is_full):
        return self.demands

    def on_confirmed(self, logged_end, position):
        self.confirmed.append(position)


@pytest.fixture(scope="module")
def host(tmp_path_factory):
    host = Host(tmp_path_factory.mktemp("wal"))
    yield host
    host.boot.end()


@pytest.fixture
def listener(host):
    host.wal.listeners.append(listener := Listener())
    yield listener
    host.wal.listeners.remove(listener)


@pytest.fixture(autouse=True)
def _small_backlog(monkeypatch):
    monkeypatch.setattr(cursor, "OVERDUE_BYTES", 2_000)
    monkeypatch.setattr(cursor, "MIN_SEGMENT_BYTES", 1_000)
    monkeypatch.setattr("tierd.broker.wal.cutter._BACKLOG_POLL_S", 0.02)


def test_one_object_has_all_changes_and_an_idle_broker_writes_none(host):
    first, second, empty = host.create(3)
    (unarchived,) = host.create(remote_storage_enable="false")
    host.cut()
    objects = len(host.tail.objects)
    for rounds in (1, 2):
        for partition in (first, second, unarchived):
            host.append(partition, 20)
        host.cut()
        host.cut()
        assert len(host.tail.objects) == objects + rounds
    assert host.check_logged(first) == host.check_logged(second) == [(0, 40), (40, 80)]
    assert host.find_row(empty) is host.find_row(unarchived) is None
    assert host.tail.record.last == host.tail.last


def test_ranges_follow_rolls_and_deletions(host):
    (partition,) = host.create(tierd_copy_lag_ms=10**12)
    host.append(partition, 2)
    host.boot.run(host.broker.partitions.log_starts.move({partition: 3}))
    host.cut()
    host.append(partition)
    host.boot.run(host.broker.housekeeping.roll({partition.id}))
    host.append(partition)
    host.cut()
    assert host.check_logged(partition, 3) == [(2, 4), (4, 6), (6, 8)]
    host.boot.run(host.broker.partitions.log_starts.move({partition: 7}))
    host.cut()
    assert host.find_row(partition).log_start == 7


def test_time_bound_covers_the_last_segment_across_a_restart(host):
    (partition,) = host.create()
    now_ms = host.machine.clock.now_ms()

    def append(*times_ms):
        current = host.broker.partitions.by_id(partition.id)
        raw = encode_batch([Record(n, ms, None, b"x" * 100) for n, ms in enumerate(times_ms)], codec=Codec.ZSTD)
        host.boot.call(lambda: current.log.append(memoryview(bytearray(raw)), now_ms=now_ms))
        host.boot.call(lambda: host.broker.housekeeping.appended(current))
        host.cut()
        return host.tail.time_bounds[partition.id]

    assert append(now_ms, now_ms - 5_000) == (0, 2, now_ms - 5_000)
    host.boot.call(lambda: partition.log.roll())
    assert append(now_ms, now_ms - 1_000) == (2, 4, now_ms - 1_000)
    host.boot.end()
    host.start()
    assert append(now_ms) == (2, 5, now_ms - 1_000)


def test_topic_is_logged_from_its_start_once_it_is_archived(host):
    (partition,) = host.create(remote_storage_enable="false")
    host.append(partition)
    host.cut()
    host.boot.run(host.broker.topics.reconfigure(host.broker.partitions.topic(partition.name.topic), {}))
    host.cut()
    assert host.check_logged(partition) == [(0, 2)]


def test_backlog_goes_into_segments_unless_they_must_wait_or_a_producer_does(host, listener):
    large, small, awaited = host.create(3)
    (lagging,) = host.create(tierd_copy_lag_ms=10**12)
    listener.demands = CutDemands(required_ends={awaited.id: 40})
    host.append_during_pause((large, 20), (small, 1), (awaited, 20), (lagging, 20))
    host.cut()
    assert large.copied_to == 40
    assert host.check_logged(large, 40) == []
    assert host.check_logged(small) == [(0, 2)]
    assert host.check_logged(awaited) == [(0, 40)]
    assert len(host.check_logged(lagging)) == 3
    assert not host.wal.status().behind


def test_cut_has_all_batches_of_a_failed_one_but_not_the_later_backlog(host, monkeypatch):
    """The failed object may exist, and a recovery takes only the offsets that the newest state names."""
    (partition,) = host.create()
    host.cut()

    async def lose_response(cut, updates):
        return CutResult(error="timeout", awaits_bucket=True)

    host.append(partition, 20)
    with monkeypatch.context() as patch:
        patch.setattr(host.wal._wal_tier, "write", lose_response)
        for _ in range(3):
            assert host.boot.run(host.wal.sync()) is not None
            host.append(partition, 20)
    assert host.boot.run(host.wal.sync()) is None
    assert (host.find_row(partition).logged_end, host.find_row(partition).log_end) == (40, 160)
    host.cut()


def test_mirror_that_catches_up_is_left_out_until_it_stops(host, listener):
    (partition,) = host.create()
    host.cut()
    listener.demands = CutDemands(catching_up={partition.id})
    host.append(partition, 20)
    host.boot.run(host.wal.sync())
    assert (host.find_row(partition).logged_end, host.find_row(partition).log_end) == (0, 40)
    assert host.wal.is_behind(partition.id)
    assert partition.log.segment_count == 1
    host.cut()
    assert host.check_logged(partition, 40) == []


def test_logging_again_releases_the_earlier_objects(host, capsys, tmp_path):
    large, small = host.create(2)
    (lagging,) = host.create(tierd_copy_lag_ms=10**12)
    host.cut()
    loads = {large: 20, small: 1, lagging: 20}
    for partition, batches in loads.items():
        host.append(partition, batches)
    host.cut()
    before = host.tail.last
    host.boot.call(lambda: host.wal.log_again([partition.id for partition in loads]))
    host.append(lagging)
    until("all are logged again", lambda: host.cut() or all(host.find_row(one).since > before for one in loads))
    assert host.check_logged(large, 40) == []
    host.check_logged(small)
    assert len(host.check_logged(lagging)) == 4  # the new batch has not waited for the three pieces
    options = "--remote", host.bucket.url, "--to", str(tmp_path / "restored"), "--topic", lagging.name.topic
    ended = tierd(capsys, "restore", *options)
    assert ended.code == 0, ended
    restored = sorted(tmp_path.glob(f"restored/{lagging}/*.log"))
    assert b"".join(path.read_bytes() for path in restored) == b"".join(host.read(lagging).values())


def test_run_continues_only_an_end_of_its_own_history(host):
    (partition,) = host.create()
    host.append(partition, 2)
    epoch = partition.log.leader_epoch
    ends = LoggedEnd(2, epoch), LoggedEnd(2, epoch + 1), LoggedEnd(6, epoch)
    assert [Cursor.open(partition, end, 1).logged_end for end in ends] == [2, 0, 0]


def test_unreadable_partition_is_reported_and_does_not_stop_the_others(host):
    def list_failed():
        failures = host.boot.run(host.boot.tierer.call(m.get_failures()))
        return [failure.partition for failure in failures if failure.operation is Operation.WAL]

    intact, damaged = host.create(2)
    host.append(intact)
    host.append(damaged)
    (path,) = damaged.log.directory.glob("*.log")
    original = path.read_bytes()
    path.write_bytes(original.replace(b"vv", b"ww"))
    host.cut()
    host.check_logged(intact)
    assert (host.find_row(damaged).logged_end, host.find_row(damaged).log_end, list_failed()) == (0, 2, [1])
    path.write_bytes(original)
    host.cut()
    host.check_logged(damaged)
    assert not list_failed()


def test_lost_offsets_are_in_no_range(host):
    (partition,) = host.create(tierd_copy_lag_ms=10**12)
    for _ in range(3):
        host.append(partition)
        host.boot.run(host.broker.housekeeping.roll({partition.id}))
    os.truncate(partition.log.directory / f"{2:020}.log", 0)
    host.boot.run(host.broker.file_monitor.check_all())
    until("the loss is recorded", lambda: bool(host.boot.call(partition.view).lost))
    host.cut()
    assert host.check_logged(partition) == [(0, 2), (4, 6)]


def test_only_a_changed_section_needs_an_object(host, listener):
    host.cut()
    for is_change in (False, True):
        listener.demands = CutDemands(sections=[WalSection("note", b"text", is_change)])
        host.cut()
    assert listener.confirmed[-2:] == [None, host.tail.last]
    assert host.tail.preamble.sections["note"] == b"text"


@pytest.fixture
def during_plan(host, listener, monkeypatch):
    """Return a function that takes a cut, and calls its argument on the event loop before the first step is planned."""
    monkeypatch.setattr(cutter, "_CURSORS_PER_SLICE", 1)

    def take_cut(change):
        def on_cut(*, is_full):
            del listener.on_cut
            asyncio.get_running_loop().call_soon(change)
            return CutDemands()

        listener.on_cut = on_cut
        return host.boot.run(host.wal._attempt_cut(needs_record=True))

    return take_cut


@pytest.mark.parametrize("is_first_cut", [True, False])
def test_cut_has_nothing_that_happens_while_it_is_planned(host, during_plan, is_first_cut):
    partitions = appended, rolled, emptied, unchanged = host.create(4, tierd_copy_lag_ms=10**12)
    for number in range(2):
        for partition in partitions:
            host.append(partition)
        if number == 0 and not is_first_cut:
            host.cut()

    def change():
        now_ms = host.machine.clock.now_ms()
        rolled.log.roll()
        for partition in (appended, rolled, emptied):
            partition.log.append(batch(2, size=110, at_ms=now_ms), now_ms=now_ms)
            host.broker.housekeeping.appended(partition)
        emptied.log.move_log_start(6)

    assert during_plan(change).error is None
    assert [(host.find_row(one).logged_end, host.find_row(one).log_end) for one in partitions] == [(4, 4)] * 4
    assert [max(host.read(one))[1] for one in (appended, rolled, unchanged)] == [4, 4, 4]
    host.cut()
    assert [host.check_logged(one)[-1] for one in (appended, rolled)] == [(4, 6), (4, 6)]
    assert host.find_row(emptied).log_start == 6


def test_topic_that_is_deleted_during_the_plan_leaves_the_cut_one_instant(host, during_plan):
    """Its row shows that the cut lacks records, until the deletion is in the bucket."""
    (before,), (deleted,), (after,) = (host.create() for _ in range(3))
    for partition in (before, deleted, after):
        host.append(partition)

    def change():
        host.broker.partitions.withdraw(host.broker.partitions.topic(deleted.name.topic)).run()
        after.log.append(batch(2), now_ms=host.machine.clock.now_ms())
        host.broker.housekeeping.appended(after)

    assert during_plan(change).left_out == (deleted.id,)
    rows = map(host.find_row, (before, deleted, after))
    assert [(row.logged_end, row.log_end) for row in rows] == [(2, 2), (0, 2), (2, 2)]
    assert not host.boot.run(host.boot.tierer.call(m.get_failures()))
    host.cut()
    assert host.check_logged(after) == [(0, 2), (2, 4)]
    assert not host.wal.status().behind
    host.boot.call(lambda: host.broker.partitions.registry.remove(deleted.id.topic_id))


def test_log_that_is_shortened_during_the_plan_ends_the_cut(host, during_plan):
    partitions = host.create(2)
    for partition in partitions:
        host.append(partition)
    before = host.tail.last
    result = during_plan(lambda: setattr(partitions[0], "rewinds", 1))
    assert "shortened while a WAL object was prepared" in result.error
    assert host.tail.last == before
    host.cut()
    assert [host.check_logged(partition) for partition in partitions] == [[(0, 2)], [(0, 2)]]


def test_restarted_tierer_continues_under_new_keys(host):
    (partition,) = host.create()
    host.append(partition)
    host.cut()
    host.boot.call(lambda: asyncio.get_running_loop().remove_reader(host.boot._watched))
    os.kill(host.boot.tierer.pid, signal.SIGKILL)
    host.append(partition)
    until("the tierer is back", lambda: host.boot.run(host.wal.sync()) is None)
    assert host.check_logged(partition) == [(0, 2), (2, 4)]


@pytest.mark.parametrize("loses_object", [False, True])
def test_disk_keeps_what_the_wal_has_and_the_next_run_continues(host, loses_object):
    (partition,) = host.create()
    for _ in range(2):
        host.append(partition)
        host.cut()
    host.boot.cut()
    host.boot.end()
    host.boot.disk.lose_unsynced()
    logged = b"".join(host.read(partition).values())
    if loses_object:
        host.bucket.store.delete([list(host.tail.objects.values())[-2].key])
    host.start()
    partition = host.broker.partitions.by_id(partition.id)
    assert [path.read_bytes() for path in partition.log.directory.glob("*.log")] == [logged]
    assert host.check_logged(partition) == ([(0, 4)] if loses_object else [(0, 2), (2, 4)])


def test_large_cut_is_sent_in_pieces_and_flushed_before_its_upload(host):
    partitions = host.create(150)
    for _ in range(2):
        for partition in partitions:
            host.append(partition)
        host.cut()
    assert {host.tail.state[partition.id].logged_end for partition in partitions[::7]} == {4}
    host.boot.cut()
    host.boot.end()
    host.boot.disk.lose_unsynced()
    host.start()
    assert {host.broker.partitions.by_id(partition.id).log.log_end for partition in partitions} == {4}
