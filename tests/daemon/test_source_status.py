"""A mirror's source in status, why, /health, the metrics and the status page."""

from dataclasses import replace
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from broker.client import Client, batch
from broker.file_tier import FileTier
from broker.running import RunningBroker, settings
from kit.fakes.clock import FakeClock
from tierd.base.retry import GRACE_MS
from tierd.broker.monitoring.problems import collect_stored_offsets
from tierd.broker.monitoring.source import SourceMonitor
from tierd.broker.partitions.data_dirs import DataDir
from tierd.cli.commands.status_text import Layout, format_overview
from tierd.daemon.control.context import CommandContext
from tierd.daemon.control.explanations import WhyHandler
from tierd.daemon.control.table import CopyHandler
from tierd.daemon.http.page import View, render_page
from tierd.daemon.mirroring import Mirroring, describe_source
from tierd.daemon.status.document import SnapshotSource
from tierd.daemon.status.health_monitor import HealthMonitor
from tierd.status.mirror_progress import FetchState, MirrorProgress, PartitionProgress, SourceRetention
from tierd.status.stored_problems import find_stored_problems
from tierd.storage.fs.disk_space import WriteRefusal
from tierd.tiering.interface.command_results import CommandOutcome, CommandResult

HOUR_MS = 3_600_000


class Mirror:
    """A broker with the topic `t`, whose fetcher's progress the test sets."""

    def __init__(self, broker, clock):
        self.broker, self.clock = broker, clock
        self.partition = broker.broker.partitions.get("t", 0)
        self.read_retention = AsyncMock(return_value={"t": SourceRetention(retention_ms=10 * HOUR_MS)})
        self.fetched = PartitionProgress(name=self.partition.name, position=0, source_log_start=0, source_last_stable=0)
        self.progress = MirrorProgress(cluster_id="abc")
        self.set(complete_through_ms=clock.now_ms())
        self.monitor = SourceMonitor(broker.broker.partitions, self._read_progress, self.read_retention)
        broker.broker.source = self.monitor

    def _read_progress(self):
        return replace(self.progress, partitions={self.partition.id: self.fetched})

    def set(self, **changes):
        self.fetched = replace(self.fetched, **changes)

    def sample(self, after_ms):
        self.clock.advance(after_ms)
        self.broker.run(self.monitor.sample())

    def lag_ms(self):
        self.monitor.refresh()
        return self.monitor.find_lag_ms(self.partition)

    def health(self):
        monitor = HealthMonitor(self.broker.broker, None)
        self.broker.run(monitor.refresh())
        health = self.broker.call(monitor.health)
        return health.state, list(health.reasons)

    def metrics(self):
        samples = self.broker.run(HealthMonitor(self.broker.broker, None).samples())
        return {(sample.name, *sample.labels): sample.value for sample in samples}

    def snapshot(self):
        return self.broker.run(SnapshotSource(self.broker.broker, None, list).get())


@pytest.fixture
def mirror(tmp_path):
    clock = FakeClock()
    broker = RunningBroker(settings(tmp_path, remote=True), FileTier(tmp_path / "bucket-file"), clock)
    broker.start()
    with Client(broker.address) as client:
        client.create("t")
    yield Mirror(broker, clock)
    broker.stop()


def test_current_mirror_has_no_lag_and_never_reads_the_retention(mirror):
    for _ in range(5):
        mirror.set(complete_through_ms=mirror.clock.now_ms())
        mirror.sample(10_000)
    assert (mirror.lag_ms(), mirror.health(), mirror.metrics()["tierd_source_up",]) == (None, ("ok", []), 1)
    mirror.read_retention.assert_not_called()


