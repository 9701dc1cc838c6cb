"""Scripted runs of watch mode, for faults that few seeds reach. Unlike a seed, they outlast code changes."""

import json
import shutil
from functools import partial
from itertools import product

from simulation import readers, thresholds
from simulation.bucket import MAX_DELAY_S
from simulation.kafka.cluster import Transaction
from simulation.kernel import kernel
from simulation.programs import command
from simulation.watch_progress import list_pins
from simulation.watch_scenario import Scenario, Watcher
from tierd.base.ids import Uuid
from tierd.remote.crc import crc32c

_SETTINGS = {
    "watch.pin": "links",
    "watch.rescan.interval.ms": 5_000,
    "remote.head.interval.ms": 1_000,
    "log.retention.check.interval.ms": 5_000,
    "remote.refresh.interval.ms": 4_000,
    "defaults.tierd.archive.max.age.ms": 3_600_000,
}


class Case(Scenario):
    """Two brokers without random faults. The one of `old` leads topic `t`, and its first records are archived.

    By default, each of Kafka's segments has one batch.
    """

    def __init__(self, rng, root, *, is_compacted=False, imported_batches=0, delete_retention_ms=None):
        self._is_compacted = is_compacted
        super().__init__(rng, root, brokers=2)
        self._slow_kafka_rate = 0
        if delete_retention_ms is not None:
            self.cluster.delete_retention_ms = delete_retention_ms
        self.old, self.new = sorted(self.nodes, key=lambda node: node.broker.id != self.partition.state.leader)
        if imported_batches:
            self.produce(imported_batches)
            where = "--from", self.old.data, "--remote", self.bucket.url, "--state", root / "import"
            assert command("import", "import", *where).exit_code in (0, 3)  # 3 with an active segment
        for node in self.nodes:
            node.settings |= _SETTINGS
            self.start(node)
        self.produce(2)
        self.archive(self.old)

    def create_topics(self, *_):
        (self.partition,) = self.cluster.create_topic("t", 1, is_compacted=self._is_compacted).partitions

    def start(self, node):
        node.start()
        assert node.wait_until_ready(), node.daemon.err

    def produce(self, count, transaction=None, roll_bytes=1):
        for _ in range(count):
            self.cluster.produce(self.partition, [b"k"], transaction, roll_bytes=roll_bytes)
            for follower in [*self.partition.state.in_sync] * 2:
                self.cluster.fetch(self.partition, follower, roll_bytes=roll_bytes)
        self.ledger.follow_cluster()

    def archive(self, node):
        assert self.copy(node)[0] == 0, node.last_output
        self.ledger.follow_heads()

    def read_epochs(self):
        """Return the leader epoch of each record that the topic's name has in the bucket."""
        epoch_of = {item.record.value: item.leader_epoch for item in self.partition.written}
        return [epoch_of[value] for value in readers.cat(self.bucket, ["t"]).records.values()]

    def stall_follower(self):
        """Make the next election unclean."""
        self.cluster.shrink_in_sync(self.partition, self.new.broker.id)

    def elect(self):
        self.cluster.elect(self.partition, self.new.broker.id)
        self.ledger.follow_cluster()

    def delete_local_copies(self):
        """Leave the records only in the bucket, so that no segment can be uploaded again."""
        self.cluster.delete_records(self.partition, self.partition.leader.end)
        for node in self.nodes:
            self.cluster.apply_retention(self.partition, node.broker.id, self.partition.leader.end)
            node.broker.files.delete_renamed()
        kernel.sleep(30)

    def finish(self):
        self._settle(())
        self._converge()


def deleted_topic_has_two_histories(rng, root, *, first, counts, is_listed=True):
    """No head records the election. The old and the new leader append *counts* records. *first* uploads first."""
    case = Case(rng, root)
    first = getattr(case, first)
    case.bucket.unreachable = {node.name for node in case.nodes}
    case.stall_follower()
    case.produce(counts[0])
    kernel.sleep(6)
    case.cluster.stop(case.old.broker, is_clean=True)
    case.elect()
    case.produce(counts[1])
    kernel.sleep(6)
    case.cluster.delete_topic(case.partition.topic)
    case.cluster.create_topic("u", 1)
    kernel.sleep(6)
    (key,), objects = case.bucket.keys("/0.json"), case.bucket.store._objects
    head = objects[key]
    case.bucket.unreachable.remove(first.name)
    kernel.sleep(30)
    first.stop()
    objects[key] = objects[key] if is_listed else head
    case.bucket.unreachable.clear()
    kernel.sleep(30)
    epochs = case.read_epochs()
    assert epochs == [0, 0, *([0] * counts[0] if first is case.old else [1] * counts[1])], epochs
    case.finish()


