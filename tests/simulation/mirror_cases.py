"""Scripted runs of mirror mode, for faults that few seeds reach. Unlike a seed, they outlast code changes."""

from dataclasses import replace
from functools import partial
from itertools import product

from simulation import kafka_client, readers
from simulation.kafka.cluster import Transaction
from simulation.kafka.formats import decode_batches
from simulation.kernel import kernel
from simulation.mirror_scenario import Scenario
from simulation.snapshots import Snapshot, remove
from simulation.source_client import Network
from simulation.wal.setup import without_wal
from simulation.watch_cases import change_routinely
from tierd.remote.format.node_reports import NODE

_DAY_MS = 86_400_000
_SETTINGS = {
    "mirror.refresh.interval.ms": 10_000,
    "defaults.internal.segment.bytes": 300,
    "defaults.tierd.archive.max.age.ms": 3_600_000,
}


class Case(Scenario):
    """A running mirror without random faults. Each source segment and each Fetch response has one batch."""

    host_names = "m"

    def __init__(self, rng, root, *, is_compacted=False, delete_retention_ms=0, settings=()):
        super().__init__(rng, root)
        vars(self.network).update(vars(Network(max_batches=1)))
        self.cluster.delete_retention_ms = delete_retention_ms
        (self.partition,) = self.cluster.create_topic("t", 1, is_compacted=is_compacted).partitions
        self.mirror.settings |= _SETTINGS | dict(settings)
        self.start()
        kernel.sleep(1)
        self.ledger.begin()

    def create_topics(self, *_):
        self.cluster.create_topic("other", 1)

    def start(self):
        self.mirror.start_mirror()
        assert self.mirror.wait_until_ready(), self.mirror.daemon.err

    def replicate(self):
        for follower in [*self.partition.state.in_sync] * 2:
            self.cluster.fetch(self.partition, follower, roll_bytes=1)
        self.ledger.follow_cluster()
        kernel.sleep(0.01)

    def produce(self, keys, transaction=None):
        """Write a batch for each letter of *keys*."""
        for key in keys:
            self.cluster.produce(self.partition, [key.encode()], transaction, roll_bytes=1)
            self.replicate()

    def end(self, transaction, *, commit):
        self.cluster.end_transaction(transaction, commit=commit)
        self.replicate()

    def wait_for_mirror(self):
        """Return the partition's row of `tierd status`, once the closed segments are uploaded."""
        kernel.sleep(15)
        self.ledger.follow_heads()
        return next(row for row in self.mirror.observe()["partitions"] if row["topic"] == "t")


def mirror_misses_an_unclean_election(rng, root):
    """The new records have the offsets and sizes of the discarded ones."""
    case = Case(rng, root)
    stale = min(case.partition.state.in_sync - {case.partition.state.leader})
    case.produce("ab")
    case.cluster.shrink_in_sync(case.partition, stale)
    case.produce("cd")
    first = case.wait_for_mirror()
    case.mirror.crash()
    case.cluster.elect(case.partition, stale)
    case.produce("cde")
    case.start()
    case.converge()
    assert case.wait_for_mirror()["topic_id"] != first["topic_id"]


def _truncate_the_last_record(rng, root, *, written, is_compacted=False):
    """Only one kind of evidence shows it: the log's end, the last batch, or after a compaction the leader epoch."""
    case = Case(rng, root, is_compacted=is_compacted, delete_retention_ms=10**9)
    case.network.checks_fetch_epoch = is_compacted
    stale = min(case.partition.state.in_sync - {case.partition.state.leader})
    case.produce("ab")
    case.cluster.shrink_in_sync(case.partition, stale)
    case.produce("c")
    case.wait_for_mirror()
    case.mirror.stop()
    case.cluster.elect(case.partition, stale)
    case.produce(written)
    if is_compacted:
        case.cluster.clean(case.partition, stale, segment_bytes=2**20)
    case.start()
    case.wait_for_mirror()
    problems = [(row["kind"], row["topic"]) for row in case.mirror.observe()["problems"]]
    assert ("stopped", "t") in problems, problems


