"""Scripted runs of own mode in which a second mishap could hide the first."""

import asyncio
from contextlib import suppress
from pathlib import Path
from unittest.mock import patch

from simulation import kafka_client, readers
from simulation.kernel import Violation, kernel
from simulation.own_scenario import Scenario, Transaction, list_quarantined
from simulation.snapshots import Snapshot, remove
from simulation.wal.setup import INTERVAL, without_wal
from tierd.broker.partitions import log_startup
from tierd.broker.transactions.markers import MarkerWriter
from tierd.protocol.codes import ErrorCode

_PLACE = "t", 0


class Case(Scenario):
    """One host with two disks and no random faults. Periodic writes of metadata come too late for every case."""

    def __init__(self, rng, root):
        super().__init__(rng, root, hosts="a")
        (self.node,) = self.nodes
        self.node.further_data_dirs.append(self.node.data.with_name("data2"))
        self.node.settings["remote.head.interval.ms"] = 600_000
        self.start()
        assert self.node.command("topics", "create", "t")[0] == 0
        self.ledger.topics["t"] = 1
        assert self.node.copy()[0] == 0
        self.snapshot = Snapshot(self.node.data.parent)
        self.produce(self.node, _PLACE)
        assert self.node.copy()[0] == 0
        self.archived_end = len(self.ledger.entries)
        (self.directory,) = self.node.data.parent.glob("data*/t-0")

    def start(self):
        self.node.start()
        assert self.node.wait_until_ready(), self.node.daemon.err

    def write_and_crash(self):
        self.produce(self.node, _PLACE)
        self.node.crash()

    def lose(self, directory):
        remove(directory)
        self.node.forget_held()

    def interrupt_startup(self):
        self.before(self.node, "list", "owner/", lambda: kernel.call_later(1e-4, self.node.crash))
        self.node.start()
        assert not self.node.wait_until_ready()
        assert self.directory.exists()

    def run_without_the_disk(self):
        disk = self.directory.parent
        self.node.unmounted[disk] = disk.rename(disk.with_name("unmounted"))
        disk.mkdir()
        self.start()
        self.node.stop()
        remove(disk)
        self.node.unmounted.pop(disk).rename(disk)

    def roll_back_state(self):
        self.node.crash()
        self.snapshot.restore(Path(self.node.state.name))

    def list_unverified(self):
        """Start the daemon, and return the ranges of which a reader of the archive learns."""
        self.start()
        self.node.copy()
        return [(found.start, found.stop, found.kind) for found in readers.read(self.bucket, ["t"]).unverified]

    def require_unknown_end(self):
        found = self.list_unverified()
        assert found == [(self.archived_end, self.archived_end + 1, "lost directory")], found


def lost_directory_is_offline_at_the_next_start(case):
    case.write_and_crash()
    case.lose(case.directory)
    case.interrupt_startup()
    case.run_without_the_disk()
    case.require_unknown_end()


def directory_is_lost_after_a_crash_and_a_run_without_it(case):
    case.write_and_crash()
    case.run_without_the_disk()
    case.lose(case.directory)
    case.require_unknown_end()


def directory_is_lost_after_a_shutdown_and_a_run_without_it(case):
    case.node.stop()
    case.run_without_the_disk()
    case.lose(case.directory)
    assert case.list_unverified() == []


def state_is_rolled_back_before_a_lost_directory_is_reported(case):
    case.write_and_crash()
    case.lose(case.directory)
    case.interrupt_startup()
    case.roll_back_state()
    case.require_unknown_end()


def state_is_rolled_back_after_a_lost_directory_is_reported(case):
    case.write_and_crash()
    case.lose(case.directory)
    case.start()
    case.roll_back_state()
    case.require_unknown_end()


def _lose_directory_without_uploads(case):
    assert case.node.command("topics", "alter", "t", "--partitions", 2, "--yes")[0] == 0
    case.ledger.topics["t"] = 2
    case.snapshot = Snapshot(case.node.data.parent)
    case.produce(case.node, ("t", 1))
    case.node.crash()
    case.lose(*case.node.data.parent.glob("data*/t-1"))


def state_is_rolled_back_before_a_directory_without_uploads_is_reported(case):
    _lose_directory_without_uploads(case)
    case.interrupt_startup()
    case.roll_back_state()
    assert case.list_unverified() == [(0, 1, "lost directory")]


def state_is_rolled_back_before_the_bucket_has_a_lost_directory(case):
    _lose_directory_without_uploads(case)
    case.bucket.unreachable.add(case.node.name)
    case.start()
    case.roll_back_state()
    case.bucket.unreachable.clear()
    assert case.list_unverified() == [(0, 1, "lost directory")]
    assert not any(case.node.data.parent.glob("data*/tierd-lost-directories.json"))