def archived_records_are_discarded_by_an_election(rng, root):
    case = Case(rng, root)
    case.stall_follower()
    case.produce(2)
    case.archive(case.old)
    case.elect()
    case.produce(1)
    case.archive(case.new)
    assert case.read_epochs() == [0, 0, 1]  # it is not enough to report the offsets as unverified
    case.finish()


def manifest_of_discarded_records_arrives_late(rng, root):
    case = Case(rng, root)

    def take_over():
        case.old.freeze(20)
        case.elect()
        kernel.sleep(10)

    case.stall_follower()
    case.before(case.old, "put", ".rsm-manifest", take_over)
    case.produce(2)
    kernel.sleep(30)
    case.finish()


def manifest_arrives_during_a_takeover(rng, root):
    """The new leader's first head lacks that segment. Readers ignore it, so no later segment may follow that head."""
    case, steps = Case(rng, root), []

    def hold_manifest():
        case.before(case.new, "put", "partitions/", hold_head)
        case.elect()
        while not steps:
            kernel.sleep(0.01)
        kernel.call_later(1e-3, case.old.crash)

    def hold_head():
        steps.append("the new leader has listed the partition")
        kernel.sleep(1)
        case.before(case.new, "put", "partitions/", hold_next_head)

    def hold_next_head():
        case.before(case.new, "put", ".rsm-manifest", lambda: kernel.call_later(1e-3, case.new.crash))
        case.produce(2)
        kernel.sleep(10)

    case.before(case.old, "put", ".rsm-manifest", hold_manifest)
    case.produce(2)
    kernel.sleep(30)
    reading = readers.cat(case.bucket, ["t"])
    assert [offset for _, _, offset in reading.records] == [0, 1, 2, 3], reading.records


def takeover_is_overtaken_by_another_election(rng, root):
    """The next leader's segments have an epoch that the first takeover lacks. They are not discarded records."""
    case = Case(rng, root)

    def elect_again():
        case.cluster.elect(case.partition, case.old.broker.id)
        case.produce(2)
        case.archive(case.old)

    def hold_listing():
        case.before(case.new, "list", "/0/", elect_again)

    case.before(case.new, "get", "/0.json", hold_listing)
    case.elect()
    case.produce(1)
    kernel.sleep(30)
    assert case.read_epochs() == [0, 0, 1, 2, 2]
    assert len(case.bucket.keys("/0.json")) == 1, "a displaced topic has been created"
    case.finish()


def head_of_a_replaced_leader_arrives_late(rng, root):
    case = Case(rng, root)

    def take_over():
        case.elect()
        case.produce(1)
        case.archive(case.new)
        case.new.stop()

    case.stall_follower()
    case.before(case.old, "put", "partitions/", take_over)
    case.produce(2)
    kernel.sleep(30)
    case.ledger.is_settled = True
    case.ledger.follow_cluster()
    case.checker.check_snapshot()


def archive_ends_before_the_last_record(rng, root):
    case = Case(rng, root)
    kernel.sleep(5)
    case.produce(1)
    kernel.sleep(5)
    case.checker.check_snapshot()


def isolated_leader_is_replaced(rng, root):
    """Its broker still reports itself as the leader of an idle partition."""
    case = Case(rng, root)
    case.new.stop()
    case.workload.disconnect(case.old.broker, "isolated")
    case.produce(1, roll_bytes=2**20)
    kernel.sleep(70)
    case.checker.check_snapshot()


def isolated_follower_sees_a_deletion(rng, root):
    """It leads nothing, and lacks the last records. The leader's tierd never sees them."""
    case = Case(rng, root)
    case.old.stop()
    case.workload.disconnect(case.new.broker, "isolated")
    case.produce(2)
    kernel.sleep(6)
    case.cluster.delete_topic(case.partition.topic)
    case.old.broker.files.delete_renamed()
    case.cluster.create_topic("u", 1)
    case.cluster.reconnect(case.new.broker)
    kernel.sleep(6)
    case.finish()


