"""The pin of an active segment keeps the tail of a deleted topic. Only its confirmed prefix is archived."""

import os
import shutil
import socket
from dataclasses import replace

import pytest

from kit.builders.kafka_replica import KafkaReplica
from kit.harnesses.watch_findings import list_unverified, settle
from kit.harnesses.watched_replica import with_watched_replica
from tierd.base.errors import DiskFull
from tierd.base.offset_ranges import merge_spans
from tierd.config.topic_settings import HOUR_MS
from tierd.storage.format.batch_header import HEADER_BYTES
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.watch.pins import replica_pinner
from tierd.watch.pins.pin_directory import DescriptorHolder
from tierd.watch.pins.pin_store import PinStore


@pytest.mark.parametrize("rolled", [False, True])
@with_watched_replica(max_age_ms=-1)
async def test_deleted_topic_keeps_its_tail(watched, rolled):
    watched.replica.append(4)
    if rolled:
        watched.replica.roll()
    watched.replica.append(3)
    await watched.commit()
    watched.delete_topic()
    await watched.cycle()
    watched.replica.delete()
    await watched.cycle()
    assert watched.archived_log == watched.replica.log
    assert (watched.pinned_logs, watched.failures) == ([], [])


@pytest.mark.parametrize("restart", [False, True])
@with_watched_replica()
async def test_unconfirmed_rest_is_archived_as_unverified(watched, restart):
    watched.replica.append(4)
    await watched.commit()
    confirmed = watched.replica.log
    if restart:
        await watched.stop()
    watched.replica.append(2)
    watched.delete_topic()
    if restart:
        watched.replica.delete()
        await watched.start()
    await watched.cycle()
    assert (watched.archived_log, watched.failures) == (confirmed if restart else watched.replica.log, [])
    await settle(watched)
    assert ("orders", 0, 4, None, "unknown end") in list_unverified(watched)
    assert watched.archived_log == watched.replica.log
    assert (watched.pinned_logs, watched.failures) == ([], [])


@with_watched_replica()
async def test_records_written_just_before_the_deletion_are_archived(watched):
    watched.replica.append(3)
    watched.delete_topic()
    await watched.cycle()
    assert (watched.spans, watched.failures) == ([(0, 3)], [])


@pytest.mark.parametrize("running", [True, False])
@with_watched_replica(max_age_ms=-1)
async def test_prefix_that_the_follower_has_truncated_confirms_nothing(watched, running):
    watched.replica.append(6)
    await watched.commit()
    if not running:
        await watched.stop()
    watched.replica.elect(truncate_to=2)
    watched.replica.append(4)  # the file has its old size again
    watched.delete_topic()
    watched.replica.delete()
    await (watched.cycle() if running else watched.start())
    assert (watched.spans, watched.failures) == ([], [])
    await settle(watched)
    assert watched.spans == [(0, 6)]
    assert ("orders", 0, 0, None, "unknown end") in list_unverified(watched)


@with_watched_replica(max_age_ms=-1)
async def test_records_of_a_later_epoch_are_not_confirmed_by_old_end_offsets(watched):
    watched.replica.append(6)
    watched.report_ends()
    await watched.tierer.pipeline.tail([watched.part])
    watched.replica.elect(truncate_to=2)
    watched.replica.append(4)
    watched.delete_topic()
    await watched.cycle()
    assert all(stop <= 2 for _, stop in watched.spans)


@pytest.mark.parametrize("is_compacted", [False, True])
@with_watched_replica(max_age_ms=-1)
async def test_closed_segment_of_a_later_epoch_is_not_confirmed_by_old_end_offsets(watched, is_compacted):
    replica, pipeline = watched.replica, watched.tierer.pipeline
    replica.append(8)
    await watched.commit()
    replica.elect(truncate_to=2)
    earlier_batches = replica.log
    replica.append(4)
    replica.roll()
    if is_compacted:  # no batch of the new epoch is left
        (replica.directory / f"{0:020d}.log").write_bytes(earlier_batches)
    await pipeline.update_pins()
    assert pipeline.pin_manager.pins.segments(watched.part).stable.spans == []
    watched.report_ends()
    await pipeline.poll_cluster()
    assert pipeline.pin_manager.pins.segments(watched.part).stable.spans == [(0, 6)]


@with_watched_replica(max_age_ms=-1)
async def test_damaged_prefix_record_confirms_nothing(watched):
    watched.replica.append(4)
    await watched.commit()
    await watched.stop()
    record = watched.pinned_logs[0].with_name("confirmed")
    record.write_text(record.read_text().replace("0 4 ", "0 3 "))
    watched.delete_topic()
    watched.replica.delete()
    await watched.start()
    assert watched.spans == []
    await settle(watched)
    assert ("orders", 0, 0, None, "unknown end") in list_unverified(watched)


@with_watched_replica(max_age_ms=-1)
async def test_torn_last_batch_is_not_part_of_the_tail(watched):
    watched.replica.append(4)
    await watched.commit()
    confirmed = watched.replica.log
    watched.replica.append(1)
    os.truncate(watched.pinned_logs[0], len(confirmed) + HEADER_BYTES + 1)
    watched.delete_topic()
    await watched.cycle()
    assert (watched.archived_log, watched.failures) == (confirmed, [])


@with_watched_replica()
async def test_tail_of_a_reassigned_partition_is_left_to_its_leader(watched):
    watched.replica.append(4)
    await watched.commit()
    watched.replica.append(2)
    watched.replica.rename_for_deletion()
    watched.report_ends(leader=2)
    await watched.cycle()
    assert (watched.spans, watched.failures, len(watched.pinned_logs)) == ([], [], 1)
    watched.cluster.leaders.clear()  # the topic is deleted before that leader's tierd has uploaded it
    await watched.cycle()
    await settle(watched)
    assert (merge_spans(watched.spans), watched.failures) == ([(0, 6)], [])


