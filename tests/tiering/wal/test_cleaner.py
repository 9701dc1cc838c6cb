"""When WAL objects are released and deleted, and what keeps them."""

from contextlib import suppress
from dataclasses import replace

import pytest

from kit.harnesses.own_tierer import KEYS, SETTINGS
from kit.harnesses.stored_wal import with_wal
from tierd.base.errors import RemoteUnavailable
from tierd.config.topic_settings import DAY_MS
from tierd.remote.crc import crc32c
from tierd.remote.errors import BucketFull, HistoryUnavailable, NotFound
from tierd.remote.format.claims import put_claim
from tierd.remote.format.notices import UnverifiedOffsets, UnverifiedReason
from tierd.remote.format.segment.manifest import ManifestEncryption
from tierd.remote.store import DeleteOutcome
from tierd.remote.stores.as_of.store import AsOfStore
from tierd.tiering.wal.release_policy import GRACE_MS, MAX_HOLD_MS, needs_row


def write_uploaded(wal):
    wal.write({wal.view.id: (0, wal.view.active_base)})


def write_active(wal, **how):
    wal.write({wal.view.id: (wal.view.active_base, wal.view.log_end)}, **how)


def record_requests(wal):
    requests = []
    wal.store.before = lambda operation, key: requests.append(operation)
    return requests


@with_wal()
async def test_objects_go_after_their_head_and_the_grace_period_and_then_requests_end(wal):
    write_uploaded(wal)
    write_active(wal)
    assert await wal.run_for(GRACE_MS - 1) == [1, 2]
    wal.harness.local.roll(wal.view.id)
    await wal.harness.copy_only()
    assert await wal.run_for(GRACE_MS) == [2]
    await wal.tierer.publisher.flush()
    assert await wal.run_for(GRACE_MS) == []
    await wal.cleaner.tick()
    requests = record_requests(wal)
    await wal.run_for(DAY_MS)
    assert requests == ["list"]  # the test's own


@with_wal()
async def test_few_reads_find_the_first_needed_object(wal):
    for number in range(500):
        (write_uploaded if number < 123 else write_active)(wal)
    requests = record_requests(wal)
    await wal.cleaner.tick()
    assert (wal.tierer.wal_record.record.first.sequence, len(requests) < 16) == (124, True)


@pytest.mark.parametrize("is_disabled", [False, True])
@with_wal()
async def test_quiet_partition_is_logged_again_while_others_are_busy(wal, is_disabled):
    wal.harness.local.set(wal.view.id, settings=replace(SETTINGS, remote_log_copy_disable=is_disabled))
    write_active(wal)
    await wal.run_for(MAX_HOLD_MS - 1)
    wal.write({await wal.add_topic("busy"): (0, 1)})
    wal.writer.log_again.assert_not_called()
    assert await wal.run_for(GRACE_MS) == [1, 2]
    assert list(wal.writer.log_again.call_args.args[0]) == [wal.view.id]
    write_active(wal, is_repeat=True)
    assert await wal.run_for(GRACE_MS) == [2, 3]


@with_wal()
async def test_objects_that_grew_old_during_a_suspension_are_reported_only_if_they_stay(wal):
    write_active(wal)
    wal.harness.clock.advance(3 * DAY_MS)
    wal.write({await wal.add_topic("busy"): (0, 1)})
    await wal.cleaner.tick()
    assert not [failure for failure in wal.list_failures() if "WAL" in failure]
    await wal.run_for(GRACE_MS)
    assert [failure for failure in wal.list_failures() if "WAL" in failure]


async def check_upload_despite_copy_lag(wal, after_ms):
    wal.harness.local.set(wal.view.id, settings=replace(SETTINGS, tierd_copy_lag_ms=2**60))
    write_active(wal)
    await wal.run_for(after_ms)
    await wal.harness.copy()
    assert await wal.run_for(GRACE_MS) == []


@with_wal()
async def test_idle_wal_ends_in_segments(wal):
    await check_upload_despite_copy_lag(wal, MAX_HOLD_MS)


@with_wal(has_writer=False)
async def test_wal_is_drained_without_the_setting(wal):
    await check_upload_despite_copy_lag(wal, 0)


@pytest.mark.parametrize("cause", ["offline", "lost", "no longer archived"])
@with_wal(has_writer=False)
async def test_last_copy_is_kept_and_reported(wal, cause):
    if cause == "offline":
        wal.write({await wal.add_topic("away"): (0, 5)})
    elif cause == "lost":
        write_uploaded(wal)
        wal.tierer.context.losses.record_content_check(wal.view.id, "", wal.catalog.last(wal.view.id), "bad")
    else:
        write_active(wal)
        wal.harness.local.set(wal.view.id, settings=replace(SETTINGS, remote_log_copy_disable=True))
    assert await wal.run_for(9 * DAY_MS) == [1]
    assert all(needs_row(row, wal.cleaner.releaser.coverage.find(row.part)) for row in wal.state.values())
    assert any("WAL" in failure and cause in failure for failure in wal.list_failures())