def _discard_a_later_value(case, kept="x"):
    """Write the keys *kept*, and have the leader compact "x" in favor of a value that an unclean election discards.

    Return the replica that wins the election and still has "x". The former leader is then in sync with it.
    """
    cluster, partition, first = case.cluster, case.partition, case.partition.state.leader
    stale = min(partition.state.in_sync - {first})
    case.produce(kept)
    cluster.shrink_in_sync(partition, stale)
    case.produce("xy")
    cluster.clean(partition, first, segment_bytes=2**20)
    cluster.elect(partition, stale)
    cluster.fetch(partition, first)
    case.replicate()
    return stale


def _elect_a_leader_with_a_hole(case, kept="x"):
    """Like `_discard_a_later_value`, but the former leader then leads again."""
    first = case.partition.state.leader
    stale = _discard_a_later_value(case, kept)
    case.cluster.elect(case.partition, first)
    case.replicate()
    return stale


def _begin_outage(rng, root, keys="a"):
    case = Case(rng, root, is_compacted=True, delete_retention_ms=_DAY_MS)
    case.produce(keys)
    case.wait_for_mirror()
    case.mirror.crash()
    return case


def _list_unverified(case):
    assert case.copy(case.mirror)[0] == 0
    return [(row["reason"], row["start"], row["stop"]) for row in readers.verify(case.bucket)["unverified"]]


def mirror_waits_at_a_compacted_end(rng, root):
    """The leader has compacted a record in favor of one that an unclean election discards. A follower still has it."""
    case = _begin_outage(rng, root)
    cluster, partition = case.cluster, case.partition
    crashed_ms = kernel.now_ms
    kernel.sleep(5)
    stale = _elect_a_leader_with_a_hole(case)
    assert (partition.leader.end, list(partition.leader.read(1))) == (2, [])

    def find_point():
        case.copy(case.mirror)
        kernel.sleep(120)
        return case.mirror.observe()["recovery_point"]

    case.start()
    point = find_point()
    assert (point["time_ms"] or 0) <= crashed_ms, point
    assert (point["topic"], "compaction has removed the offsets from 1 on" in point["detail"]) == ("t", True), point
    elected_ms = kernel.now_ms
    cluster.elect(partition, stale)
    case.replicate()
    assert case.wait_for_mirror()["log_end"] == 2
    assert find_point()["time_ms"] > elected_ms
    assert not _list_unverified(case)
    case.converge()


def _pass_a_compacted_end(rng, root, *, interrupt=lambda _: None, keys="a"):
    """The mirror waits at the end of the log, and the next record is written during *interrupt*, if that stops it."""
    case = _begin_outage(rng, root, keys)
    _elect_a_leader_with_a_hole(case)
    case.start()
    assert not _list_unverified(case)
    interrupt(case)
    case.produce("z")
    if not case.mirror.is_running:
        case.start()
    assert _list_unverified(case) == [("continuity", len(keys), len(keys) + 1)]


def mirror_misses_a_compacted_end(rng, root, *, kept="x"):
    """The log has grown again before the mirror returns. If *kept* has another key, it never ended with a hole."""
    case = _begin_outage(rng, root)
    _elect_a_leader_with_a_hole(case, kept)
    case.produce("z")
    case.start()
    assert _list_unverified(case) == [("continuity", 1, 1 + len(kept))]


def mirror_loses_a_topic_with_a_compacted_end(rng, root):
    case = _begin_outage(rng, root)
    _elect_a_leader_with_a_hole(case)
    case.start()
    assert not _list_unverified(case)
    case.cluster.delete_topic(case.partition.topic)
    kernel.sleep(60)
    assert ("continuity", 1, 2) in _list_unverified(case)


def mirror_fetches_a_hole_from_a_follower(rng, root):
    """The leader has the record, but refers the mirror to the replica that lacks it."""
    case = _begin_outage(rng, root)
    case.network.preferred_replica = case.partition.state.leader
    _discard_a_later_value(case)
    case.produce("z")
    case.start()
    assert _list_unverified(case) == [("continuity", 1, 2)]


def _fetch_an_old_compacted_topic(rng, root, *, has_compacted_end):
    """Earlier elections are no reason for a report, even if the first fetch is interrupted and misses further ones."""
    case = _begin_outage(rng, root)
    (case.partition,) = case.cluster.create_topic("old", 1, is_compacted=True).partitions
    case.produce("bcdefghijklm")
    stale = _elect_a_leader_with_a_hole(case)
    if has_compacted_end:
        case.start()
        assert not _list_unverified(case)
        case.mirror.crash()
        case.produce("z")
        case.start()
        assert _list_unverified(case) == [("continuity", 12, 13)]
        return
    case.produce("z")
    case.network.transfer_ms = 1000
    case.start()
    kernel.sleep(5)
    assert 0 < next(row["log_end"] for row in case.mirror.observe()["partitions"] if row["topic"] == "old") < 12
    case.mirror.crash()
    for leader in (stale, case.partition.state.leader):
        case.cluster.elect(case.partition, leader)
        case.replicate()
    case.start()
    assert not _list_unverified(case)


