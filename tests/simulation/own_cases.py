"""Scripted runs of own mode, for faults that seeds have found and for safety rules. They outlast code changes."""

import asyncio
import json
import math
from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import patch

from simulation import kafka_client, readers
from simulation.bucket import MAX_DELAY_S
from simulation.kernel import kernel
from simulation.own_scenario import Scenario, Transaction
from simulation.programs import command
from simulation.snapshots import remove
from tierd.base.errors import RemoteUnavailable
from tierd.broker.maintenance.housekeeping import Housekeeping
from tierd.daemon.startup.recovery import Recovery
from tierd.remote.crc import crc32c


class Case(Scenario):
    """Three hosts without random faults. Host `a` owns the bucket, and has archived some records of topic `t`."""

    def __init__(self, rng, root):
        super().__init__(rng, root, hosts="abc")
        self.a, self.b, self.c = self.nodes
        self.start(self.a)
        self.add_topic(self.a, "t")
        self.archive(self.a)

    def start(self, node, *flags):
        node.start(*flags)
        assert node.wait_until_ready(), node.daemon.err

    def add_topic(self, node, name):
        assert node.command("topics", "create", name)[0] == 0
        self.ledger.topics[name] = 1

    def archive(self, node, topic="t"):
        self.produce(node, (topic, 0))
        assert node.copy()[0] == 0
        assert node.command("evict")[0] == 0
        node.observe()

    def claims(self):
        """Return whether each claim lists topics."""
        keys = [key for key in self.bucket.keys(".json") if key.startswith("tierd/owner/")]
        return [bool(json.loads(self.bucket.store.get(key))["topics"]) for key in keys]

    def finish(self, owner):
        kernel.sleep(11)  # until the others have noticed
        assert self.find_owner() is owner
        self.converge()


def owner_evicts_during_takeover(case):
    case.before(case.b, "put", "owner/", lambda: case.archive(case.a))
    case.start(case.b, "--recover", "--take-over")
    case.checker.check_snapshot()
    case.finish(case.b)
    assert case.claims()[:3] == [False, False, True]


def clocks_of_the_host_and_a_producer_are_ahead(case):
    """Neither the append time nor the timestamp shows through which time the partition is archived."""
    kernel.set_clock(case.a.name, 7_200)
    case.timestamps = SimpleNamespace(choose=lambda now_ms: now_ms + 60_000)
    case.archive(case.a)
    case.produce(case.a, ("t", 0))
    kernel.sleep(1)
    case.checker.check_snapshot()
    _check_after_the_wrong_time(case)


def clock_is_ahead_when_the_coverage_is_reported(case):
    kernel.set_clock(case.a.name, 7_200)
    case.archive(case.a)
    kernel.sleep(70)
    case.produce(case.a, ("t", 0))
    _check_after_the_wrong_time(case)


def _check_after_the_wrong_time(case):
    """The times of a fast clock must not become credible once they have passed."""
    case.a.crash()
    kernel.sleep(10_000)
    case.checker.check_snapshot()


def segments_with_a_transaction_and_its_marker_are_repaired(case):
    """The first one is compacted, so its upload needs the outcome, which only the local log has by then."""
    node, place, store = case.a, ("table", 0), case.bucket.store
    settings = "cleanup.policy=compact", "min.cleanable.dirty.ratio=0", "segment.ms=4000", "internal.segment.bytes=236"
    assert node.command("topics", "create", "table", *(f"--set={setting}" for setting in settings))[0] == 0
    case.ledger.topics["table"] = 1
    case.ledger.compacted.add("table")
    node.command("pause")
    # With these sizes, the cleaned segment has no space for the marker, so the cleaner does not join the two.
    for commit, records, duration_s in ((False, 1, 0), (True, 2, 8)):
        case.produce(node, place, transaction := Transaction(node), records)
        kernel.sleep(duration_s)
        transaction.end(commit=commit)
        kernel.sleep(0.5)
    kernel.sleep(15)
    node.command("resume")
    assert node.copy(transaction.entries)[0] == 0
    logs = [key for key in case.bucket.keys(".log") if key.startswith("table-")]
    assert len(logs) == 2
    store.delete(logs)
    node.command("verify", "--heal")
    kernel.sleep(10)
    case.checker.check_snapshot()