def pins_of_an_unknown_deleted_topic_block_no_recovery(rng, root):
    """No leader's tierd and no snapshot has seen the topic, so the follower's upload is its first trace."""
    case = Case(rng, root)
    case.old.stop()
    case.elect()
    case.archive(case.new)
    (partition,) = case.cluster.create_topic("u", 1).partitions
    case.cluster.elect(partition, case.old.broker.id)
    case.cluster.produce(partition, [b"a"])
    for _ in range(2):  # the second fetch brings the high watermark
        case.cluster.fetch(partition, case.new.broker.id)
    case.cluster.checkpoint(case.new.broker)
    kernel.sleep(6)
    case.new.stop()
    case.cluster.delete_topic(partition.topic)
    for node in case.nodes:
        node.broker.files.delete_renamed()
    case.start(case.new)
    for _ in range(40):
        kernel.sleep(1)
        point = readers.status(case.bucket)["recovery_point"]
        assert point["state"] == "available", point
    case.finish()


def copy_names_the_partition_with_a_gap(rng, root):
    case = Case(rng, root)
    for node in case.nodes:
        node.stop()
    case.produce(2)
    for broker in case.cluster.brokers.values():
        case.cluster.apply_retention(case.partition, broker.id, case.partition.leader.end)
        broker.files.delete_renamed()
    case.start(case.old)
    code, result = case.copy(case.old)
    assert (code, [(row["topic"], row["reason"]) for row in result["left"]]) == (3, [("t", "lost")]), result


def partition_is_released_during_an_upload(rng, root):
    """The archive has an aborted record that Kafka has compacted away. The empty catalog no longer shows that."""
    case, first, second = Case(rng, root, is_compacted=True), Transaction(100, 0), Transaction(101, 0)
    cluster, old = case.cluster, case.old
    cluster.delete_retention_ms = 86_400_000
    case.produce(1, first)
    case.produce(1, second)
    cluster.end_transaction(first, commit=False)
    case.produce(1)
    case.copy(old)
    for node in case.nodes:
        node.stop()
    shutil.rmtree(old.pins)
    case.produce(1, third := Transaction(100, 0))
    for transaction in (second, third):
        cluster.end_transaction(transaction, commit=True)
    case.produce(2)
    for _ in range(3):
        cluster.clean(case.partition, old.broker.id, segment_bytes=2**20)

    def replace_leader():
        case.elect()
        kernel.sleep(12)

    case.before(old, "put", ".log", replace_leader)
    case.start(old)
    kernel.sleep(30)
    case.checker.check_snapshot()


def late_manifest_overlaps_a_longer_segment(rng, root):
    """It is repeated until the late segment has the lower id, which would otherwise win."""
    case = Case(rng, root)

    def delay_and_crash():
        case.bucket.faults.arrive_late = 1
        kernel.call_later(1e-3, lambda: setattr(case.bucket.faults, "arrive_late", 0))
        kernel.call_later(1e-3, case.old.crash)

    def upload():
        """Return the id of the new segment."""
        before = set(case.bucket.keys(".log"))
        case.produce(1, roll_bytes=2**20)
        case.copy(case.old)
        (key,) = set(case.bucket.keys(".log")) - before
        return Uuid.parse(key.removesuffix(".log")[-22:])

    while True:
        case.before(case.old, "put", ".rsm-manifest", delay_and_crash)
        late_id = upload()
        case.start(case.old)
        if late_id < upload():
            break
    case.old.crash()
    kernel.sleep(MAX_DELAY_S)
    case.checker.check_snapshot()


def election_reuses_expired_offsets(rng, root):
    """An empty replica becomes the leader, so its records are below the archive's log start offset."""
    case = Case(rng, root)
    case.old.settings = {**case.old.settings, "topics.t.retention.ms": 60_000}
    case.start(case.old)
    case.pass_day()
    kernel.sleep(12)
    assert json.loads(case.bucket.store.get(*case.bucket.keys("/0.json")))["log_start"] == 2
    case.displaced.record_expiry()
    archive, _ = case.start_archive()
    case.cluster.replace_replica(case.partition, case.new.broker)
    case.elect()
    case.produce(4)
    case.archive(case.new)
    case.finish()
    assert len(readers.fetch(archive, {"t": 1}).records) == 4