def mirror_misses_elections_before_a_compaction(rng, root):
    """No truncation can have followed the records that were written under the current leader."""
    case = _begin_outage(rng, root)
    case.produce("b")
    for _ in range(3):
        case.cluster.elect(case.partition, min(case.partition.state.in_sync - {case.partition.state.leader}))
        case.replicate()
    case.produce("ccd")
    case.cluster.clean(case.partition, case.partition.state.leader, segment_bytes=2**20)
    case.start()
    assert not _list_unverified(case)


def mirror_has_an_open_transaction_before_a_gap(rng, root):
    case, first, second = Case(rng, root), Transaction(100, 0), Transaction(101, 0)
    case.produce("a", first)
    case.produce("b", second)
    case.end(first, commit=True)
    assert case.wait_for_mirror()["log_end"] == 1
    case.mirror.crash()
    case.end(second, commit=True)
    case.produce("cd")
    case.cluster.delete_records(case.partition, 5)
    case.start()
    case.converge()
    assert case.wait_for_mirror()["gaps"] == [[1, 5]]


def mirror_is_lost_after_uploading_a_marker_in_a_gap(rng, root):
    """The mirror's own marker has the offset of the only lost record."""
    case = Case(rng, root, settings={"remote.head.interval.ms": 60_000, "defaults.local.retention.ms": 3_600_000})
    first, second = Transaction(100, 0), Transaction(101, 0)
    case.produce("a", first)
    case.produce("b", second)
    case.end(first, commit=True)
    case.wait_for_mirror()
    case.network.is_down = True
    case.end(second, commit=True)
    case.produce("cdef")
    case.cluster.delete_records(case.partition, 2)
    case.network.is_down = False
    while not case.bucket.keys(".rsm-manifest"):
        kernel.sleep(0.005)
    case.lose_disk(case.mirror)
    case.start()
    case.converge()


def mirror_loses_a_segment_with_expired_markers(rng, root):
    """The segment's transaction index is lost too, so a committed record before it counts as aborted."""
    case, first, second = Case(rng, root), Transaction(100, 0), Transaction(101, 0)
    case.mirror.command("pause")
    case.produce("aa", first)
    case.produce("bb", second)
    case.end(first, commit=True)
    case.end(second, commit=False)
    case.produce("cdefgh")
    case.wait_for_mirror()
    case.mirror.stop()
    (index,) = case.mirror.data.glob("t-0/*.txnindex")
    for path in index.parent.glob(f"{index.stem}.*"):
        remove(path)
    case.mirror.held.clear()
    case.cluster.delete_records(case.partition, 10)
    case.start()
    case.mirror.command("resume")
    case.converge()


def mirror_follows_an_isolated_leader(rng, root):
    case = Case(rng, root, settings={"remote.head.interval.ms": 1_000})
    case.network.reaches_isolated = True
    for partition in case.cluster.partitions:
        case.cluster.elect(partition, 1)  # the mirror gets its metadata from this broker
    kernel.sleep(2)
    case.workload.disconnect(case.cluster.brokers[1], "isolated")
    case.produce("a")
    kernel.sleep(2)
    assert case.copy(case.mirror)[0] == 0
    case.check_archive()


def mirror_misses_a_compacted_marker(rng, root):
    """The mirror has an aborted batch. The source removes its marker, and its producer then commits another."""
    case, first, second = Case(rng, root, is_compacted=True), Transaction(100, 0), Transaction(101, 0)
    case.produce("a", first)
    case.produce("b", second)
    case.end(first, commit=False)
    assert case.wait_for_mirror()["log_end"] == 1
    case.mirror.crash()
    case.end(second, commit=True)
    case.produce("c", third := Transaction(100, 0))
    case.end(third, commit=True)
    case.produce("dd")
    for _ in range(3):
        case.cluster.clean(case.partition, case.partition.state.leader, segment_bytes=2**20)
        case.replicate()
    topic_id = str(case.partition.topic.id)
    case.start()
    case.converge()
    assert case.wait_for_mirror()["topic_id"] == topic_id, "no refetch was needed"


