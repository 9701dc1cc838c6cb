"""`tierd copy --wait [--roll]` in watch mode succeeds only if the records are in the bucket."""

import asyncio
import threading

import pytest

from kit.harnesses.watched_replica import MAX_AGE_MS, with_watched_replica
from tierd.remote.format.node_reports import MAX_CLOCK_SKEW_MS
from tierd.remote.format.views import WaitReason
from tierd.tiering.interface.command_results import SKEW_WAIT_MS, CommandOutcome
from tierd.watch.commands.copy_command import WatchCopy
from tierd.watch.leader.due_uploads import UploadViewBuilder
from tierd.watch.leader.leadership import LeadershipManager


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch):
    monkeypatch.setattr("tierd.watch.commands.copy_command._STABLE_PAUSE_S", 0)
    monkeypatch.setattr("tierd.tiering.snapshots.metadata_archiver.SKEW_WAIT_MS", 0)
    monkeypatch.setattr("tierd.watch.pipeline._CATCH_UP_PAUSE_S", 0)


@with_watched_replica(max_age_ms=-1)
async def test_copy_with_roll_uploads_the_active_segment(watched):
    watched.replica.append(5)
    watched.report_ends()
    assert ((await watched.copy(roll=False)).segments, watched.spans) == (0, [])
    planned = await watched.tierer.copy_command.plan_copy(roll=True)
    assert [(row.start, row.stop, row.bytes) for row in planned.planned] == [(0, 5, len(watched.replica.log))]
    result = await watched.copy(roll=True)
    assert (result.outcome, result.segments, result.bytes) == (CommandOutcome.DONE, 1, len(watched.replica.log))
    assert watched.spans == [(0, 5)]
    assert (await watched.copy(roll=True)).segments == 0


@with_watched_replica(max_age_ms=-1)
async def test_copy_with_roll_reports_what_it_could_not_upload(watched):
    watched.replica.append(2)
    watched.replica.append(producer=1)
    watched.report_ends()
    result = await watched.copy(roll=True)
    assert (result.outcome, watched.spans) == (CommandOutcome.PINNED, [(0, 2)])
    assert "orders-0: offsets 2 to 2 wait for an open transaction" in result.detail
    watched.replica.end_transaction(1)
    await watched.commit()
    await watched.copy(roll=True)
    watched.replica.append(1)
    watched.cluster.end_offsets.clear()
    result = await watched.copy(roll=True)
    assert (result.outcome, "has not reported" in result.detail) == (CommandOutcome.PINNED, True)


@with_watched_replica()
async def test_copy_waits_for_a_slice_that_replaces_one_in_progress(watched, monkeypatch):
    replica = watched.replica
    replica.append(3)
    await watched.commit(MAX_AGE_MS)
    replica.append(3)
    await watched.commit()
    slicing, copy_is_waiting = threading.Event(), threading.Event()
    prepare_slice, wait_for_slices = UploadViewBuilder.prepare_slice, LeadershipManager.wait_for_slices

    def prepare_once_copy_waits(self, request):
        slicing.set()
        assert copy_is_waiting.wait(60)
        prepare_slice(self, request)

    async def release_and_wait(self):
        copy_is_waiting.set()
        await wait_for_slices(self)

    monkeypatch.setattr(UploadViewBuilder, "prepare_slice", prepare_once_copy_waits)
    monkeypatch.setattr(LeadershipManager, "wait_for_slices", release_and_wait)
    watched.clock.advance(MAX_AGE_MS)
    await watched.tierer.pipeline.run_once()
    assert await asyncio.to_thread(slicing.wait, 60)
    replica.append(1)
    replica.roll()
    watched.report_ends()
    result = await watched.copy(roll=False)
    assert (result.outcome, watched.spans[-1][1]) == (CommandOutcome.DONE, 7)


@with_watched_replica()
async def test_copy_roll_does_not_succeed_for_an_unacquired_partition(watched):
    """An upload of the previous leader epoch is still in flight."""
    uploading, gate = threading.Event(), threading.Event()

    def hang(operation, key):
        if operation == "put" and key.endswith(".log"):
            uploading.set()
            gate.wait(60)

    watched.replica.append(5)
    await watched.commit()
    watched.store.before = hang
    watched.clock.advance(MAX_AGE_MS)
    await watched.tierer.pipeline.run_once()
    await watched.tierer.leadership.wait_for_slices()
    await asyncio.to_thread(uploading.wait, 60)
    watched.replica.elect()
    watched.replica.append(2)
    watched.report_ends()
    result = await watched.copy(roll=True)
    spans = watched.spans
    gate.set()
    assert spans == []
    assert result.outcome is not CommandOutcome.DONE


@with_watched_replica(max_age_ms=-1)
async def test_copy_with_roll_leaves_a_recovery_point_that_allows_for_clock_skew(watched, monkeypatch):
    """Under traffic, the point is the time of the last upload, so that must follow the pause."""

    async def sleep(seconds, real=asyncio.sleep):
        if seconds > 0.5:
            watched.clock.advance(round(seconds * 1000))
            watched.replica.append(1)
            watched.report_ends()
        await real(0 if seconds > 0.5 else seconds)

    watched.replica.append(5)
    watched.report_ends()
    written_ms = watched.clock.now_ms()
    with monkeypatch.context() as patch:
        patch.setattr("tierd.tiering.snapshots.metadata_archiver.SKEW_WAIT_MS", SKEW_WAIT_MS)
        patch.setattr(asyncio, "sleep", sleep)
        await watched.copy(roll=True)
    assert await watched.recovery_point_ms() - MAX_CLOCK_SKEW_MS > written_ms


@pytest.mark.parametrize("revoked", [False, True])
@with_watched_replica()
async def test_topic_that_the_cluster_hides_is_a_failure(watched, revoked):
    """Without the Describe permission, the cluster does not list a topic."""
    if revoked:
        watched.replica.append(2)
        await watched.commit(MAX_AGE_MS)
    watched.cluster.leaders.clear()
    watched.cluster.end_offsets.clear()
    await watched.cycle()
    watched.replica.append(5)
    result = await watched.copy(roll=True)
    assert result.outcome is not CommandOutcome.DONE
    assert ["check the Describe permission" in failure for failure in watched.failures] == [True]


@with_watched_replica()
async def test_open_transaction_is_the_reason_in_status_and_in_the_dry_run(watched):
    watched.replica.append(2)
    await watched.commit()
    assert "tierd.archive.max.age.ms is 1m" in (await watched.status()).waiting.detail
    watched.replica.append(producer=1)
    await watched.commit(MAX_AGE_MS)
    waiting = (await watched.status()).waiting
    assert (watched.spans, waiting.reason) == ([(0, 2)], WaitReason.OPEN_TRANSACTION)
    assert [row.waiting for row in (await WatchCopy(watched.tierer).plan(roll=True)).left] == [waiting]
    assert (await watched.copy(roll=False)).outcome is CommandOutcome.DONE
