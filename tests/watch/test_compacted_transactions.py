"""The archive has a transaction's records from before compaction, and its marker's range from after it."""

import asyncio
import json
import random
import shutil
import time
from dataclasses import replace

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.kafka_cluster import FakeClusterClient
from kit.harnesses.cli import tierd
from kit.harnesses.records import open_reader, read_all
from kit.harnesses.verify import VerifyHarness
from kit.harnesses.watch_tierer import WatchTiererHarness
from simulation.kafka.cluster import Cluster, Transaction
from tierd.base.errors import UsageError
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.config.model import RemoteSettings
from tierd.query.records.events import MissingCause
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.verify.findings import Verdict
from tierd.recovery.importing.staging import Workspace
from tierd.remote.stores.factory import open_store
from tierd.storage.format.file_names import snapshot_file
from tierd.storage.format.snapshot_file import encode_snapshot
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.tiering.fetch.extents import ReaderOptions
from tierd.tiering.fetch.remote_reader import RemoteReader
from tierd.tiering.upload import archive_history
from tierd.watch.model.replicas import EndOffsets

NAME, PRODUCER, DAY_MS = TopicPartition("kv", 0), 7, 86_400_000
UNKNOWN = [(1, 2, MissingCause.TRANSACTION_UNKNOWN)]


class Table(FakeClusterClient):
    """A compacted partition on two brokers, and its bucket. It is also the cluster client of their tierers."""

    def __init__(self, root, *, retention_ms=DAY_MS, reports_retention=True, compacted=True):
        super().__init__()
        self.compacted = compacted
        self.root, self.retention_ms, self.reports_retention = root, retention_ms, reports_retention
        self.clock = FakeClock(int(time.time() * 1000) - 60_000)
        self.cluster = Cluster(random.Random(0), self.clock.now_ms, root, brokers=2, delete_delay_ms=0)
        self.cluster.delete_retention_ms = retention_ms
        (self.partition,) = self.cluster.create_topic(NAME.topic, 1, is_compacted=True).partitions
        self.cluster.elect(self.partition, 1)
        (root / "bucket" / "p").mkdir(parents=True)
        self.url = f"file:{root}/bucket/p"
        self.bucket = open_store(self.url, RemoteSettings(url=self.url), disk=PosixDisk(), clock=self.clock)

    def topics(self, on_disk, stale=()):
        leader, state = self.partition.leader, self.partition.state
        self.leaders[NAME] = state.leader
        self.end_offsets[NAME] = EndOffsets(
            high_watermark=leader.high_watermark, last_stable=leader.last_stable, leader_epoch=state.epoch
        )
        retention_ms = self.retention_ms if self.reports_retention else None
        settings = {"compacted": self.compacted, "delete_retention_ms": retention_ms}
        return {name: replace(topic, **settings) for name, topic in super().topics(on_disk, stale).items()}

    def produce(self, key, transaction=None):
        self.cluster.produce(self.partition, [key], transaction)
        self.replicate()

    def end(self, transaction, *, commit):
        self.cluster.end_transaction(transaction, commit=commit)
        self.replicate()

    def replicate(self):
        for node in (1, 2, 1, 2):
            self.cluster.fetch(self.partition, node)

    def roll(self):
        for replica in self.partition.replicas.values():
            replica.roll(replica.end)

    def clean(self, rounds, *, node=1, segment_bytes=1):
        for _ in range(rounds):
            self.clock.advance(1000)
            self.cluster.clean(self.partition, node, segment_bytes=segment_bytes)
        self.cluster.checkpoint(self.cluster.brokers[node])

    def archive(self, node=1, *, only_pin=False, cycles=1, then=None):
        """Start the broker's tierd, let it finish its work, and stop it."""

        async def run():
            log_dir = self.cluster.brokers[node].files.path
            store = open_store(f"file:{self.root}/bucket", RemoteSettings(), disk=PosixDisk(), clock=self.clock).store
            harness = WatchTiererHarness(self.root, store, log_dir, node, "127.0.0.1:1", "*", clock=self.clock)
            harness.tierer.pipeline.poller.cluster = self
            try:
                await harness.tierer.join_archive()
                for _ in range(cycles):
                    await (harness.pin() if only_pin else harness.run_cycle())
                if then is not None:
                    await then(harness.tierer)
            finally:
                await harness.close()

        self.cluster.checkpoint(self.cluster.brokers[node])
        asyncio.run(run())

    def run_import(self, capsys, node=1):
        self.cluster.checkpoint(broker := self.cluster.brokers[node])
        result = tierd(capsys, "import", "--from", broker.files.path, "--remote", self.url, "--state", self.root / "s")
        assert result.code == (3 if "active segment" in result.err else 0), result

    def write_history(self, *, commit=False, is_superseded=False):
        """Offset 1 is in a transaction that ends at 3, in the second segment. Its producer's next one, at 4 and 5, has
        the other outcome. The third segment supersedes offset 2."""
        first, second = Transaction(PRODUCER, 0), Transaction(PRODUCER, 0)
        self.produce(b"balance")
        self.produce(b"pending", first)
        self.roll()
        self.produce(b"other")
        self.end(first, commit=commit)
        self.produce(b"next", second)
        self.end(second, commit=not commit)
        yield
        self.roll()
        self.produce(b"other")
        self.produce(b"pending" if is_superseded else b"last")
        self.roll()
        yield

    def archive_around_cleaning(self, rounds, *, segment_bytes=1, **history):
        steps = self.write_history(**history)
        next(steps)
        self.archive()
        next(steps)
        self.clean(rounds, segment_bytes=segment_bytes)
        self.archive()

    def read(self):
        """Return the offsets of the committed records, and the ranges that are reported as missing."""
        with open_reader(self.bucket, self.root) as reader:
            records, missing = read_all(reader, NAME.topic)
        return [record.offset for record in records], missing

    def failures(self):
        ranges = [item for report in VerifyHarness(self.bucket)().checkpoint.reports for item in report.ranges]
        return [(item.start, item.stop, item.reasons[-1]) for item in ranges if item.verdict is Verdict.FAILURE]

    def fetch_aborted(self, offset):
        return self.fetch(offset)[0]

    def fetch(self, offset):
        """Return the aborted transactions in the response to a `read_committed` Fetch, and its end offset."""

        async def run():
            catalog = Catalog.open(self.root / "fetch.sqlite")
            BucketInventory(self.bucket, catalog).scan()
            part = PartitionId(Uuid.parse(self.partition.topic.id), 0)
            reader = RemoteReader(self.bucket.store, catalog, self.root / "cache", self.clock, ReaderOptions())
            try:
                for start in [*range(7, -1, -1), offset]:  # a response includes only segments that are cached
                    records = await reader.read(part, start, max_bytes=10_000, stop=8, committed=True)
                    records.release()
                return [(item.producer_id, item.first_offset) for item in records.aborted], records.stop
            finally:
                await reader.close()
                catalog.close()

        return asyncio.run(run())