def leader_comes_back_empty(rng, root):
    """The next leader completes the copy of the displaced records, which the first one has begun."""
    case = Case(rng, root)

    def take_over():
        case.old.freeze(20)
        case.cluster.fetch(case.partition, case.new.broker.id)
        case.elect()

    case.before(case.old, "put", ".rsm-manifest", take_over)
    case.cluster.lose_disk(case.old.broker)
    kernel.sleep(30)
    case.produce(1)
    case.finish()
    assert len(case.bucket.list_uploaded()) == 3, "two displaced segments and a new one"


def imported_records_are_discarded_by_an_election(rng, root):
    """The epoch of the import's claim is not below that of the new leader."""
    case = Case(rng, root, imported_batches=5)
    case.cluster.lose_disk(case.old.broker)
    case.produce(1)
    case.finish()
    assert list(readers.cat(case.bucket, ["t"]).records) == [("t", 0, 0)]


def election_reuses_erased_offsets(rng, root):
    case = Case(rng, root)
    case.erase(case.new)
    case.cluster.lose_disk(case.old.broker)
    case.produce(4)
    case.finish()
    assert len(case.bucket.list_uploaded()) == 4


def replica_is_lost_during_a_bucket_outage(rng, root):
    case = Case(rng, root)
    case.bucket.unreachable = {node.name for node in case.nodes}
    case.stall_follower()
    case.produce(3)
    kernel.sleep(12)
    case.workload.before_disk_loss(case.old.broker)
    assert len(case.old.sole_values) >= 3
    case.cluster.lose_disk(case.old.broker)
    case.produce(1)
    kernel.sleep(12)
    case.bucket.unreachable.clear()
    case.finish()


def election_splits_a_segment_that_kafka_has_compacted(rng, root):
    """The valid records come back from the bucket, because the new leader has only the last of them."""
    case = Case(rng, root, is_compacted=True)
    case.produce(2, roll_bytes=2**20)
    case.stall_follower()
    case.produce(1, roll_bytes=2**20)
    case.archive(case.old)
    case.new.stop()
    shutil.rmtree(case.new.pins)
    case.elect()
    case.produce(2)
    case.cluster.fetch(case.partition, case.old.broker.id)
    case.cluster.clean(case.partition, case.new.broker.id, segment_bytes=2**20)
    case.finish()


def log_start_hides_an_election(rng, root, *, is_expired):
    """Only the batches before the log start offset show it: in the active segment, or in files marked for deletion."""
    case = Case(rng, root)
    case.stall_follower()
    case.produce(2)
    case.archive(case.old)
    kernel.sleep(6)
    case.elect()
    case.produce(2 if is_expired else 4, roll_bytes=2**20)
    case.cluster.delete_records(case.partition, 4 if is_expired else 5)
    case.cluster.apply_retention(case.partition, case.new.broker.id, 0)
    kernel.sleep(6)
    case.finish()
    assert len(readers.cat(case.bucket, ["t"]).records) == case.partition.leader.end
    assert not readers.status(case.bucket)["unverified"]


def idle_archive_ends_within_a_truncated_pin(rng, root):
    """The old leader's log is replaced without a truncation, so its pin keeps records that were never replicated."""
    case = Case(rng, root)
    cluster, partition = case.cluster, case.partition
    case.produce(1)
    for _ in range(4):
        cluster.produce(partition, [b"k"], roll_bytes=2**20)
    kernel.sleep(12)
    case.elect()
    cluster.produce(partition, [b"k"])
    cluster.delete_records(partition, partition.leader.end)
    partition.replicas[case.old.broker.id].restart_at(partition.leader.end)
    for _ in range(2):
        cluster.fetch(partition, case.old.broker.id)
    kernel.sleep(12)
    case.archive(case.new)
    kernel.sleep(120)
    assert not (pins := [path for node in case.nodes for path in list_pins(node)]), pins
    assert case.read_epochs() == [0, 0, 0, 1]