def _fetch_a_transaction_across_a_hole(rng, root, *, is_begun, is_start_removed=False):
    """The source still has the marker. An earlier one would let a consistent recovery end inside the transaction.

    If compaction has removed the fetched batch, the mirror cannot tell, and reports that.
    """
    case = Case(rng, root, is_compacted=True, delete_retention_ms=_DAY_MS)
    first, second = Transaction(100, 0), Transaction(101, 0)
    case.produce("a", first)
    case.produce("b", second)
    case.produce("xc")
    case.produce("d", first)
    if not is_begun:
        case.mirror.stop()
    case.end(first, commit=True)
    kernel.sleep(2)
    case.mirror.stop()
    case.end(second, commit=True)
    case.produce("xae" if is_start_removed else "xe")
    case.cluster.clean(case.partition, case.partition.state.leader, segment_bytes=2**20)
    case.start()
    assert case.copy(case.mirror)[0] == 0
    batches = (batch for key in case.bucket.keys(".log") for batch in decode_batches(case.bucket.read_log(key)))
    markers = [batch.base for batch in batches if batch.is_control and batch.producer_id == first.producer_id]
    reasons = [row["reason"] for row in readers.verify(case.bucket)["unverified"]]
    if is_start_removed:
        assert reasons == ["transaction end"]
    else:
        assert (markers, reasons) == (first.markers[case.partition], [])


def _miss_a_tombstone_before_the_setting_is_raised(rng, root, *, loses_disk):
    case = Case(rng, root, is_compacted=True, delete_retention_ms=10_000)
    case.produce("a")
    assert case.copy(case.mirror)[0] == 0
    case.mirror.stop()
    case.cluster.produce(case.partition, [b"a"], is_tombstone=True)
    for _ in range(2):
        case.produce("bb")
        case.cluster.clean(case.partition, case.partition.state.leader, segment_bytes=2**20)
        kernel.sleep(11)
    case.cluster.delete_retention_ms = _DAY_MS
    if loses_disk:
        case.lose_disk(case.mirror)
    case.start()
    assert case.copy(case.mirror)[0] == 0
    assert [(row["start"], row["reason"]) for row in readers.verify(case.bucket)["unverified"]] == [(1, "tombstones")]


def mirror_waits_for_a_transaction_that_hides_a_commit(rng, root):
    """The recovery point must stay before the second record."""
    case = Case(rng, root)
    case.produce("a", Transaction(100, 0))
    case.produce("b")
    case.wait_for_mirror()
    case.copy(case.mirror)
    case.check_archive()


def mirror_has_records_of_a_deleted_topic(rng, root):
    case = Case(rng, root)
    case.mirror.command("pause")
    case.produce("a")
    assert case.wait_for_mirror()["log_end"] == 1
    case.cluster.delete_topic(case.partition.topic)
    kernel.sleep(15)
    case.mirror.command("resume")
    case.converge()


def mirror_misses_a_topic_while_its_predecessor_awaits_upload(rng, root):
    case = Case(rng, root)
    case.mirror.command("pause")
    case.produce("a")
    case.wait_for_mirror()
    case.cluster.delete_topic(case.partition.topic)
    (case.partition,) = case.cluster.create_topic("t", 1).partitions
    case.produce("b")
    kernel.sleep(15)
    case.mirror.crash()
    case.cluster.delete_topic(case.partition.topic)
    case.start()
    kernel.sleep(5)
    assert case.partition.topic.id in [row["topic_id"] for row in case.mirror.observe()["unverified"]]
    case.mirror.command("resume")
    kernel.sleep(30)
    expected = case.partition.topic.id, 0, "unknown end"
    for report in (case.mirror.observe(), readers.status(case.bucket), readers.verify(case.bucket)):
        assert expected in [(row["topic_id"], row["start"], row["reason"]) for row in report["unverified"]], report


def _delete_a_topic_with_an_open_transaction(rng, root, *, has_tierer):
    """Later records do not end a waiting fetch, so the last high watermark that the mirror has seen is outdated."""
    case = Case(rng, root)
    case.produce("a", Transaction(100, 0))
    kernel.sleep(5)
    case.produce("b")
    case.cluster.delete_topic(case.partition.topic)
    for _ in range(0 if has_tierer else 100):
        case.kill_tierer(case.mirror)
        kernel.sleep(0.01)
    kernel.sleep(60)
    found = [(row["topic"], row["reason"]) for row in readers.verify(case.bucket)["unverified"]]
    assert found == [("t", "unknown end")], found


