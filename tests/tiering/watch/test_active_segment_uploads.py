"""`tierd.archive.max.age.ms` in watch mode: the stable part of an active segment is uploaded in slices."""

import asyncio
import random

import pytest

from kit.harnesses.watched_replica import MAX_AGE_MS, with_watched_replica
from tierd.base.errors import RemoteUnavailable
from tierd.remote.status.views import WaitReason
from tierd.storage.format.snapshot_file import open_transactions
from tierd.tiering.model.command_results import Outcome
from tierd.tiering.restore.segment_prefix import snapshot_at_end


def fail_uploads(operation, key):
    if operation == "put" and key.endswith(".log"):
        raise RemoteUnavailable("the bucket is down")


@with_watched_replica()
async def test_records_are_uploaded_when_the_oldest_reaches_the_age_limit(watched):
    watched.replica.append(5)
    await watched.commit()
    watched.replica.append(3)
    await watched.commit(MAX_AGE_MS - 1)
    assert watched.spans == []
    assert watched.tierer.leadership.seconds_until_due() == 0.001
    await watched.cycle(1)
    assert watched.spans == [(0, 8)]
    assert watched.archived_log == watched.replica.log


@with_watched_replica()
async def test_uploads_continue_where_the_last_slice_ended(watched):
    for _ in range(2):
        watched.replica.append(4, records=2)
        await watched.commit(MAX_AGE_MS)
    watched.replica.append(2)
    watched.replica.roll()
    watched.replica.append(3)
    watched.replica.roll()
    await watched.commit()
    assert watched.spans == [(0, 8), (8, 16), (16, 18), (18, 21)]
    assert watched.archived_log == watched.replica.log
    assert watched.pinned_logs == []


@with_watched_replica()
async def test_idle_partition_costs_no_write_and_keeps_no_pin(watched):
    watched.replica.append(5)
    await watched.commit(MAX_AGE_MS)
    operations = []
    watched.store.before = lambda operation, key: operations.append(operation)
    watched.cluster.queried.clear()
    await watched.cycle(10 * MAX_AGE_MS)
    assert "put" not in operations
    assert (watched.cluster.queried, watched.pinned_logs) == ([], [])
    assert (await watched.status()).oldest_unarchived_ms is None


@with_watched_replica(max_age_ms=-1)
async def test_age_limit_can_be_turned_off(watched):
    watched.replica.append(5)
    await watched.commit()
    await watched.cycle(1000 * MAX_AGE_MS)
    assert watched.spans == []
    assert (await watched.status()).oldest_unarchived_ms == 1000 * MAX_AGE_MS


@pytest.mark.parametrize("timestamp_ms", [1, 2**50])
@with_watched_replica()
async def test_age_does_not_depend_on_record_timestamps(watched, timestamp_ms):
    watched.replica.append(5, timestamp_ms=timestamp_ms)
    await watched.commit()
    await watched.cycle(30_000)
    row = await watched.status()
    assert (row.oldest_unarchived_ms, row.oldest_uncopied_ms, row.waiting.reason) == (30_000, None, WaitReason.ACTIVE)
    await watched.cycle(30_000)
    assert watched.spans == [(0, 5)]


@with_watched_replica()
async def test_restart_does_not_reset_the_age(watched):
    watched.replica.append(2)
    await watched.commit(MAX_AGE_MS)
    watched.replica.append(3)
    await watched.commit()
    await watched.stop()
    watched.clock.advance(MAX_AGE_MS - 1)
    watched.replica.append(1)
    watched.report_ends()
    await watched.start()
    assert watched.spans == [(0, 2)]
    await watched.cycle(1)
    assert watched.spans == [(0, 2), (2, 6)]


@with_watched_replica()
async def test_waiting_slice_does_not_change_the_age_of_closed_segments(watched):
    watched.replica.append(5)
    await watched.commit()
    watched.store.before = fail_uploads
    watched.clock.advance(MAX_AGE_MS)
    await watched.tierer.pipeline.run_once()
    await watched.tierer.leadership.wait_for_slices()
    assert watched.tierer.scheduler.uncopied(watched.part)
    row = await watched.status()
    assert (row.oldest_unarchived_ms, row.oldest_uncopied_ms) == (MAX_AGE_MS, None)