def object_is_deleted_just_before_local_retention_is_due(case):
    """Only the check before the eviction can notice that."""
    assert case.a.command("topics", "alter", "t", "--local-retention", "40s", "--yes")[0] == 0
    earlier = set(case.bucket.keys(".log"))
    case.produce(case.a, ("t", 0))
    assert case.a.copy()[0] == 0
    kernel.sleep(38)
    case.bucket.store.delete(sorted(set(case.bucket.keys(".log")) - earlier))
    kernel.sleep(25)
    case.checker.check_snapshot()


def idle_owner_is_replaced(case):
    """It has no work before which it would check its claim."""
    case.a.settings = {**case.a.settings, "log.retention.check.interval.ms": 3_600_000}
    case.start(case.a)
    kernel.sleep(5)
    case.start(case.b, "--recover", "--take-over")
    kernel.sleep(11)
    assert case.a.observe()["claim"] == "lost"


def takeover_crashes_between_its_claims(case):
    case.before(case.b, "put", "owner/0000000002", lambda: case.b.crash())
    case.b.start("--recover", "--take-over")
    assert not case.b.wait_until_ready()
    kernel.sleep(11)
    assert case.a.observe()["claim"] == "lost"
    case.checker.check_snapshot()
    case.start(case.b)
    case.finish(case.b)


def manifest_arrives_after_takeover(case):
    case.before(case.a, "put", ".rsm-manifest", lambda: case.start(case.b, "--recover", "--take-over"))
    case.produce(case.a, ("t", 0))
    copied_to = case.a.observe()["partitions"][0]["copied_to"]
    assert case.a.copy()[1]["outcome"] == "lost"
    assert case.a.observe()["partitions"][0]["copied_to"] == copied_to
    case.start(case.a, "--take-over")
    case.finish(case.a)


def late_manifest_is_found_by_a_retry(case):
    """The response is lost, so the owner learns of its manifest only when it resolves the interrupted upload."""

    def take_over():
        case.start(case.b, "--recover", "--take-over")
        case.bucket.faults.lose_response = 1
        kernel.call_later(1e-3, lambda: setattr(case.bucket.faults, "lose_response", 0))

    case.before(case.a, "put", ".rsm-manifest", take_over)
    case.produce(case.a, ("t", 0))
    copied_to = case.a.observe()["partitions"][0]["copied_to"]
    assert case.a.copy()[1]["outcome"] == "lost"
    assert case.a.observe()["partitions"][0]["copied_to"] == copied_to


def interrupted_takeover_has_listed_a_late_manifest(case):
    """`c` lists a manifest that the claim of `b` then excludes. Its remote end offset must fall again."""

    def before_claim():
        case.a.thaw()
        kernel.sleep(1)
        case.before(case.c, "put", "owner/", case.c.crash)
        case.c.start("--recover", "--take-over")
        case.c.daemon.wait()

    def before_manifest():
        case.before(case.b, "put", "owner/0000000002", before_claim)
        case.b.start("--recover", "--take-over")
        case.a.freeze(60)

    case.before(case.a, "put", ".rsm-manifest", before_manifest)
    case.produce(case.a, ("t", 0))
    case.a.copy()
    assert case.b.wait_until_ready()
    case.b.stop()
    case.start(case.c, "--recover", "--take-over")
    case.finish(case.c)


def claim_that_skips_epochs_is_delayed(case):
    """Starts without the bucket use up epochs. The next claim does not collide with those of a takeover."""

    def take_over():
        case.start(case.b, "--recover", "--take-over")
        case.archive(case.b)

    case.bucket.unreachable.add("a")
    for _ in range(3):
        case.start(case.a)
    case.a.crash()
    case.bucket.unreachable.clear()
    case.before(case.a, "put", "owner/", take_over)
    case.a.start()
    kernel.sleep(30)
    case.converge()