def lost_directory_takes_no_writes_without_the_bucket(case):
    """The bucket has a segment that the catalog does not know, so the offsets would be assigned twice."""
    node, place = case.node, ("t", 1)
    assert node.command("topics", "alter", "t", "--partitions", 2, "--yes")[0] == 0
    case.ledger.topics["t"] = 2
    case.produce(node, place)
    case.before(node, "put", ".rsm-manifest", lambda: kernel.call_later(1e-4, node.crash))
    node.command("copy", "--roll", "--wait")
    case.bucket.drain()
    case.lose(*node.data.parent.glob("data*/t-1"))
    case.bucket.unreachable.add(node.name)
    _require_no_writes_until_the_bucket_returns(case, place)


def _require_no_writes_until_the_bucket_returns(case, place):
    """A restart in between must not end the wait."""
    node = case.node
    for _ in range(2):
        case.start()
        with suppress(kafka_client.KafkaError):
            case.produce(node, place)
            raise Violation(f"7: {place} takes writes, although the bucket may be ahead")
    case.bucket.unreachable.clear()
    kernel.sleep(30)
    assert node.wait_until_ready()
    case.produce(node, place)
    assert node.copy()[0] == 0
    case.checker.check_snapshot()


def directory_is_lost_again_after_the_acknowledgment(case):
    for _ in range(2):
        case.write_and_crash()
        case.lose(*case.node.data.parent.glob("data*/t-0"))
        case.start()
        assert [row["start"] for row in case.node.observe()["unverified"]] == [case.archived_end]
        assert case.node.command("gaps", "acknowledge", "t", "--why", "simulated")[0] == 0


def state_is_rolled_back_after_a_tombstone_is_repaired(case):
    node, store = case.node, case.bucket.store
    (key,) = (info.key for info in store.list("tierd/topics/"))
    before_deletion = store.get(key)
    assert node.command("topics", "delete", "t", "--yes")[0] == 0
    node.stop()
    store.keep(key, before_deletion, store.head(key).metadata)
    case.start()
    case.roll_back_state()
    case.start()
    assert node.observe()["partitions"] == []


def coordinator_is_lost_before_a_partition_has_its_marker(case):
    node, disk = case.node, case.directory.parent
    case.produce(node, _PLACE, transaction := Transaction(node))
    with patch.object(MarkerWriter, "_append", lambda *_: (ErrorCode.KAFKA_STORAGE_ERROR, None)):
        transaction.end(commit=True)
        node.crash()
    remove(*disk.parent.glob("data*/__transaction_state-0"))
    assert case.list_unverified() == [(case.archived_end, len(case.ledger.entries), "transaction outcome")]


def _lose_marker_of_uploaded_transaction(case, *, knows_end):
    node, start = case.node, case.archived_end
    node.keeps_runtime_files = knows_end
    assert node.command("topics", "alter", "t", "--set", "internal.segment.bytes=100", "--yes")[0] == 0
    case.produce(node, _PLACE, transaction := Transaction(node))
    marker_offset = len(case.ledger.entries)
    transaction.end(commit=True)
    kernel.sleep(1)  # the marker has started a segment, so the records are uploaded
    node.crash()
    case.lose(case.directory)
    for checkpoint in () if knows_end else list(case.directory.parent.glob("re*-offset-checkpoint")):
        remove(checkpoint)
    found = case.list_unverified()
    assert (start, marker_offset + knows_end, "transaction outcome") in found, found
    case.checker.check_snapshot()


def marker_of_an_uploaded_transaction_is_lost_in_a_gap(case):
    _lose_marker_of_uploaded_transaction(case, knows_end=True)


def marker_of_an_uploaded_transaction_is_lost_without_a_known_end(case):
    _lose_marker_of_uploaded_transaction(case, knows_end=False)


def _roll_back_without_the_bucket(case):
    node = case.node
    node.crash()
    node.forget_held()
    node.was_rolled_back = True
    case.snapshot.restore()
    case.bucket.unreachable.add(node.name)


def rolled_back_host_takes_writes_without_the_bucket(case):
    node = case.node
    _roll_back_without_the_bucket(case)
    case.start()
    for _ in range(4):
        case.produce(node, _PLACE)
    case.bucket.unreachable.clear()
    kernel.sleep(30)
    node.command("copy", "--wait", "--timeout", "30s")
    case.checker.check_snapshot()
    case.roll_back_state()
    assert (0, case.archived_end, "reused") in case.list_unverified()