def mirror_is_lost_before_it_writes_a_topic_file(rng, root):
    """Only the snapshot of Kafka's settings shows that the deleted topic has existed."""
    case = Case(rng, root, settings={"remote.head.interval.ms": 60_000})
    case.produce("a")
    assert not [key for key in case.bucket.keys(".json") if key.startswith("tierd/topics/")]
    case.lose_disk(case.mirror)
    case.cluster.delete_topic(case.partition.topic)
    case.start()
    assert case.copy(case.mirror)[0] == 0
    found = [(row["topic"], row["start"], row["reason"]) for row in readers.verify(case.bucket)["unverified"]]
    assert found == [("t", 0, "unknown end")], found


def _lose_the_disk_with_a_marker(rng, root, *, commit):
    """The bucket has a transaction without its marker. The source compacts, and its producer has the other outcome."""
    case = Case(rng, root, is_compacted=True, settings={"defaults.local.retention.ms": 3_600_000})
    first, second = Transaction(100, 0), Transaction(100, 0)
    case.produce("a", first)
    case.produce("bbbbc")
    case.end(first, commit=commit)
    row = case.wait_for_mirror()
    assert 0 < row["copied_to"] < row["log_end"] - 2
    case.lose_disk(case.mirror)
    case.network.max_batches = 1 if commit else 1000
    case.produce("d", second)
    case.end(second, commit=not commit)
    case.produce("bb")
    for _ in range(3):
        case.cluster.clean(case.partition, case.partition.state.leader, segment_bytes=2**20)
        case.replicate()
    case.start()
    case.converge()


def _lose_a_partition_directory(rng, root):
    """The mirror has uploaded offsets 0 and 1, and loses 2 and 3. It then runs once without its source."""
    case = Case(rng, root)
    case.produce("ab")
    case.wait_for_mirror()
    case.copy(case.mirror)
    case.mirror.command("pause")
    case.produce("cd")
    row = case.wait_for_mirror()
    assert (row["copied_to"], row["log_end"]) == (2, 4)
    case.mirror.stop()
    remove(case.mirror.data / "t-0")
    case.network.is_down = True
    case.start()
    case.mirror.command("resume")
    kernel.sleep(10)
    case.mirror.stop()
    case.network.is_down = False
    return case


def _list_gaps(node):
    kernel.sleep(15)
    return [(row["topic"], row["start"], row["stop"]) for row in node.command("gaps", "list")[1]]


def mirror_loses_records_of_a_deleted_topic(rng, root):
    case = _lose_a_partition_directory(rng, root)
    case.cluster.delete_topic(case.partition.topic)
    case.start()
    assert _list_gaps(case.mirror) == [("t", 2, 4)]
    for is_running in (True, False):
        assert [row["offsets"] for row in case.mirror.command("status")[1]["problems"]] == [[2, 4]], is_running
        case.mirror.stop()
    case.start()
    assert len(case.mirror.command("gaps", "accept", "t-0", "--why", "deleted")[1]) == 1
    assert case.mirror.command("status")[1]["problems"] == []


def mirror_loses_records_before_its_promotion(rng, root):
    case = _lose_a_partition_directory(rng, root)
    case.mirror.start("--promote", "--no-consistent")
    assert case.mirror.wait_until_ready(), case.mirror.daemon.err
    assert _list_gaps(case.mirror) == [("t", 2, 4)]


def mirror_loses_the_segments_after_an_archived_gap(rng, root):
    """The local log then ends before the gap, and forgets it."""
    case = Case(rng, root, settings={"defaults.local.retention.ms": 3_600_000})
    case.mirror.stop()
    case.produce("abc")
    case.cluster.delete_records(case.partition, 2)
    case.start()
    case.copy(case.mirror)
    case.mirror.crash()
    remove(case.mirror.data / "t-0" / f"{2:020}.log")
    case.start()
    kernel.sleep(15)
    assert [row["offsets"] for row in case.mirror.observe()["problems"]] == [[0, 2]]