def pending_claim_that_skips_epochs_is_delayed(case):
    def take_over():
        case.start(case.b, "--recover", "--take-over")
        case.archive(case.b)

    case.bucket.unreachable.add("a")
    for _ in range(4):
        case.start(case.a)
    case.before(case.a, "put", "owner/", take_over)
    case.bucket.unreachable.clear()
    kernel.sleep(60)
    case.converge()


def copy_waits_for_a_transaction_that_ends_soon(case):
    def commit_soon():
        kernel.sleep(1)
        transaction.end(commit=True)

    case.produce(case.a, ("t", 0), transaction := Transaction(case.a))
    kernel.spawn(commit_soon)
    assert case.a.command("copy", "--wait", "--roll")[0] == 0
    case.finish(case.a)


def bucket_ends_in_another_owners_transaction(case):
    case.start(case.b, "--recover", "--take-over")
    transaction = Transaction(case.b)
    case.produce(case.b, ("t", 0), transaction)
    case.b.command("copy", "--roll")
    transaction.end(commit=False)
    assert case.b.command("copy", "--wait")[0] == 0
    case.b.crash()
    case.start(case.a, "--take-over")
    case.finish(case.a)


def another_owner_records_a_marker_as_lost(case):
    """A claim shows that the marker's offset was assigned, so `b` skips it. Its own marker is never uploaded."""
    case.copy_disk(case.a, case.b)
    case.produce(case.a, ("t", 0), transaction := Transaction(case.a))
    case.a.command("copy", "--roll")
    transaction.end(commit=False)
    kernel.sleep(0.5)
    marker = transaction.entries[-1].offset + 1
    case.start(case.a)
    assert case.a.command("copy", "--wait")[0] == 0
    case.a.crash()
    case.start(case.b, "--take-over")
    case.b.command("copy", "--wait")
    assert case.b.observe()["partitions"][0]["copied_to"] == marker + 1
    case.b.crash()
    case.start(case.a, "--take-over")
    case.converge(is_expected=lambda missing: (missing.start, missing.stop) == (marker, marker + 1))


def later_transaction_cannot_commit_after_its_log_has_diverged(case, interrupt_takeover=lambda: None):
    """The bucket ends in an aborted transaction of the same producer."""
    case.produce(case.a, ("t", 0), aborted := Transaction(case.a))
    case.copy_disk(case.a, case.b)
    aborted.end(commit=False)
    kernel.sleep(0.5)
    case.produce(case.a, ("t", 0), later := Transaction(case.a))
    case.a.crash()
    case.start(case.b, "--take-over")
    case.produce(case.b, ("t", 0))
    case.b.command("copy", "--roll")
    with suppress(kafka_client.KafkaError):  # CONCURRENT_TRANSACTIONS, while it aborts
        kafka_client.init_producer(case.b, "transaction-a")
    assert case.b.command("copy", "--wait")[0] == 0
    case.b.crash()
    interrupt_takeover()
    case.start(case.a, "--take-over")
    with suppress(kafka_client.KafkaError):
        later.end(commit=True)
    assert not later.entries[0].is_committed
    case.converge()


def diverged_log_is_reset_just_before_a_crash(case):
    """The next startup finds no divergence, but must still fence the producer and abort its transaction."""

    def interrupt_takeover():
        with patch.object(Recovery, "end_transactions", side_effect=lambda _: case.a.crash()) as end_transactions:
            case.a.start("--take-over")
            assert not case.a.wait_until_ready()
        end_transactions.assert_called_once()

    later_transaction_cannot_commit_after_its_log_has_diverged(case, interrupt_takeover)


def copy_counts_the_segments_that_are_uploaded_during_its_roll(case):
    async def roll_slowly(housekeeping):
        await roll(housekeeping)
        await asyncio.sleep(5)

    roll = Housekeeping.roll
    case.produce(case.a, ("t", 0))
    with patch.object(Housekeeping, "roll", roll_slowly):
        code, result = case.a.copy()
    assert (code, result["segments"]) == (0, 1)