@with_watched_replica()
async def test_unreplicated_records_wait_for_the_high_watermark(watched):
    watched.replica.append(6)
    watched.report_ends(4)
    await watched.cycle(MAX_AGE_MS)
    await watched.cycle(MAX_AGE_MS)
    assert watched.spans == [(0, 4)]
    await watched.commit(MAX_AGE_MS)  # the file has not changed
    assert watched.spans == [(0, 4), (4, 6)]


@with_watched_replica()
async def test_slice_ends_where_no_transaction_is_open(watched):
    replica = watched.replica
    replica.append(3)
    replica.append(producer=1)
    replica.append(producer=2)
    replica.end_transaction(1)
    await watched.commit(MAX_AGE_MS)
    await watched.cycle(MAX_AGE_MS)
    assert (replica.ends().last_stable, watched.spans) == (4, [(0, 3)])
    replica.end_transaction(2, abort=True)
    await watched.commit()
    assert watched.spans == [(0, 3), (3, 7)]


@with_watched_replica()
async def test_overlapping_transactions_do_not_hold_back_stable_records(watched):
    replica = watched.replica
    replica.append(producer=1)
    replica.append(2)
    replica.append(producer=2)
    replica.end_transaction(1)
    await watched.commit(MAX_AGE_MS)
    assert watched.spans == [(0, 3)]
    assert open_transactions(snapshot_at_end(watched.harness.bucket, watched.segments[0])) == [(0, 1)]


@with_watched_replica()
async def test_closed_segment_with_an_open_transaction_is_uploaded_up_to_it(watched):
    replica = watched.replica
    replica.append(3)
    replica.append(producer=1)
    replica.roll()
    replica.append(2)
    await watched.commit(MAX_AGE_MS)
    assert watched.spans == [(0, 3)]
    assert (await watched.status()).waiting.reason is WaitReason.OPEN_TRANSACTION
    replica.end_transaction(1)
    await watched.commit()
    assert watched.spans == [(0, 3), (3, 4), (4, 7)]


@with_watched_replica()
async def test_slice_with_an_unknown_outcome_is_not_overlapped_by_its_closed_segment(watched):
    def lose_response(operation, key):
        if operation == "put" and key.endswith("manifest"):
            watched.store.after = lambda *_: None
            raise RemoteUnavailable("the response was lost")

    watched.replica.append(5)
    await watched.commit()
    watched.store.after = lose_response
    watched.clock.advance(MAX_AGE_MS)
    await watched.tierer.pipeline.run_once()
    while watched.tierer.scheduler.error(watched.part) is None:
        await asyncio.sleep(0.01)
    watched.replica.append(2)
    watched.replica.roll()
    watched.report_ends()
    await watched.tierer.pipeline.run_once()
    watched.tierer._on_uploaded = watched.tierer.scheduler._on_copied = lambda _: None  # the view stays out of date
    await watched.tierer.commands.copy(wait=True, timeout_ms=None, report=lambda _: None)
    await watched.cycle()
    manifests = [info.key for info in watched.store.list("") if info.key.endswith("manifest")]
    assert (watched.spans, len(manifests)) == ([(0, 5), (5, 7)], 2)


@with_watched_replica()
async def test_truncation_during_an_upload_prevents_its_commit(watched):
    def truncate(operation, key):
        if operation == "put" and key.endswith(".log"):
            watched.store.before = lambda *_: None
            watched.replica.elect(truncate_to=3)
            watched.replica.append(2)

    watched.replica.append(5)
    await watched.commit()
    watched.store.before = truncate
    watched.clock.advance(MAX_AGE_MS)
    await watched.tierer.pipeline.run_once()
    while watched.tierer.scheduler.error(watched.part) is None and not watched.spans:
        await asyncio.sleep(0.01)
    assert watched.spans == []
    await watched.commit(MAX_AGE_MS)
    assert watched.archived_log == watched.replica.log


@with_watched_replica()
async def test_unclean_election_replaces_the_slices_that_it_discards(watched):
    for _ in range(3):
        watched.replica.append(4)
        await watched.commit(MAX_AGE_MS)
    watched.replica.elect(truncate_to=6)
    watched.replica.append(3)
    await watched.commit(MAX_AGE_MS)
    await watched.cycle(MAX_AGE_MS)
    assert watched.spans == [(0, 4), (4, 9)]
    assert watched.archived_log == watched.replica.log


