"""Scripted runs of own mode with the WAL, for its safety rules and for faults that seeds have found."""

from contextlib import suppress
from functools import partial
from itertools import count
from unittest.mock import AsyncMock, patch

from simulation import readers, thresholds
from simulation.kernel import kernel
from simulation.own_scenario import list_quarantined
from simulation.own_wal_scenario import Scenario
from simulation.wal import checks, objects, recoveries
from simulation.wal.clients import INPUT
from simulation.wal.setup import INTERVAL
from tierd.base.errors import RemoteUnavailable
from tierd.broker.groups.coordinator import GroupCoordinator
from tierd.broker.groups.shard import CoordinatorNotAvailable
from tierd.broker.maintenance.housekeeping import Housekeeping
from tierd.daemon.startup import metadata_recovery

_PLAIN, _OTHER, _DURABLE = ("t-plain", 0), ("t-other", 0), ("t-durable", 0)


class Case(Scenario):
    """Two hosts without random faults. Host `a` owns the bucket, and deletes WAL objects without a grace period."""

    def __init__(self, rng, root):
        super().__init__(rng, root)
        thresholds.remove_wal_grace()
        self.a, self.b = self.nodes
        for node in self.nodes:
            node.settings |= {INTERVAL: 2_000, "remote.head.interval.ms": 1_000}
        self.begin()
        self.add_topic(_PLAIN[0], 1, {})
        self.add_topic(_OTHER[0], 1, {"tierd.archive.max.age.ms": 1_000})
        self.add_topic(_DURABLE[0], 1, {"tierd.acks.durability": "bucket"})
        kernel.sleep(1)

    def replace(self, node):
        self.lose_host(node)
        assert node.wait_until_ready(), node.daemon.err

    def bring_back(self, node):
        self.take_over(node)
        assert node.wait_until_ready(), node.daemon.err
        self.await_cut(node)

    def check_restore(self, **options):
        self.ledger.check(partial(recoveries.restore, self.bucket.snapshot()), **options)


def wal_object_arrives_after_a_takeover(case):
    """Its records must not be acknowledged, although no periodic check has found the new claim."""

    def delay_old_owner(process, operation, key, _):
        if process in case.a.processes and operation == "put" and objects.FOLDER in key and not case.b.is_running:
            case.replace(case.b)
        elif process in case.a.processes and operation == "list":
            kernel.sleep(5)

    case.clients.produce(case.a, _DURABLE)
    case.bucket.before_send = delay_old_owner
    with suppress(OSError):
        case.clients.produce(case.a, _DURABLE)
    case.clients.produce(case.b, _DURABLE)
    case.check_restore()


def wal_object_with_a_transaction_arrives_after_a_takeover(case):
    """Neither its records nor its group offset count."""
    case.clients.produce(case.a, _PLAIN)
    kernel.sleep(2.5)
    case.b.settings[INTERVAL] = 0
    case.before(case.a, "put", objects.FOLDER, partial(case.replace, case.b))
    case.clients.transact(case.a, "group", [_PLAIN, _OTHER])
    kernel.sleep(6)
    case.check_restore()


def wal_recovery_is_interrupted_before_a_longer_segment_arrives(case):
    """No claim names the topic, so only a head shows that the overlapping segments are not those of other software."""

    def crash_successor(operation, key):
        if operation == "put" and key.endswith(".rsm-manifest") and key.startswith("t-new"):
            case.bucket.observers.remove(crash_successor)
            kernel.call_later(0, case.b.crash)

    def delay_old_owner(process, operation, key, _):
        if process in case.a.processes and operation == "put" and objects.FOLDER in key:
            kernel.sleep(100)
        elif process in case.a.processes and operation == "put" and key.endswith(".rsm-manifest"):
            case.bucket.observers.append(crash_successor)
            case.lose_host(case.b)
            case.b.daemon.wait()

    case.add_topic("t-new", 1, {"tierd.archive.max.age.ms": 5_000})
    case.clients.produce(case.a, ("t-new", 0))
    kernel.sleep(2.5)
    case.bucket.before_send = delay_old_owner
    case.clients.produce(case.a, ("t-new", 0))
    kernel.sleep(30)
    assert sum(key.startswith("t-new") for key in case.bucket.keys(".rsm-manifest")) == 2
    case.a.crash()
    case.replace(case.b)
    case.check_restore()


def wal_host_loses_power_after_a_cut(case):
    case.add_topic("t-cached", 1, {"tierd.acks.durability": "cache"})
    for place in [_PLAIN, ("t-cached", 0)] * 3:
        case.clients.produce(case.a, place)
    kernel.sleep(3)
    case.rng.choice = min  # the disk keeps only what was flushed
    case.lose_unflushed(case.a)


