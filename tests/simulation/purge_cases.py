"""Scripted runs in which Kafka deletes records of a repartition topic while the daemons are stopped."""

from functools import partial
from itertools import product

from simulation import mirror_cases, readers, watch_cases
from simulation.kafka.cluster import Transaction
from simulation.kernel import kernel
from simulation.programs import command
from simulation.reads.cuts import is_in_doubt
from tierd.tiering.snapshots.metadata_client import MetadataClient, Unreadable

_EXIT_PINNED = 3
_TOPIC = "app-sums-repartition"


class Application:
    """Offsets 0 to 3 are archived, 4 to 7 are deleted during an outage, and 8 to 11 follow."""

    def __init__(self, rng, root, mode, *, retention_ms="-1", has_transaction=False):
        self.case = case = {"mirror": mirror_cases, "watch": watch_cases}[mode].Case(rng, root)
        self._mode = mode
        self.topic = case.cluster.create_topic(_TOPIC, 1)
        self.topic.further_settings.update({"retention.ms": retention_ms, "retention.bytes": "-1"})
        (self.partition,) = self.topic.partitions
        leaders = (node for node in case.nodes if mode == "mirror" or node.broker.id == self.partition.state.leader)
        self.node = next(leaders)
        self.produce(2)
        self.partition.group_offsets["app"] = 2
        kernel.sleep(15)
        assert self.copy() == 0, self.node.last_output
        self.produce(1)
        assert self.copy() == 0, self.node.last_output
        self._stop_in_transaction() if has_transaction else self._stop_when_idle()
        kernel.sleep(5)
        self.purged_ms = kernel.now_ms
        """A time between the purged records."""
        kernel.sleep(5)
        self.produce(12 - self.partition.leader.end)
        self.partition.group_offsets["app"] = 9
        self.purge(8)

    def _stop_when_idle(self):
        self.produce(1)
        self._stop()
        self.produce(2)

    def _stop_in_transaction(self):
        """The marker of the last archived record is purged. Watch mode is left with pins that it cannot confirm."""
        first, second = Transaction(100, 0), Transaction(101, 0)
        self.produce(1, first)
        self.produce(1, second)
        self.case.cluster.end_transaction(first, commit=True)
        self._replicate()
        self._stop()
        self.case.cluster.end_transaction(second, commit=True)

    def _stop(self):
        self.copy()
        for node in self.case.nodes:
            node.stop()

    def produce(self, count, transaction=None):
        for _ in range(count):
            self.case.cluster.produce(self.partition, [b"k"], transaction, roll_bytes=1)
            self._replicate()

    def purge(self, stop):
        self.case.cluster.delete_records(self.partition, stop)
        self._replicate()
        for broker in self.partition.state.in_sync:
            self.case.cluster.apply_retention(self.partition, broker, stop)
            self.case.cluster.brokers[broker].files.delete_renamed()

    def _replicate(self):
        for follower in [*self.partition.state.in_sync] * 2:
            self.case.cluster.fetch(self.partition, follower, roll_bytes=1)

    def start(self):
        self.case.start(*([] if self._mode == "mirror" else [self.node]))

    def copy(self):
        return self.node.command("copy", "--wait", "--roll", timeout_s=600)[0]

    def row(self):
        return next(row for row in self.node.command("status")[1]["partitions"] if row["topic"] == _TOPIC)

    def list_problems(self):
        """Return the offsets of the problems in the daemon's status, and in that of the bucket."""
        documents = self.node.command("status")[1], readers.status(self.case.bucket)
        return [[item["offsets"] for item in document["problems"] if item["topic"] == _TOPIC] for document in documents]

    def restore(self, *flags):
        """Return the exit code that the records alone would give, and the partition's row.

        The group has no commit history, so it is inexact at a cut unless it has read everything.
        """
        code, document = readers.run_restore(self.case.bucket, "--topic", _TOPIC, *flags)
        row, cut = document["partitions"][0], document.get("consistent")
        if cut and (cut["inexact_groups"] or is_in_doubt(cut)):
            assert code == 1, document
            code = int(bool(cut["absent"] or any(not lost["accepted"] for lost in row["lost"])))
        return code, row

    def find_cut_ms(self, *flags):
        return readers.find_cut_ms(self.case.bucket, "--topic", _TOPIC, *flags)

    def require_no_alarm(self):
        assert self.list_problems() == [[], []]
        assert self.row()["gaps"] == self.row()["remote_gaps"] == []
        report = readers.verify(self.case.bucket)
        assert report["verdict"] == "OK", report
        assert command("reader/ls", "ls", "--remote", self.case.bucket.url).exit_code == 0

    def require_loss(self):
        assert self.copy() == _EXIT_PINNED
        assert self.list_problems() == [[[4, 8]], [[4, 8]]], self.list_problems()
        assert readers.verify(self.case.bucket)["verdict"] == "FAILURE"
        code, row = self.restore("--no-consistent")
        assert (code, [(lost["start"], lost["stop"]) for lost in row["lost"]]) == (1, [(4, 8)]), row