def rolled_back_host_is_rolled_back_again_without_the_bucket(case):
    """The state directory was the only evidence that the bucket is the right one, so the operator must confirm it."""
    node = case.node
    _roll_back_without_the_bucket(case)
    case.start()
    case.produce(node, _PLACE)
    case.roll_back_state()
    case.bucket.unreachable.clear()
    node.start()
    assert not node.wait_until_ready()
    assert "`tierd serve --take-over " in node.daemon.err
    node.start("--take-over")
    assert node.wait_until_ready(), node.daemon.err
    assert list_quarantined(node)
    case.checker.check_snapshot()


def _crash_before_a_diverged_log_is_discarded(case):
    """Both histories have the same leader epoch, and the start that finds them has already written its claim."""
    node = case.node
    node.stop()
    case.snapshot = Snapshot(node.data.parent)
    case.start()
    case.produce(node, _PLACE)
    assert node.copy()[0] == 0
    _roll_back_without_the_bucket(case)
    case.start()
    for _ in range(4):
        case.produce(node, _PLACE)

    async def crash(*_, **__):
        kernel.call_later(1e-4, node.crash)
        await asyncio.Event().wait()

    with patch.object(log_startup, "_query_bucket", crash):
        case.bucket.unreachable.clear()
        node.daemon.wait()


def diverged_log_is_discarded_after_a_crash(case):
    _crash_before_a_diverged_log_is_discarded(case)
    case.start()
    assert list_quarantined(case.node)
    case.produce(case.node, _PLACE)
    case.node.stop()
    quarantined = list_quarantined(case.node)
    case.start()
    assert list_quarantined(case.node) == quarantined
    case.node.copy()
    case.checker.check_snapshot()


def diverged_log_takes_no_writes_without_the_bucket(case):
    _crash_before_a_diverged_log_is_discarded(case)
    case.bucket.unreachable.add(case.node.name)
    _require_no_writes_until_the_bucket_returns(case, _PLACE)
    assert list_quarantined(case.node)


def known_rollback_takes_no_writes_without_the_bucket(case):
    """The runtime directory shows a later run, whose uploads the catalog does not know."""
    case.node.keeps_runtime_files = True
    case.node.stop()
    case.start()
    _roll_back_without_the_bucket(case)
    _require_no_writes_until_the_bucket_returns(case, _PLACE)


def rollback_within_a_run_records_no_gap_without_the_bucket(case):
    """The runtime directory has the log end offsets, but only the bucket knows that those records were uploaded."""
    node = case.node
    node.keeps_runtime_files = True
    case.snapshot = Snapshot(node.data.parent)
    case.produce(node, _PLACE)
    assert node.copy()[0] == 0
    _roll_back_without_the_bucket(case)
    _require_no_writes_until_the_bucket_returns(case, _PLACE)
    assert not node.command("gaps", "list")[1]


def _commit_and_back_up(case):
    case.node.settings |= {"offsets.topic.num.partitions": 1, "remote.groups.interval.ms": 1_000}
    case.node.stop()
    case.start()
    kafka_client.commit_offset(case.node, "group", *_PLACE, 1)
    kernel.sleep(10)


def _require_no_offsets_until_the_bucket_returns(case):
    """A consumer would start from an outdated offset or from none, and its commit would replace the right one."""
    for _ in range(2):
        case.start()
        with suppress(kafka_client.KafkaError):
            offset = kafka_client.committed_offset(case.node, "group", *_PLACE)
            raise Violation(f"7: the group resumes at {offset}, although the bucket may have its offset")
    case.bucket.unreachable.clear()
    kernel.sleep(40)
    assert case.node.wait_until_ready()
    return kafka_client.committed_offset(case.node, "group", *_PLACE)


def lost_groups_wait_for_the_bucket(case):
    _commit_and_back_up(case)
    case.node.crash()
    case.lose(*case.node.data.parent.glob("data*/__consumer_offsets-0"))
    case.bucket.unreachable.add(case.node.name)
    assert _require_no_offsets_until_the_bucket_returns(case) == 1


def lost_groups_continue_if_the_bucket_has_no_backup(case):
    case.node.settings["remote.groups.interval.ms"] = 600_000
    case.bucket.unreachable.add(case.node.name)
    case.start()
    kafka_client.commit_offset(case.node, "group", *_PLACE, 1)
    case.node.crash()
    case.lose(*case.node.data.parent.glob("data*/__consumer_offsets-0"))
    assert _require_no_offsets_until_the_bucket_returns(case) is None