def _corrupt_topic_file(case):
    (key,) = (info.key for info in case.bucket.store.list("tierd/topics/t-"))
    case.bucket.store.put(key, b"?", crc32c=crc32c(b"?"))
    assert case.a.command("verify")[0] == 1


def heal_rewrites_a_corrupt_topic_file(case):
    _corrupt_topic_file(case)
    case.a.command("verify", "--heal")
    kernel.sleep(2)
    assert case.a.command("verify")[0] == 0


def scheduled_verification_rewrites_a_corrupt_topic_file(case):
    case.a.stop()
    case.a.settings = {**case.a.settings, "remote.verify.window": "01:00-05:00"}
    case.start(case.a)
    kernel.sleep(5)
    _corrupt_topic_file(case)
    kernel.skip(3_600)
    kernel.sleep(90)
    assert case.a.command("verify")[0] == 0


def coordinator_loses_an_open_transaction(case):
    case.produce(case.a, ("t", 0), Transaction(case.a))
    case.a.stop()
    for directory in case.a.data_dirs:
        for partition in directory.glob("__transaction_state-*"):
            remove(partition)
    case.start(case.a)
    assert case.a.copy()[0] == 0


def diverged_segment_ends_after_the_bucket(case):
    """It must not be uploaded in the moment between the claim and the reset of the local log."""
    case.a.command("pause")
    for _ in range(5):
        case.produce(case.a, ("t", 0))
    case.a.copy()
    case.start(case.b, "--recover", "--take-over")
    case.a.command("resume")
    case.archive(case.b)
    case.start(case.a, "--take-over")
    case.finish(case.a)


def local_segment_ends_after_the_same_records_in_the_bucket(case):
    """A copy of the disk has archived the first records of a segment that went on growing."""
    case.produce(case.a, ("t", 0))
    case.copy_disk(case.a, case.b)
    case.produce(case.a, ("t", 0))
    case.a.command("pause")
    case.a.copy()
    case.a.stop()
    case.start(case.b, "--take-over")
    assert case.b.copy()[0] == 0
    case.start(case.a, "--take-over")
    case.a.command("resume")
    case.finish(case.a)
    bases = [key.split("/")[2][:20] for key in case.bucket.list_uploaded()]
    assert len(bases) == len(set(bases)) == 4


def partition_is_added_by_another_owner(case):
    case.start(case.b, "--recover", "--take-over")
    for _ in range(2):
        case.add_partition(case.b)
    case.produce(case.b, ("t", 1))
    case.archive(case.b)
    case.b.stop()
    case.start(case.a, "--take-over")
    assert [row["partition"] for row in case.a.observe()["partitions"]] == [0, 1, 2]
    case.finish(case.a)


def retention_is_removed_during_recovery(case):
    """`b` has already read the topic file when the owner replaces it."""

    def keep_forever():
        assert case.a.command("topics", "alter", "t", "--retention=-1", "--yes")[0] == 0
        case.archive(case.a)

    assert case.a.command("topics", "alter", "t", "--retention", "1h", "--yes")[0] == 0
    case.archive(case.a)
    case.before(case.b, "put", "owner/", keep_forever)
    case.start(case.b, "--recover", "--take-over")
    case.finish(case.b)


def records_expire_before_their_upload(case):
    """The head must have the new log start offset before the next manifest. Otherwise readers report a loss."""

    def check_after_manifest():
        case.before(case.a, "list", "owner/", lambda: kernel.spawn(case.checker.check_snapshot).join())

    case.a.command("pause")
    assert case.a.command("topics", "alter", "t", "--retention", "1h", "--yes")[0] == 0
    case.ledger.retention_ms["t"] = 3_600_000
    case.produce(case.a, ("t", 0))
    case.a.copy()
    case.pass_day()
    case.produce(case.a, ("t", 0))
    case.a.copy()
    case.before(case.a, "put", ".rsm-manifest", check_after_manifest)
    case.a.command("resume")
    assert case.a.copy()[0] == 0
    case.finish(case.a)