def election_reuses_offsets_of_an_empty_pin(rng, root):
    case = Case(rng, root, is_compacted=True)
    case.bucket.unreachable = {node.name for node in case.nodes}
    case.produce(5)
    case.cluster.clean(case.partition, case.old.broker.id, segment_bytes=1)
    kernel.sleep(12)
    case.cluster.lose_disk(case.old.broker)
    case.produce(8)
    kernel.sleep(12)
    case.bucket.unreachable.clear()
    case.finish()


def truncation_begins_before_the_log_start(rng, root):
    """The new log starts where an archived segment does, and nothing shows that the one before it was replaced too."""
    case = Case(rng, root)
    for node in case.nodes:
        node.stop()
    case.cluster.lose_disk(case.old.broker)
    case.produce(3)
    case.cluster.apply_retention(case.partition, case.old.broker.id, 1)
    case.old.broker.files.delete_renamed()
    case.finish()


def new_replica_outgrows_a_pin_of_the_same_name(rng, root):
    case = Case(rng, root)
    case.old.stop()
    case.bucket.unreachable.add(case.new.name)
    case.cluster.apply_retention(case.partition, case.old.broker.id, 2)
    case.produce(2)
    kernel.sleep(12)
    case.cluster.replace_replica(case.partition, case.new.broker)
    case.cluster.fetch(case.partition, case.new.broker.id)
    case.produce(2, roll_bytes=2**20)
    kernel.sleep(12)
    for broker in case.cluster.brokers.values():
        case.cluster.apply_retention(case.partition, broker.id, case.partition.leader.end)
        broker.files.delete_renamed()
    case.finish()
    assert len(readers.read(case.bucket, ["t"]).records) == case.partition.leader.end


def new_replica_lacks_a_compacted_epoch(rng, root):
    """Its first segment begins at offset 0, but with a batch of the next epoch. That is no truncation."""
    case = Case(rng, root, is_compacted=True)
    kernel.sleep(12)
    for node in case.nodes:
        node.stop()
    case.elect()
    case.produce(3)
    case.cluster.clean(case.partition, case.new.broker.id, segment_bytes=2**20)
    case.cluster.replace_replica(case.partition, case.old.broker)
    case.cluster.fetch(case.partition, case.old.broker.id, roll_bytes=1)
    case.cluster.elect(case.partition, case.old.broker.id)
    case.finish()


def hidden_election_reuses_expired_offsets(rng, root, *, log_start, unexpired=1):
    """The archive starts at offset 2 and has *unexpired* records. Kafka's new log starts at *log_start*."""
    case = Case(rng, root)
    case.old.settings = {**case.old.settings, "topics.t.retention.ms": 3_600_000}
    case.ledger.retain("t", "ms", 3_600_000)
    case.start(case.old)
    case.pass_day()
    kernel.sleep(12)
    case.produce(unexpired)
    case.archive(case.old)
    kernel.sleep(12)
    for node in case.nodes:
        node.stop()
    case.cluster.lose_disk(case.old.broker)
    case.produce(5)
    case.cluster.apply_retention(case.partition, case.old.broker.id, log_start)
    case.old.broker.files.delete_renamed()
    case.finish()


def follower_pins_the_start_of_a_hidden_election(rng, root):
    """The last record of its pin fills a gap. At the earlier offsets, the archive keeps the lost log's records."""
    case = Case(rng, root)
    kernel.sleep(12)
    case.old.stop()
    case.cluster.lose_disk(case.old.broker)
    case.cluster.fetch(case.partition, case.new.broker.id)
    case.produce(3, roll_bytes=2**20)
    kernel.sleep(12)
    for broker in case.cluster.brokers.values():
        case.cluster.apply_retention(case.partition, broker.id, 3)
    kernel.sleep(12)
    for broker in case.cluster.brokers.values():
        broker.files.delete_renamed()
    case.produce(1)
    case.finish()
    assert [(kept.start, kept.stop) for kept in case.new.list_stranded()[0]] == [(0, 3)]


def pinned_batch_of_a_lost_log_spans_the_new_start(rng, root):
    case = Case(rng, root)
    case.cluster.produce(case.partition, [b"k"] * 3, roll_bytes=1)
    case.workload.settle()
    case.ledger.follow_cluster()
    case.archive(case.old)
    case.produce(1, roll_bytes=2**20)
    kernel.sleep(12)
    for node in case.nodes:
        node.stop()
    case.cluster.lose_disk(case.old.broker)
    case.produce(4)
    case.cluster.apply_retention(case.partition, case.old.broker.id, 3)
    case.old.broker.files.delete_renamed()
    case.finish()