def mirror_loses_the_record_of_a_gap(rng, root):
    case = Case(rng, root)
    case.mirror.command("pause")
    case.produce("a")
    case.wait_for_mirror()
    case.mirror.stop()
    state = Snapshot(case.mirror.state)
    case.produce("bcd")
    case.cluster.delete_records(case.partition, 3)
    case.start()
    assert case.wait_for_mirror()["gaps"] == [[1, 3]]
    case.mirror.stop()
    state.restore()
    case.bucket.store.delete([info.key for info in case.bucket.store.list("tierd/partitions/")])
    case.start()
    assert case.wait_for_mirror()["gaps"] == [[1, 3]]


def mirror_is_older_than_an_upload_without_a_head(rng, root):
    """The topic is unknown to the snapshot, and the source has expired its records."""
    case = Case(rng, root)
    node = case.mirror
    kernel.sleep(5)
    host = Snapshot(node.data.parent)
    (case.partition,) = case.cluster.create_topic("later", 1).partitions
    case.produce("abc")
    kernel.sleep(15)
    case.copy(node)
    node.crash()
    case.bucket.store.delete([info.key for info in case.bucket.store.list("tierd/partitions/")])
    case.cluster.delete_records(case.partition, 3)
    host.restore()
    case.start()
    kernel.sleep(15)
    (row,) = (row for row in node.command("status")[1]["partitions"] if row["topic"] == "later")
    assert (row["log_start"], row["copied_to"]) == (0, 3)


def _recover_from_an_incomplete_copy(rng, root, *, has_ends):
    """Only the node report shows the last segments. The new host replaces it before it can fetch them again."""
    case = Case(rng, root)
    bucket, node = case.bucket, case.mirror
    case.produce("ab")
    case.copy(node)
    bucket.store.delete([info.key for info in bucket.store.list("tierd/partitions/")])
    earlier_keys = {info.key for info in bucket.store.list("")}
    kernel.sleep(5)
    missing_since_ms = kernel.now_ms
    case.produce("cd")
    kernel.sleep(70)
    case.copy(node)
    node.wipe()
    later_keys = {info.key for info in bucket.store.list("")} - earlier_keys
    bucket.store.delete(sorted(key for key in later_keys if key.startswith(("t-", "tierd/partitions/"))))
    case.ledger.monitor.note_deleted_segments()
    if not has_ends:  # as from release 0.2.0
        (key,) = (info.key for info in bucket.store.list("tierd/nodes/"))
        NODE.put(bucket.store, key, replace(NODE.get(bucket.store, key)[0], archived_ends=None))
    assert readers.find_cut_ms(bucket) <= missing_since_ms
    case.network.is_down = True
    node.needs_recovery = True
    case.start()
    kernel.sleep(70)
    assert readers.find_cut_ms(bucket) <= missing_since_ms
    case.network.is_down = False
    kernel.sleep(30)
    case.copy(node)
    assert readers.find_cut_ms(bucket) > missing_since_ms
    assert readers.verify(bucket)["verdict"] == "OK"


def _roll_back_across_a_new_topic(rng, root, *, directory, flags=None, is_damaged=False):
    """The snapshot has topic `t`, which the source then creates again. The source has expired the new records.

    If *is_damaged*, the bucket has lost the first topic's last segment, so the snapshot has its only copy.
    """
    case = Case(rng, root, settings={"defaults.local.retention.ms": 3_600_000})
    node = case.mirror
    case.produce("abcde")
    old_id = case.wait_for_mirror()["topic_id"]
    node.stop()
    snapshot = Snapshot(getattr(node, directory) if directory else node.data.parent)
    case.start()
    case.cluster.delete_topic(case.partition.topic)
    (case.partition,) = case.cluster.create_topic("t", 1).partitions
    case.produce("xyz")
    case.wait_for_mirror()
    case.copy(node)
    new_id = case.wait_for_mirror()["topic_id"]
    node.stop()
    case.cluster.delete_records(case.partition, 2)
    lost = []
    if is_damaged:
        last_key = max(key for key in case.bucket.keys(".log") if old_id in key)
        lost.append(case.bucket.read_log(last_key))
        for entry in case.ledger.read_segment(last_key):
            entry.damaged_by = "a deleted object"
        case.ledger.damaged_objects.add(last_key)
        case.bucket.store.delete([last_key])
    snapshot.restore()
    if flags is None:
        node.start_mirror()
    else:
        node.start(*flags)
    assert node.wait_until_ready(), node.daemon.err
    kernel.sleep(30)
    status = node.command("status")[1]
    (row,) = (row for row in status["partitions"] if row["topic"] == "t")
    assert (row["topic_id"], row["log_start"], row["log_end"]) == (new_id, 0, 3)
    assert is_damaged or status["problems"] == []
    assert [record.key for record in kafka_client.fetch_committed(node, "t", 0, 0)[0]][:1] == [b"x"]
    assert [path.read_bytes() for path in (node.state / "set-aside").glob("t-0/*.log.*")] == lost


