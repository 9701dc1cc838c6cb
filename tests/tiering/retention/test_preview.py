"""The retention preview predicts what retention deletes: which segments, from which tier, why and when."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kit.harnesses.own_tierer import SETTINGS, TiererHarness, run_identity, run_with_tierer
from tierd.config.topic_settings import DAY_MS, TopicSettings
from tierd.storage.retention import RetentionRule, plan_local_retention, plan_total_retention
from tierd.storage.view import PartitionView
from tierd.tiering.context.expiry_plan import local_start_target, log_start_target
from tierd.tiering.retention.preview import LOCAL, REMOTE, PreviewRow, RetentionPreview, preview_untiered
from tiering.context.test_policies import NOW_MS, partitions, ranges, settings, view


def rows(found: RetentionPreview, tier: str) -> list[PreviewRow]:
    return [row for row in found.rows if row.tier == tier]


LIMITS: dict[str, dict[str, Any]] = {
    "total size": {"retention_bytes": 10_000},
    "total time": {"retention_ms": 1_000},
    "local time": {"local_retention_ms": 1_000},
    "local size": {"local_retention_bytes": 4_000},
    "local size below total size": {"retention_bytes": 20_000, "local_retention_bytes": 4_000},
    "no limit": {},
}


@pytest.mark.parametrize("name", LIMITS)
@pytest.mark.parametrize("copied", [True, False])
def test_retention_matches_the_preview(tmp_path: Path, name: str, copied: bool) -> None:
    async def work(harness: TiererHarness) -> None:
        topic_settings = SETTINGS if copied else replace(SETTINGS, remote_log_copy_disable=True)
        before = harness.adopt("codec-none-0", topic_settings)
        await harness.open(run_identity())
        await harness.copy()
        harness.clock.advance(DAY_MS)
        before = harness.local.set(before.id, settings=replace(topic_settings, **LIMITS[name]))
        objects = harness.objects()
        found = {preview.part: preview for preview in await harness.tierer.retention.preview(0)}.get(before.id)
        assert harness.local.views[before.id] == before, "a dry run changes nothing"
        assert harness.objects() == objects

        await harness.tierer.retention.tick()
        after = harness.local.views[before.id]
        gone = [segment for segment in before.closed if segment not in after.closed]
        predicted = [] if found is None else rows(found, LOCAL)
        assert [(row.start, row.stop, row.bytes) for row in predicted] == [
            (item.base, item.next_base, item.size_bytes) for item in gone
        ]
        assert after.log_start == (before.log_start if found is None else found.log_start_then)
        assert found is None or all(row.at_ms == harness.clock.now_ms() for row in predicted)
        assert bool(gone) is (name != "no limit" and (copied or "total" in name))

        released = harness.catalog.released_before(before.id, harness.clock.now_ms())
        predicted = [] if found is None else rows(found, REMOTE)
        assert [(row.start, row.stop) for row in predicted] == [
            (row.remote.base, row.remote.next_base) for row in released
        ]
        harness.clock.advance(DAY_MS)  # the deletion time that the rows predict
        assert all(row.at_ms == harness.clock.now_ms() for row in predicted)
        await harness.tierer.retention.deleter.tick()
        assert len(harness.objects()) == len(objects) - 3 * len(predicted)

    run_with_tierer(tmp_path, work)


def test_released_segments_show_their_deletion_time(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        await harness.open(run_identity())
        await harness.copy()
        harness.local.set(view.id, settings=replace(SETTINGS, retention_bytes=10_000))
        await harness.tierer.retention.tick()
        (found,) = await harness.tierer.retention.preview(0)
        assert {row.rule for row in found.rows} == {RetentionRule.LOG_START}
        assert all(row.at_ms == harness.clock.now_ms() + DAY_MS for row in found.rows)
        assert found.remote_bytes == sum(row.bytes for row in found.rows) > 0
        assert (found.local_bytes, found.log_bytes) == (0, 0)

        assert await harness.tierer.retention.preview(0, "another") == ()

    run_with_tierer(tmp_path, work)


@given(partitions(), st.integers(0, 20_000))
def test_predicted_times_match_later_decisions(case: tuple[PartitionView, int], later_ms: int) -> None:
    partition, copied = case
    partition = replace(
        partition, settings=replace(partition.settings, retention_bytes=None, local_retention_bytes=None)
    )
    remote = ranges(partition, copied)
    committed = [(segment.base, segment.next_base) for segment in remote]
    then_ms = NOW_MS + later_ms
    leaving = plan_total_retention(partition, remote, now_ms=NOW_MS, until_ms=then_ms)
    assert [deletion.at_ms for deletion in leaving] == sorted(deletion.at_ms for deletion in leaving)
    assert all(NOW_MS <= deletion.at_ms <= then_ms for deletion in leaving)
    end = leaving[-1].segment.next_base if leaving else partition.log_start
    assert end == log_start_target(partition, remote, now_ms=then_ms)
    for deletion in leaving:  # not a millisecond sooner
        assert log_start_target(partition, remote, now_ms=deletion.at_ms) >= deletion.segment.next_base
        if deletion.at_ms > NOW_MS:
            assert log_start_target(partition, remote, now_ms=deletion.at_ms - 1) < deletion.segment.next_base

    going, staying = plan_local_retention(partition, committed, now_ms=NOW_MS, until_ms=then_ms, leaving=leaving)
    moved = replace(partition, log_start=end)
    local = going[-1].segment.next_base if going else partition.local_start
    assert local == local_start_target(moved, committed, now_ms=then_ms)
    assert (staying is None) is (len(going) == len(partition.closed))


def test_future_timestamp_expires_by_append_time() -> None:
    partition = view(100, settings=settings(retention_ms=1000, local_retention_ms=500))
    far = replace(
        partition,
        closed=tuple(replace(segment, largest_timestamp_ms=4_102_444_800_000) for segment in partition.closed),
    )
    appended_ms = partition.closed[0].append_ms
    for remote in ([], ranges(far, 1)):
        (going,) = plan_total_retention(far, remote, now_ms=appended_ms, until_ms=NOW_MS)
        assert (going.rule, going.at_ms) == (RetentionRule.TIME, appended_ms + 1001)
    predicted = preview_untiered(far, [going], now_ms=appended_ms, within_ms=0)
    assert (predicted.future_segments, predicted.future_ms) == (1, 4_102_444_800_000)
    assert not predicted.is_empty
    assert preview_untiered(partition, [], now_ms=NOW_MS, within_ms=0).is_empty
    (going,), _ = plan_local_retention(far, [(0, 10)], now_ms=appended_ms, until_ms=NOW_MS)
    assert (going.rule, going.at_ms) == (RetentionRule.LOCAL_TIME, appended_ms + 501)


def test_expired_segment_that_is_not_uploaded_is_reported() -> None:
    partition = view(100, 100, settings=settings(local_retention_ms=500))
    going, staying = plan_local_retention(partition, [(0, 10)], now_ms=NOW_MS)
    assert [deletion.segment.base for deletion in going] == [0]
    assert staying is not None
    assert (staying.segment.base, staying.copied, staying.rule) == (10, False, RetentionRule.LOCAL_TIME)
    topic_settings = TopicSettings(local_retention_ms=None)
    _, staying = plan_local_retention(replace(partition, settings=topic_settings), [(0, 20)], now_ms=NOW_MS)
    assert staying is not None
    assert (staying.copied, staying.due_ms, staying.rule) == (True, None, None)