@pytest.fixture
def earlier_release(monkeypatch):
    """Uploads Kafka's own indexes, as earlier releases did, until `undo` is called."""
    monkeypatch.setattr(archive_history.ArchiveHistory, "is_needed", lambda *_: False)
    return monkeypatch


@pytest.mark.slow
@pytest.mark.parametrize("segment_bytes", [1, 10_000], ids=["segment", "slice"])
@pytest.mark.parametrize(("rounds", "reports_retention"), [(1, False), (2, False), (2, True)])
def test_abort_stays_indexed_after_kafka_has_dropped_the_entry(tmp_path, rounds, reports_retention, segment_bytes):
    table = Table(tmp_path, reports_retention=reports_retention)
    table.archive_around_cleaning(rounds, segment_bytes=segment_bytes)
    assert table.read() == ([0, 4, 6, 7], [])
    assert table.failures() == []
    assert table.fetch_aborted(0) == [(PRODUCER, 1)]


@pytest.mark.parametrize("segment_bytes", [1, 10_000], ids=["segment", "slice"])
@pytest.mark.parametrize(("commit", "later"), [(False, [4]), (True, [])])
def test_later_marker_does_not_decide_a_transaction_whose_marker_is_gone(tmp_path, commit, later, segment_bytes):
    table = Table(tmp_path, retention_ms=0)
    table.archive_around_cleaning(3, segment_bytes=segment_bytes, commit=commit, is_superseded=True)
    assert table.read() == ([0, *later, 6, 7], UNKNOWN)
    ((start, stop, reason),) = table.failures()
    assert (start, stop, "unknown outcome" in reason) == (1, 2, True)
    assert table.fetch(0) == ([(PRODUCER, 1)], 2), "no marker ends it, so the response must"
    assert (PRODUCER, 1) not in table.fetch_aborted(2)


