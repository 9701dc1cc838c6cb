"""The upload and retention policies: safety properties for arbitrary partitions, and examples."""

from dataclasses import replace
from pathlib import Path

from hypothesis import given
from hypothesis import strategies as st

from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.config.topic_settings import TopicSettings
from tierd.remote.format.views import ClaimState
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.context.expiry_plan import local_start_target, log_start_target, truncated_segments_end
from tierd.tiering.upload.policy import UploadInputs, plan_uploads, uncopied, why_waiting

NOW_MS = 1_700_000_000_000
HELD = UploadInputs(claim=ClaimState.HELD, copied_to=None, loaded=True)


def view(*sizes: int, **overrides: object) -> PartitionView:
    """Closed segments of ten offsets each, a day old, then an active one of one byte."""
    closed = tuple(
        SegmentView(
            base=10 * number,
            next_base=10 * (number + 1),
            size_bytes=size,
            largest_timestamp_ms=NOW_MS - 86_400_000,
            append_ms=NOW_MS - 86_400_000,
        )
        for number, size in enumerate(sizes)
    )
    end = 10 * len(sizes)
    base = PartitionView(
        name=TopicPartition("t", 0),
        id=PartitionId(Uuid(bytes(16)), 0),
        directory=Path("/nowhere"),
        settings=TopicSettings(local_retention_ms=None),
        log_start=0,
        local_start=0,
        log_end=end + 1,
        last_stable=end + 1,
        recovery_point=end,
        leader_epoch=1,
        closed=closed,
        active_base=end,
        active_bytes=1,
        active_append_ms=NOW_MS,
    )
    return replace(base, **overrides)  # type: ignore[arg-type]


def settings(**overrides: object) -> TopicSettings:
    return replace(TopicSettings(local_retention_ms=None), **overrides)  # type: ignore[arg-type]


def ranges(partition: PartitionView, count: int) -> list[SegmentView]:
    return list(partition.closed[:count])


@st.composite
def partitions(draw: st.DrawFn) -> tuple[PartitionView, int]:
    """Any partition, and how many of its closed segments are in the bucket."""
    sizes = draw(st.lists(st.integers(0, 1000), max_size=8))
    log_view = view(*sizes)
    ages = st.integers(-10_000, 10_000)
    closed = tuple(
        replace(
            segment,
            largest_timestamp_ms=draw(st.none() | ages.map(lambda age: NOW_MS - age)),
            append_ms=NOW_MS - draw(ages),
        )
        for segment in log_view.closed
    )
    end = log_view.log_end
    limits = st.none() | st.integers(0, 4000)
    return replace(
        log_view,
        closed=closed,
        log_start=draw(st.integers(0, end)),
        last_stable=draw(st.integers(0, end)),
        recovery_point=draw(st.integers(0, end)),
        settings=settings(
            local_retention_ms=draw(limits),
            local_retention_bytes=draw(limits),
            retention_ms=draw(limits),
            retention_bytes=draw(limits),
        ),
    ), draw(st.integers(0, len(sizes)))


@given(partitions())
def test_uploads_are_closed_stable_flushed_and_contiguous(case: tuple[PartitionView, int]) -> None:
    partition, copied = case
    copied_to = partition.closed[copied - 1].next_base if copied else None
    state = replace(HELD, copied_to=copied_to)
    plan = plan_uploads(partition, state)
    pending = uncopied(partition, copied_to)
    assert plan.segments == pending[: len(plan.segments)]
    for segment in plan.segments:
        assert segment.next_base <= min(partition.last_stable, partition.recovery_point, partition.active_base)
    if len(plan.segments) < len(pending):
        assert plan.waiting is not None
    for claim in (ClaimState.PENDING, ClaimState.LOST):
        assert plan_uploads(partition, replace(state, claim=claim)).segments == ()
    assert plan_uploads(partition, replace(state, loaded=False)).segments == ()