def groups_of_a_known_rollback_wait_for_the_bucket(case):
    case.node.keeps_runtime_files = True
    _commit_and_back_up(case)
    _roll_back_without_the_bucket(case)
    assert _require_no_offsets_until_the_bucket_returns(case) == 1


def state_is_rolled_back_before_the_bucket_has_a_lost_segment(case):
    """Only the gap file knew of the loss, because the startup has recorded the new list of segments."""
    node, start = case.node, case.archived_end
    assert node.command("topics", "alter", "t", "--set", "internal.segment.bytes=100", "--yes")[0] == 0
    case.bucket.unreachable.add(node.name)
    for _ in range(3):
        case.produce(node, _PLACE)
    node.stop()
    lost, following = sorted(log for log in case.directory.glob("*.log") if int(log.stem) >= start)[:2]
    case.lose(lost)
    case.start()
    node.stop()
    case.roll_back_state()
    case.bucket.unreachable.clear()
    case.start()
    node.command("copy", "--roll", "--wait", "--timeout", "30s")
    assert [(row["start"], row["stop"]) for row in node.command("gaps", "list")[1]] == [(start, int(following.stem))]
    assert [problem["kind"] for problem in node.command("status")[1]["problems"]] == ["lost"]
    assert node.command("gaps", "accept", "t", "--why", "simulated")[0] == 0
    assert node.command("verify", "--deep")[0] == 0


def _commit_transaction(case):
    case.produce(case.node, _PLACE, transaction := Transaction(case.node))
    transaction.end(commit=True)


def directory_is_lost_while_the_wal_has_a_backlog_of_it(case):
    """The partition returns to an earlier instant than the cut, so no other report names all affected groups."""
    node = case.node
    node.settings[INTERVAL] = 1_000
    node.stop()
    case.start()
    _commit_transaction(case)
    kernel.sleep(3)

    def crash_after_one_cut(operation, key):
        if operation == "put" and key.endswith(".wal"):
            kernel.call_later(1e-4, node.crash)

    with patch("tierd.broker.wal.cursor.OVERDUE_BYTES", 400):
        case.bucket.unreachable.add(node.name)
        for _ in range(8):
            _commit_transaction(case)
            kernel.sleep(2)
        case.bucket.observers.append(crash_after_one_cut)
        case.bucket.unreachable.clear()
        kernel.sleep(30)
    case.bucket.observers.pop()
    case.lose(case.directory)
    case.start()
    assert "recovered t-0 to different times" in str(node.command("status")[1]["warnings"])


def host_is_lost_while_a_topic_file_is_slow(case):
    """A successor that finds only segments would lose the topic's settings, and never roll its segments by age."""
    node = case.node
    case.before(node, "put", "topics/u-", lambda: kernel.sleep(5))
    case.bucket.observers.append(lambda _, key: key.endswith(".rsm-manifest") and kernel.call_later(1e-4, node.crash))
    assert node.command("topics", "create", "u", "--set", "internal.segment.bytes=100")[0] == 0
    case.ledger.topics["u"] = 1
    with suppress(OSError):
        while node.is_running:
            case.produce(node, ("u", 0))
            kernel.sleep(0.2)
    case.bucket.observers.pop()
    case.recover(node)
    assert node.wait_until_ready(), node.daemon.err
    assert node.command("topics", "describe", "u")[1]["settings"]["internal.segment.bytes"]["source"] == "topic"


def directory_is_lost_again_before_a_head_has_its_gap(case):
    """The catalog has the gap's empty segment, so the new log starts after it, and forgets the gap."""
    node = case.node
    case.produce(node, _PLACE)
    node.stop()
    case.lose(case.directory)
    case.start()
    kernel.sleep(15)
    (gap,) = node.command("gaps", "list")[1]
    node.crash()
    (directory,) = node.data.parent.glob("data*/t-0")
    case.lose(directory)
    case.start()
    assert node.command("gaps", "list")[1] == [gap]
    assert node.command("gaps", "accept", "t", "--why", "simulated")[0] == 0
    case.produce(node, _PLACE)
    assert node.copy()[0] == 0
    assert node.command("verify", "--deep")[0] == 0


CASES = {
    function.__name__: lambda rng, root, function=function: function(Case(rng, root))
    for function in list(globals().values())
    if getattr(function, "__module__", None) == __name__ and function.__name__[0].islower()
}
CASES |= without_wal(
    CASES,
    "marker_of_an_uploaded_transaction_is_lost_in_a_gap",
    "marker_of_an_uploaded_transaction_is_lost_without_a_known_end",
    "directory_is_lost_again_before_a_head_has_its_gap",
)
