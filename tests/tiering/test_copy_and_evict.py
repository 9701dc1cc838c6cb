"""`tierd copy` and `tierd evict` in the tierer, their dry runs, and holding uploads for compaction."""

import asyncio
import os
import threading
from dataclasses import replace
from pathlib import Path

import pytest

from kit.harnesses.own_tierer import KEYS, REMOTE, TiererHarness, no_report, run_identity, run_with_tierer
from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import Uuid
from tierd.reader.catalog.remote_segment import TopicState
from tierd.reader.catalog.schema import CopyState
from tierd.remote.crc import crc32c
from tierd.remote.format.heads import read_head
from tierd.remote.format.topic_files import read_topic
from tierd.tiering.interface.command_results import CommandOutcome


def test_copy_reports_segments_blocked_by_an_open_transaction(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        harness.local.views[view.id] = replace(view, last_stable=160, pinned_by="producer 7's transaction since T")
        await harness.open(run_identity())
        result = await harness.copy()
        assert result.outcome is CommandOutcome.PINNED
        assert "producer 7" in result.detail
        assert [row.copied_to for row in result.left] == [150]

    run_with_tierer(tmp_path, work)


def test_copy_writes_heads_and_topic_files_or_reports_the_failure(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        topic = TopicState(topic="codec-none", topic_id=view.id.topic_id, partitions=9, config={}, created_ms=1)
        await harness.open(run_identity(), topics=(topic,))

        def no_heads(operation: str, key: str) -> None:
            if operation == "put" and key.startswith(KEYS.partitions_folder):
                raise RemoteUnavailable("S3 503")

        harness.store.before = no_heads
        result = await harness.copy()
        assert (result.outcome, result.segments) == (CommandOutcome.UNAVAILABLE, len(view.closed))
        assert "S3 503" in result.detail
        harness.store.before = lambda operation, key: None
        assert (await harness.copy()).detail == ""
        head = read_head(harness.store, KEYS, "codec-none", view.id.topic_id, 0)
        file = read_topic(harness.store, KEYS, "codec-none", view.id.topic_id)
        assert head is not None
        assert [entry.base for entry in head.head.entries] == [segment.base for segment in view.closed]
        assert file is not None
        assert file.partitions == 9

    run_with_tierer(tmp_path, work)


def test_copy_dry_run_lists_the_eligible_segments(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        harness.local.views[view.id] = replace(view, last_stable=160)
        assert (await harness.tierer.copy_command.plan_copy()).outcome is CommandOutcome.UNAVAILABLE
        await harness.open(run_identity())
        plan = await harness.tierer.copy_command.plan_copy()  # the event loop has not run yet, so no upload has started
        (row,) = plan.planned
        assert (row.start, row.stop) == (0, 150)
        assert plan.bytes == row.bytes == sum(segment.size_bytes for segment in view.closed if segment.next_base <= 150)
        await harness.copy()
        assert (await harness.tierer.copy_command.plan_copy()).planned == ()

    run_with_tierer(tmp_path, work)


@pytest.mark.parametrize("is_replaced", [False, True], ids=["deleted", "replaced"])
def test_evict_dry_run_lists_verified_segments_and_deletes_nothing(tmp_path: Path, is_replaced: bool) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        await harness.open(run_identity())
        await harness.copy()
        lost = harness.catalog.segments(view.id)[2].remote
        other = bytes(harness.store.head(lost.indexes_key).size)
        harness.store.delete([lost.indexes_key])
        if is_replaced:
            harness.store.put(lost.indexes_key, other, crc32c=crc32c(other))
        plan = await harness.tierer.evict_command.plan_evict()
        (row,) = plan.planned
        assert (row.start, row.stop, row.segments) == (0, lost.base, 2)
        assert harness.local.views[view.id].closed == view.closed
        assert not harness.tierer.context.losses.ids(view.id)
        evicted = await harness.tierer.evict_command.evict(no_report)
        assert (evicted.segments, evicted.bytes) == (plan.segments, plan.bytes)

    run_with_tierer(tmp_path, work)


@pytest.mark.parametrize(("storage_class", "is_frozen"), [("GLACIER", True), ("Archive", True), ("GLACIER_IR", False)])
def test_eviction_warns_of_frozen_copies(tmp_path: Path, caplog, storage_class: str, is_frozen: bool) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        await harness.open(run_identity())
        await harness.copy()
        frozen, list_objects = harness.catalog.segments(view.id)[1].remote, harness.store.list
        harness.store.list = lambda *arguments, **options: (
            replace(info, storage_class=storage_class) if info.key == frozen.log_key else info
            for info in list_objects(*arguments, **options)
        )
        assert (await harness.tierer.evict_command.evict(no_report)).segments == len(view.closed)
        warned = [(record.start, record.stop) for record in caplog.records if "frozen" in record.message]
        assert warned == [(frozen.base, frozen.next_base)] * is_frozen

    run_with_tierer(tmp_path, work)


def test_copy_reports_an_unavailable_bucket(tmp_path: Path, caplog) -> None:
    async def work(harness: TiererHarness) -> None:
        harness.adopt("codec-none-0")
        await harness.open(run_identity())

        def fail_request(operation: str, key: str) -> None:
            raise RemoteUnavailable("S3 503")

        harness.store.before = fail_request
        result = await harness.copy()
        assert result.outcome is CommandOutcome.UNAVAILABLE
        assert "503" in result.detail
        waiting = (await harness.tierer.status())[0].waiting
        assert waiting is not None
        assert waiting.reason in ("retrying", "copying")
        assert caplog.text.count("upload failed") < harness.tierer.context.failures.failed_uploads
        assert len(harness.tierer.scheduler.planner.list_waiting_partitions()) == 1
        harness.store.before = lambda operation, key: None
        assert (await harness.copy()).outcome is CommandOutcome.DONE

    run_with_tierer(tmp_path, work)


def test_copy_dry_run_with_roll_includes_the_active_segment_even_during_an_outage(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        await harness.open(run_identity())
        await harness.copy()
        (row,) = (await harness.tierer.copy_command.plan_copy(roll=True)).planned
        assert (row.start, row.stop, row.bytes) == (view.active_base, view.log_end, view.active_bytes)
        harness.store.before = _fail_request
        plan = await harness.tierer.copy_command.plan_copy(roll=True)
        assert (plan.outcome, plan.planned) == (CommandOutcome.UNAVAILABLE, (row,))
        harness.store.before = lambda operation, key: None

    run_with_tierer(tmp_path, work)


def test_repeated_copy_reports_an_unavailable_bucket_each_time(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        harness.adopt("codec-none-0")
        await harness.open(run_identity())
        harness.tierer.context.options = replace(harness.options, retry_ms=600_000)  # one attempt per command
        harness.store.before = _fail_request
        for _ in range(2):
            result = await harness.tierer.copy_command.copy(wait=True, timeout_ms=300, report=no_report)
            assert result.outcome is CommandOutcome.UNAVAILABLE
            assert "503" in result.detail
        result = await harness.tierer.copy_command.copy(wait=True, timeout_ms=None, report=no_report)
        assert result.outcome is CommandOutcome.UNAVAILABLE, (
            "the third consecutive failure ends the command, even if earlier commands saw the others"
        )
        harness.store.before = lambda operation, key: None

    run_with_tierer(tmp_path, work)


def _fail_request(operation: str, key: str) -> None:
    raise RemoteUnavailable("S3 503")


def test_segment_deleted_by_retention_during_its_upload_does_not_block_copy(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        await harness.open(run_identity())
        gone, *left = view.closed
        (view.directory / f"{gone.base:020d}.log").unlink()
        result = await harness.tierer.copy_command.copy(wait=True, timeout_ms=300, report=no_report)
        assert result.outcome is CommandOutcome.TIMEOUT, "a broken disk is not tried again at once"
        harness.local.set(view.id, closed=tuple(left), log_start=left[0].base, local_start=left[0].base)
        assert not harness.tierer.scheduler.retries.error(view.id)
        result = await harness.tierer.copy_command.copy(wait=True, timeout_ms=60_000, report=no_report)
        assert result.outcome is CommandOutcome.DONE

    run_with_tierer(tmp_path, work)


def test_uploads_continue_if_the_deletion_of_a_segment_is_reported_before_its_upload_fails(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        gone, *left = view.closed
        loop, send = asyncio.get_running_loop(), harness.tierer.scheduler.runner.stage

        def send_after_deletion(current, segment, *arguments, **options):
            if segment == gone:
                asyncio.run_coroutine_threadsafe(harness.local.move_log_start(view.id, gone.next_base), loop).result()
            return send(current, segment, *arguments, **options)

        harness.tierer.scheduler.runner.stage = send_after_deletion
        await harness.open(run_identity())
        result = await harness.tierer.copy_command.copy(wait=True, timeout_ms=20_000, report=no_report)
        assert result.outcome is CommandOutcome.DONE
        committed = harness.catalog.committed(view.id, 0, view.active_base)
        assert [row.remote.base for row in committed] == [segment.base for segment in left]

    run_with_tierer(tmp_path, work)


def test_evict_during_an_upload_succeeds_and_lists_the_remaining_segments(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        harness.adopt("codec-none-0")
        await harness.open(run_identity())
        during_upload = await harness.tierer.evict_command.evict(no_report)
        assert during_upload.outcome is CommandOutcome.DONE
        assert [row.waiting.reason for row in during_upload.left] == ["copying"]
        await harness.copy()
        assert (await harness.tierer.evict_command.evict(no_report)).outcome is CommandOutcome.DONE

    run_with_tierer(tmp_path, work)


def test_copy_reports_the_size_of_a_segment_whose_data_was_sent_before_it_started(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        loop, is_sent, may_commit = asyncio.get_running_loop(), asyncio.Event(), threading.Event()

        def hold_manifest(operation: str, key: str) -> None:
            if operation == "put" and key.endswith("manifest"):
                loop.call_soon_threadsafe(is_sent.set)
                may_commit.wait()

        await harness.open(run_identity())
        harness.store.before = hold_manifest
        harness.tierer.partition_changed(view)
        await is_sent.wait()
        result = await harness.tierer.copy_command.copy(wait=True, timeout_ms=None, report=lambda _: may_commit.set())
        assert (result.segments, result.bytes) == (len(view.closed), sum(segment.size_bytes for segment in view.closed))

    run_with_tierer(tmp_path, work)


def test_copy_reports_the_compressed_size(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        await harness.open(run_identity())
        result = await harness.copy()
        stored_bytes = sum(len(harness.store.get(key)) for key in harness.objects() if key.endswith(".log"))
        assert result.bytes == stored_bytes < sum(segment.size_bytes for segment in view.closed)

    run_with_tierer(tmp_path, work, REMOTE.model_copy(update={"compression": "zstd"}))


def test_copy_times_out_and_a_later_copy_completes(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        harness.local.views[view.id] = replace(view, recovery_point=80)
        await harness.open(run_identity())
        result = await harness.tierer.copy_command.copy(wait=True, timeout_ms=300, report=no_report)
        assert (result.outcome, result.segments) == (CommandOutcome.TIMEOUT, 1)
        assert [row.waiting.reason for row in result.left] == ["unflushed"]
        harness.local.set(view.id, recovery_point=view.active_base)
        assert (await harness.copy()).outcome is CommandOutcome.DONE

    run_with_tierer(tmp_path, work)


def test_holding_a_partition_waits_for_the_running_upload_and_starts_no_other(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        await harness.open(run_identity())
        harness.tierer.partition_changed(view)
        harness.tierer.partition_changed(replace(view, cleaning=True))
        await harness.tierer.scheduler.wait_until_idle(view.id)
        row = harness.catalog.partition(view.id)
        assert row is not None
        assert row.copied_to is not None  # the first upload was already in progress
        copied_to = row.copied_to
        assert copied_to < view.closed[-1].next_base
        assert harness.tierer.scheduler.planner.plan(view.id).segments == ()
        harness.tierer.partition_changed(replace(view, cleaning=False))
        await harness.copy()
        row = harness.catalog.partition(view.id)
        assert row is not None
        assert row.copied_to == view.closed[-1].next_base

    run_with_tierer(tmp_path, work)


def test_holding_a_partition_resolves_interrupted_uploads(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        await harness.open(run_identity())
        await harness.copy()
        last = harness.catalog.segments(view.id, CopyState.COPY_FINISHED)[-1]
        segment_id = Uuid(os.urandom(16))
        lost = replace(last.remote, segment_id=segment_id, stem=f"{last.remote.stem[:-22]}{segment_id}")
        harness.catalog.mark_copy_started(replace(last, remote=lost, state=CopyState.COPY_STARTED))
        assert harness.catalog.segments(view.id, CopyState.COPY_STARTED)
        await harness.tierer.scheduler.wait_until_idle(view.id)
        assert harness.catalog.segments(view.id, CopyState.COPY_STARTED) == []

    run_with_tierer(tmp_path, work)


def test_partition_cannot_be_held_before_the_bucket_is_claimed(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        with pytest.raises(RemoteUnavailable):
            await harness.tierer.scheduler.wait_until_idle(view.id)

    run_with_tierer(tmp_path, work)


def test_copy_does_not_wait_for_segments_closed_after_it_started(tmp_path: Path) -> None:
    """Otherwise it would never finish under a fast enough producer."""

    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        now, later = view.closed[:2], view.closed[2].base
        harness.local.views[view.id] = replace(view, closed=now, active_base=later, recovery_point=later)
        loop = asyncio.get_running_loop()

        def close_more(operation: str, key: str) -> None:
            if key.endswith("manifest"):
                loop.call_soon_threadsafe(lambda: harness.local.set(view.id, closed=view.closed))

        harness.store.before = close_more
        await harness.open(run_identity())
        result = await harness.tierer.copy_command.copy(wait=True, timeout_ms=10_000, report=no_report)
        assert result.outcome is CommandOutcome.DONE
        assert [(row.copied_to, row.waiting.reason) for row in result.left] == [(later, "unflushed")]

    run_with_tierer(tmp_path, work)


def test_copy_waits_while_a_partition_is_being_compacted(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        harness.local.views[view.id] = replace(view, cleaning=True)
        await harness.open(run_identity())
        result = await harness.tierer.copy_command.copy(wait=True, timeout_ms=300, report=no_report)
        assert result.outcome is CommandOutcome.TIMEOUT
        harness.local.set(view.id, cleaning=False)
        result = await harness.copy()
        assert (result.outcome, result.left) == (CommandOutcome.DONE, ())

    run_with_tierer(tmp_path, work)