def wal_host_loses_power_after_discarding_a_longer_log(case):
    """Its new records are below the recovery point of the discarded log."""
    case.bucket.unreachable.add("a")
    for _ in range(10):
        case.clients.produce(case.a, _PLAIN)
    case.a.stop()
    case.bucket.unreachable.clear()
    case.replace(case.b)
    case.clients.produce(case.b, _PLAIN)
    case.upload_segments(case.b)
    with patch.object(Housekeeping, "_checkpoint", AsyncMock()):  # With many logs, its first step takes a while.
        case.take_over(case.a)
        case.a.wait_until_ready()
        case.clients.produce(case.a, _PLAIN)
        case.a.crash()
    acknowledged = checks.read_disk(case.a)
    case.rng.choice = min
    case.lose_unflushed(case.a)
    case.a.start()
    assert case.a.wait_until_ready(), case.a.daemon.err
    checks.require_replayed(case.a, acknowledged)
    assert not case.a.command("gaps", "list")[1]


def wal_gets_the_last_record_of_a_quiet_partition(case):
    """The second time, the partition has a cursor that is at the end of its log."""
    for _ in range(2):
        case.write_last_record(case.a, _PLAIN)


def wal_host_uploads_a_segment_after_a_slow_flush(case):
    """No commit puts the segment's end into the journal. `DataDisk` checks the upload."""
    case.a.stop()
    case.a.settings[INTERVAL] = 600_000
    case.a.start()
    assert case.a.wait_until_ready(), case.a.daemon.err
    case.add_topic("t-cached", 1, {"tierd.acks.durability": "cache", "segment.ms": 1_000})
    case.disks[case.a].segment_sync_s = 2
    for _ in range(20):
        case.clients.produce(case.a, ("t-cached", 0))
        kernel.sleep(0.6)
    assert any(key.startswith("t-cached") for key in case.bucket.keys(".rsm-manifest"))


def wal_has_the_only_copy_when_the_host_is_lost(case):
    """The segments of another topic cover the later objects."""
    case.clients.produce(case.a, _PLAIN)
    case.clients.produce(case.a, _OTHER)
    case.await_cut(case.a)
    case.replace(case.b)
    case.ledger.check(partial(recoveries.consume, case.b, (), INPUT))


def wal_has_the_only_copy_of_evicted_segments(case):
    """Another topic holds the objects. The daemon crashes just before it commits the first rebuilt segment."""
    case.clients.produce(case.a, _PLAIN)
    for _ in range(3):
        case.clients.transact(case.a, "group", [_OTHER])
        kernel.sleep(5)
    case.await_cut(case.a)
    case.a.command("evict")
    lost = [key for key in case.bucket.keys(".log") if key.startswith(_OTHER[0])]
    assert len(lost) > 1
    case.bucket.store.delete(lost)
    case.ledger.monitor.note_deleted_segments()
    case.before(case.a, "put", ".rsm-manifest", case.a.crash)
    case.a.command("verify", "--heal")
    kernel.sleep(10)
    assert not case.a.is_running
    case.a.start()
    kernel.sleep(30)
    assert case.a.command("gaps", "list")[1] == []
    case.ledger.check(partial(recoveries.consume, case.a, ["group"], INPUT))


def _read_a_corrupt_segment(case, remedy, *, is_in_wal):
    """The problem outlasts the consumer, and ends with *remedy* although no consumer returns."""

    def is_reported_later():
        kernel.sleep(150)
        return "unreadable" in [row["kind"] for row in case.a.command("status")[1]["problems"]]

    if is_in_wal:
        case.clients.produce(case.a, _PLAIN)  # holds the WAL objects
    for _ in range(3):
        case.clients.produce(case.a, _OTHER)
        kernel.sleep(5)
    case.await_cut(case.a)
    kernel.sleep(0 if is_in_wal else 150)
    case.a.command("evict")
    store, key = case.bucket.store, min(key for key in case.bucket.keys(".log") if key.startswith(_OTHER[0]))
    raw, metadata = store.get(key), store.head(key).metadata
    store.delete([key])
    store.keep(key, raw[:-1] + bytes([raw[-1] ^ 1]), metadata)
    case.ledger.monitor.note_deleted_segments()
    readers.fetch(case.a, {_OTHER[0]: 1})
    assert is_in_wal or is_reported_later()
    assert case.a.command(*remedy)[0] in (0, 1)
    assert not is_reported_later()
    assert not case.a.command("status")[1]["problems"]