@given(partitions(), st.booleans())
def test_eviction_requires_all_earlier_segments_to_be_committed(
    case: tuple[PartitionView, int], everything: bool
) -> None:
    partition, copied = case
    committed = [(segment.base, segment.next_base) for segment in partition.closed[:copied]]
    target = local_start_target(partition, committed, now_ms=NOW_MS, everything=everything)
    assert target >= partition.local_start
    for segment in partition.closed:
        if partition.log_start < segment.next_base <= target:
            assert (segment.base, segment.next_base) in committed
    first = next((segment.base for segment in partition.closed if segment.next_base > partition.log_start), None)
    hole = [item for item in committed if item[0] != first]
    if first is not None:
        assert local_start_target(partition, hole, now_ms=NOW_MS, everything=True) <= first


@given(partitions())
def test_total_retention_respects_its_limits(case: tuple[PartitionView, int]) -> None:
    partition, copied = case
    remote = ranges(partition, copied)
    target = log_start_target(partition, remote, now_ms=NOW_MS)
    assert partition.log_start <= target <= max(partition.log_start, partition.last_stable)
    gone = [segment for segment in partition.closed if partition.log_start < segment.next_base <= target]
    kept = (
        sum(segment.size_bytes for segment in partition.closed if segment.next_base > target) + partition.active_bytes
    )
    keep_ms, keep_bytes = partition.settings.retention_ms, partition.settings.retention_bytes
    if keep_ms is None and gone:
        assert keep_bytes is not None
        assert kept >= keep_bytes
    if keep_bytes is None:
        assert all(
            keep_ms is not None and item.append_ms < NOW_MS for item in gone if item.largest_timestamp_ms is None
        )
    assert target == log_start_target(partition, [], now_ms=NOW_MS)  # both tiers or one: no byte counts twice


def test_segment_with_lost_offsets_expires_by_its_append_time():
    """The lost records may have been newer than the others, and the segment's expiry would end their report."""
    intact = view(5, settings=TopicSettings(retention_ms=1000, local_retention_ms=None))
    intact = replace(intact, closed=(replace(intact.closed[0], append_ms=NOW_MS),))
    with_gap = replace(intact, lost=((9, 10),))
    assert log_start_target(intact, [], now_ms=NOW_MS) == 10
    assert log_start_target(with_gap, [], now_ms=NOW_MS) == 0
    assert log_start_target(with_gap, [], now_ms=NOW_MS + 1001) == 10


def test_future_timestamp_does_not_prevent_deletion() -> None:
    log_view = view(100, 100, settings=settings(local_retention_ms=1000, retention_ms=1000))
    future = tuple(replace(segment, largest_timestamp_ms=4_102_444_800_000) for segment in log_view.closed)
    log_view = replace(log_view, closed=future)
    assert local_start_target(log_view, [(0, 20)], now_ms=NOW_MS) == 20
    assert log_start_target(log_view, ranges(log_view, 2), now_ms=NOW_MS) == 20


def test_huge_retention_keeps_everything() -> None:
    log_view = view(100, settings=settings(retention_ms=2**62))
    assert log_start_target(log_view, [], now_ms=NOW_MS) == 0


def test_segment_containing_the_log_start_offset_is_uploaded() -> None:
    plan = plan_uploads(view(100, 100, log_start=15), HELD)
    assert [item.base for item in plan.segments] == [10]


def test_local_retention_by_bytes_leaves_at_least_the_limit() -> None:
    log_view = view(100, 100, 100, settings=settings(local_retention_bytes=150))
    assert local_start_target(log_view, [(0, 30)], now_ms=NOW_MS) == 10


def test_each_wait_reason_is_reported() -> None:
    log_view = view(100)
    assert (why_waiting(log_view, HELD) or log_view).__class__.__name__ == "Waiting"
    reasons = {
        "copying": why_waiting(log_view, replace(HELD, copying=0)),
        "quota": why_waiting(log_view, replace(HELD, copying=0, quota="remote.requests.per.second")),
        "retrying": why_waiting(log_view, replace(HELD, retrying="S3 503")),
        "active": why_waiting(log_view, replace(HELD, copied_to=10)),
        "pinned": why_waiting(replace(log_view, last_stable=5, pinned_by="producer 7 since T"), HELD),
        "unflushed": why_waiting(replace(log_view, recovery_point=5), HELD),
        "claim": why_waiting(log_view, replace(HELD, claim=ClaimState.PENDING)),
        "loading": why_waiting(log_view, replace(HELD, loaded=False)),
        "untiered": why_waiting(replace(log_view, settings=settings(remote_storage_enable=False)), HELD),
        "paused": why_waiting(replace(log_view, settings=settings(remote_log_copy_disable=True)), HELD),
    }
    assert {name: waiting.reason for name, waiting in reasons.items() if waiting} == {name: name for name in reasons}
    pinned = reasons["pinned"]
    assert pinned is not None
    assert "producer 7" in pinned.detail
    assert why_waiting(replace(log_view, active_bytes=0), replace(HELD, copied_to=10)) is None


