"""After a truncation in Kafka, erased records stay erased, and the new records at their offsets are archived."""

import asyncio
import shutil
import struct
from dataclasses import replace

import pytest

from kit.builders.kafka_log_dirs import remove_segment
from kit.checkers.marker_search import MARKER
from kit.harnesses.truncation import (
    archive,
    list_open_notices,
    lose_disk,
    read_topics,
    restart_with_empty_log,
    values,
    verify_deep,
)
from kit.harnesses.watch_erasure import apply_observed, create_eraser, erase, get_head, record, search
from kit.harnesses.watch_findings import settle
from kit.harnesses.watched_replica import MAX_AGE_MS, create_fleet, fail_uploads, with_watched_replica
from tierd.base.errors import RemoteUnavailable
from tierd.base.retry import GRACE_MS
from tierd.remote.format.heads import HEAD
from tierd.storage.format import file_names
from tierd.tiering.erase.plan import EraseTarget
from tierd.tiering.interface.command_results import CommandOutcome
from tierd.watch.cluster.cluster_client import TopicLookup
from tierd.watch.commands.copy_command import vouch_for_pins


async def erase_and_truncate(watched):
    """Erase offsets 0 to 7, and lose the log."""
    await archive(watched, 4, 4, value=MARKER)
    await erase(watched)
    await restart_with_empty_log(watched)


async def pin_only(watched, *sizes, **options):
    for size in sizes:
        watched.replica.append(size, **options)
        watched.replica.roll()
    watched.report_ends()
    await watched.harness.pin()


def list_failed(remainders):
    return [kind for kind, failed in remainders if failed]