def wal_rebuilds_an_unreadable_segment(case):
    _read_a_corrupt_segment(case, ("verify", "--deep", "--heal"), is_in_wal=True)


def wal_lacks_an_unreadable_segment_that_is_given_up(case):
    _read_a_corrupt_segment(case, ("gaps", "accept", _OTHER[0], "--why", "simulated"), is_in_wal=False)


def wal_is_delayed_while_a_transaction_is_in_a_segment(case):
    case.before(case.a, "put", objects.FOLDER, partial(kernel.sleep, 10))
    case.clients.transact(case.a, "group", [_PLAIN, _OTHER])
    kernel.sleep(7)
    case.check_restore()


def wal_has_a_commit_when_it_is_acknowledged(case):
    case.clients.transact(case.a, "group", [_DURABLE, _PLAIN])
    case.check_restore()


def wal_object_has_erased_and_other_records(case):
    case.clients.transact(case.a, "group", [_PLAIN, _DURABLE])
    case.erase(case.a, _PLAIN[0])
    assert case.ledger.removed
    case.check_restore()


def wal_ends_with_a_corrupt_object(case):
    case.clients.produce(case.a, _DURABLE)
    case.a.crash()
    case.note_wal_damage()
    case.bucket.store.keep(objects.list_keys(case.bucket)[-1], b"", None)
    case.check_restore(is_damaged=True)


def wal_loses_the_offset_of_a_transaction_that_is_in_a_segment(case):
    """No record is lost, so the only report is a warning. The commits in the other objects are recovered."""
    case.a.settings["remote.groups.interval.ms"] = 60_000
    case.replace(case.a)
    groups = "earlier", "lost", "later"
    for group in groups:
        case.clients.transact(case.a, group, [_OTHER if group == "lost" else _PLAIN])
        case.await_cut(case.a)
    case.a.crash()
    commits = objects.read_commits(case.bucket)
    damaged = [key for key, group, _ in commits if group == "lost"]
    case.note_wal_damage()
    case.bucket.store.delete(damaged)
    case.replace(case.b)
    case.note_lost_commits(commits, damaged)
    recovery = recoveries.consume(case.b, groups, INPUT)
    case.ledger.check(lambda: recovery)
    assert not recovery.missing
    assert [group for group in groups if recovery.groups[group] != 1] == ["lost"]
    assert case.ledger.lost_commits == {("lost", 1)}


def _replace_owner_after_unlogged_transaction(case, places):
    case.bucket.unreachable.add("a")
    case.clients.transact(case.a, "group", places)
    kernel.sleep(1)
    case.a.crash()
    case.bucket.unreachable.clear()
    case.replace(case.b)


def _commit_on_replaced_owner(case):
    case.clients.transact(case.a, "group", [_DURABLE])
    kernel.sleep(1)
    case.bucket.unreachable.add("a")
    case.replace(case.b)
    case.clients.transact(case.a, "group", [_PLAIN])
    kernel.sleep(1)
    case.a.crash()
    case.bucket.unreachable.clear()


def _return_to_reused_offsets(case):
    case.clients.produce(case.b, _PLAIN)
    case.await_cut(case.b)
    case.bring_back(case.a)
    case.check_restore()


def wal_owner_returns_with_a_transaction_that_was_not_logged(case):
    """Its successor has reused the offsets in one of the partitions."""
    _replace_owner_after_unlogged_transaction(case, [_PLAIN, _OTHER])
    _return_to_reused_offsets(case)


def wal_owner_returns_and_quarantines_only_what_the_bucket_lacks(case):
    """Its log has a segment that it has uploaded, records that its successor has recovered, and unlogged ones."""
    archived = case.clients.produce(case.a, _PLAIN)
    assert case.a.command("copy", "--roll", "--wait")[0] == 0
    archived += case.clients.produce(case.a, _PLAIN)
    case.await_cut(case.a)
    case.bucket.unreachable.add("a")
    unlogged = case.clients.produce(case.a, _PLAIN)
    case.a.crash()
    case.bucket.unreachable.clear()
    case.replace(case.b)
    _return_to_reused_offsets(case)
    assert set(archived) <= case.ledger.promised.keys()
    assert list_quarantined(case.a) == [entry.value for entry in unlogged]


def wal_owner_returns_with_the_offset_of_a_discarded_transaction(case):
    """The bucket has no offset of either group. The records of the other one are kept, and so is its offset."""
    case.bucket.unreachable.add("a")
    case.clients.transact(case.a, "other", [_OTHER])
    _replace_owner_after_unlogged_transaction(case, [_PLAIN])
    _return_to_reused_offsets(case)
    assert recoveries.restore(case.bucket.snapshot()).groups == {"other": 1}
    assert "records in a discarded log: group." in str(case.a.command("status")[1])