def test_backlog_is_archive_lag_until_it_is_uploaded(mirror):
    old_ms = mirror.clock.now_ms() - 3 * HOUR_MS
    mirror.set(position=1, source_last_stable=3, complete_through_ms=None, last_timestamp_ms=old_ms)
    metrics = mirror.metrics()
    assert metrics["tierd_oldest_unarchived_seconds", "t", "0"] == 3 * 3600
    assert metrics["tierd_source_lag_offsets", "t", "0"] == 2
    assert describe_source(mirror.monitor.read_dated_progress()).unfetched_since_ms == old_ms
    assert mirror.health() == ("ok", [])
    assert mirror.monitor.explain_lag(mirror.partition).detail == "offsets 1 to 2 are not fetched yet"
    mirror.sample(0)
    with Client(mirror.broker.address) as client:
        client.produce("t", batch(3))
    mirror.set(position=3, complete_through_ms=mirror.clock.now_ms())
    assert mirror.lag_ms() == 3 * HOUR_MS
    mirror.broker.call(mirror.partition.log.roll)
    mirror.broker.copy_and_evict("t", 3)
    assert mirror.lag_ms() is None


@pytest.mark.parametrize("timestamp_ms", [1, 2**60, None])
def test_wrong_timestamps_do_not_distort_the_lag_of_a_mirror_that_was_current(mirror, timestamp_ms):
    mirror.set(source_last_stable=3, last_timestamp_ms=timestamp_ms)
    mirror.clock.advance(5_000)
    assert mirror.lag_ms() == 5_000


def test_transaction_whose_marker_the_source_lacks_is_a_problem_with_a_remedy(mirror):
    mirror.set(position=1, unmarked_offset=0)
    state, (reason,) = mirror.health()
    assert (state, "run `tierd refetch t`" in reason) == ("degraded", True)


def test_transaction_that_stays_open_in_the_source_is_lag_and_can_expire(mirror):
    for position in (1, 2, 3):
        mirror.set(position=position, source_last_stable=position, source_high_watermark=9)
        mirror.set(complete_through_ms=mirror.clock.now_ms())
        assert mirror.lag_ms() is None
        mirror.sample(10_000)
    mirror.sample(10_000)
    mirror.sample(6 * HOUR_MS)
    mirror.set(complete_through_ms=mirror.clock.now_ms())
    assert mirror.lag_ms() == 6 * HOUR_MS + 10_000
    assert mirror.monitor.explain_lag(mirror.partition).detail.startswith("offsets 3 to 8 wait for an open transaction")
    assert mirror.health()[1][0].startswith("t-0: offsets 3 to 8 may expire")


def test_outage_of_the_source_is_reported_once_and_counts_as_lag(mirror):
    mirror.progress = replace(mirror.progress, error="refused\x1b", unreachable_since_ms=mirror.clock.now_ms())
    mirror.set(state=FetchState.WAITING, reason="no leader")
    mirror.clock.advance(2_000)
    state, (reason,) = mirror.health()
    assert (state, mirror.lag_ms(), mirror.metrics()["tierd_source_up",]) == ("degraded", 2_000, 0)
    assert reason.startswith("cannot fetch from the source cluster since")
    assert reason.endswith("refused\\x1b; retrying")


def test_leader_change_does_not_degrade_the_health(mirror):
    mirror.set(state=FetchState.WAITING, reason="the source responded with FENCED_LEADER_EPOCH", is_reconnecting=True)
    assert mirror.health() == ("ok", [])


def test_restart_of_the_source_and_changing_topics_are_no_problem(mirror):
    changes = {"topic_errors": {"new": "no leader"}, "changing_topics": {"new"}}
    mirror.progress = replace(mirror.progress, error="refused", is_reconnecting=True, **changes)
    summary = mirror.snapshot().summary
    assert (summary.verdict, summary.problems, describe_source(mirror.progress).problems) == ("ok", {}, ())
    assert summary.notes == ["cannot use the source cluster: refused"]


