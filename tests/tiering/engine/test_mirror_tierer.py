"""What a mirror's tierer writes to the bucket, and what restore and recovery make of it."""

import asyncio
from dataclasses import replace
from unittest.mock import Mock

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.fakes.metadata_client import Cluster
from kit.harnesses.kafka_metadata import ArchivedMetadata
from kit.harnesses.own_tierer import KEYS, TiererHarness, run_identity
from kit.harnesses.restore import RestoreHarness
from kit.harnesses.verify import replaced
from tierd.base.errors import RemoteUnavailable, StartRefused
from tierd.base.ids import NO_ID, PartitionId, TopicPartition, Uuid
from tierd.daemon.mirroring import describe_source
from tierd.kafka_client.group_offset_client import OffsetFetchEntry
from tierd.reader.catalog.remote_segment import TopicState
from tierd.reader.inventory.open_notices import read_unverified_ranges
from tierd.recovery.restore.cut.recovery_point import choose_time
from tierd.recovery.restore.journal import RestoreRequest
from tierd.recovery.restore.topic_settings import plan_settings
from tierd.remote.format.heads import ALL_OFFSETS, read_head
from tierd.remote.format.kafka_snapshots import read_kafka_topic_settings
from tierd.remote.format.node_reports import CoverageReport, find_latest_times, read_node
from tierd.remote.format.notices import UnverifiedReason
from tierd.remote.format.topic_files import read_topic
from tierd.remote.object_keys import Series
from tierd.remote.stores.factory import Bucket
from tierd.status.mirror_progress import FetchState, MirrorProgress, PartitionProgress
from tierd.tiering.interface.command_results import CommandOutcome, CommandResult
from tierd.tiering.interface.options import MirrorOptions, SourceState
from tierd.tiering.interface.repairs import RepairKind, select_repairs
from tierd.tiering.snapshots.metadata_client import MetadataClient

NAME = "codec-none"
OWN_CONFIG = {"retention.ms": "86400000000000"}
OTHER_ID = Uuid(b"s" * 16)


class Mirror:
    """A mirror of one recorded partition, with a scripted source."""

    def __init__(self, root, monkeypatch):
        self.root, self.clock, self.source = root, FakeClock(), Cluster()
        self.store = MemoryStore(self.clock)
        self.bucket = Bucket(self.store, KEYS, "memory:")
        monkeypatch.setattr("tierd.tiering.engine.mirror_tierer.MetadataClient", lambda *_, **__: self.source)
        self.harness = self._create("state", is_mirror=True)
        self.part = self.harness.adopt(f"{NAME}-0").id
        self.topic = TopicState(
            topic=NAME, topic_id=self.part.topic_id, partitions=1, config=OWN_CONFIG, created_ms=1, adopted=False
        )
        self.source.topics, self.source.groups = {NAME: self.part.topic_id}, {"g": {NAME: 5}}

    def _create(self, state, is_mirror):
        options = MirrorOptions(include=("*",), exclude=(), client={}) if is_mirror else None
        return TiererHarness(self.root, self.store, self.clock, state, mirror=options)

    @property
    def tierer(self):
        return self.harness.tierer

    @property
    def view(self):
        return self.harness.local.views[self.part]

    async def restart(self, *, is_mirror=True, is_lost=False):
        """Start again in the same directory, or in an empty one. Without *is_mirror*, promote."""
        views = self.harness.local.views
        await self.harness.close()
        self.harness = self._create("new" if is_lost else "state", is_mirror)
        if is_lost:
            return await self.harness.open(run_identity("new"), recover=True, lost_host=True, promotes=not is_mirror)
        self.harness.local.views.update(views)
        return await self.harness.open(run_identity(), topics=(self.topic,), promotes=not is_mirror)

    def fetched(self, *, unreachable_since_ms=None, listed_ms=None, **changes):
        """Report the fetcher's progress ten seconds later, by default at the source's end, and return that time."""
        self.clock.advance(10_000)
        end, now_ms = self.view.log_end, self.clock.now_ms()
        item = PartitionProgress(
            name=self.view.name,
            position=end,
            source_topic_id=self.source.topics[NAME] or NO_ID,
            source_last_stable=end,
            source_high_watermark=end,
            complete_through_ms=now_ms,
        )
        partitions = {self.part: replace(item, **changes)}
        progress = MirrorProgress(
            cluster_id="cluster",
            partitions=partitions,
            unreachable_since_ms=unreachable_since_ms,
            listed_ms=listed_ms or now_ms,
        )
        self.tierer.source_changed(describe_source(progress))
        return now_ms

    async def upload_all(self):
        self.harness.local.roll(self.part)
        assert (await self.harness.copy()).outcome is CommandOutcome.DONE

    async def archive_metadata(self):
        self.tierer.kafka_metadata._is_started = True
        return await self.tierer.complete_copy(CommandResult(outcome=CommandOutcome.DONE), None, required=True)

    async def report(self):
        await self.tierer.reporter.write()
        return read_node(self.store, KEYS, 1)

    async def point(self):
        return find_latest_times((await self.report()).recovery_points).get(self.part)

    def file(self):
        return read_topic(self.store, KEYS, NAME, self.part.topic_id)

    def plan(self):
        return RestoreHarness(self.bucket, self.root).plan()