def wal_owner_returns_and_cannot_load_the_groups_of_a_discarded_transaction(case):
    _replace_owner_after_unlogged_transaction(case, [_PLAIN])
    case.clients.produce(case.b, _PLAIN)
    case.await_cut(case.b)
    with patch.object(GroupCoordinator, "load", side_effect=CoordinatorNotAvailable("unreadable")):
        case.take_over(case.a)
        assert case.a.wait_until_ready()
    assert "cannot check whether the groups in __consumer_offsets-0" in str(case.a.command("status")[1])


def wal_owner_crashes_between_a_discard_and_the_reset_of_its_groups(case):
    _commit_on_replaced_owner(case)
    case.clients.produce(case.b, _PLAIN)
    case.await_cut(case.b)
    with patch.object(metadata_recovery, "reset_offsets", lambda *_: case.a.crash()):
        case.take_over(case.a)
        assert not case.a.wait_until_ready()
    case.bring_back(case.a)
    case.check_restore()


def wal_owner_returns_with_a_later_offset_than_its_successor_has_restored(case):
    """The replaced owner commits after its successor's recovery, so the time of the commit favors it."""
    _commit_on_replaced_owner(case)
    _return_to_reused_offsets(case)


def wal_owner_returns_with_a_transaction_whose_offset_its_successor_has_replaced(case):
    """No log is discarded."""
    case.clients.transact(case.a, "group", [_DURABLE])
    kernel.sleep(1)
    _replace_owner_after_unlogged_transaction(case, [_PLAIN])
    case.await_cut(case.b)
    case.bring_back(case.a)
    case.check_restore()


def wal_owner_returns_with_an_earlier_group_offset(case):
    case.clients.transact(case.a, "group", [_DURABLE])
    kernel.sleep(1)
    case.a.crash()
    case.replace(case.b)
    case.clients.transact(case.b, "group", [_DURABLE, _PLAIN])
    case.bring_back(case.a)
    case.check_restore()


def wal_is_restored_while_a_later_transaction_reaches_a_segment(case):
    """The objects from before the first offset commit are deleted by then, and there is no group file yet."""

    def commit_during_listing(process, operation, key, _):
        if process.name.startswith("reader/") and "t-other" in key and not key.startswith("tierd/topics"):
            case.suspend_faults()
            case.clients.transact(case.a, "group", [_PLAIN, _OTHER])
            kernel.sleep(8)

    case.clients.transact(case.a, "group", [_PLAIN, _OTHER])
    kernel.sleep(3)
    case.bucket.before_send = commit_during_listing
    case.ledger.check(partial(recoveries.restore, case.bucket))
    assert len(case.ledger.transactions["group"]) == 2


def _release_objects_during_a_restore(case, request):
    """Before that *request* of the restore, a group file and segments replace the objects with two groups' offsets."""

    def release(process, operation, key, _):
        if process.name.startswith("reader/") and operation == request[0] and key.startswith(request[1]):
            case.suspend_faults()
            case.a.command("copy", "--roll", "--wait")
            kernel.sleep(70)

    for group in ("first", "second"):
        case.clients.transact(case.a, group, [_DURABLE])
    assert not list(case.bucket.store.list("tierd/groups/"))
    case.bucket.before_send = release
    case.ledger.check(partial(recoveries.restore, case.bucket))
    assert not objects.list_keys(case.bucket)


def wal_is_released_before_a_restore_lists_it(case):
    _release_objects_during_a_restore(case, ("list", "tierd/owner/"))


def wal_is_released_before_a_restore_reads_its_end(case):
    _release_objects_during_a_restore(case, ("get", objects.FOLDER))


def wal_is_released_before_a_restore_reads_its_group_offsets(case):
    _release_objects_during_a_restore(case, ("get", "tierd/topics/t-durable"))


def _lose_host_before_a_topic_file(case, use_topic):
    """A successor that finds only other objects of the topic would serve it without waiting for the bucket."""

    def fail_topic_file(process, operation, key, _):
        if process in case.a.processes and key.startswith("tierd/topics/t-new"):
            raise RemoteUnavailable(f"simulated fault: {operation} {key}")

    case.bucket.before_send = fail_topic_file
    case.add_topic("t-new", 1, {"tierd.acks.durability": "bucket", "tierd.archive.max.age.ms": 1_000})
    with suppress(OSError):
        use_topic()
    kernel.sleep(10)
    case.a.crash()
    assert not [info.key for info in case.bucket.store.list("") if "t-new" in info.key]