def _take_back_during_an_upload(case):
    """`b` uploads the offsets of records that `a` has not uploaded yet. Its manifest arrives after `a` has returned."""
    case.a.command("pause")
    for _ in range(4):
        case.produce(case.a, ("t", 0))
    case.start(case.b, "--recover", "--take-over")
    case.before(case.b, "put", ".rsm-manifest", lambda: case.start(case.a, "--take-over"))
    case.produce(case.b, ("t", 0))
    assert case.b.copy()[1]["outcome"] == "lost"
    kernel.sleep(70)  # until `a` has written its head


def late_manifest_overlaps_records_of_an_earlier_epoch(case):
    """No head of the new owner excludes it."""

    def reject_heads(process, operation, key, _):
        if operation == "put" and "partitions/" in key:
            raise RemoteUnavailable("simulated fault")

    (key,), objects = case.bucket.keys("/0.json"), case.bucket.store._objects
    head = objects[key]
    _take_back_during_an_upload(case)
    objects[key] = head
    case.bucket.before_send = reject_heads
    case.a.command("resume")
    case.a.copy()
    case.a.observe()
    case.checker.check_snapshot()


def restart_finds_a_late_manifest(case):
    _take_back_during_an_upload(case)
    case.start(case.a)
    case.a.command("resume")
    case.finish(case.a)


def another_owner_adopts_an_upload_that_was_given_up(case):
    """`a` has scheduled the objects for deletion, because the manifest had not arrived when it looked."""

    def delay_manifest():
        case.bucket.faults.arrive_late = 1
        kernel.call_later(1e-3, lambda: setattr(case.bucket.faults, "arrive_late", 0))
        case.before(case.a, "put", ".log", case.a.crash)

    case.before(case.a, "put", ".rsm-manifest", delay_manifest)
    case.produce(case.a, ("t", 0))
    case.a.copy()
    assert not case.a.is_running
    kernel.sleep(MAX_DELAY_S)
    case.start(case.b, "--recover", "--take-over")
    case.archive(case.b)
    case.start(case.a, "--take-over")
    case.finish(case.a)


def _delete_records_during_a_takeover(case):
    """The head of `a` arrives after the takeover, with a log start offset among those that `b` is going to use."""
    case.a.command("pause")
    for _ in range(3):
        case.produce(case.a, ("t", 0))
    end, sent = max(entry.offset for entry in case.a.held.values()), []

    def take_over():
        case.start(case.b, "--recover", "--take-over")
        case.b.freeze(1)
        sent.append(True)

    case.ledger.deletions["t", 0].append((end, case.a.started_ms))
    case.before(case.a, "put", "partitions/", take_over)
    with suppress(ConnectionResetError):  # a fenced broker closes its connections
        kafka_client.delete_records(case.a, "t", 0, end)
    while not sent:
        kernel.sleep(0.1)
    kernel.sleep(0.5)
    assert json.loads(case.bucket.store.get(*case.bucket.keys("/0.json")))["log_start"] == end


def late_head_has_a_higher_log_start_offset(case):
    _delete_records_during_a_takeover(case)
    case.archive(case.b)
    case.checker.check_snapshot()


def restart_finds_a_late_head(case):
    _delete_records_during_a_takeover(case)
    case.b.command("pause")
    for _ in range(5):
        case.produce(case.b, ("t", 0))
    case.start(case.b)
    case.b.command("resume")
    case.archive(case.b)
    case.finish(case.b)


def replaced_owner_deletes_records_and_returns(case):
    """Its log start offset is above the offsets at which `b` has appended."""
    case.bucket.unreachable.add("a")
    for _ in range(5):
        case.produce(case.a, ("t", 0))
    case.start(case.b, "--recover", "--take-over")
    case.archive(case.b)
    end = max(entry.offset for entry in case.a.held.values())
    case.ledger.deletions["t", 0].append((end, case.a.started_ms))
    kafka_client.delete_records(case.a, "t", 0, end)
    case.a.crash()
    case.bucket.unreachable.clear()
    case.a.start("--take-over")
    case.a.wait_until_ready()
    case.finish(case.b)
    assert "--recover" in case.a.daemon.err


