"""Accepting gaps: which ranges qualify, what is recorded, and that they no longer block eviction or reads."""

import shutil
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from sqlite3 import Connection

import pytest

from kit.fakes.clock import FakeClock
from kit.harnesses.own_tierer import KEYS, TiererHarness, no_report, run_identity, run_with_tierer
from kit.harnesses.verify import verdicts
from tierd.base.errors import CorruptFile, RemoteUnavailable, UsageError
from tierd.config.topic_settings import DAY_MS
from tierd.reader.catalog.partition_records import OffsetRanges
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.catalog.schema import CopyState
from tierd.reader.verify.checkpoint import Budget, VerifyCheckpoint
from tierd.reader.verify.findings import Verdict
from tierd.reader.verify.verifier import Verifier, VerifyReport
from tierd.remote.crc import crc32c
from tierd.remote.format.heads import Gap, read_head
from tierd.remote.stores.factory import Bucket
from tierd.storage.view import LogSlice, PartitionView
from tierd.tiering.context.bucket_usage import Pause
from tierd.tiering.fetch.range_fetcher import SegmentGone
from tierd.tiering.fetch.remote_reader import RemoteReader
from tierd.tiering.interface.command_results import (
    HOLE,
    CommandOutcome,
    MissingRange,
    find_holes,
    select_ranges,
    subtract_accepted,
)


def spans(missing: list[MissingRange]) -> list[tuple[int, int]]:
    return [(gap.start, gap.stop) for gap in missing]


def test_find_holes() -> None:
    assert spans(find_holes([(5, 10), (20, 30)], 0, 40)) == [(0, 5), (10, 20), (30, 40)]
    assert spans(find_holes([(0, 10), (5, 40)], 0, 40)) == []
    assert spans(find_holes([], 3, 3)) == []
    assert spans(find_holes([(50, 60)], 0, 40)) == [(0, 40)]


def test_accepted_ranges_are_subtracted() -> None:
    missing = [MissingRange(10, 20, "b"), MissingRange(0, 5, "a")]
    assert subtract_accepted(missing, ()) == [MissingRange(0, 5, "a"), MissingRange(10, 20, "b")]
    assert subtract_accepted(missing, [Gap(start=10, stop=20, reason="r")]) == [MissingRange(0, 5, "a")]
    assert spans(subtract_accepted(missing, [Gap(start=12, stop=14, reason="r")])) == [(0, 5), (10, 12), (14, 20)]


def test_only_complete_lost_ranges_can_be_selected() -> None:
    missing = [MissingRange(0, 5, HOLE), MissingRange(10, 20, "x"), MissingRange(20, 30, "y")]
    assert select_ranges(missing, None, None, "t-0") == missing
    assert select_ranges(missing, 10, 30, "t-0") == missing[1:]
    assert select_ranges(missing, 0, 5, "t-0") == missing[:1]
    for start, stop, why in ((0, 6, "offsets 5 to 5 are not lost"), (5, 10, "no offsets"), (12, 20, "one gap")):
        with pytest.raises(UsageError, match=why):
            select_ranges(missing, start, stop, "t-0")
    with pytest.raises(UsageError, match="no offsets in this range are known to be lost"):
        select_ranges([], None, None, "t-0")