def mirror_does_not_know_a_new_partition(rng, root):
    """No recovery point may pass a commit to it."""
    case = Case(rng, root, settings={"mirror.refresh.interval.ms": 60_000, "remote.head.interval.ms": 1_000})
    case.commit_to_new_partition(case.mirror)


def mirror_has_no_false_alarm(rng, root, *, is_compacted):
    case = Case(rng, root, is_compacted=is_compacted, delete_retention_ms=_DAY_MS)
    stops = case.mirror.stop, case.mirror.crash, lambda: case.cut_power(case.mirror)
    for stop, elects in product(stops, (False, True)):
        case.produce("aab")
        assert case.copy(case.mirror)[0] == 0
        stop()
        change_routinely(case.cluster, case.partition, lambda: case.produce("aab"), elects=elects)
        case.start()
    case.converge()
    status = case.mirror.observe()
    assert not (alarms := status["problems"] + status["unverified"]), alarms


def mirror_catches_up_over_several_lanes(rng, root):
    """The broker refuses a connection, and loses a partition's leadership while it has several."""
    case = Case(rng, root)
    partitions = case.cluster.create_topic("wide", 6).partitions
    leader = partitions[0].state.leader
    case.mirror.crash()
    for case.partition in (partition for partition in partitions if leader in partition.state.in_sync):
        case.cluster.elect(case.partition, leader)
        case.produce("abcdefgh")
    case.network.transfer_ms, case.network.max_extra_lanes = 400, 3
    case.start()
    kernel.sleep(2)
    case.cluster.elect(case.partition, min(case.partition.state.in_sync - {leader}))
    case.produce("i")
    kernel.sleep(25)
    opened, refused, closed = (kernel.counts[f"fetch lane {event}"] for event in ("opened", "refused", "closed"))
    assert (opened, refused, closed) == (3, 1, 4), (opened, refused, closed)
    case.converge()
    assert not case.mirror.observe()["unverified"]