def topic_is_created_by_another_owner(case):
    case.start(case.b, "--recover", "--take-over")
    case.add_topic(case.b, "u")
    case.archive(case.b, "u")
    case.b.stop()
    case.start(case.a, "--take-over")
    assert kafka_client.earliest_offset(case.a, "u", 0) == 0
    assert not readers.fetch(case.a, case.ledger.topics).errors
    case.finish(case.a)


def indexer_crashes_after_it_has_written_erased_keys(case):
    case.ledger.deleted_below["t", 0] = math.inf

    def intercept(process, name, key, _):
        if process.name == "b/index" and name == "put":
            assert case.a.command("erase", "t", "--yes")[0] == 0
        elif process.name == "b/index" and name == "head":
            process.kill()

    case.bucket.before_send = intercept
    command("b/index", "index", "t", "--remote", case.bucket.url)
    assert len(case.bucket.keys(".keys")) == 1
    assert case.a.command("sweep")[0] == 0
    assert not case.bucket.keys(".keys")


def scheduled_index_reports_a_failure_and_recovers(case):
    (key,) = case.bucket.keys(".log")
    raw, metadata = case.bucket.store.get(key), case.bucket.store.head(key).metadata
    case.a.stop()
    case.a.settings = {**case.a.settings, "remote.index.topics": "t", "remote.index.interval.ms": 5_000}
    case.start(case.a)
    case.bucket.store.keep(key, raw[:-1] + b"?", metadata)
    case.ledger.monitor.note_deleted_segments()
    for failures, objects in ((["key_index"], 0), ([], 1)):  # in between, the segment is repaired from the WAL
        kernel.sleep(8)
        assert [row["operation"] for row in case.a.observe()["failures"]] == failures
        assert len(case.bucket.keys(".keys")) == objects
    case.checker.check_snapshot()
    case.erase(case.a)
    assert not case.bucket.keys(".keys")


def recovery_point_precedes_the_records_from_before_a_crash(case):
    """The files show only when the last of them was appended."""
    case.produce(case.a, ("t", 0))
    kernel.sleep(5)
    case.produce(case.a, ("t", 0))
    case.a.crash()
    kernel.sleep(5)
    for path in case.a.data.glob("t-0/*.snapshot"):
        path.touch()  # as when recovery writes it again
    case.start(case.a)
    kernel.sleep(65)
    case.checker.check_snapshot()


def _during_scheduled_index(case, *words):
    """Run a command while the indexer waits for a segment."""

    def intercept(process, name, key, _):
        if name == "get" and key.endswith(".log"):
            case.bucket.before_send = lambda *_: None
            assert case.a.command(*words)[0] == 0
            kernel.sleep(3)

    case.a.stop()
    case.a.settings = {**case.a.settings, "remote.index.topics": "t", "remote.index.interval.ms": 20_000}
    case.start(case.a)
    case.bucket.before_send = intercept
    kernel.sleep(35)
    assert case.bucket.before_send is not intercept


def erasure_is_no_failure_of_a_scheduled_index_run(case):
    case.ledger.deleted_below["t", 0] = math.inf
    _during_scheduled_index(case, "erase", "t", "--yes")
    assert not case.bucket.keys(".keys")
    assert not case.a.observe()["failures"]


def pause_stops_a_scheduled_index_run(case):
    _during_scheduled_index(case, "pause")
    assert not case.bucket.keys(".keys")
    assert case.a.command("resume")[0] == 0
    kernel.sleep(25)
    assert len(case.bucket.keys(".keys")) == 1


CASES = {
    function.__name__: lambda rng, root, function=function: function(Case(rng, root))
    for function in list(globals().values())
    if getattr(function, "__module__", None) == __name__ and function.__name__[0].islower()
}