def with_lost(tmp_path: Path, work: Callable[[TiererHarness, PartitionView, RemoteSegment], Awaitable[None]]) -> None:
    """Upload and evict everything, then delete one segment's `.log` from the bucket."""

    async def run(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        await harness.open(run_identity())
        await harness.copy()
        await harness.tierer.publish_head(view.id)
        await harness.tierer.evict_command.evict(no_report)
        lost = harness.catalog.segments(view.id)[2].remote
        harness.store.delete([lost.log_key])
        assert (await harness.tierer.evict_command.evict(no_report)).outcome is CommandOutcome.PINNED
        await work(harness, harness.local.views[view.id], lost)

    run_with_tierer(tmp_path, run)


def verified(harness: TiererHarness) -> VerifyReport:
    return Verifier(
        Bucket(harness.store, KEYS, "memory:"),
        FakeClock(),
        VerifyCheckpoint(url="memory:", deep=True, percent=100.0),
        budget=Budget(),
        threads=2,
        save=lambda _: None,
        report=lambda _: None,
    ).run()


def not_ok(harness: TiererHarness) -> list[tuple[Verdict, int, int]]:
    return [found for found in verdicts(verified(harness)) if found[0] is not Verdict.OK]


def test_accepted_gap_records_operator_and_reason_and_unblocks_eviction(tmp_path: Path) -> None:
    async def work(harness: TiererHarness, view: PartitionView, lost: RemoteSegment) -> None:
        gaps, name = harness.tierer.gaps, view.name
        assert verified(harness).verdict is Verdict.FAILURE
        (row,) = await gaps.list_gaps()
        assert (row.topic, row.start, row.stop, row.accepted) == (name.topic, lost.base, lost.next_base, False)
        assert lost.log_key in row.why

        async def accept(*, dry: bool) -> None:
            (row,) = await gaps.accept(name.topic, name.partition, None, None, who="ada@h", why="burnt", dry=dry)
            assert (row.start, row.stop, row.who, row.why) == (lost.base, lost.next_base, "ada@h", "burnt")

        await accept(dry=True)
        assert [row.accepted for row in await gaps.list_gaps()] == [False]
        await accept(dry=False)
        (row,) = await gaps.list_gaps()
        assert (row.accepted, row.who, row.why, row.accepted_ms) == (True, "ada@h", "burnt", harness.clock.now_ms())
        assert harness.local.remotes[view.id].lost == ()
        assert (await harness.tierer.evict_command.evict(no_report)).outcome is CommandOutcome.DONE
        assert harness.catalog.covering(view.id, lost.base) is None
        assert harness.store.head(lost.indexes_key).size, "the remaining objects are kept"
        warned = [(Verdict.WARNING, lost.base, lost.next_base)]
        assert not_ok(harness) == warned
        await harness.tierer.publish_head(view.id)
        stored = read_head(harness.store, KEYS, name.topic, view.id.topic_id, name.partition)
        assert stored is not None
        assert not stored.head.names(lost.segment_id)
        assert [(gap.start, gap.stop, gap.who) for gap in stored.head.gaps] == [(lost.base, lost.next_base, "ada@h")]
        assert not_ok(harness) == warned, "also without a head entry"

    with_lost(tmp_path, work)


def test_readers_skip_only_accepted_gaps(tmp_path: Path) -> None:
    async def work(harness: TiererHarness, view: PartitionView, lost: RemoteSegment) -> None:
        reader = RemoteReader(
            harness.store,
            harness.catalog,
            tmp_path / "cache",
            harness.clock,
            is_skippable_gap=harness.catalog.gaps.covers,
        )

        async def read(offset: int) -> LogSlice:
            return await reader.read(view.id, offset, max_bytes=1000, stop=1 << 60, committed=False)

        try:
            with pytest.raises(SegmentGone):
                await read(lost.base)
            await harness.tierer.gaps.accept(view.name.topic, 0, None, None, who="a", why="w", dry=False)
            for offset in (lost.base, lost.next_base - 1):
                found = await read(offset)
                assert found.stop is not None
                assert found.stop > lost.next_base
                found.release()
            other = harness.catalog.segments(view.id, CopyState.COPY_FINISHED)[0]
            harness.catalog.mark_delete_started(other)
            with pytest.raises(CorruptFile, match="before this segment are missing from the bucket"):
                await read(other.remote.base)
        finally:
            await reader.close()

    with_lost(tmp_path, work)


@pytest.mark.parametrize("whole", [False, True], ids=["an object is gone", "all objects are there"])
def test_accepted_gap_survives_a_restart_and_a_lost_catalog(tmp_path: Path, whole: bool) -> None:
    async def work(harness: TiererHarness, view: PartitionView, lost: RemoteSegment) -> None:
        await harness.tierer.gaps.accept(view.name.topic, 0, None, None, who="a", why="w", dry=False)
        await harness.tierer.publish_head(view.id)
        if whole:  # the right size, but corrupt
            raw = bytes(lost.size_bytes)
            harness.store.put(lost.log_key, raw, crc32c=crc32c(raw))
        again = OffsetRanges(harness.catalog.get("accepted_gaps"), lambda _: None)
        assert again.covers(view.id, lost.base, lost.next_base)
        assert not again.covers(view.id, lost.base - 1, lost.next_base)
        fresh = TiererHarness(tmp_path, harness.store, harness.clock, state="fresh")
        fresh.local.views[view.id] = view
        try:
            await fresh.open(run_identity(), recover=True)
            assert fresh.catalog.gaps.covers(view.id, lost.base, lost.next_base)
            assert [row.accepted for row in await fresh.tierer.gaps.list_gaps()] == [True]
            assert fresh.catalog.covering(view.id, lost.base) is None, "the remaining objects are not loaded again"
        finally:
            await fresh.close()
        harness.catalog.drop_partition(view.id)
        assert not harness.catalog.gaps.covers(view.id, lost.base, lost.next_base)

    with_lost(tmp_path, work)


def test_crash_at_any_step_leaves_the_gap_open_or_accepted(tmp_path: Path) -> None:
    """A crash between the head and the catalog must not leave the offsets both lost and accepted."""
    done = [crash_after(tmp_path / str(writes), writes) for writes in range(7)]
    assert done == sorted(done), "an accepted gap stays accepted"
    assert set(done) == {False, True}


def crash_after(folder: Path, writes: int) -> bool:
    """Crash after *writes* durable writes. Return whether the gap is accepted after a restart."""
    accepted = []

    async def work(harness: TiererHarness, view: PartitionView, lost: RemoteSegment) -> None:
        left = [writes]
        commit = harness.catalog._commit

        def count_write(operation: str = "put", key: str = "") -> None:
            if operation in ("put", "delete"):
                left[0] -= 1
                if left[0] < 0:
                    raise RemoteUnavailable("killed")

        def dying_commit() -> AbstractContextManager[Connection]:
            count_write()
            return commit()

        harness.store.before, harness.catalog._commit = count_write, dying_commit  # type: ignore[method-assign]
        with suppress(RemoteUnavailable):
            await harness.tierer.gaps.accept(view.name.topic, 0, None, None, who="a", why="w", dry=False)
        shutil.copytree(folder / "state", folder / "after")
        harness.store.before, harness.catalog._commit = lambda operation, key: None, commit  # type: ignore[method-assign]
        again = TiererHarness(folder, harness.store, harness.clock, state="after")
        again.local.views[view.id] = view
        try:
            await again.open(run_identity())
            await again.tierer.publisher.tick()
            (row,) = await again.tierer.gaps.list_gaps()
            accepted.append(row.accepted)
            if not row.accepted:
                await again.tierer.gaps.accept(view.name.topic, 0, None, None, who="a", why="w", dry=False)
            assert (await again.tierer.evict_command.evict(no_report)).outcome is CommandOutcome.DONE
            assert again.catalog.is_known_gap(view.id, lost.base, lost.next_base)
            assert again.tierer.context.losses.of(view.id) == []
            again.clock.advance(2 * DAY_MS)
            await again.tierer.retention.deleter.tick()
            assert again.store.head(lost.indexes_key).size, "the remaining objects are kept"
        finally:
            await again.close()

    folder.mkdir()
    with_lost(folder, work)
    return accepted[0]


def test_accepting_is_idempotent_and_does_not_cover_later_losses(tmp_path: Path) -> None:
    async def work(harness: TiererHarness, view: PartitionView, lost: RemoteSegment) -> None:
        gaps, name = harness.tierer.gaps, view.name
        for _ in range(2):
            await gaps.accept(name.topic, name.partition, None, None, who="a", why="w", dry=False)
            assert len(await gaps.list_gaps()) == 1
        other = harness.catalog.segments(view.id, CopyState.COPY_FINISHED)[0].remote
        harness.store.delete([other.indexes_key])
        await harness.tierer.evict_command.evict(no_report)
        assert [row.accepted for row in await gaps.list_gaps()] == [True, False]
        assert verified(harness).verdict is Verdict.FAILURE

    with_lost(tmp_path, work)


@pytest.mark.parametrize("pause", [None, Pause(since_ms=0, why="")])
def test_repairable_range_cannot_be_accepted(tmp_path: Path, pause) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        await harness.open(run_identity())
        await harness.copy()
        lost = harness.catalog.segments(view.id)[2].remote
        harness.store.delete([lost.log_key])
        harness.tierer.scheduler.wake = lambda part: None  # type: ignore[method-assign]
        await harness.tierer.evict_command.evict(no_report)
        await harness.tierer.pause(pause, dry=False)
        with pytest.raises(UsageError, match="uploaded again"):
            await harness.tierer.gaps.accept(view.name.topic, 0, None, None, who="a", why="w", dry=False)

    run_with_tierer(tmp_path, work)


def test_gap_is_not_accepted_if_the_head_write_fails(tmp_path: Path) -> None:
    async def work(harness: TiererHarness, view: PartitionView, lost: RemoteSegment) -> None:
        def unavailable(operation: str, key: str) -> None:
            if operation == "put":
                raise RemoteUnavailable("S3 503")

        harness.store.before = unavailable
        with pytest.raises(RemoteUnavailable):
            await harness.tierer.gaps.accept(view.name.topic, 0, None, None, who="a", why="w", dry=False)
        harness.store.before = lambda operation, key: None
        assert [row.accepted for row in await harness.tierer.gaps.list_gaps()] == [False]
        assert harness.local.remotes[view.id].lost == ((lost.base, lost.next_base),)
        await harness.tierer.publish_head(view.id)
        assert [row.accepted for row in await harness.tierer.gaps.list_gaps()] == [False], (
            "a later head write must not accept it"
        )

    with_lost(tmp_path, work)


def test_unknown_partition_is_rejected(tmp_path: Path) -> None:
    async def work(harness: TiererHarness, view: PartitionView, lost: RemoteSegment) -> None:
        for topic, partition in (("nope", 0), (view.name.topic, 7)):
            with pytest.raises(UsageError, match="no such partition"):
                await harness.tierer.gaps.accept(topic, partition, None, None, who="a", why="w", dry=False)

    with_lost(tmp_path, work)


def test_accepting_again_keeps_earlier_acceptances(tmp_path):
    async def work(harness, view, lost):
        gaps, name = harness.tierer.gaps, view.name

        async def accept(why):
            return await gaps.accept(name.topic, name.partition, None, None, who="ada@h", why=why, dry=False)

        (first,) = await accept("first")
        assert await accept("repeated") == (first,)
        following = harness.catalog.covering(view.id, lost.next_base)
        harness.store.delete([following.log_key])
        await harness.tierer.evict_command.evict(no_report)
        (second,) = await accept("second")
        assert (second.start, second.stop, second.why) == (following.base, following.next_base, "second")
        assert await gaps.list_gaps() == (first, second)

    with_lost(tmp_path, work)