def test_unknown_outcome_can_be_accepted(tmp_path):
    async def accept(tierer):
        with pytest.raises(UsageError, match="no offsets in this range are known to be lost"):
            await tierer.gaps.accept("kv", 0, 0, 2, who="ada", why="outage", dry=False)
        await tierer.gaps.accept("kv", 0, 1, 2, who="ada", why="outage", dry=False)

    table = Table(tmp_path, retention_ms=0)
    table.archive_around_cleaning(3, is_superseded=True)
    table.archive(then=accept)
    assert table.failures() == []
    assert table.read()[0] == [0, 4, 6, 7]


@pytest.mark.parametrize(("retention_ms", "is_superseded"), [(0, False), (DAY_MS, True)])
def test_commit_after_removed_offsets_is_no_alarm(tmp_path, retention_ms, is_superseded):
    """Either Kafka still has the transaction's record, or it has not had the time to remove a marker."""
    table = Table(tmp_path, retention_ms=retention_ms)
    table.archive_around_cleaning(1 if is_superseded else 3, commit=True, is_superseded=is_superseded)
    assert table.read() == ([0, 1, 6, 7], [])
    assert table.failures() == []


def test_log_that_was_compacted_before_its_first_upload_is_no_alarm(tmp_path):
    table = Table(tmp_path, retention_ms=0)
    list(table.write_history())
    table.clean(3)
    table.archive()
    assert (table.read(), table.failures()) == (([0, 4, 6, 7], []), [])


def test_marker_is_left_as_an_empty_batch(tmp_path):
    table, transaction = Table(tmp_path, retention_ms=0), Transaction(PRODUCER, 0)
    table.produce(b"balance")
    table.produce(b"pending", transaction)
    table.roll()
    table.end(transaction, commit=False)
    table.archive()
    table.roll()
    table.partition.leader.expire_producers()
    table.clean(3)
    assert [batch.records for batch in table.partition.leader.read(1)] == [()]
    table.archive()
    assert table.read() == ([0], UNKNOWN)
    assert [failure[:2] for failure in table.failures()] == [(1, 2)]


def test_marker_is_in_a_gap(tmp_path):
    table = Table(tmp_path)
    steps = table.write_history()
    next(steps)
    table.archive()
    next(steps)
    table.cluster.apply_retention(table.partition, 1, 6)
    table.clean(0)
    shutil.rmtree(tmp_path / "pins-1")
    table.archive()
    assert table.read() == ([0, 6, 7], [*UNKNOWN, (2, 6, MissingCause.GAP)])
    assert [failure[:2] for failure in table.failures()] == [(1, 2), (2, 6)]


def test_segment_that_was_pinned_before_compaction(tmp_path):
    table = Table(tmp_path)
    steps = table.write_history()
    next(steps)
    table.archive(only_pin=True)
    next(steps)
    table.clean(2)
    table.archive()
    offsets, missing = table.read()
    assert (1 in offsets, 4 in offsets, missing, table.failures()) == (False, True, [], [])


def test_new_leader_has_compacted_its_replica(tmp_path):
    table = Table(tmp_path)
    steps = table.write_history()
    next(steps)
    table.archive()
    next(steps)
    table.clean(2, node=2, segment_bytes=10_000)
    table.cluster.elect(table.partition, 2)
    table.archive(2)
    assert (table.read(), table.failures()) == (([0, 4, 6, 7], []), [])


def archive_with_new_replica(root):
    """The topic is not compacted, but the second leader's replica begins within the transaction."""
    table = Table(root, compacted=False)
    steps = table.write_history()
    next(steps)
    table.archive()
    table.cluster.apply_retention(table.partition, 1, 2)
    table.cluster.replace_replica(table.partition, table.cluster.brokers[2])
    table.replicate()
    next(steps)
    table.cluster.elect(table.partition, 2)
    table.produce(b"new")
    table.roll()
    table.archive(2)
    return table


def test_new_leader_began_its_replica_within_the_transaction(tmp_path):
    table = archive_with_new_replica(tmp_path)
    assert (table.read(), table.failures()) == (([0, 2, 4, 6, 7, 8], []), [])


def test_verify_finds_the_damage_that_a_new_replica_caused(tmp_path, earlier_release):
    assert [failure[:2] for failure in archive_with_new_replica(tmp_path).failures()] == [(1, 2)]


