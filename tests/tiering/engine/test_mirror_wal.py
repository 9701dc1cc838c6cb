"""When a mirror's sections need a WAL object, and what a recovery makes of them. The test is the WAL's writer."""

from dataclasses import replace
from types import SimpleNamespace

from kit.harnesses.commit_history import OffsetsTopic
from kit.harnesses.own_tierer import KEYS
from tierd.reader.listing.commit_history import StoredHistory
from tierd.reader.wal.mirror_section_reader import build_node_reports, find_coverage, find_sections
from tierd.reader.wal.tail import WalTail
from tierd.remote.format.group_offsets import read_kafka_group_offsets
from tierd.remote.format.node_reports import NODE, find_latest_times
from tierd.remote.format.wal.objects import Preamble
from tierd.remote.format.wal.tables import PartitionState
from tierd.remote.object_keys import WalPosition
from tierd.status.mirror_progress import FetchState
from tierd.tiering.engine.mirror_tierer import MirrorWal
from tierd.tiering.fencing.claim_acquirer import store_mirror_documents
from tiering.engine import test_mirror_tierer
from tiering.engine.test_mirror_tierer import NAME

run = test_mirror_tierer.run


class Wal:
    def __init__(self, mirror):
        self.mirror, self.reporter = mirror, mirror.tierer.reporter
        self.provider = MirrorWal(mirror.tierer.context, self.reporter, mirror.tierer.kafka_metadata)
        self.offsets = OffsetsTopic(mirror.clock.now_ms())
        self.tail = WalTail()

    async def fetched(self, **changes):
        time_ms = self.mirror.fetched(**changes)
        await self.reporter.commits.step(self.offsets)
        self.reporter.wal.record(self.reporter.source, self.mirror.clock.monotonic_ms() - time_ms)
        return time_ms

    async def cut(self, *, backlog=0, fails=False, has_records=False):
        """Return whether the sections have asked for an object."""
        part, end = self.mirror.part, self.mirror.view.log_end
        row = PartitionState(part=part, topic=NAME, log_start=0, logged_end=end - backlog, log_end=end, leader_epoch=0)
        sections = await self.provider.build_sections(SimpleNamespace(cut_ms=self.mirror.clock.now_ms()), {part: row})
        is_change = has_records or any(section.is_change for section in sections)
        if is_change and not fails:
            preamble = Preamble("wal", None, {section.name: section.data for section in sections}, 0)
            self.tail = WalTail(last=WalPosition(1, self.tail.last.sequence + 1), preamble=preamble)
        if not fails:
            self.provider.on_confirmed(self.tail.last if is_change else None)
        return is_change

    def build_reports(self):
        coverage = find_coverage(find_sections(self.tail), self.tail.stored_ms)
        return build_node_reports(self.mirror.bucket, coverage, lambda _: True)

    def read_point(self):
        raw = self.build_reports().get(KEYS.node(1)) or self.mirror.store.get(KEYS.node(1))
        return find_latest_times(NODE.parse(raw, "").recovery_points).get(self.mirror.part)

    def read_last_commit(self):
        history = StoredHistory(self.mirror.bucket)
        history.load(0, self.mirror.clock.now_ms(), later_files=1)
        return history.assemble(history.list_points(0)[-1]).entries[-1].offsets[0].offset


async def open_wal(mirror):
    await mirror.report()
    return Wal(mirror)


def test_point_needs_a_stored_object_with_all_records(run):
    async def work(mirror):
        wal = await open_wal(mirror)
        time_ms = await wal.fetched()
        await wal.cut(backlog=1)
        await wal.cut(fails=True)
        await mirror.report()
        assert wal.read_point() is None
        await wal.cut()
        assert wal.read_point() == time_ms
        assert await mirror.point() is None, "the stored recovery points describe only segments"

    run(work)


def test_point_that_is_later_than_its_object_does_not_count(run):
    async def work(mirror):
        wal = await open_wal(mirror)
        time_ms = await wal.fetched()
        await wal.cut()
        wal.tail = replace(wal.tail, stored_ms=time_ms - 7_200_000)
        assert wal.read_point() is None

    run(work)


