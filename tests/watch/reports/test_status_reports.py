"""What watch mode reports besides upload progress: excluded topics, pin space, and partitions without a view."""

import asyncio
import logging
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from kit.builders import legacy
from kit.builders.kafka_log_dirs import remove_segment, write_partition, write_segment
from kit.fakes.kafka_cluster import FakeClusterClient
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.watch_tierer import WatchTiererHarness
from kit.harnesses.watched_replica import WatchedReplica, fail_uploads, with_watched_replica
from tierd.base.clock import SystemClock
from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import PartitionId, TopicPartition
from tierd.config.topic_precedence import TopicDefaults
from tierd.daemon.tierer.admin_handlers import explain_partition
from tierd.kafka_client.admin import ClusterUnavailable
from tierd.remote.format.failures import Operation
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.tiering.snapshots.fleet import build_fleet_rows
from tierd.watch.model.excluded_topics import ExcludedTopic, summarize_exclusions

ORDERS = TopicPartition("orders", 0)
HOUR_MS = 3_600_000


class Watched(WatchTiererHarness):
    """A broker that leads orders-0, which has one closed segment."""

    def __init__(self, root: Path) -> None:
        self.log_dir, self.cluster = root / "data", FakeClusterClient()
        self.directory = write_partition(self.log_dir, str(ORDERS), (0, 4, 6))
        self.cluster.lead(ORDERS, 6)
        super().__init__(root, MemoryStore(SystemClock()), self.log_dir, 1, "127.0.0.1:1", "*")
        self.tierer.pipeline.poller.cluster = self.cluster  # type: ignore[assignment]

    @property
    def part(self) -> PartitionId:
        return next(iter(self.tierer.pipeline.broker.replicas))

    def set_age(self, base: int, age_ms: int) -> None:
        at_s = (SystemClock().now_ms() - age_ms) / 1000
        os.utime(self.directory / f"{base:020}.log", (at_s, at_s))


@asynccontextmanager
async def watching(root: Path) -> AsyncIterator[Watched]:
    watched = Watched(root)
    try:
        yield watched
    finally:
        await watched.close()