def test_copy_lag_delays_a_segment_exactly_that_long() -> None:
    log_view = view(100, settings=settings(tierd_copy_lag_ms=5_000))
    at = [
        why_waiting(log_view, replace(HELD, now_ms=log_view.closed[0].append_ms + age)) for age in (-1, 0, 4_999, 5_000)
    ]
    assert [item and item.reason for item in at] == ["copying", "lag", "lag", "copying"]


def test_pause_is_reported_only_if_a_segment_waits() -> None:
    log_view = replace(view(100), active_bytes=7)
    for paused, overrides in (
        (log_view, replace(HELD, paused="tierd pause")),
        (replace(log_view, settings=settings(remote_log_copy_disable=True)), HELD),
    ):
        reasons = [
            waiting.reason
            for copied_to in (None, 10)
            if (waiting := why_waiting(paused, replace(overrides, copied_to=copied_to)))
        ]
        assert reasons == ["paused", "active"]
        assert why_waiting(replace(paused, active_bytes=0), replace(overrides, copied_to=10)) is None
        unknown = why_waiting(paused, replace(overrides, copied_to=10, loaded=False))
        assert unknown is not None
        assert unknown.reason == "paused"


COMPACTED = settings(cleanup_policy=frozenset({"compact"}), tierd_archive_max_age_ms=7200_000)


def test_nothing_is_uploaded_during_compaction() -> None:
    plan = plan_uploads(view(100, 100, cleaning=True), HELD)
    assert plan.segments == ()
    assert plan.waiting is not None
    assert plan.waiting.reason == "cleaning"


def test_compacted_segment_does_not_wait_for_compaction() -> None:
    log_view = view(100, 100, settings=COMPACTED, cleaned_to=10)
    assert plan_uploads(log_view, HELD).segments == log_view.closed


def copies(*sizes: int) -> list[SegmentView]:
    """Return remote segments of ten offsets each."""
    return [
        SegmentView(base=10 * n, next_base=10 * n + 10, size_bytes=size, largest_timestamp_ms=None, append_ms=0)
        for n, size in enumerate(sizes)
    ]


def test_segment_smaller_than_its_remote_copy_is_evicted() -> None:
    log_view = view(100, 100, 100)
    assert truncated_segments_end(log_view, copies(100, 100, 100)) == 0
    assert truncated_segments_end(log_view, copies(100, 101, 100)) == 20
    assert truncated_segments_end(log_view, copies(100, 99, 100)) == 0
    assert truncated_segments_end(log_view, [copies(100, 100, 101)[0]]) == 0
    first, _, last = log_view.closed
    without = replace(log_view, closed=(replace(first, next_base=20), last))
    assert truncated_segments_end(without, copies(100, 100, 100)) == 20
    assert truncated_segments_end(without, copies(100)) == 0
    everywhere = [(0, 30)]
    assert local_start_target(log_view, everywhere, now_ms=NOW_MS, truncated_end=20) == 20
    assert local_start_target(log_view, [(10, 30)], now_ms=NOW_MS, truncated_end=20) == 0


def test_uploads_do_not_pass_a_gap_that_a_mirror_may_fetch_again() -> None:
    log_view = view(100, 0, 100, unresolved=((10, 20),))
    assert plan_uploads(log_view, HELD).segments == log_view.closed[:1]
    assert plan_uploads(log_view, replace(HELD, copied_to=20)).segments == log_view.closed[2:]