def pin_of_a_lost_replica_is_inside_the_active_segment(rng, root):
    """The new replica's only segment replaces the pin of offsets 2 and 3. That of offset 4 must not overtake them."""
    case = Case(rng, root)
    cluster = case.cluster
    case.old.stop()
    case.produce(1)
    case.produce(1, roll_bytes=2**20)
    case.produce(2)
    cluster.delete_records(case.partition, 2)
    kernel.sleep(12)
    cluster.replace_replica(case.partition, case.new.broker)
    for _ in range(3):
        cluster.fetch(case.partition, case.new.broker.id)
    kernel.sleep(12)
    case.elect()
    kernel.sleep(12)
    assert case.new.command("status")[1]["problems"] == []
    case.finish()


def leader_rewrites_a_corrupt_topic_file(rng, root):
    case = Case(rng, root)
    (key,) = (info.key for info in case.bucket.store.list("tierd/topics/"))
    case.bucket.store.put(key, b"?", crc32c=crc32c(b"?"))
    kernel.sleep(90)
    assert [node.command("status")[1]["health"]["status"] for node in case.nodes] == ["ok", "ok"]
    assert case.old.command("verify")[0] == 0


def leader_reports_a_damaged_older_segment(rng, root, *, is_deleted):
    """Only the leader's checks find it: scans list the end of a long partition, and read no records."""
    thresholds.lower_scan_depth()
    case = Case(rng, root)
    case.produce(10)
    case.archive(case.old)
    case.delete_local_copies()
    store, key = case.bucket.store, case.bucket.keys(".log")[0]
    info, raw = store.get_with_info(key)
    store.delete([key]) if is_deleted else store.keep(key, raw[::-1], info.metadata)

    def check(*words):
        case.old.command(*words)
        kernel.sleep(10)
        return [(row["kind"], row["offsets"]) for row in case.old.command("status")[1]["problems"]]

    found = check("sweep") if is_deleted else check("verify", "--deep", "--heal")
    assert found == [("lost in bucket", [0, 1])], found
    store.keep(key, raw, info.metadata)
    kernel.sleep(70)
    assert not (found := check("verify", "--deep")), found


def leader_remembers_a_truncated_manifest(rng, root):
    """A startup loads the segment from the head, which does not have the size of its manifest."""
    case = Case(rng, root)
    case.delete_local_copies()
    store, key = case.bucket.store, case.bucket.keys(".rsm-manifest")[0]
    info, raw = store.get_with_info(key)
    store.keep(key, raw[:7], info.metadata)
    case.old.command("sweep")
    case.old.stop()
    case.start(case.old)
    kernel.sleep(20)
    assert (found := [row["offsets"] for row in case.old.command("status")[1]["problems"]]) == [[0, 1]], found
    store.keep(key, raw, info.metadata)
    kernel.sleep(90)
    assert not (found := case.old.command("status")[1]["problems"]), found


def leader_checks_a_segment_that_the_indexer_cannot_read(rng, root):
    case = Case(rng, root)
    case.delete_local_copies()
    case.old.stop()
    store, key = case.bucket.store, case.bucket.keys(".log")[0]
    info, raw = store.get_with_info(key)
    store.keep(key, raw[::-1], info.metadata)
    store.delete(case.bucket.keys(".keys"))
    case.old.settings |= {"remote.index.topics": "t", "remote.index.interval.ms": 10_000}
    case.start(case.old)
    kernel.sleep(40)
    assert case.old.command("gaps", "accept", "t", "--why", "simulated")[0] == 0
    kernel.sleep(40)
    assert (health := case.old.command("status")[1]["health"])["status"] == "ok", health