@with_watched_replica(max_age_ms=-1)
async def test_copy_with_roll_uploads_the_active_segment(watched):
    watched.replica.append(5)
    watched.report_ends()
    assert ((await watched.copy(roll=False)).segments, watched.spans) == (0, [])
    planned = await watched.tierer.commands.plan_copy(roll=True)
    assert [(row.start, row.stop, row.bytes) for row in planned.planned] == [(0, 5, len(watched.replica.log))]
    result = await watched.copy(roll=True)
    assert (result.outcome, result.segments, result.bytes) == (Outcome.DONE, 1, len(watched.replica.log))
    assert watched.spans == [(0, 5)]
    assert (await watched.copy(roll=True)).segments == 0


@with_watched_replica(max_age_ms=-1)
async def test_copy_with_roll_reports_what_it_could_not_upload(watched, monkeypatch):
    monkeypatch.setattr("tierd.tiering.watch.watch_copy._STABLE_PAUSE_S", 0)
    watched.replica.append(2)
    watched.replica.append(producer=1)
    watched.report_ends()
    result = await watched.copy(roll=True)
    assert (result.outcome, watched.spans) == (Outcome.PINNED, [(0, 2)])
    assert "orders-0: offsets 2 to 2 wait for an open transaction" in result.detail
    watched.replica.end_transaction(1)
    await watched.commit()
    await watched.copy(roll=True)
    watched.replica.append(1)
    watched.cluster.end_offsets.clear()
    result = await watched.copy(roll=True)
    assert (result.outcome, "has not reported" in result.detail) == (Outcome.PINNED, True)


@with_watched_replica()
async def test_recovery_point_follows_the_archive_and_advances_while_idle(watched):
    await watched.cycle(5_000)
    empty_ms = watched.clock.now_ms()
    assert await watched.recovery_point_ms() == empty_ms
    watched.replica.append(5)
    await watched.commit(5_000)
    await watched.cycle(5_000)
    assert await watched.recovery_point_ms() == empty_ms
    await watched.stop()
    await watched.start()
    assert await watched.recovery_point_ms() == empty_ms
    await watched.cycle(MAX_AGE_MS)
    await watched.cycle(10 * MAX_AGE_MS)
    idle_ms = watched.clock.now_ms()
    assert await watched.recovery_point_ms() == idle_ms
    watched.cluster.in_sync = frozenset({2})
    watched.report_ends(leader=2)
    await watched.cycle(MAX_AGE_MS)
    assert await watched.recovery_point_ms() == idle_ms


@pytest.mark.parametrize("seed", range(6))
@with_watched_replica()
async def test_random_history_is_archived_within_the_age_limit(watched, seed):
    rng, replica = random.Random(seed), watched.replica
    open_producers, stable_since, committed_at = set(), [], []
    for _ in range(25):
        for _ in range(rng.randrange(5)):
            producer = rng.choice([None, 1, 2])
            if producer in open_producers and rng.random() < 0.5:
                replica.end_transaction(producer, abort=rng.random() < 0.4)
                open_producers.remove(producer)
            else:
                replica.append(producer=producer, records=rng.randint(1, 3))
                open_producers |= {producer} - {None}
        if rng.random() < 0.2 and replica.end > replica.bases[-1]:
            replica.roll()
        if rng.random() < 0.1:
            replica.elect()
        committed_at.append((watched.clock.now_ms() + 1, replica.end))
        await watched.commit(rng.choice([1_000, 20_000, MAX_AGE_MS]))
        now_ms, archived_to = watched.clock.now_ms(), max((stop for _, stop in watched.spans), default=0)
        stable_since.append((now_ms, replica.ends().last_stable))
        due = max((offset for time_ms, offset in stable_since if time_ms <= now_ms - MAX_AGE_MS), default=0)
        assert archived_to <= replica.ends().last_stable
        assert all(header.transactional and not header.control for header in replica.headers(archived_to, due))
        point_ms = await watched.recovery_point_ms()
        assert all(end <= archived_to for time_ms, end in committed_at if time_ms < point_ms)
    assert replica.log.startswith(watched.archived_log)
    for segment in watched.segments:
        producers, aborted = replica.replay(segment.next_base)
        assert snapshot_at_end(watched.harness.bucket, segment) == producers.entries()
        assert (segment.layout.transaction is not None) == any(e.marker_offset >= segment.base for e in aborted)