@pytest.fixture
def run(tmp_path, monkeypatch):
    async def run(work):
        mirror = Mirror(tmp_path, monkeypatch)
        try:
            await mirror.harness.open(run_identity(), topics=(mirror.topic,))
            await work(mirror)
        finally:
            await mirror.harness.close()

    return lambda work: asyncio.run(run(work))


def test_recovery_point_waits_for_the_upload_and_then_follows_an_idle_source(run):
    async def work(mirror):
        fetched_ms = mirror.fetched()
        assert await mirror.point() is None
        await mirror.upload_all()
        assert await mirror.point() == fetched_ms
        idle_ms = mirror.fetched()
        assert (await mirror.point(), (await mirror.report()).unarchived_since_ms) == (idle_ms, None)
        await mirror.restart()
        assert await mirror.point() == idle_ms

    run(work)


@pytest.mark.parametrize("cluster_id", [None, "cluster"])
def test_partition_that_was_never_compared_with_the_source_counts_as_lag(run, cluster_id):
    async def work(mirror):
        await mirror.upload_all()
        mirror.tierer.source_changed(SourceState(cluster_id=cluster_id))
        assert (await mirror.report()).unarchived_since_ms is not None

    run(work)


@pytest.mark.parametrize("cause", ["open transaction", "stopped", "truncated", "unreachable"])
def test_recovery_point_stays_while_the_source_may_have_more(run, cause):
    async def work(mirror):
        await mirror.upload_all()
        last_ms, end = mirror.fetched(), mirror.view.log_end
        changes = {
            "open transaction": {"source_high_watermark": end + 3},
            "stopped": {"state": FetchState.STOPPED, "reason": "why"},
            "truncated": {"source_high_watermark": end - 1},
            "unreachable": {"complete_through_ms": last_ms, "unreachable_since_ms": last_ms},
        }
        mirror.fetched(**changes[cause])
        report = await mirror.report()
        assert (await mirror.point(), report.unarchived_since_ms) == (last_ms, last_ms)
        assert [item.reason for item in report.stopped_topics] == (["why"] if cause == "stopped" else [])

    run(work)


def test_restore_has_the_settings_of_the_source_and_recovery_those_of_the_mirror(run):
    async def work(mirror):
        mirror.source.overrides = {"cleanup.policy": "compact", "retention.ms": "5000"}
        mirror.fetched()
        await mirror.archive_metadata()
        await mirror.upload_all()
        request = RestoreRequest(url="memory:", apply_retention=True)
        settings = plan_settings(mirror.plan(), read_kafka_topic_settings(mirror.store, KEYS), request).topics[NAME]
        assert (settings.applied, settings.source.replication_factor) == (mirror.source.overrides, 3)
        assert read_head(mirror.store, KEYS, NAME, mirror.part.topic_id, 0).head.compacted_below == ALL_OFFSETS
        await mirror.restart()
        assert not mirror.harness.local.newer
        assert (await mirror.restart(is_lost=True)).topics == (mirror.topic,)

    run(work)