def test_rows_show_age_and_reason_while_the_bucket_cannot_be_opened(tmp_path: Path) -> None:
    async def run() -> None:
        async with watching(tmp_path) as watched:
            write_segment(watched.directory, 6, range(6, 7))
            watched.cluster.lead(ORDERS, 7)
            watched.set_age(0, 9 * HOUR_MS)
            watched.set_age(4, 2 * HOUR_MS)
            await watched.pin()
            watched.inventory_catalog.ensure_partition(watched.part, "orders")
            watched.inventory_catalog.set_copied_to(watched.part, 4)  # as an earlier run's scan left it
            (row,) = await watched.tierer.status()
            assert (row.remote.copied_to, row.oldest_uncopied_ms // HOUR_MS, row.waiting.reason) == (4, 2, "claim")
            assert row.oldest_unarchived_ms >= row.oldest_uncopied_ms
            why = explain_partition(watched.tierer, watched.part)[0]
            assert (why.reason, why.start, why.stop) == ("claim", 4, 6)

    asyncio.run(run())


@pytest.mark.parametrize(("is_reachable", "reason"), [(True, "loading"), (False, "unknown")])
def test_partition_awaiting_its_takeover_is_blocked_only_by_an_error(
    tmp_path: Path, is_reachable: bool, reason: str
) -> None:
    async def run() -> None:
        async with watching(tmp_path) as watched:
            if not is_reachable:
                watched.cluster.topics = Mock(side_effect=ClusterUnavailable("no response"))
            await watched.tierer.pipeline.run_once()
            await watched.pin()
            await watched.tierer.join_archive()
            (row,) = await watched.tierer.status()
            assert row.waiting.reason == reason

    asyncio.run(run())


@pytest.mark.parametrize(("created_s", "since_s"), [(0, 5), (9, 9)])
def test_active_segment_counts_before_the_partition_is_acquired(tmp_path: Path, created_s: int, since_s: int) -> None:
    async def run() -> None:
        async with watching(tmp_path) as watched:
            os.utime(watched.directory / "partition.metadata", (0, legacy.T0_MS // 1000 + created_s))
            await watched.tierer.pipeline.run_once()
            await watched.pin()
            watched.inventory_catalog.ensure_partition(watched.part, "orders")
            watched.inventory_catalog.set_copied_to(watched.part, 5)
            (row,) = await watched.tierer.status()
            assert (row.oldest_uncopied_ms, row.waiting.reason) == (None, "claim")
            assert row.oldest_unarchived_ms > HOUR_MS
            assert watched.tierer.reporter.build_report().unarchived_since_ms == legacy.T0_MS + 1000 * since_s
            watched.inventory_catalog.set_copied_to(watched.part, 6)
            assert await watched.tierer.status() == []
            assert (
                build_fleet_rows([report := watched.tierer.reporter.build_report()], report.written_ms)[0][
                    "archive_lag_ms"
                ]
                == 0
            )

    asyncio.run(run())


@pytest.mark.parametrize("is_acquired", [False, True])
def test_untiered_topic_has_no_archive_lag(tmp_path: Path, is_acquired: bool) -> None:
    async def run() -> None:
        async with watching(tmp_path) as watched:
            context, defaults = watched.tierer.context, {"remote.storage.enable": "false"}
            if is_acquired:
                await watched.tierer.join_archive()
                await watched.tierer.pipeline.run_once()
                await asyncio.to_thread(watched.inventory.scan)
            context.options = replace(context.options, topics=TopicDefaults(tiering=True, defaults=defaults))
            await watched.tierer.pipeline.run_once()
            assert [row.oldest_unarchived_ms for row in await watched.tierer.status()] == [None] * is_acquired
            assert watched.tierer.reporter.build_report().unarchived_since_ms is None

    asyncio.run(run())


@pytest.mark.parametrize("cause", ["topic deleted", "cluster unreachable"])
@with_watched_replica()
async def test_pinned_records_without_a_leader_count_as_archive_lag(watched: WatchedReplica, cause: str) -> None:
    watched.replica.append(3)
    appended_ms = watched.clock.now_ms()
    await watched.commit()
    watched.store.before = fail_uploads
    if cause == "topic deleted":
        watched.delete_topic()
    else:
        watched.cluster.topics = Mock(side_effect=ClusterUnavailable("no response"))
        await watched.restart()
    await watched.cycle(HOUR_MS)
    await watched.tierer.unacquired.refresh()
    assert watched.tierer.reporter.build_report().unarchived_since_ms == appended_ms
    watched.store.before = lambda operation, key: None
    await watched.cycle()
    await watched.tierer.unacquired.refresh()
    assert watched.tierer.reporter.build_report().unarchived_since_ms is None


@pytest.mark.parametrize("is_reassigned", [False, True])
@with_watched_replica()
async def test_pins_of_a_removed_log_are_not_growth(watched: WatchedReplica, is_reassigned: bool) -> None:
    watched.replica.append(3)
    await watched.commit()
    watched.replica.append(3)
    watched.tierer.pipeline.gap_filler.random_between = lambda *_: 10**6  # nothing is uploaded
    watched.delete_topic()
    if is_reassigned:
        watched.report_ends(leader=2)
    await watched.cycle()
    watched.replica.delete()
    await watched.cycle()
    for _ in range(15):
        watched.clock.advance(60_000)
        await watched.tierer.pin_space.tick()
    (space,) = watched.tierer.pin_space.forecasts
    assert (space.sole_copy_bytes, space.time_left_ms) == (len(watched.replica.log), None)


def test_follower_names_the_leader(tmp_path: Path) -> None:
    async def run() -> None:
        async with watching(tmp_path) as watched:
            watched.cluster.lead(ORDERS, 6, node=2)
            await watched.pin()
            assert await watched.tierer.status() == []
            why = explain_partition(watched.tierer, watched.part)[0]
            assert (why.reason, why.detail[:14]) == ("not leader", "broker 2 leads")

    asyncio.run(run())


def test_pin_space_is_measured_on_the_log_directorys_file_system(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def run() -> None:
        async with watching(tmp_path) as watched:
            monitor, size_bytes = watched.tierer.pin_space, (watched.directory / f"{0:020}.log").stat().st_size
            monkeypatch.setattr(PosixDisk, "free_bytes", lambda self, path: size_bytes)
            await watched.pin()
            await monitor.tick()
            assert [(space.directory, space.is_low) for space in monitor.forecasts] == [(str(watched.log_dir), False)]
            remove_segment(watched.directory, 0)
            await watched.pin()
            await monitor.tick()
            await monitor.tick()
            assert [(space.sole_copy_bytes, space.is_low) for space in monitor.forecasts] == [(size_bytes, True)]
            assert caplog.text.count("pins will fill Kafka's disk") == 1
            assert "pins will fill Kafka's disk" in watched.tierer.reporter.build_report().trouble

    asyncio.run(run())


def test_excluded_topics_are_listed_and_logged_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def run() -> None:
        async with watching(tmp_path) as watched:
            context, broker = watched.tierer.context, watched.tierer.pipeline.broker
            context.options = replace(
                context.options,
                watch=replace(context.options.watch, include=("o*", "_*"), exclude=("x", "o-tmp*")),
                topics=TopicDefaults(tiering=True, topics={"o-off": {"remote.storage.enable": "false"}}),
            )
            for topic in ("__consumer_offsets", "o-tmp1", "payments", "o-off"):
                watched.cluster.lead(TopicPartition(topic, 0), 0, node=2)
            await watched.pin()
            compacted = replace(broker.topics["orders"], compacted=True)
            broker.set_topics({**broker.topics, "o-both": compacted})
            assert {item.topic: item.detail for item in watched.tierer.exclusions.refresh()} == {
                "__consumer_offsets": "internal to Kafka",
                "o-off": "remote.storage.enable=false",
                "o-tmp1": "excluded by the pattern o-tmp*",
                "payments": "no include pattern matches",
            }
            assert len(caplog.messages) == 4
            caplog.clear()
            broker.set_topics(broker.topics | dict.fromkeys(("_schemas", "_state"), compacted))
            watched.tierer.exclusions.refresh()
            watched.tierer.exclusions.refresh()
            assert caplog.messages == []
            assert watched.tierer.context.failures.current() == []

    caplog.set_level(logging.INFO, "tierd.watch.model")
    asyncio.run(run())


def test_summary_of_thousands_of_topics_is_bounded() -> None:
    topics = [ExcludedTopic(f"t{number}", "excluded", f"pattern\x1b{number % 50}", None) for number in range(5_000)]
    lines = list(summarize_exclusions(topics))
    assert len(lines) == 21
    assert lines[0].startswith("not archived (pattern\\x1b0): t0, t50,")
    assert lines[0].endswith("t450 and 90 more")
    assert "3000 more" in lines[-1]


def test_outage_is_not_a_retention_failure_without_a_retention_limit(tmp_path: Path) -> None:
    async def run() -> None:
        async with watching(tmp_path) as watched:
            tierer = watched.tierer
            await tierer.join_archive()
            await tierer.pipeline.catch_up()
            view = tierer.context.views[watched.part]
            assert not view.settings.lets_go
            for retention_ms, is_reported in [(None, False), (HOUR_MS, True)]:
                limited = replace(view, settings=replace(view.settings, retention_ms=retention_ms))
                with (
                    patch.object(type(tierer.context.views), "get", return_value=limited),
                    patch.object(tierer.retention, "_apply", side_effect=RemoteUnavailable("down")),
                ):
                    await tierer.retention.apply(watched.part)
                    await tierer.retention.apply(watched.part)
                operations = [failure.operation for failure in tierer.context.failures.current()]
                assert (Operation.RETENTION in operations) is is_reported

    asyncio.run(run())


@pytest.mark.slow
@with_watched_replica()
async def test_backlog_has_no_estimate_while_uploads_fail(watched: WatchedReplica) -> None:
    watched.store.before = fail_uploads
    watched.replica.append(3)
    watched.replica.roll()
    with pytest.raises(AssertionError, match="the bucket is down"):
        await watched.commit()
    assert any(note.endswith("no estimate while uploads fail") for note in watched.tierer.notes())