CASES = {
    "mirror_finds_a_log_that_is_one_record_shorter": partial(_truncate_the_last_record, written=""),
    "mirror_finds_another_last_record": partial(_truncate_the_last_record, written="d"),
    "mirror_finds_a_shorter_epoch": partial(_truncate_the_last_record, written="ddde", is_compacted=True),
    "mirror_loses_a_topic_with_an_open_transaction": partial(_delete_a_topic_with_an_open_transaction, has_tierer=True),
    "mirror_loses_a_topic_without_its_tierer": partial(_delete_a_topic_with_an_open_transaction, has_tierer=False),
    "mirror_catches_up_over_several_lanes": mirror_catches_up_over_several_lanes,
    "mirror_is_lost_before_it_writes_a_topic_file": mirror_is_lost_before_it_writes_a_topic_file,
    "mirror_loses_the_segments_after_an_archived_gap": mirror_loses_the_segments_after_an_archived_gap,
    "mirror_misses_a_recreated_topic": mirror_misses_a_topic_while_its_predecessor_awaits_upload,
    "mirror_fetches_a_transaction_across_a_hole": partial(_fetch_a_transaction_across_a_hole, is_begun=False),
    "mirror_resumes_a_transaction_across_a_hole": partial(_fetch_a_transaction_across_a_hole, is_begun=True),
    "mirror_resumes_a_compacted_transaction": partial(
        _fetch_a_transaction_across_a_hole, is_begun=True, is_start_removed=True
    ),
    "mirror_restarts_with_a_raised_setting": partial(_miss_a_tombstone_before_the_setting_is_raised, loses_disk=False),
    "mirror_recovers_with_a_raised_setting": partial(_miss_a_tombstone_before_the_setting_is_raised, loses_disk=True),
    "mirror_follows_an_isolated_leader": mirror_follows_an_isolated_leader,
    "mirror_is_lost_after_uploading_a_marker_in_a_gap": mirror_is_lost_after_uploading_a_marker_in_a_gap,
    "mirror_loses_a_segment_with_expired_markers": mirror_loses_a_segment_with_expired_markers,
    "mirror_does_not_know_a_new_partition": mirror_does_not_know_a_new_partition,
    "mirror_has_no_false_alarm_from_retention": partial(mirror_has_no_false_alarm, is_compacted=False),
    "mirror_has_no_false_alarm_from_compaction": partial(mirror_has_no_false_alarm, is_compacted=True),
    "mirror_waits_at_a_compacted_end": mirror_waits_at_a_compacted_end,
    "mirror_passes_a_compacted_end": _pass_a_compacted_end,
    "mirror_passes_a_compacted_end_of_an_empty_log": partial(_pass_a_compacted_end, keys=""),
    "mirror_passes_a_compacted_end_after_a_crash": partial(
        _pass_a_compacted_end, interrupt=lambda case: case.mirror.crash()
    ),
    "mirror_passes_a_compacted_end_after_losing_its_disk": partial(
        _pass_a_compacted_end, interrupt=lambda case: case.lose_disk(case.mirror)
    ),
    "mirror_misses_a_compacted_end": mirror_misses_a_compacted_end,
    "mirror_misses_a_hole_before_a_truncation": partial(mirror_misses_a_compacted_end, kept="xw"),
    "mirror_loses_a_topic_with_a_compacted_end": mirror_loses_a_topic_with_a_compacted_end,
    "mirror_fetches_a_hole_from_a_follower": mirror_fetches_a_hole_from_a_follower,
    "mirror_fetches_an_old_compacted_topic": partial(_fetch_an_old_compacted_topic, has_compacted_end=False),
    "mirror_fetches_an_old_topic_with_a_compacted_end": partial(_fetch_an_old_compacted_topic, has_compacted_end=True),
    "mirror_misses_elections_before_a_compaction": mirror_misses_elections_before_a_compaction,
    "mirror_misses_an_unclean_election": mirror_misses_an_unclean_election,
    "mirror_has_an_open_transaction_before_a_gap": mirror_has_an_open_transaction_before_a_gap,
    "mirror_misses_a_compacted_marker": mirror_misses_a_compacted_marker,
    "mirror_waits_for_a_transaction_that_hides_a_commit": mirror_waits_for_a_transaction_that_hides_a_commit,
    "mirror_has_records_of_a_deleted_topic": mirror_has_records_of_a_deleted_topic,
    "mirror_loses_records_of_a_deleted_topic": mirror_loses_records_of_a_deleted_topic,
    "mirror_loses_records_before_its_promotion": mirror_loses_records_before_its_promotion,
    "mirror_loses_the_record_of_a_gap": mirror_loses_the_record_of_a_gap,
    "mirror_is_older_than_an_upload_without_a_head": mirror_is_older_than_an_upload_without_a_head,
    "mirror_recovers_from_an_incomplete_copy": partial(_recover_from_an_incomplete_copy, has_ends=True),
    "mirror_recovers_from_an_incomplete_copy_without_ends": partial(_recover_from_an_incomplete_copy, has_ends=False),
    "mirror_host_has_an_earlier_topic": partial(_roll_back_across_a_new_topic, directory=None),
    "mirror_data_has_an_earlier_topic": partial(_roll_back_across_a_new_topic, directory="data"),
    "mirror_data_has_the_only_copy": partial(_roll_back_across_a_new_topic, directory="data", is_damaged=True),
    "mirror_host_has_the_only_copy": partial(_roll_back_across_a_new_topic, directory=None, is_damaged=True),
    "mirror_state_has_an_earlier_topic": partial(_roll_back_across_a_new_topic, directory="state"),
    "promoted_host_has_an_earlier_topic": partial(_roll_back_across_a_new_topic, directory=None, flags=["--promote"]),
    "mirror_loses_an_abort_marker": lambda rng, root: _lose_the_disk_with_a_marker(rng, root, commit=False),
    "mirror_loses_a_commit_marker": lambda rng, root: _lose_the_disk_with_a_marker(rng, root, commit=True),
}
CASES |= without_wal(
    CASES,
    "mirror_is_lost_before_it_writes_a_topic_file",
    "mirror_recovers_from_an_incomplete_copy",
    "mirror_recovers_from_an_incomplete_copy_without_ends",
)