def wal_topic_has_a_segment_before_its_topic_file(case):
    _lose_host_before_a_topic_file(case, partial(case.clients.produce, case.a, ("t-new", 0)))


def wal_owner_returns_before_a_topic_file(case):
    """A takeover writes the heads of all partitions."""

    def take_back():
        kernel.sleep(1)
        case.a.crash()
        case.replace(case.b)
        case.take_over(case.a)

    _lose_host_before_a_topic_file(case, take_back)


def wal_object_of_a_replaced_owner_arrives_after_an_erasure(case):
    """The next sweep finds it."""

    def replace_and_erase():
        case.replace(case.b)
        case.clients.produce(case.b, _PLAIN)
        case.erase(case.b, _PLAIN[0])

    case.before(case.a, "put", objects.FOLDER, replace_and_erase)
    values = [entry.value for entry in case.clients.produce(case.a, _PLAIN)]
    kernel.sleep(30)
    case.b.command("sweep")
    kernel.sleep(30)
    checks.require_absent(case.bucket, lambda record: record.value in values, "it was erased")


def wal_of_a_new_run_begins_during_a_restore(case):
    """The restore has found the claim without a WAL object. It must not return the segments that follow."""

    def upload_transaction(process, operation, key, _):
        if process in case.a.processes and operation == "put" and objects.FOLDER in key:
            kernel.sleep(2)
        elif process.name == "reader/restore" and key == "tierd/groups/" and next(listings):
            case.bucket.before_send = lambda *_: None
            case.clients.transact(case.a, "group", [_PLAIN, _OTHER])
            kernel.sleep(5)

    case.clients.produce(case.a, _PLAIN)
    case.clients.produce(case.a, _OTHER)
    case.upload_segments(case.a)
    case.await_cut(case.a)
    case.a.stop()
    listings = count()
    case.bucket.before_send = upload_transaction
    case.a.start()
    assert case.a.wait_until_ready()
    case.ledger.check(partial(recoveries.restore, case.bucket))
    assert case.ledger.transactions["group"]


def wal_of_a_new_run_begins_before_a_restore_lists_the_segments(case):
    """They have a transaction that the restore's WAL and group offsets lack, so it must start over."""

    def upload_transaction(process, operation, key, _):
        if process in case.a.processes and operation == "put" and objects.FOLDER in key:
            kernel.sleep(2)
        elif process.name == "reader/restore" and key.startswith("tierd/topics/") and operation == "get":
            case.bucket.before_send = lambda *_: None
            case.clients.transact(case.a, "group", [_PLAIN, _OTHER])
            case.upload_segments(case.a)

    case.clients.produce(case.a, _PLAIN)
    case.clients.produce(case.a, _OTHER)
    case.upload_segments(case.a)
    case.await_cut(case.a)
    case.a.stop()
    case.bucket.before_send = upload_transaction
    case.a.start()
    assert case.a.wait_until_ready()
    case.ledger.check(partial(recoveries.restore, case.bucket))
    assert case.ledger.transactions["group"]


def wal_cut_is_dated_by_a_fast_clock(case):
    kernel.set_clock(case.a.name, 7_200)
    case.clients.produce(case.a, _PLAIN)
    case.await_cut(case.a)
    checks.require_true_recovery_point(case.a, _PLAIN[0])


def wal_has_an_expiry_before_the_head(case):
    """A higher limit must still be able to cancel the deletes."""

    def drop_heads(process, operation, key, _):
        if process in case.a.processes and operation == "put" and "/partitions/t-short" in key:
            raise RemoteUnavailable("simulated fault")

    case.ledger.retention_ms["t-short"] = 20_000
    settings = {"retention.ms": "20s", "tierd.archive.max.age.ms": 1_000, "tierd.delete.delay.ms": "1d"}
    case.add_topic("t-short", 1, settings)
    case.clients.produce(case.a, ("t-short", 0))
    kernel.sleep(10)
    case.bucket.before_send = drop_heads
    kernel.sleep(40)
    case.clients.produce(case.a, _PLAIN)
    case.await_cut(case.a)
    case.replace(case.b)
    kernel.sleep(10)
    assert [row["state"] for row in readers.status(case.bucket.snapshot())["deleted_records"]] == ["expired"]


CASES = {
    name: lambda rng, root, function=function: function(Case(rng, root))
    for name, function in list(globals().items())
    if name.startswith("wal_")
}