@with_watched_replica()
async def test_follower_confirms_its_active_segment_too(watched):
    watched.replica.append(4)
    watched.report_ends(leader=2)
    await watched.cycle(10**7)
    assert watched.spans == []
    watched.delete_topic()
    await watched.cycle()
    assert watched.spans == [(0, 4)]


@with_watched_replica()
async def test_topic_without_remote_storage_is_not_pinned(watched):
    context = watched.tierer.context
    enabled = context.options
    context.options = replace(enabled, topics=replace(enabled.topics, defaults={"remote.storage.enable": "false"}))
    watched.replica.append(4)
    watched.replica.roll()
    watched.replica.append(2)
    await watched.commit()
    assert (watched.pinned_logs, watched.failures, watched.tierer.notes()) == ([], [], [])
    context.options = enabled
    await watched.cycle(10**7)
    assert watched.spans == [(0, 4), (4, 6)]


@pytest.mark.parametrize("base", [0, 3])
@with_watched_replica(max_age_ms=-1)
async def test_confirmed_prefix_survives_reassignment_away_and_back(watched, base):
    replica = watched.replica
    if base:
        replica.append(base)
        replica.roll()
    replica.append(4)
    await watched.commit()
    replica.rename_for_deletion()
    watched.report_ends(leader=2)
    await watched.cycle()
    replica.delete()
    await watched.cycle()
    assert watched.tierer.pin_manager.pins.tail(watched.part).prefixes
    watched.cluster.in_sync = frozenset({2})
    KafkaReplica(watched.root / "data", watched.clock)  # the new replica's initial, empty segment
    await watched.cycle()
    assert watched.part in watched.tierer.pipeline.broker.replicas
    assert watched.archived_log + b"".join(path.read_bytes() for path in watched.pinned_logs) == replica.log


@with_watched_replica()
async def test_descriptor_pin_of_an_earlier_process_is_ignored(watched):
    """In a container the tierer gets the same pid again, and the descriptor number is in use for something else."""
    watched.replica.append(4)
    await watched.commit()
    (log,) = watched.pinned_logs
    pin_dir = watched.root / "old-pins"
    shutil.copytree(watched.root / "pins-1", pin_dir)
    log = pin_dir / log.relative_to(watched.root / "pins-1")
    log.unlink()
    left, right = socket.socketpair()
    with left, right:
        log.symlink_to(f"/proc/{os.getpid()}/fd/{left.fileno()}")
        PinStore(PosixDisk(), DescriptorHolder(PosixDisk())).load(watched.root / "data", pin_dir)


@with_watched_replica(max_age_ms=-1)
async def test_stale_stable_file_confirms_nothing(watched):
    replica = watched.replica
    replica.append(6)
    replica.roll()
    watched.report_ends(leader=2)
    await watched.cycle()
    for path in replica.directory.glob(f"{6:020}.*"):
        path.unlink()
    replica.bases.pop()
    replica.elect(truncate_to=2)
    watched.report_ends(leader=2)
    await watched.cycle()
    replica.append(4)  # never replicated; the file has its old size
    await watched.cycle()
    await watched.stop()
    watched.delete_topic()
    replica.delete()
    await watched.start()
    assert watched.spans == [(0, 2)]


@with_watched_replica(max_age_ms=HOUR_MS)
async def test_pinned_tail_is_not_skipped_as_a_gap(watched, monkeypatch):
    """Kafka's retention rolls and deletes a quiet segment at once, while the pin cannot be updated."""
    replica = watched.replica
    replica.append(5)
    await watched.commit(1000)
    written_ms = watched.clock.now_ms()
    replica.roll()
    for path in replica.directory.glob(f"{0:020}.*"):
        path.rename(f"{path}.deleted")

    def hold(self, source, target):
        raise DiskFull("no space")

    monkeypatch.setattr(type(watched.tierer.pin_manager.pins.holder), "hold", hold)
    for _ in range(2):
        watched.clock.advance(10_000)
        await watched.tierer.pipeline.run_once()
    copied_to = watched.tierer.context.catalog.partition(watched.part).copied_to
    point_ms = await watched.recovery_point_ms()
    assert watched.spans or (not copied_to and point_ms < written_ms), (copied_to, point_ms - written_ms)


@with_watched_replica(max_age_ms=-1)
async def test_prefix_is_recorded_after_a_full_disk(watched, monkeypatch):
    def fail(*_):
        raise DiskFull("no space")

    watched.replica.append(5)
    watched.report_ends()
    with monkeypatch.context() as patch:
        patch.setattr("tierd.watch.pins.pin_store.write_prefixes", fail)
        await watched.harness.pin()
    await watched.cycle(1000)
    assert watched.failures == []
    await watched.stop()
    watched.delete_topic()
    watched.replica.delete()
    await watched.start()
    assert watched.spans == [(0, 5)]


@with_watched_replica(max_age_ms=-1)
async def test_read_error_does_not_discard_a_confirmed_prefix(watched, monkeypatch):
    real = replica_pinner.open_log

    def open_log(directory, base, index_directory=None):
        if index_directory is not None:
            raise OSError(24, "Too many open files")
        return real(directory, base)

    watched.replica.append(5)
    await watched.commit()
    watched.delete_topic()
    with monkeypatch.context() as patch:
        patch.setattr(replica_pinner, "open_log", open_log)
        await watched.harness.pin()
    await watched.cycle()
    assert watched.spans == [(0, 5)]