@pytest.mark.parametrize("commit", [False, True])
def test_gap_is_filled_before_segments_whose_snapshots_lack_the_transaction(tmp_path, commit):
    table, transaction = Table(tmp_path, compacted=False), Transaction(PRODUCER, 0)
    table.produce(b"pending", transaction)
    for key in (b"first", b"second"):
        table.roll()
        table.produce(key)
    table.end(transaction, commit=commit)
    table.roll()
    table.archive(only_pin=True)
    table.cluster.apply_retention(table.partition, 1, 1)
    table.cluster.replace_replica(table.partition, table.cluster.brokers[2])
    for _ in range(3):
        table.cluster.fetch(table.partition, 2, roll_bytes=1)
    table.cluster.elect(table.partition, 2)
    table.produce(b"new")
    table.roll()
    table.archive(2)
    table.archive()
    assert (table.read(), table.failures()) == (([0, 1, 2, 4] if commit else [1, 2, 4], []), [])


def test_gap_is_filled_before_the_marker_is_archived(tmp_path):
    """The leader's replica began within the transaction, so its index entry will not cover the filled records."""
    table, transaction = Table(tmp_path, compacted=False), Transaction(PRODUCER, 0)
    table.produce(b"pending", transaction)
    table.roll()
    table.produce(b"first")
    table.cluster.apply_retention(table.partition, 2, 1)
    table.cluster.replace_replica(table.partition, table.cluster.brokers[2])
    table.partition.replicas[2].restart_at(1)
    table.replicate()
    table.roll()
    table.end(transaction, commit=False)
    table.archive(only_pin=True)
    table.cluster.elect(table.partition, 2)
    table.produce(b"new")
    for node in (2, 1):
        table.archive(node)
    table.roll()
    table.archive(2)
    assert (table.read(), table.failures()) == (([1, 3], []), [])


def test_election_makes_the_replica_begin_again_within_an_archived_transaction(tmp_path):
    """The records before the election come from the bucket, so their upload shows nothing about the replica."""
    table, aborted, committed = Table(tmp_path, compacted=False), Transaction(PRODUCER, 0), Transaction(PRODUCER + 1, 0)
    cluster, partition = table.cluster, table.partition
    table.produce(b"balance")
    table.produce(b"pending", aborted)
    cluster.shrink_in_sync(partition, 2)
    cluster.end_transaction(aborted, commit=False)
    partition.leader.roll(3)
    cluster.produce(partition, [b"discarded"])
    table.archive()
    cluster.apply_retention(partition, 1, 3)
    cluster.elect(partition, 2)
    table.produce(b"next", committed)
    table.end(committed, commit=True)
    table.roll()
    cluster.elect(partition, 1)
    assert partition.leader.segments[0].base == 2

    table.archive(cycles=3)
    assert (table.read(), table.failures()) == (([0, 3], []), [])


def test_replica_has_an_empty_snapshot_after_an_open_transaction(tmp_path):
    table = Table(tmp_path, compacted=False)
    next(table.write_history())
    (table.partition.leader.directory / snapshot_file(2)).write_bytes(encode_snapshot([]))
    table.archive()
    assert table.read()[0] == [0]


@pytest.mark.slow
@pytest.mark.parametrize(("retention_ms", "commit"), [(DAY_MS, False), (DAY_MS, True), (0, False)])
def test_gap_is_filled_before_a_compacted_segment(tmp_path, retention_ms, commit):
    table = Table(tmp_path, retention_ms=retention_ms)
    list(table.write_history(commit=commit, is_superseded=True))
    table.archive(2, only_pin=True)
    table.cluster.apply_retention(table.partition, 1, 2)
    table.clean(3)
    table.archive()
    assert 0 not in table.read()[0]
    table.archive(2)
    assert (table.read(), table.failures()) == (([0, 1 if commit else 4, 6, 7], []), [])


@pytest.mark.parametrize(("retention_ms", "missing"), [(DAY_MS, []), (0, UNKNOWN)])
def test_second_import_of_a_log_that_was_compacted_since(tmp_path, capsys, monkeypatch, retention_ms, missing):
    table = Table(tmp_path, retention_ms=retention_ms)
    steps = table.write_history()
    next(steps)
    with monkeypatch.context() as patch:  # only an interrupted import ends within a transaction
        patch.setattr(Workspace, "open_transactions", lambda *_: [])
        table.run_import(capsys)
    next(steps)
    table.clean(3, segment_bytes=10_000)
    table.run_import(capsys)
    assert table.read() == ([0, 4, 6, 7], missing)