def test_point_stands_still_after_a_truncation_and_for_an_unwritten_topic_file(run):
    async def work(mirror):
        wal = await open_wal(mirror)
        time_ms = await wal.fetched()
        await wal.cut()
        await wal.fetched(state=FetchState.STOPPED, reason="truncated")
        await wal.cut()
        await wal.fetched(state=FetchState.STOPPED, reason="truncated")
        assert not await wal.cut()
        await wal.fetched()
        mirror.tierer.context.catalog.mark_topic_dirty(mirror.part.topic_id)
        await wal.cut()
        assert wal.read_point() == time_ms

    run(work)


def test_objects_end_when_the_points_have_passed_the_last_change(run):
    async def count_objects(wal):
        count = 0
        for _ in range(4):
            await wal.fetched()
            count += await wal.cut()
        return count

    async def work(mirror):
        wal = await open_wal(mirror)
        assert await count_objects(wal) == 2
        wal.offsets.commit("g", NAME, 7)
        assert await count_objects(wal) == 2
        await mirror.report()
        assert wal.read_point() == mirror.clock.now_ms()

    run(work)


def test_object_before_the_first_query_of_a_new_tierer_keeps_the_commit_history(run):
    async def work(mirror):
        wal = await open_wal(mirror)
        wal.offsets.commit("g", NAME, 7)
        await wal.fetched()
        await mirror.report()
        stored = NODE.get(mirror.store, KEYS.node(1))[0].commit_history
        assert stored.partition_count
        await mirror.restart()
        mirror.clock.advance(1000)
        wal = Wal(mirror)
        await wal.cut(has_records=True)
        raw = wal.build_reports()[KEYS.node(1)]
        assert NODE.parse(raw, "").commit_history == stored

    run(work)


def test_stored_snapshots_are_in_time_order_and_stored_once(run):
    async def work(mirror):
        wal, times_ms = await open_wal(mirror), {}
        point_ms = await wal.fetched()
        for offset, poll in enumerate([mirror.archive_metadata, mirror.tierer.kafka_metadata._poll_briefly] * 2):
            mirror.clock.advance(1000)
            mirror.source.groups["g"][NAME] = offset
            times_ms[offset] = mirror.clock.now_ms()
            await poll()
        await wal.cut()
        store_mirror_documents(mirror.bucket, wal.tail)
        for offset, time_ms in times_ms.items():
            assert read_kafka_group_offsets(mirror.store, KEYS, time_ms).groups[0].offsets[0].offset == offset
        stored = list(mirror.store.list(""))
        store_mirror_documents(mirror.bucket, wal.tail)
        assert list(mirror.store.list("")) == stored

        await mirror.restart()
        await mirror.report()
        wal.tail = WalTail()
        assert wal.read_point() == await mirror.tierer.reporter.find_recovery_point(mirror.part) == point_ms

    run(work)


def test_newest_object_is_held_until_its_sections_are_stored(run):
    async def work(mirror):
        wal = await open_wal(mirror)
        await wal.fetched()  # writes the commit file that the report has requested
        wal.offsets.commit("g", NAME, 7)
        time_ms = await wal.fetched()
        await wal.cut()
        assert not wal.provider.holds(WalPosition(1, wal.tail.last.sequence - 1))
        assert wal.provider.holds(wal.tail.last)
        await wal.provider._store_newest_sections()
        assert not wal.provider.holds(wal.tail.last)
        wal.tail = WalTail()
        assert (wal.read_point(), wal.read_last_commit()) == (time_ms, 7)

    run(work)


def test_wait_of_the_last_report_ends_when_the_point_has_passed_it(run):
    async def work(mirror):
        wal = await open_wal(mirror)
        assert (await mirror.report()).waits
        await wal.fetched()
        await wal.cut()
        documents = wal.build_reports()
        assert NODE.parse(documents[KEYS.node(1)], "").waits == ()

    run(work)