@pytest.mark.parametrize(("state", "kind"), [(FetchState.STOPPED, "stopped"), (FetchState.WAITING, "not fetched")])
def test_partition_that_is_not_fetched_appears_everywhere(mirror, state, kind):
    mirror.set(state=state, reason="offsets 5 to 9 differ; run `tierd refetch t`")
    health, (reason,) = mirror.health()
    assert (health, mirror.metrics()["tierd_problems", kind]) == ("degraded", 1)
    assert reason.endswith("offsets 5 to 9 differ; run `tierd refetch t`")
    snapshot = mirror.snapshot()
    assert (snapshot.summary.topics["t"].state, snapshot.summary.totals.lag_ms) == ("problem", 1)
    assert f"  {reason}" in format_overview(snapshot.summary, Layout(width=200))
    assert "differ; run <code>tierd refetch t</code>" in render_page(snapshot, View())


def test_recreated_topic_is_a_problem_while_its_old_history_is_not_uploaded(mirror):
    mirror.set(state=FetchState.RETIRING, reason="the topic is removed locally once it is uploaded")
    assert mirror.health() == ("ok", []), "the source has deleted the topic"
    mirror.progress = replace(mirror.progress, source_topics=("t",))
    assert mirror.health() == ("ok", [])
    mirror.clock.advance(GRACE_MS)
    assert mirror.health() == ("degraded", ["t: not fetched: its new history starts once the old one is uploaded"])


def copy(mirror, unfinished=None):
    """Run `copy --wait` with uploads that succeed, and with --roll if the result of the catch-up is given."""
    mirroring, done = Mirroring(mirror.broker.broker, AsyncMock(), Mock()), CommandResult(outcome=CommandOutcome.DONE)
    mirroring.fetcher = MagicMock(progress=mirror._read_progress, catch_up=AsyncMock(return_value=unfinished))
    mirroring._reporter = AsyncMock(complete_copy=AsyncMock(return_value=done))
    return mirror.broker.run(mirroring.copy(AsyncMock(return_value=done), unfinished is not None, None, print))


@pytest.mark.parametrize("state", FetchState)
def test_copy_without_roll_succeeds_only_while_all_partitions_are_fetched(mirror, state):
    mirror.set(state=state, reason="why")
    assert copy(mirror).outcome is (CommandOutcome.DONE if state is FetchState.FETCHING else CommandOutcome.PINNED)


def test_copy_reports_each_partition_that_has_not_caught_up(mirror):
    assert copy(mirror, {}).outcome is CommandOutcome.DONE
    result = copy(mirror, {mirror.partition.id: "open transaction"})
    assert (result.outcome, [row.error for row in result.failures]) == (CommandOutcome.PINNED, ["open transaction"])
    assert copy(mirror, {replace(mirror.partition.id, partition=1): "removed"}).outcome is CommandOutcome.PINNED


@pytest.mark.parametrize(("after", "expected"), [((7, 900), (5, 700)), ((1, 10), (0, 0)), (None, (0, 0))])
def test_copy_counts_the_uploads_during_the_fetch(mirror, after, expected):
    tierer = AsyncMock(query=AsyncMock(side_effect=[(2, 200), after]))
    handler = CopyHandler(Mock(require_tierer=lambda: tierer), None)
    result = mirror.broker.run(
        handler._count_uploads(AsyncMock(return_value=CommandResult(outcome=CommandOutcome.DONE)))
    )
    assert (result.segments, result.bytes) == expected


def test_copy_warns_of_expired_offsets(mirror, monkeypatch):
    partitions = mirror.broker.broker.partitions
    monkeypatch.setattr(type(mirror.partition.log), "gaps", ((3, 7),))
    monkeypatch.setattr(partitions, "defaults", replace(partitions.defaults, mirrored=True))
    assert copy(mirror, {}).detail.startswith("t-0: offsets 3 to 6 are lost, probably because the source")