@pytest.mark.parametrize("commit", [False, True])
def test_import_adds_the_records_of_a_replica_that_is_not_compacted(tmp_path, capsys, commit):
    table = Table(tmp_path)
    list(table.write_history(commit=commit, is_superseded=True))
    table.clean(2)
    table.run_import(capsys)
    table.run_import(capsys, 2)
    assert (table.read(), table.failures()) == (([0, 1, 2, 6, 7] if commit else [0, 2, 4, 6, 7], []), [])


def test_verify_finds_and_repairs_the_damage_of_an_earlier_release(tmp_path, capsys, earlier_release):
    table = Table(tmp_path)
    table.archive_around_cleaning(2, segment_bytes=10_000)
    earlier_release.undo()
    assert table.read() == ([0, 1, 4, 6, 7], [])
    found = tierd(capsys, "verify", "--deep", "--remote", table.url)
    assert found.code == 1
    assert "kv-0: FAILURE: offsets 1 to 1: a transaction of producer 7 was aborted, but" in found.out
    assert "tierd verify --deep --heal" in found.out
    healed = tierd(capsys, "verify", "--deep", "--heal", "--json", "--remote", table.url)
    assert (json.loads(healed.out)["verdict"], "of 1 segment" in healed.err) == ("FAILURE", True)
    assert (table.read(), table.failures()) == (([0, 4, 6, 7], []), [])
    table.produce(b"new")
    table.roll()
    table.archive()
    assert (table.read(), table.failures()) == (([0, 4, 6, 7, 8], []), [])
    assert table.fetch_aborted(0) == [(PRODUCER, 1)]


def test_repair_reports_an_outcome_that_the_bucket_does_not_have(tmp_path, capsys, earlier_release):
    table = Table(tmp_path, retention_ms=0)
    table.archive_around_cleaning(3, commit=True, is_superseded=True)
    earlier_release.undo()
    assert "may have been aborted" in table.failures()[0][2]
    tierd(capsys, "verify", "--deep", "--heal", "--remote", table.url)
    assert table.read() == ([0, 6, 7], UNKNOWN)
    assert "unknown outcome" in table.failures()[0][2]


def check_random_history(root, seed):
    rng = random.Random(seed)
    table, transactions = Table(root, retention_ms=rng.choice((0, DAY_MS))), {}
    for _ in range(8):
        for _ in range(rng.randrange(8)):
            producer = rng.choice((None, 1, 2, 3))
            if producer in transactions and rng.random() < 0.5:
                table.end(transactions.pop(producer), commit=rng.random() < 0.5)
            else:
                transaction = producer and transactions.setdefault(producer, Transaction(producer, 0))
                table.produce(b"%d" % rng.randrange(4), transaction)
        if rng.random() < 0.7:
            table.roll()
            while transactions and rng.random() < 0.7:
                table.produce(b"0")
                table.end(transactions.popitem()[1], commit=rng.random() < 0.5)
        if rng.random() < 0.4:
            table.archive()
        else:
            table.clean(rng.randrange(4), segment_bytes=rng.choice((1, 400, 10_000)))
    for transaction in transactions.values():
        table.end(transaction, commit=True)
    table.produce(b"last")
    table.roll()
    table.archive()
    (offsets, missing), written = table.read(), table.partition.written
    committed = {item.record.offset for item in written if item.is_committed}
    with open_reader(table.bucket, root) as reader:
        stored = {record.offset for record in read_all(reader, NAME.topic, read_committed=False)[0]}
    unknown = {offset for start, stop, _ in missing for offset in range(start, stop)}
    assert set(offsets) == stored & committed - unknown
    assert {offset for start, stop, _ in table.failures() for offset in range(start, stop)} >= unknown & stored
    assert bool(table.failures()) == bool(unknown)
    assert not (unknown and table.retention_ms)


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(2, 100))])
def test_random_history_returns_exactly_the_committed_records(tmp_path, seed):
    check_random_history(tmp_path, seed)


def test_unknown_outcome_is_reported_after_a_merge(tmp_path):
    async def merge(tierer):
        (part,) = tierer.context.views
        assert (await tierer.rewriter.run_now(part, includes_earlier=False)).totals.segments_after == 1

    table = Table(tmp_path, retention_ms=0)
    table.archive_around_cleaning(3, is_superseded=True)
    before = table.failures()
    table.archive(then=merge)
    assert table.failures() == before != []