def watch_misses_a_discarded_later_value(rng, root, *, stopped, kept="x", ends_with_hole=False):
    """The leader compacts "x" in favor of a value that an unclean election discards, and then leads again.

    The other replica still has the record. The archive must get it, or report its offset.
    """
    case = Case(rng, root, is_compacted=True, delete_retention_ms=86_400_000)
    cluster, partition, first = case.cluster, case.partition, case.old.broker.id

    def produce(keys, roll_bytes=1):
        for key in keys:
            cluster.produce(partition, [key.encode()], roll_bytes=roll_bytes)
            for follower in [*partition.state.in_sync] * 2:
                cluster.fetch(partition, follower, roll_bytes=1)
        case.ledger.follow_cluster()
        kernel.sleep(15)

    kernel.sleep(15)
    for name in stopped:
        getattr(case, name).crash()
    produce(kept)
    case.stall_follower()
    produce("xy")
    cluster.clean(partition, first, segment_bytes=2**20)
    kernel.sleep(15)
    case.elect()
    for _ in range(2):
        cluster.fetch(partition, first)
    kernel.sleep(15)
    cluster.elect(partition, first)
    produce("" if ends_with_hole else "zv")
    for name in stopped:
        case.start(getattr(case, name))
    kernel.sleep(15)
    produce("z" if ends_with_hole else "", roll_bytes=2**20)
    case.archive(case.old)
    offsets = [offset for _, _, offset in readers.cat(case.bucket, ["t"]).records]
    found = [(row["reason"], row["start"], row["stop"]) for row in readers.verify(case.bucket)["unverified"]]
    assert found == ([] if 2 in offsets else [("continuity", 2, 3)]), (offsets, found)


def change_routinely(cluster, partition, produce, *, elects):
    """Elect another replica cleanly or not at all, and write. Then compact, or expire what is archived.

    One archived batch outlasts an election. Otherwise, nothing would show that the election was clean.
    """
    expired_end = partition.leader.end - elects
    if elects:
        cluster.elect(partition, min(partition.state.in_sync - {partition.state.leader}))
    produce()
    for broker in partition.replicas:
        if partition.topic.is_compacted:
            cluster.clean(partition, broker, segment_bytes=2**20)
        else:
            cluster.apply_retention(partition, broker, expired_end)


def watch_has_no_false_alarm(rng, root, *, is_compacted):
    case = Case(rng, root, is_compacted=is_compacted)
    case.cluster.delete_retention_ms = 86_400_000
    for stop, elects in product((Watcher.stop, Watcher.crash), (False, True)):
        for node in case.nodes:
            stop(node)
        change_routinely(case.cluster, case.partition, lambda: case.produce(3), elects=elects)
        for node in case.nodes:
            case.start(node)
        case.archive(next(node for node in case.nodes if node.broker.id == case.partition.state.leader))
    case.finish()
    for status in (node.command("status")[1] for node in case.nodes):
        assert not (alarms := status["problems"] + status["unverified"]), alarms


def watch_waits_for_a_stable_record(rng, root, *, is_replicated):
    """The record is alone at the end of the active segment, and then of a closed one."""
    case, transaction = Case(rng, root), Transaction(100, 0) if is_replicated else None
    for roll_bytes in (2**20, 1):
        case.cluster.produce(case.partition, [b"k"], transaction, roll_bytes=roll_bytes)
        for follower in [*case.partition.state.in_sync] * 2 * is_replicated:
            case.cluster.fetch(case.partition, follower, roll_bytes=roll_bytes)
        case.old.command("copy", "--roll", "--wait", "--timeout", "10s")
        assert len(readers.read(case.bucket, ["t"], committed=False).records) == 2