@pytest.mark.parametrize(("batch_records", "kept_to"), [(1, 8), (3, 9)])
@with_watched_replica()
async def test_new_records_at_erased_offsets_are_archived(watched, batch_records, kept_to):
    await erase_and_truncate(watched)
    await archive(watched, 12 // batch_records, records=batch_records)
    await watched.cycle()
    assert read_topics(watched) == (values(kept_to, 12, 1), [values(0, kept_to, 1)])
    (notice,) = list_open_notices(watched)
    assert f"new records at the erased offsets 0 to {kept_to - 1}; they are kept as topic orders.disp" in str(notice)
    assert (await verify_deep(watched), watched.failures, watched.pinned_logs, search(watched)) == (
        ("OK", []),
        [],
        [],
        [],
    )


@with_watched_replica()
async def test_active_segment_is_uploaded_by_age_or_on_request(watched):
    await erase_and_truncate(watched)
    watched.replica.append(2)
    await watched.commit()
    await watched.cycle(MAX_AGE_MS - 1)
    assert read_topics(watched) == ([], [])
    await watched.cycle(1)
    assert read_topics(watched) == ([], [values(0, 2, 1)])
    watched.replica.append(3)
    watched.report_ends()
    assert (await watched.copy(roll=True)).outcome is CommandOutcome.DONE
    assert read_topics(watched) == ([], [values(0, 5, 1)])


@with_watched_replica()
async def test_recovery_point_waits_for_new_records_at_erased_offsets(watched):
    await erase_and_truncate(watched)
    await watched.cycle(1_000)
    empty_ms = watched.clock.now_ms()
    watched.clock.advance(1_000)
    watched.replica.append(2)
    await watched.commit()
    await watched.cycle(5_000)
    assert await watched.recovery_point_ms() - empty_ms == 0
    assert (await watched.copy(roll=True)).outcome is CommandOutcome.DONE
    assert await watched.recovery_point_ms() == watched.clock.now_ms()


@pytest.mark.slow
@with_watched_replica()
async def test_copy_fails_while_new_records_at_erased_offsets_are_not_stable(watched):
    await erase_and_truncate(watched)
    watched.replica.append(2)
    watched.cluster.end_offsets[watched.replica.name] = replace(watched.replica.ends(), last_stable=0)
    result = await watched.copy(roll=True)
    assert (result.outcome, "offsets 0 to 1 wait for an open" in result.detail) == (CommandOutcome.PINNED, True)


@with_watched_replica()
async def test_erasure_by_another_node_holds_the_recovery_point_before_the_next_bucket_scan(watched):
    await archive(watched, 4, 4)
    await record(watched)
    lose_disk(watched)
    watched.clock.advance(1_000)
    written_ms = watched.clock.now_ms()
    watched.replica.append(2)
    watched.report_ends()
    watched.clock.advance(1_000)
    await watched.tierer.pipeline.run_once()
    assert (await watched.recovery_point_ms() or 0) < written_ms


@with_watched_replica()
async def test_truncation_within_a_segment_archives_none_of_its_erased_records(watched):
    watched.replica.append(8, value=MARKER)
    await watched.commit()
    await erase(watched)
    watched.replica.elect(truncate_to=5)
    await archive(watched, 5)
    await watched.cycle()
    assert (read_topics(watched), search(watched)) == ((values(8, 10, 1), [values(5, 8, 1)]), [])


@with_watched_replica()
async def test_each_leader_epoch_has_its_own_topic(watched):
    await erase_and_truncate(watched)
    await archive(watched, 4)
    await restart_with_empty_log(watched)
    await archive(watched, 2)
    watched.replica.elect()
    await archive(watched, 1)
    assert read_topics(watched) == ([], [values(0, 4, 1), values(0, 2, 2), values(2, 3, 3)])


@with_watched_replica()
async def test_pins_of_new_records_outlive_kafka_and_a_restart_without_the_bucket(watched):
    await erase_and_truncate(watched)
    await pin_only(watched, 3, 2)
    await watched.stop()
    for base in (0, 3):
        remove_segment(watched.replica.directory, base)
    (watched.replica.directory / file_names.LEADER_EPOCH_CHECKPOINT).write_text("0\n1\n1 5\n")
    watched.harness = watched.create_harness()
    await watched.harness.pin()
    await watched.restart()
    assert read_topics(watched) == ([], [values(0, 5, 1)])


@with_watched_replica()
async def test_failed_upload_fails_the_copy_command(watched):
    await erase_and_truncate(watched)
    await pin_only(watched, 3)
    watched.store.before = fail_uploads
    with pytest.raises(RemoteUnavailable):
        await watched.copy(roll=True)
    assert (len(watched.pinned_logs), list_open_notices(watched)) == (1, ())


@pytest.mark.parametrize("is_observed", [True, False])
@with_watched_replica()
async def test_second_erasure_covers_the_new_records_but_not_later_ones(watched, is_observed):
    await erase_and_truncate(watched)
    await archive(watched, 2, value=MARKER)
    await pin_only(watched, 2, value=MARKER)
    if is_observed:
        assert (list_failed(await erase(watched)), search(watched)) == ([], [])
    else:  # another node has recorded it, and this one uploads before its next scan
        _, plan = await record(watched)
        await watched.tierer.pipeline.gap_filler.run_once()
        assert len(read_topics(watched)[1][0]) == 2
        await erase(watched, target=plan.displaced[0])
        await apply_observed(watched)
    await archive(watched, 6)
    await watched.cycle()
    assert (read_topics(watched), search(watched)) == ((values(8, 10, 1), [values(4, 8, 1)]), [])


@with_watched_replica()
async def test_erasure_of_the_displaced_topic_does_not_block_later_records(watched):
    await erase_and_truncate(watched)
    await archive(watched, 2, value=MARKER)
    (notice,) = list_open_notices(watched)
    head = next(head for head in watched.harness.inventory.heads.values() if head.topic == notice.kept_as)
    await erase(watched, target=EraseTarget(head.topic, head.topic_id))
    await archive(watched, 3)
    assert (read_topics(watched), search(watched)) == (([], [values(2, 5, 1)]), [])


@with_watched_replica()
async def test_erasure_by_time_of_a_truncated_log_spares_the_new_records(watched):
    await archive(watched, 4, value=MARKER, timestamp_ms=1_000)
    lose_disk(watched)
    await erase(watched, 2_000)
    await archive(watched, 6)
    await watched.cycle()
    assert (read_topics(watched), search(watched)) == ((values(4, 6, 1), [values(0, 4, 1)]), [])


@pytest.mark.slow
@pytest.mark.parametrize("before_ms", [None, 2_000])
@pytest.mark.parametrize("is_archived", [True, False])
@with_watched_replica()
async def test_new_records_are_archived_although_the_leader_gave_the_erasure_no_epoch(watched, is_archived, before_ms):
    watched.replica.elect()
    (watched.replica.directory / file_names.time_index_file(0)).write_bytes(struct.pack(">qi", 1_000, 3))
    await (archive if is_archived else pin_only)(watched, 4, value=MARKER, timestamp_ms=1_000)
    watched.cluster.end_offsets.clear()
    await erase(watched, before_ms)
    await watched.commit()
    assert (get_head(watched).erased_epoch, search(watched)) == (1, [])
    await restart_with_empty_log(watched)
    await archive(watched, 6)
    await watched.cycle(GRACE_MS)
    assert (read_topics(watched), watched.failures) == ((values(4, 6, 2), [values(0, 4, 2)]), [])


@with_watched_replica()
async def test_repeated_erasure_without_a_leader_does_not_cover_future_records(watched):
    await erase_and_truncate(watched)
    watched.cluster.end_offsets.clear()
    await erase(watched)
    await archive(watched, 2)
    assert read_topics(watched) == ([], [values(0, 2, 1)])


@with_watched_replica()
async def test_records_are_refused_and_reported_if_the_erasure_has_no_epoch(watched):
    await archive(watched, 4, value=MARKER)
    await erase(watched)
    key = watched.harness.bucket.keys.head("orders", watched.part.topic_id, 0)
    await watched.stop()
    HEAD.put(watched.store, key, replace(get_head(watched), erased_epoch=None, erased_before_epoch=0))
    shutil.rmtree(watched.root / "state-1")
    lose_disk(watched)
    await watched.start()
    await archive(watched, 2)
    await watched.cycle(GRACE_MS)
    (failure,) = watched.failures
    assert ("erased offsets below 4" in failure, read_topics(watched)) == (True, ([], []))


@with_watched_replica()
async def test_repeated_record_of_an_erasure_does_not_uncover_a_later_one(watched):
    await archive(watched, 4, timestamp_ms=1_000)
    first, _ = await record(watched)
    await archive(watched, 4, timestamp_ms=1_000)
    await erase(watched, 2_000)
    before = get_head(watched)
    await create_eraser(watched).record(first)
    assert (get_head(watched), before.erased_epoch_end) == (before, 8)


@with_watched_replica()
async def test_unconfirmed_new_records_at_erased_offsets_are_reported_as_stranded(watched):
    await erase_and_truncate(watched)
    await archive(watched, 2)
    watched.replica.append(3)
    watched.cluster.look_up_topics = lambda names: TopicLookup("", {}, dict.fromkeys(names, "denied"))
    watched.delete_topic()
    await watched.cycle()
    await settle(watched)
    (failure,) = watched.failures
    assert "offsets 2 to 4 are kept in" in failure
    await vouch_for_pins(watched.tierer.pipeline, "orders", is_dry_run=False)
    await settle(watched)
    assert (read_topics(watched)[1], watched.failures, watched.pinned_logs) == ([values(0, 5, 1)], [], [])


# --- pins that a truncation has discarded -----------------------------------------------------------------------------
@with_watched_replica()
async def test_vouched_pin_uploads_only_its_records_after_the_erased_offset(watched):
    watched.replica.append(3, value=MARKER)
    watched.report_ends()
    await erase(watched)
    await pin_only(watched, 4)
    await restart_with_empty_log(watched)
    (failure,) = watched.failures
    assert "offsets 3 to 6 are kept in" in failure
    await vouch_for_pins(watched.tierer.pipeline, "orders", is_dry_run=False)
    await watched.cycle()
    await watched.cycle()
    assert (read_topics(watched), search(watched)) == (([], [values(3, 7)]), [])
    assert [(notice.start, notice.stop) for notice in list_open_notices(watched)] == [(3, 7)]
    assert (watched.failures, watched.pinned_logs, watched.tierer.pipeline.gap_filler.notes()) == ([], [], [])
    assert await verify_deep(watched) == ("OK", [])
    await erase(watched, target=EraseTarget("orders", watched.part.topic_id))
    assert read_topics(watched) == ([], [])


@pytest.mark.parametrize("by_id", [False, True])
@with_watched_replica()
async def test_erasure_removes_discarded_pins(watched, by_id):
    await pin_only(watched, 4, 3, value=MARKER)
    await restart_with_empty_log(watched)
    assert len(search(watched)) == 2
    target = EraseTarget("orders", watched.part.topic_id if by_id else None)
    assert (list_failed(await erase(watched, target=target)), search(watched), watched.failures) == ([], [], [])


@pytest.mark.parametrize("is_erased_first", [True, False])
def test_erasure_removes_the_discarded_pins_of_a_node_that_was_down(tmp_path, is_erased_first):
    async def main():
        leader, follower = nodes = create_fleet(tmp_path, 2)
        for node in nodes:
            node.replica.append(4, value=MARKER)
            node.replica.roll()
        leader.report_ends()
        await follower.start()
        await follower.stop()
        if not is_erased_first:
            lose_disk(leader)
        await leader.start()
        await erase(leader)
        if is_erased_first:
            await restart_with_empty_log(leader)
        await leader.stop()
        assert len(search(follower)) == 1
        lose_disk(follower)
        await follower.start()
        await apply_observed(follower)
        follower.tierer.pin_manager.vouch_for_topic("orders")
        await follower.cycle()
        await follower.stop()
        assert (search(follower), follower.pinned_logs) == ([], [])

    asyncio.run(main())


def test_discarded_pins_stay_although_the_archive_has_other_records_at_their_offsets(tmp_path):
    async def main():
        leader, follower = create_fleet(tmp_path, 2)
        follower.replica.append(4)
        follower.replica.roll()
        follower.report_ends()
        await follower.start()
        await follower.stop()
        lose_disk(follower)
        lose_disk(leader)
        await leader.start()
        await archive(leader, 6)
        await leader.stop()
        await follower.start()
        await follower.stop()
        assert [(found.start, found.stop) for found in follower.tierer.pin_manager.pins.stranded()] == [(0, 4)]

    asyncio.run(main())