class _PolledApplication(Application):
    """Only the fetches fail at first, so a snapshot has a high watermark inside the purged range."""

    def _stop_when_idle(self):
        self.produce(1)
        self.copy()
        self.case.network.is_down = True
        self.produce(2)
        kernel.sleep(70)
        self.node.crash()
        self.case.network.is_down = False


def purge_follows_a_snapshot_of_unfetched_records(rng, root):
    app = _PolledApplication(rng, root, "mirror")
    app.start()
    assert app.copy() == 0, app.node.last_output
    code, row = app.restore("--until", app.purged_ms)
    assert (code, row["log_end"], row["lost"]) == (0, 4, []), row


def purge_is_no_loss(rng, root, mode, *, has_transaction=False):
    app = Application(rng, root, mode, has_transaction=has_transaction)
    outage_cut_ms = app.find_cut_ms()
    app.start()
    assert app.copy() == 0, app.node.last_output
    app.require_no_alarm()
    assert [(gap["start"], gap["purged_by"]) for gap in app.node.command("gaps", "list")[1]] == [(4, "app")]
    kernel.sleep(30)
    assert not list(root.glob(f"kafka-{app.partition.state.leader}.tierd-pins/{_TOPIC}/*/*04.log"))
    app.node.stop()
    app.start()
    app.require_no_alarm()
    for flags, start in ((), 8), (("--no-consistent",), 8), (("--no-consistent", "--include-deleted"), 0):
        code, row = app.restore(*flags)
        assert (code, row["log_start"], row["log_end"], row["lost"]) == (0, start, 12, []), row
    code, row = app.restore("--no-consistent", "--until", app.purged_ms)
    assert (code, [lost["accepted"] for lost in row["lost"]]) == (1, [False]), row
    code, row = app.restore("--until", app.purged_ms)
    assert (code, row["log_start"], row["lost"]) == (0, 2, []), row
    assert row["log_end"] <= 4, row
    assert app.find_cut_ms("--until", app.purged_ms) >= outage_cut_ms, "a standby would be past the cut"


def purge_lacks_evidence(rng, root, mode, cause):
    app = Application(rng, root, mode, retention_ms="1000" if cause == "retention" else "-1")
    app.topic.further_settings["retention.ms"] = "-1"
    app.partition.group_offsets.update({"unconsumed": {"app": 7}, "other_group": {"audit": 5}}.get(cause, {}))
    app.start()
    app.require_loss()


def purge_awaits_offsets(rng, root, mode, *, do_arrive):
    app = Application(rng, root, mode)
    fetch_offsets = MetadataClient.fetch_offsets
    MetadataClient.fetch_offsets = lambda _, groups: dict.fromkeys(groups, Unreadable.FAILED)
    app.start()
    kernel.sleep(30)
    assert (app.row()["waiting"]["reason"], app.row()["copied_to"]) == ("purge check", 4), app.row()
    assert app.node.command("copy", "--wait", "--timeout", "5s")[0] != 0
    app.require_no_alarm()
    app.node.crash()
    code, row = app.restore()
    assert (code, row["log_end"], row["lost"]) == (0, 4, []), row
    app.start()
    kernel.sleep(30 if do_arrive else 150)
    MetadataClient.fetch_offsets = fetch_offsets
    if do_arrive:
        assert app.copy() == 0, app.node.last_output
        app.require_no_alarm()
    else:
        app.require_loss()