CASES = {
    "watch_waits_for_the_followers": partial(watch_waits_for_a_stable_record, is_replicated=False),
    "watch_waits_for_a_marker": partial(watch_waits_for_a_stable_record, is_replicated=True),
    "watch_pins_a_discarded_later_value": partial(watch_misses_a_discarded_later_value, stopped=()),
    "watch_misses_a_discarded_later_value": partial(watch_misses_a_discarded_later_value, stopped=("old", "new")),
    "watch_leader_misses_a_discarded_later_value": partial(watch_misses_a_discarded_later_value, stopped=("old",)),
    "watch_passes_a_compacted_end": partial(
        watch_misses_a_discarded_later_value, stopped=("old", "new"), ends_with_hole=True
    ),
    "watch_misses_a_hole_before_a_truncation": partial(
        watch_misses_a_discarded_later_value, stopped=("old", "new"), kept="xw"
    ),
    "takeover_is_overtaken_by_another_election": takeover_is_overtaken_by_another_election,
    "manifest_arrives_during_a_takeover": manifest_arrives_during_a_takeover,
    "watch_has_no_false_alarm_from_retention": partial(watch_has_no_false_alarm, is_compacted=False),
    "watch_has_no_false_alarm_from_compaction": partial(watch_has_no_false_alarm, is_compacted=True),
    "pin_of_a_lost_replica_is_inside_the_active_segment": pin_of_a_lost_replica_is_inside_the_active_segment,
    "leader_rewrites_a_corrupt_topic_file": leader_rewrites_a_corrupt_topic_file,
    "leader_reports_a_missing_older_segment": partial(leader_reports_a_damaged_older_segment, is_deleted=True),
    "leader_reports_a_corrupt_older_segment": partial(leader_reports_a_damaged_older_segment, is_deleted=False),
    "leader_remembers_a_truncated_manifest": leader_remembers_a_truncated_manifest,
    "leader_checks_a_segment_that_the_indexer_cannot_read": leader_checks_a_segment_that_the_indexer_cannot_read,
    "isolated_follower_sees_a_deletion": isolated_follower_sees_a_deletion,
    "pins_of_an_unknown_deleted_topic_block_no_recovery": pins_of_an_unknown_deleted_topic_block_no_recovery,
    "copy_names_the_partition_with_a_gap": copy_names_the_partition_with_a_gap,
    "delete_records_hides_an_election": partial(log_start_hides_an_election, is_expired=False),
    "retention_hides_an_election": partial(log_start_hides_an_election, is_expired=True),
    "idle_archive_ends_within_a_truncated_pin": idle_archive_ends_within_a_truncated_pin,
    "election_reuses_offsets_of_an_empty_pin": election_reuses_offsets_of_an_empty_pin,
    "truncation_begins_before_the_log_start": truncation_begins_before_the_log_start,
    "new_replica_outgrows_a_pin_of_the_same_name": new_replica_outgrows_a_pin_of_the_same_name,
    "new_replica_lacks_a_compacted_epoch": new_replica_lacks_a_compacted_epoch,
    "hidden_election_reuses_expired_offsets": partial(hidden_election_reuses_expired_offsets, log_start=4),
    "new_log_starts_before_the_archive": partial(hidden_election_reuses_expired_offsets, log_start=1),
    "new_log_starts_with_the_archive": partial(hidden_election_reuses_expired_offsets, log_start=2),
    "new_log_starts_in_an_expired_archive": partial(hidden_election_reuses_expired_offsets, log_start=1, unexpired=0),
    "follower_pins_the_start_of_a_hidden_election": follower_pins_the_start_of_a_hidden_election,
    "pinned_batch_of_a_lost_log_spans_the_new_start": pinned_batch_of_a_lost_log_spans_the_new_start,
    "isolated_leader_is_replaced": isolated_leader_is_replaced,
    "election_splits_a_segment_that_kafka_has_compacted": election_splits_a_segment_that_kafka_has_compacted,
    "election_reuses_erased_offsets": election_reuses_erased_offsets,
    "replica_is_lost_during_a_bucket_outage": replica_is_lost_during_a_bucket_outage,
    "imported_records_are_discarded_by_an_election": imported_records_are_discarded_by_an_election,
    "leader_comes_back_empty": leader_comes_back_empty,
    "partition_is_released_during_an_upload": partition_is_released_during_an_upload,
    "election_reuses_expired_offsets": election_reuses_expired_offsets,
    "late_manifest_overlaps_a_longer_segment": late_manifest_overlaps_a_longer_segment,
    "archive_ends_before_the_last_record": archive_ends_before_the_last_record,
    "deleted_topic_has_the_old_history": partial(deleted_topic_has_two_histories, first="old", counts=(2, 4)),
    "deleted_topic_has_the_new_history": partial(deleted_topic_has_two_histories, first="new", counts=(4, 2)),
    "deleted_topic_has_an_unlisted_history": partial(
        deleted_topic_has_two_histories, first="old", counts=(4, 2), is_listed=False
    ),
    "archived_records_are_discarded_by_an_election": archived_records_are_discarded_by_an_election,
    "manifest_of_discarded_records_arrives_late": manifest_of_discarded_records_arrives_late,
    "head_of_a_replaced_leader_arrives_late": head_of_a_replaced_leader_arrives_late,
}