def test_denied_topic_without_a_log_is_a_problem_that_why_explains(mirror):
    mirror.progress = replace(mirror.progress, topic_errors={"secret": "Read is denied"})
    assert mirror.health() == ("degraded", ["secret: not fetched: Read is denied"])
    why = WhyHandler(CommandContext(mirror.broker.broker, None)).handle
    answer = mirror.broker.run(why({"topic": "secret", "partition": 0}, print)).result["copy"]
    assert (answer["reason"], answer["detail"]) == ("source", "Read is denied")


@pytest.mark.parametrize(("accepted", "count"), [((), 1), (((3, 5),), 1), (((3, 7),), 0)])
def test_expired_offsets_are_a_problem_until_their_loss_is_accepted(accepted, count):
    remote = Mock(accepted=accepted, lost=(), never_uploaded=(), purged=(), rotten_head=None)
    partition = Mock(log=Mock(gaps=((3, 7),), found_gaps=(), accepted_gaps=(), undecided_ranges=()), remote=remote)
    partition.name.topic = "orders"
    assert len(list(find_stored_problems(collect_stored_offsets(partition)))) == count


def test_full_disk_does_not_fail_the_health_check(mirror, monkeypatch):
    monkeypatch.setattr(DataDir, "find_refusal", lambda _: WriteRefusal("why"))
    state, (reason,) = mirror.health()
    assert (state, reason.partition(" ")[2].partition(";")[0]) == ("degraded", "is full: fetching is paused: why")


def test_expiry_warning_lasts_while_an_old_backlog_does_not_shrink(mirror):
    mirror.set(source_last_stable=100, complete_through_ms=None)
    mirror.sample(0)
    mirror.set(position=1, source_last_stable=200, last_timestamp_ms=mirror.clock.now_ms() - 9 * HOUR_MS)
    mirror.sample(30_000)
    assert mirror.health() == ("ok", []), "the first fetch only reveals the age"
    mirror.sample(30_000)
    risk = "may expire in the source before they are fetched: the oldest is 9h 1m old, and retention.ms is 10h"
    assert mirror.health() == ("degraded", [f"t-0: offsets 1 to 199 {risk}"])
    mirror.set(position=50, last_timestamp_ms=mirror.clock.now_ms() - 8 * HOUR_MS)
    mirror.sample(30_000)
    assert mirror.health() == ("ok", [])
    mirror.read_retention.assert_called_once_with({"t"})


def test_expiry_warning_follows_the_log_start_without_the_settings(mirror):
    mirror.read_retention.return_value = {}
    mirror.set(position=20, source_last_stable=100)
    mirror.sample(0)
    mirror.sample(30_000)
    assert mirror.health() == ("ok", [])
    mirror.set(source_log_start=10)
    mirror.sample(30_000)
    assert mirror.health()[1][0].endswith("its log start offset has advanced to 10")


@pytest.mark.parametrize(("state", "count"), [(FetchState.FETCHING, 0), (FetchState.WAITING, 1)])
def test_backlog_of_unknown_age_is_at_risk_if_it_cannot_be_fetched(mirror, state, count):
    mirror.set(source_last_stable=100, complete_through_ms=None, state=state)
    mirror.sample(0)
    mirror.sample(30_000)
    assert mirror.metrics()["tierd_problems", "expiring"] == count


def test_lag_includes_the_downtime_and_survives_restarts(mirror):
    for hours in (1, 2):
        mirror.sample(0)
        mirror.broker.run(mirror.monitor.save_lag())
        mirror.clock.advance(HOUR_MS)
        mirror.monitor = SourceMonitor(mirror.broker.broker.partitions, mirror._read_progress, mirror.read_retention)
        mirror.set(source_last_stable=100, complete_through_ms=None, state=FetchState.WAITING)
        assert mirror.lag_ms() == hours * HOUR_MS
    mirror.set(position=100, complete_through_ms=mirror.clock.now_ms(), state=FetchState.FETCHING)
    assert mirror.lag_ms() is None