def purge_precedes_a_promotion(rng, root):
    """A group that appears after the decision resumes inside the purged range."""
    app = Application(rng, root, "mirror")
    app.start()
    assert app.copy() == 0, app.node.last_output
    app.partition.group_offsets["late"] = 5
    assert app.copy() == 0, app.node.last_output
    app.node.start("--promote")
    assert app.node.wait_until_ready(), app.node.daemon.err
    assert app.list_problems() == [[], []]
    assert f"late in {_TOPIC}-0" in app.node.last_output, app.node.last_output


def purge_is_the_last_write_before_a_promotion(rng, root):
    """The head has the decision, but the host is lost before any segment follows it."""
    app = Application(rng, root, "mirror")
    app.case.network.is_down = True
    app.start()
    app.node.command("pause")
    app.case.network.is_down = False
    kernel.sleep(90)
    app.node.crash()
    app.node.wipe()
    app.node.start("--promote", "--recover", "--take-over")
    assert app.node.wait_until_ready(), app.node.daemon.err
    assert app.row()["log_end"] == 8
    assert app.copy() == 0, app.node.last_output
    app.require_no_alarm()


def purge_meets_a_bucket_outage(rng, root):
    """The outage lasts longer than a range may otherwise be pending."""
    app = Application(rng, root, "mirror")
    app.case.bucket.unreachable = {app.node.name}
    app.start()
    kernel.sleep(300)
    app.case.bucket.unreachable = set()
    kernel.sleep(90)
    assert app.copy() == 0, app.node.last_output
    app.require_no_alarm()


def ordinary_gap_reaches_the_remote_status(rng, root, *, stop):
    """No command forces an upload. With *stop* 2, the mirror's own marker fills the gap, so no segment is rolled."""
    case, first, second = mirror_cases.Case(rng, root), Transaction(100, 0), Transaction(101, 0)
    case.produce("a", first)
    case.produce("b", second)
    case.end(first, commit=True)
    case.wait_for_mirror()
    case.mirror.stop()
    case.end(second, commit=True)
    case.cluster.delete_records(case.partition, stop)
    case.mirror.settings["defaults.internal.segment.bytes"] = 100_000
    case.start()
    kernel.sleep(90)
    assert [problem["offsets"] for problem in readers.status(case.bucket)["problems"]] == [[1, stop]]
    text = command("reader/status", "status", "--remote", case.bucket.url)
    assert f"offsets 1 to {stop - 1} are lost" in text.out, text.out


_VARIANTS = {
    "is_no_loss": purge_is_no_loss,
    "splits_a_transaction": partial(purge_is_no_loss, has_transaction=True),
    "may_be_retention": partial(purge_lacks_evidence, cause="retention"),
    "is_unconsumed": partial(purge_lacks_evidence, cause="unconsumed"),
    "has_another_reader": partial(purge_lacks_evidence, cause="other_group"),
    "awaits_offsets": partial(purge_awaits_offsets, do_arrive=True),
    "never_gets_offsets": partial(purge_awaits_offsets, do_arrive=False),
}
CASES = {
    f"{mode}_purge_{name}": partial(_VARIANTS[name], mode=mode)
    for mode, name in product(("mirror", "watch"), _VARIANTS)
} | {
    "mirror_purge_follows_a_snapshot_of_unfetched_records": purge_follows_a_snapshot_of_unfetched_records,
    "mirror_purge_meets_a_bucket_outage": purge_meets_a_bucket_outage,
    "mirror_purge_precedes_a_promotion": purge_precedes_a_promotion,
    "mirror_purge_is_the_last_write_before_a_promotion": purge_is_the_last_write_before_a_promotion,
    "mirror_gap_reaches_the_remote_status": partial(ordinary_gap_reaches_the_remote_status, stop=4),
    "mirror_short_gap_reaches_the_remote_status": partial(ordinary_gap_reaches_the_remote_status, stop=2),
}