@with_wal()
async def test_loss_before_the_wal_keeps_nothing(wal):
    first, *_, last = wal.catalog.segments(wal.view.id)
    wal.write({wal.view.id: (last.remote.base, last.remote.next_base)})
    wal.tierer.context.losses.record_content_check(wal.view.id, "", first, "bad")
    assert await wal.run_for(GRACE_MS) == []


@with_wal()
async def test_deleted_topic_keeps_only_its_row_for_the_delete_delay(wal):
    wal.write({await wal.add_topic("gone", is_deleted=True): (0, 5)})
    assert await wal.run_for(GRACE_MS) == []
    assert all(map(wal.writer.keeps_row, wal.state.values()))
    wal.clock.advance(DAY_MS)
    assert not any(map(wal.writer.keeps_row, wal.state.values()))


@with_wal()
async def test_reused_offsets_and_needed_sections_keep_objects(wal):
    write_uploaded(wal)
    write_uploaded(wal)
    topic = wal.view.name.topic
    reused = UnverifiedOffsets(topic, wal.view.id, 0, 5, UnverifiedReason.WAL_REUSED)
    await wal.tierer.context.unverified.record_all([reused])
    wal.cleaner.section_holds.append(lambda position: position.sequence == 2)
    assert await wal.run_for(DAY_MS) == [1, 2]
    await wal.tierer.notices.acknowledge(topic, who="", why="", dry=False)
    assert await wal.run_for(GRACE_MS) == [2]


@with_wal()
async def test_sweep_finds_a_late_void_object_which_waits_for_the_age_guard(wal):
    write_uploaded(wal)
    await wal.run_for(GRACE_MS)
    await wal.cleaner.tick()
    wal.put_void({wal.view.id: (0, 10**6)})
    wal.store.begin_upload(wal.key(2))
    assert not (await wal.tierer.sweeper.run(dry=False)).unexplained
    assert await wal.run_for(DAY_MS - 1) == [99]
    assert await wal.run_for(1) == []
    await wal.tierer.sweeper.run(dry=False)
    assert not list(wal.store.list_uploads(""))


@pytest.mark.parametrize("damage", ["deleted", "truncated", "reported"])
@with_wal()
async def test_damaged_object_is_logged_again(wal, damage):
    for _ in range(3):
        write_active(wal)
    if damage == "deleted":
        wal.store.delete([wal.key(2)])
    elif damage == "truncated":
        wal.store.put(wal.key(2), b"", crc32c=crc32c(b""))
    else:
        wal.tierer.recheck_range(wal.view.id, wal.view.active_base, wal.view.log_end)
    await wal.cleaner.tick()
    assert list(wal.writer.log_again.call_args.args[0]) == [wal.view.id]


@with_wal()
async def test_object_whose_key_was_removed_is_logged_again(wal):
    wal.encryption = ManifestEncryption(data_key="old:AAAA", aad="AAAA")
    write_active(wal)
    await wal.tierer.wal_keys.check_keys()
    await wal.cleaner.tick()
    assert list(wal.writer.log_again.call_args.args[0]) == [wal.view.id]


@with_wal(has_writer=False)  # so that the record is later than the claim
async def test_time_whose_record_is_purged_is_refused_unless_it_precedes_the_wal(wal):
    def read_as_of(time_ms):
        transfers = wal.tierer.context.bucket.transfers
        AsOfStore(wal.store, KEYS, time_ms, url="memory:", transfers=transfers).get(KEYS.wal_record)

    created_ms = wal.clock.now_ms()
    wal.clock.advance(DAY_MS)
    write_uploaded(wal)
    await wal.cleaner.tick()
    wal.store.history[KEYS.wal_record] = wal.store.history[KEYS.wal_record][:1]
    with pytest.raises(HistoryUnavailable, match=r"wal\.json"):
        read_as_of(created_ms)
    with pytest.raises(NotFound):
        read_as_of(created_ms - 1)


@with_wal()
async def test_replaced_owner_deletes_nothing(wal):
    write_uploaded(wal)
    await wal.cleaner.tick()
    put_claim(wal.store, KEYS, replace(wal.tierer.wal_record.claims[-1], epoch=50))
    with suppress(RemoteUnavailable):
        await wal.run_for(GRACE_MS)
    assert await wal.run_for(GRACE_MS) == [1]


@with_wal()
async def test_full_bucket_keeps_only_the_newest_state(wal):
    def refuse_writes(operation, key):
        if operation == "put":
            raise BucketFull("quota")

    write_uploaded(wal)
    write_uploaded(wal)
    wal.store.before = refuse_writes
    assert await wal.run_for(GRACE_MS) == [2]


@with_wal()
async def test_refused_delete_is_reported_and_repeated_a_day_later(wal):
    write_uploaded(wal)
    wal.store.delete = lambda keys: [DeleteOutcome(key, "AccessDenied") for key in keys]
    await wal.run_for(GRACE_MS)
    del wal.store.delete
    assert (await wal.run_for(DAY_MS - 1), wal.list_failures()) == ([1], ["delete refused: 1 WAL object: AccessDenied"])
    await wal.run_for(1)
    assert (await wal.run_for(0), wal.list_failures()) == ([], [])