def test_topic_file_follows_the_cleanup_policy_of_the_source(run):
    async def work(mirror):
        mirror.fetched()
        for policy, config in [("delete", {}), ("compact,delete", {"cleanup.policy": "compact"}), ("delete", {})]:
            mirror.source.overrides = {"cleanup.policy": policy}
            assert (await mirror.archive_metadata()).outcome is CommandOutcome.DONE
            assert (mirror.file().config, mirror.file().adopted) == (config, True)

    run(work)


def test_promoted_recovery_gets_no_retention_from_the_mirror(run):
    async def work(mirror):
        await mirror.upload_all()
        (topic,) = (await mirror.restart(is_mirror=False, is_lost=True)).topics
        assert (topic.config, topic.adopted) == ({}, True)

    run(work)


@pytest.mark.parametrize("source_id", [OTHER_ID, None])
def test_groups_and_settings_are_archived_under_the_local_id(run, source_id):
    async def work(mirror):
        mirror.source.topics[NAME] = source_id
        assert (await mirror.archive_metadata()).outcome is CommandOutcome.PINNED  # the cluster is not known yet
        mirror.fetched()
        await mirror.archive_metadata()
        archived = ArchivedMetadata(mirror.bucket)
        assert [(t.topic_id, t.kafka_topic_id) for t in archived.topics(NAME)] == [(mirror.part.topic_id, source_id)]
        assert [(entry.topic_id, entry.offset) for entry in archived.entries("g")] == [(mirror.part.topic_id, 5)]
        files = archived.files()
        await mirror.restart()
        mirror.tierer.source_changed(describe_source(MirrorProgress(cluster_id="cluster")))  # no partition is fetched
        await mirror.archive_metadata()
        assert archived.files() == files

    run(work)


def test_metadata_of_another_cluster_is_not_archived(run):
    async def work(mirror):
        mirror.fetched()
        mirror.source.cluster_id = "other"
        assert "check mirror.bootstrap" in (await mirror.archive_metadata()).detail
        assert not ArchivedMetadata(mirror.bucket).files()

    run(work)


def test_leader_epochs_of_the_source_are_dropped():
    name, client = TopicPartition("t", 0), MetadataClient({"bootstrap.servers": "127.0.0.1:1"}, keeps_epochs=False)
    client._offsets = Mock(fetch=lambda _: {"g": [OffsetFetchEntry("t", 0, 5, 7, "note", None)]})
    client._requests = Mock(fetch_offsets=client._offsets.fetch)
    client._admin = Mock(list_offsets=lambda _: {name: Mock(offset=9, leader_epoch=7)})
    assert client.fetch_offsets(["g"]) == {"g": {name: (5, None, "note")}}
    assert client.fetch_high_watermarks([name]) == {name: (9, None)}


def test_own_groups_and_coverage_never_reach_the_bucket(run):
    async def work(mirror):
        before = {info.key for info in mirror.store.list(KEYS.prefix)}
        await mirror.tierer.backups.write(Series.GROUPS, b"offsets")
        await mirror.tierer.backups.write_coverage(CoverageReport())
        assert KEYS.coverage not in {info.key for info in mirror.store.list(KEYS.prefix)} | before
        assert not list(mirror.store.list(KEYS.numbered_folder(Series.GROUPS)))

    run(work)


