"""`tierd why` gives the one decisive reason, with its details."""

from dataclasses import replace
from pathlib import Path

import pytest

from kit.harnesses.own_tierer import SETTINGS, TiererHarness, run_identity, run_with_tierer
from tierd.base.errors import RemoteUnavailable, UsageError
from tierd.base.ids import PartitionId, Uuid
from tierd.config.topic_settings import DAY_MS
from tierd.daemon.tierer.admin_handlers import explain_partition
from tierd.remote.format.views import ClaimState, Waiting
from tierd.storage.view import PartitionView
from tierd.tiering.upload.policy import why_waiting
from tierd.tiering.why import Explanation, explain_local_segment, explain_upload
from tiering.context.test_policies import HELD, NOW_MS, settings, view

ALL = [(0, 1000)]


def local(
    partition: PartitionView, committed: list[tuple[int, int]] = ALL, **conditions: Waiting | None
) -> Explanation | None:
    return explain_local_segment(
        partition, committed, now_ms=NOW_MS, **{"blocker": None, "waiting": None, **conditions}
    )


def test_explains_why_a_segment_is_not_evicted() -> None:
    day_old = view(100, 100, settings=settings(local_retention_ms=DAY_MS + 5000))
    kept = local(day_old)
    assert kept is not None
    assert (kept.reason, kept.start, kept.stop, kept.bytes) == ("kept", 0, 10, 100)
    assert kept.detail == "local.retention.ms (86405s) keeps it until 2023-11-14 22:13:25 UTC"
    no_limit, by_size = local(view(100)), local(view(100, settings=settings(local_retention_bytes=1024)))
    assert no_limit == replace(kept, detail="retention is unlimited: local.retention.ms=-1, local.retention.bytes=-1")
    assert by_size == replace(kept, detail="local.retention.bytes=1KiB, 101 bytes are on local disk")
    due = view(100, settings=settings(local_retention_ms=1))
    assert local(due) == replace(kept, reason="due", detail="the segment has exceeded local.retention.ms")
    jumped = Waiting("clock", "the wall clock has jumped")
    assert local(due, blocker=jumped) == replace(kept, reason="clock", detail=jumped.detail)
    pinned = Waiting("pinned", "producer 7")
    assert local(due, [], waiting=pinned) == replace(
        kept, reason="pinned", detail="the segment is not uploaded: producer 7"
    )
    alone = local(view())
    assert alone is not None
    assert (alone.reason, alone.start, alone.bytes) == ("active", 0, 1)
    assert local(view(active_bytes=0)) is None


def test_hung_upload_is_distinguished_from_a_slow_one() -> None:
    partition, copying = view(100, 100), replace(HELD, copying=0, copying_ms=94_000)
    slow, hung = why_waiting(partition, copying), why_waiting(partition, replace(copying, unresponsive_ms=93_500))
    assert slow == Waiting("copying", "segment 0 has been uploading for 1m 34s")
    assert hung == Waiting("hung", "segment 0 has been uploading for 1m 34s; the bucket has not responded for 1m 33s")
    explanation = explain_upload(partition, hung, partition.closed)
    assert explanation is not None
    assert (explanation.reason, explanation.start, explanation.stop, explanation.bytes) == ("hung", 0, 10, 100)
    active = explain_upload(partition, Waiting("active", "x"), ())
    assert active is not None
    assert (active.start, active.stop, active.bytes) == (20, 21, 1)
    assert explain_upload(partition, None, ()) is None
    paused = explain_upload(view(active_bytes=0), Waiting("paused", "x"), ())
    assert paused == Explanation(reason="paused", detail="x"), "no offsets are named where there are none"


def test_explains_why_a_remote_segment_is_not_deleted(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        part = harness.adopt("codec-none-0").id

        def remote() -> tuple[str, str]:
            found = explain_partition(harness.tierer, part)[2]
            return ("", "") if found is None else (found.reason, found.detail)

        harness.local.set(part, settings=replace(SETTINGS, remote_log_copy_disable=True))
        await harness.open(run_identity())
        await harness.copy()
        assert remote() == ("", "")
        harness.local.set(part, settings=SETTINGS)
        await harness.copy()
        assert remote() == ("within limits", "retention is unlimited: retention.ms=-1, retention.bytes=-1")
        harness.local.set(part, settings=replace(SETTINGS, retention_ms=10 * 365 * DAY_MS))
        assert remote()[0] == "within limits"
        assert remote()[1].startswith("retention.ms (3650d) keeps it until 20")
        harness.local.set(part, settings=replace(SETTINGS, retention_bytes=0))
        assert remote() == ("due", "the segment has exceeded retention.bytes")
        await harness.tierer.retention.tick()
        assert remote()[0] == "delayed"
        assert "tierd.delete.delay.ms (1d) keeps it until" in remote()[1]
        harness.clock.advance(DAY_MS)
        assert remote()[0] == "due"
        harness.clock.step_wall(DAY_MS)
        assert remote()[0] == "clock"

    run_with_tierer(tmp_path, work)


def test_failing_upload_is_explained_with_the_bucket_error(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        part = harness.adopt("codec-none-0").id
        await harness.open(run_identity())

        def fail_request(operation: str, key: str) -> None:
            raise RemoteUnavailable("S3 503 SlowDown")

        harness.store.before = fail_request
        await harness.copy()
        copy, on_disk, _ = explain_partition(harness.tierer, part)
        assert copy is not None
        assert on_disk is not None
        assert copy.reason in ("retrying", "copying")
        if copy.reason == "retrying":
            assert "failed: S3 503 SlowDown; retrying in 0 s" in copy.detail
        assert on_disk.reason == copy.reason
        with pytest.raises(UsageError):
            explain_partition(harness.tierer, PartitionId(Uuid(bytes(16)), 0))
        harness.store.before = lambda operation, key: None

    run_with_tierer(tmp_path, work)


@pytest.mark.parametrize("claim", [ClaimState.PENDING, ClaimState.LOST])
def test_claim_state_takes_precedence_over_other_reasons(claim: ClaimState) -> None:
    waiting = why_waiting(view(100), replace(HELD, claim=claim, copying=0, unresponsive_ms=99_000))
    assert waiting == Waiting("claim", f"the claim on the bucket is {claim}")
