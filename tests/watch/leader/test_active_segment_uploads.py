"""`tierd.archive.max.age.ms` in watch mode: the stable part of an active segment is uploaded in slices."""

import base64
import os
import random
from dataclasses import replace

import pytest
import zstandard

from kit.harnesses.watched_replica import MAX_AGE_MS, fail_uploads, with_watched_replica
from kit.seeds import seeds
from tierd.base.errors import RemoteUnavailable
from tierd.config.model import RemoteSettings
from tierd.config.topic_settings import HOUR_MS
from tierd.reader.segments.transactions import read_producers
from tierd.remote.format.views import Claim, ClaimState, WaitReason
from tierd.storage.format.snapshot_file import open_transactions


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
    assert watched.tierer.scheduler.planner.uncopied(watched.part)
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
    assert open_transactions(read_producers(watched.harness.bucket, watched.segments[0])) == [(0, 1)]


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
    await watched.wait_for_upload_attempt()
    assert watched.tierer.scheduler.retries.error(watched.part) is not None
    watched.replica.append(2)
    watched.replica.roll()
    watched.report_ends()
    await watched.tierer.pipeline.run_once()
    watched.tierer._on_uploaded = watched.tierer.scheduler._on_copied = lambda _: None  # the view stays out of date
    await watched.tierer.copy_command.copy(wait=True, timeout_ms=None, report=lambda _: None)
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
    await watched.wait_for_upload_attempt()
    assert watched.tierer.scheduler.retries.error(watched.part) is not None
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
    assert watched.harness.inventory_catalog.partition(watched.part).copied_to == 9  # as `status` reads it offline
    assert watched.archived_log == watched.replica.log


@with_watched_replica()
async def test_uploads_continue_after_a_batch_that_spans_the_end_of_the_archive(watched):
    """The epochs do not show the election, as after Kafka's retention has trimmed them."""
    watched.replica.append(4)
    await watched.commit(MAX_AGE_MS)
    watched.replica.elect(truncate_to=3)
    watched.replica.epochs[-1] = (watched.replica.epochs[-1][0], 4)
    watched.replica.append(records=3)
    watched.replica.elect()
    watched.replica.append(2)
    await watched.commit(MAX_AGE_MS)
    await watched.cycle(MAX_AGE_MS)
    assert watched.spans == [(0, 4), (6, 8)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(6, in_ci=3))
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
        assert read_producers(watched.harness.bucket, segment) == producers.entries()
        assert (segment.layout.transaction is not None) == any(e.marker_offset >= segment.base for e in aborted)


@with_watched_replica(max_age_ms=HOUR_MS)
async def test_tailing_consumer_does_not_corrupt_the_age(watched):
    """End offsets are polled every 0.1 s, and the inventory sees the new head some seconds after the upload."""
    pipeline, clock = watched.tierer.pipeline, watched.clock

    async def tail_for(seconds):
        for _ in range(seconds // 5):
            for _ in range(50):
                clock.advance(100)
                watched.replica.append(1)
                watched.report_ends()
                await pipeline.tail([watched.part])
            await upload()

    async def upload():
        await pipeline.run_once()
        await watched.tierer.leadership.wait_for_slices()
        await watched.tierer.copy_command.copy(wait=True, timeout_ms=None, report=lambda _: None)

    watched.replica.append(1)
    await watched.commit()
    clock.advance(HOUR_MS)
    await tail_for(5)
    assert watched.tierer.scheduler.totals.segments == 1
    await tail_for(15)
    uploads = watched.tierer.scheduler.totals.segments
    lag_ms = clock.now_ms() - await watched.recovery_point_ms()
    assert uploads == 1, f"{uploads} uploads in 20 s with a limit of one hour; the recovery point is {lag_ms} ms old"


@with_watched_replica()
async def test_records_behind_overlapping_transactions_become_due_later(watched):
    replica = watched.replica
    replica.append(producer=1)
    await watched.commit()
    await watched.cycle(20_000)
    replica.append(2)
    replica.append(producer=2)
    replica.end_transaction(1)
    await watched.commit(10_000)
    assert replica.ends().last_stable == 3
    await watched.cycle(30_000)
    for _ in range(10):
        await watched.cycle(MAX_AGE_MS)
    assert watched.spans == [(0, 3)]


@pytest.mark.parametrize("restart", [False, True])
@with_watched_replica()
async def test_partition_without_end_offsets_is_reported(watched, restart):
    watched.replica.append(5)
    watched.cluster.end_offsets.clear()
    if restart:
        await watched.restart()
    for _ in range(5):
        await watched.cycle(MAX_AGE_MS)
    assert watched.spans == []
    assert ["has not reported its end offsets" in failure for failure in watched.failures] == [True]


@with_watched_replica()
async def test_backward_clock_step_after_a_restart_does_not_delay_the_upload(watched):
    watched.replica.append(5)
    await watched.commit()
    await watched.restart()
    real = watched.clock.now_ms
    watched.clock.now_ms = lambda: real() - HOUR_MS
    for _ in range(10):
        await watched.cycle(MAX_AGE_MS)
    assert watched.spans == [(0, 5)], (await watched.status()).oldest_unarchived_ms


@with_watched_replica(max_age_ms=HOUR_MS)
async def test_valid_part_of_a_diverged_segment_is_uploaded_again_at_once(watched):
    watched.replica.append(6)
    await watched.commit(1000)
    watched.replica.append(2)
    await watched.commit(1000)
    await watched.copy(roll=True)
    assert watched.spans == [(0, 8)]
    await watched.stop()
    watched.replica.elect(truncate_to=6)
    watched.report_ends()
    await watched.start()
    await watched.cycle(600_000)
    assert watched.spans == [(0, 6)], ("point is", await watched.recovery_point_ms() - watched.clock.now_ms())


@with_watched_replica()
async def test_age_is_reported_when_the_bucket_is_down_at_startup(watched):
    watched.tierer.context.claim_status.update(Claim(state=ClaimState.PENDING, epoch=0))
    watched.tierer.leadership._release(watched.part)  # the state before `join_archive` has succeeded
    watched.replica.append(5)
    watched.report_ends()
    await watched.harness.pin()
    watched.clock.advance(10 * MAX_AGE_MS)
    await watched.harness.pin()
    assert (await watched.status()).oldest_unarchived_ms is not None


@pytest.mark.parametrize("compression", ["none", "zstd"])
@with_watched_replica()
async def test_multipart_slice_in_the_middle_of_a_file(watched, compression):
    context = watched.tierer.context
    remote = RemoteSettings(url="file:/memory", compression=compression, part_bytes=5 << 20, chunk_bytes=1 << 20)
    context.options = replace(context.options, remote=remote)
    watched.replica.append(3, value=bytes(1000))
    await watched.commit(MAX_AGE_MS)
    watched.replica.append(7, value=base64.b64encode(os.urandom(800_000)))  # compressible, to more than one part
    await watched.commit(MAX_AGE_MS)
    assert watched.spans == [(0, 3), (3, 10)]
    raw = watched.archived_log
    if compression == "zstd":
        raw = zstandard.ZstdDecompressor().stream_reader(raw, read_across_frames=True).readall()
    assert raw == watched.replica.log


@with_watched_replica()
async def test_each_slice_has_its_own_smallest_timestamp(watched):
    for times_ms in ((5000, 1000), (7000, 6000)):
        for time_ms in times_ms:
            watched.replica.append(timestamp_ms=time_ms, records=2)
        await watched.commit(MAX_AGE_MS)
    assert [segment.smallest_timestamp_ms for segment in watched.segments] == [1000, 6000]