def test_retired_topic_stays_restorable_but_is_not_recovered(run):
    async def work(mirror):
        await mirror.upload_all()
        objects, end = mirror.harness.objects(), mirror.view.log_end
        await mirror.tierer.retire_topic(mirror.part.topic_id)
        mirror.tierer.topic_removed(mirror.part.topic_id)
        for _ in range(2):
            mirror.clock.advance(10 * int(OWN_CONFIG["retention.ms"]) // 10_000)
            await mirror.tierer.retention.tick()
            await mirror.tierer.delete_expired()
            await mirror.tierer.sweeper.tick()
            assert (await mirror.restart(is_lost=True)).topics == ()
        assert mirror.harness.objects() == objects
        assert [part.log_end for part in mirror.plan().partitions] == [end]

    run(work)


@pytest.mark.parametrize("suffix", [None, ".log", ".rsm-manifest"])
def test_outdated_disk_keeps_what_the_bucket_has_lost_of_a_retired_topic(run, suffix):
    async def work(mirror):
        await mirror.upload_all()
        await mirror.tierer.retire_topic(mirror.part.topic_id)
        second = mirror.harness.catalog.segments(mirror.part)[1].remote
        if suffix is not None:
            replaced(mirror.store, second.stem + suffix, lambda raw: b"x" + raw[1:])
        report = await mirror.restart(is_mirror=False)
        kept = select_repairs(report.repairs, RepairKind.KEEP_RETIRED_RECORDS)
        assert [(repair.start, repair.stop) for repair in kept] == ([(second.base, second.next_base)] if suffix else [])

    run(work)


def test_gap_of_a_retired_history_can_be_accepted_beside_a_newer_one(run):
    async def work(mirror):
        await mirror.upload_all()
        view, tierer = mirror.view, mirror.tierer
        tierer.partition_changed(replace(view, lost=((3, 4),)))  # as if a marker had filled it
        await tierer.publish_head(mirror.part)
        await tierer.retire_topic(mirror.part.topic_id)
        tierer.topic_removed(mirror.part.topic_id)
        tierer.topic_changed(replace(mirror.topic, topic_id=OTHER_ID))
        tierer.partition_changed(replace(view, id=PartitionId(OTHER_ID, 0), closed=()))
        assert [(row.start, row.stop, row.accepted) for row in await tierer.gaps.list_gaps()] == [(3, 4, False)]
        await tierer.gaps.accept(NAME, 0, None, None, who="ada", why="expired", dry=False)
        assert [(row.start, row.stop, row.accepted) for row in await tierer.gaps.list_gaps()] == [(3, 4, True)]

    run(work)


def test_topic_is_retired_only_once_a_damaged_segment_is_uploaded_again(run):
    async def work(mirror):
        await mirror.upload_all()
        damaged = mirror.harness.catalog.segments(mirror.part)[0].remote
        mirror.store.keep(damaged.manifest_key, mirror.store.get(damaged.manifest_key).upper(), None)
        with pytest.raises(RemoteUnavailable, match="uploaded again"):
            await mirror.tierer.retire_topic(mirror.part.topic_id)
        await mirror.harness.local.until(lambda: not mirror.tierer.context.losses.ids(mirror.part))
        await mirror.tierer.retire_topic(mirror.part.topic_id)
        assert mirror.harness.catalog.covering(mirror.part, damaged.base).stem != damaged.stem

    run(work)


def test_retiring_fails_while_the_bucket_is_unreachable(run):
    def refuse(operation, key):
        raise RemoteUnavailable("down")

    async def work(mirror):
        await mirror.upload_all()
        mirror.store.before = refuse
        with pytest.raises(RemoteUnavailable):
            await mirror.tierer.retire_topic(mirror.part.topic_id)

    run(work)


@pytest.mark.parametrize("restarts", [True, False])
def test_topic_that_is_local_again_is_not_retired(run, restarts):
    async def work(mirror):
        await mirror.upload_all()
        await mirror.tierer.retire_topic(mirror.part.topic_id)
        assert mirror.file().retired_ms == mirror.clock.now_ms()
        await mirror.restart() if restarts else mirror.tierer.topic_changed(mirror.topic)
        await mirror.tierer.publisher.flush()
        assert mirror.file().retired_ms is None

    run(work)


def test_promotion_ends_the_recovery_points_and_rewrites_the_topic_file(run):
    async def work(mirror):
        await mirror.upload_all()
        time_ms, reports, request = mirror.fetched(), [await mirror.report()], RestoreRequest(url="memory:")
        assert choose_time(mirror.plan(), reports, None, request).time_ms == time_ms
        await mirror.restart(is_mirror=False)
        await mirror.tierer.publisher.flush()
        assert (mirror.file().config, mirror.file().mirror_config) == (OWN_CONFIG, None)
        with pytest.raises(StartRefused, match=f"was promoted .* --until {time_ms}"):
            choose_time(mirror.plan(), reports, None, request)
        assert choose_time(mirror.plan(), reports, None, replace(request, until_ms=time_ms)).time_ms == time_ms

    run(work)


def test_consistent_restore_does_not_assume_that_a_newly_seen_topic_is_new(run):
    async def work(mirror):
        await mirror.upload_all()
        time_ms, reports = mirror.fetched(), [await mirror.report()]
        mirror.tierer.topic_changed(replace(mirror.topic, topic="late", topic_id=OTHER_ID, created_ms=time_ms + 1))
        await mirror.tierer.publisher.flush()
        found = choose_time(mirror.plan(), reports, None, RestoreRequest(url="memory:"))
        assert (found.time_ms, found.unarchived_topics) == (time_ms, ("late",))
        mirror.tierer.topic_changed(
            replace(mirror.topic, topic="old", topic_id=Uuid(b"o" * 16), created_ms=time_ms - 1)
        )
        await mirror.tierer.publisher.flush()
        with pytest.raises(StartRefused, match="no recovery point is known for old-0"):
            choose_time(mirror.plan(), reports, None, RestoreRequest(url="memory:"))

    run(work)


def test_unverified_range_survives_an_outage_and_a_restart_and_precedes_the_next_segment(run):
    def refuse(operation, key):
        raise RemoteUnavailable("down")

    async def work(mirror):
        mirror.store.before = refuse
        await mirror.tierer.context.unverified.record(NAME, mirror.part, 3, 7, UnverifiedReason.CONTINUITY)
        assert await mirror.tierer.publisher.flush() is not None
        await mirror.harness.close()
        written = []
        mirror.store.before = lambda operation, key: written.append(key) if operation == "put" else None
        await mirror.restart()
        (reported,) = mirror.tierer.notices.open.unverified
        assert (reported.start, reported.stop, reported.reason) == (3, 7, "continuity")
        await mirror.upload_all()
        assert read_unverified_ranges(mirror.bucket, NAME) == (reported,)
        assert mirror.tierer.notices.open.unverified == (reported,)
        first = next(key for key in written if "/notices/" in key or key.endswith(".rsm-manifest"))
        assert "/notices/" in first

    run(work)


def test_acknowledging_ends_only_the_note_even_if_the_range_is_recorded_again(run):
    async def record(mirror):
        await mirror.tierer.context.unverified.record(NAME, mirror.part, 3, None, UnverifiedReason.UNKNOWN_END)

    async def work(mirror):
        await record(mirror)
        await mirror.tierer.notices.acknowledge(NAME, who="ada", why="a test topic", dry=True)
        assert len(mirror.tierer.notices.open.unverified) == 1
        await mirror.tierer.notices.acknowledge(NAME, who="ada", why="a test topic", dry=False)
        assert mirror.tierer.notices.open.unverified == ()
        await mirror.restart()
        await record(mirror)
        assert await mirror.tierer.publisher.flush() is None
        assert mirror.tierer.notices.open.unverified == ()
        (kept,) = read_unverified_ranges(mirror.bucket)
        assert (kept.start, kept.stop, kept.acknowledged) == (3, None, True)

    run(work)


def test_recovery_point_waits_for_the_metadata_and_for_the_topic_file_of_a_new_partition(run):
    def refuse_topic_files(operation, key):
        if operation == "put" and "/topics/" in key:
            raise RemoteUnavailable("down")

    async def work(mirror):
        await mirror.upload_all()
        listed_ms = mirror.clock.now_ms()
        mirror.fetched(listed_ms=listed_ms)
        assert await mirror.point() == listed_ms
        mirror.store.before = refuse_topic_files
        mirror.tierer.topic_changed(replace(mirror.topic, partitions=2))
        fetched_ms = mirror.fetched()
        assert await mirror.point() == listed_ms
        mirror.store.before = lambda operation, key: None
        assert (await mirror.point(), mirror.file().partitions) == (fetched_ms, 2)
        await mirror.restart(is_lost=True)
        assert await mirror.tierer.reporter.find_recovery_point(mirror.part) == fetched_ms

    run(work)


def test_new_partition_has_a_recovery_point_before_its_first_upload(run):
    async def work(mirror):
        empty_ms = mirror.clock.now_ms()
        mirror.fetched(empty_ms=empty_ms)
        assert await mirror.point() == empty_ms
        await mirror.upload_all()
        assert mirror.fetched(empty_ms=empty_ms) == await mirror.point()

    run(work)
