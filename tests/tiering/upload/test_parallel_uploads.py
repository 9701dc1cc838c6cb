"""Concurrent uploads across partitions, segments and parts, their limits, and the order of commits."""

import asyncio
import os
import threading
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from kit.harnesses.own_tierer import REMOTE, TiererHarness, run_identity, run_with_tierer
from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import PartitionId, TopicPartition
from tierd.config.model import RemoteSettings
from tierd.config.topic_settings import KIB, MIB
from tierd.reader.catalog.schema import CopyState
from tierd.remote.transfer.priority import Priority, current_priority
from tierd.remote.transfer.scheduler import TransferScheduler
from tierd.storage.format import file_names
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.interface.command_results import CommandOutcome
from tierd.tiering.upload import scheduler
from tierd.tiering.upload.log_object import SLOW_REQUEST_MS, UploadWindow, even_part_bytes

WAIT_S = 30
MANIFEST = ".rsm-manifest"


def add_partitions(harness: TiererHarness, count: int, segments: int = 1, value_bytes: int = 10) -> list[PartitionView]:
    """Add partitions whose segment number n holds one record, at offset n."""
    model = harness.adopt("codec-none-0")
    del harness.local.views[model.id]
    directory = harness.root / "data" / "t-0"
    directory.mkdir()
    closed = []
    for base in range(segments):
        raw = encode_batch(
            [Record(base, harness.clock.now_ms(), None, os.urandom(value_bytes).translate(bytes(range(32)) * 8))]
        )
        (directory / file_names.log_file(base)).write_bytes(raw)
        closed.append(
            SegmentView(
                base=base,
                next_base=base + 1,
                size_bytes=len(raw),
                largest_timestamp_ms=harness.clock.now_ms(),
                append_ms=harness.clock.now_ms(),
            )
        )
    ends = dict.fromkeys(("active_base", "log_end", "last_stable", "recovery_point"), segments)
    model = replace(model, directory=directory, closed=tuple(closed), active_bytes=0, **ends)
    views = [replace(model, id=PartitionId(model.id.topic_id, n), name=TopicPartition("t", n)) for n in range(count)]
    harness.local.views.update({view.id: view for view in views})
    return views


def settings(**changes: object) -> RemoteSettings:
    return REMOTE.model_copy(update=changes)


def base_of(key: str) -> int:
    return int(key.rpartition("/")[2][:20])


def meet(harness: TiererHarness, parties: int, selects: Callable[[str, str], bool]) -> None:
    """Hold the selected requests until *parties* of them are in flight."""
    barrier = threading.Barrier(parties, timeout=WAIT_S)
    harness.store.before = lambda operation, key: barrier.wait() if selects(operation, key) else None


def test_logs_and_indexes_of_many_partitions_are_in_flight_together(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        add_partitions(harness, 10)
        meet(harness, 20, lambda _, key: key.endswith((".log", ".indexes")))
        requests: Counter[tuple[str, str, Priority]] = Counter()
        lock = threading.Lock()

        def count(operation: str, key: str) -> None:
            if key.startswith("p/t-"):
                with lock:
                    requests[operation, key.rpartition(".")[2], current_priority()] += 1

        await harness.open(run_identity())
        harness.store.after = count
        assert (await harness.copy()).segments == 10
        assert requests == {
            ("put", "log", Priority.BULK): 10,
            ("put", "indexes", Priority.BULK): 10,
            ("put", "rsm-manifest", Priority.METADATA): 10,
        }

    run_with_tierer(tmp_path, work)


@pytest.mark.parametrize("compression", ["none", "zstd"])
def test_parts_of_one_segment_are_in_flight_together(tmp_path: Path, compression: str) -> None:
    async def work(harness: TiererHarness) -> None:
        add_partitions(harness, 1, value_bytes=(1_100 if compression == "zstd" else 700) * KIB)  # six parts
        meet(harness, 6, lambda operation, _: operation == "put_part")
        await harness.open(run_identity())
        assert (await harness.copy()).outcome is CommandOutcome.DONE

    run_with_tierer(tmp_path, work, settings(part_bytes=128 * KIB, chunk_bytes=64 * KIB, compression=compression))


@pytest.mark.parametrize("fails", [False, True])
def test_encoded_parts_stay_within_the_memory_budget_and_return_it(tmp_path: Path, fails: bool) -> None:
    async def work(harness: TiererHarness) -> None:
        add_partitions(harness, 4, value_bytes=700 * KIB)
        memory, used = harness.tierer.context.bucket.transfers.memory, []
        memory.limit_bytes = MIB

        def observe(operation: str, key: str) -> None:
            if operation == "put_part":
                used.append(memory.used_bytes)
                if fails:
                    raise RemoteUnavailable("S3 503")

        harness.store.before = observe
        await harness.open(run_identity())
        assert (await harness.copy()).outcome is (CommandOutcome.UNAVAILABLE if fails else CommandOutcome.DONE)
        await harness.close()
        assert 0 < min(used) <= max(used) <= MIB
        assert memory.used_bytes == 0

    run_with_tierer(tmp_path, work, settings(part_bytes=128 * KIB, chunk_bytes=64 * KIB, compression="zstd"))


@pytest.mark.parametrize(
    ("remote", "expected"),
    [
        (REMOTE, 32),
        (RemoteSettings(url=REMOTE.url, copy_threads=3), 3),
        (settings(upload_per_second=10), 2),
        (settings(requests_per_second=5), 5),
    ],
    ids=["adaptive", "threads", "bytes", "requests"],
)
def test_concurrent_segments_follow_the_limits(tmp_path: Path, remote: RemoteSettings, expected: int) -> None:
    async def work(harness: TiererHarness) -> None:
        add_partitions(harness, 34)
        await harness.open(run_identity())
        assert harness.tierer.scheduler.in_progress == expected

    run_with_tierer(tmp_path, work, remote)


def test_window_shrinks_on_a_slow_link_and_recovers() -> None:
    window, part_bytes = UploadWindow(TransferScheduler(), lambda: REMOTE), REMOTE.part_bytes
    for _ in range(16):
        window.record(part_bytes, SLOW_REQUEST_MS + 1)
    assert window.size_bytes == 0
    for _ in range(100):
        window.record(part_bytes, 200)
    assert window.size_bytes == 32 * part_bytes


@pytest.mark.parametrize(
    ("size_mib", "part_mib", "expected_mib"), [(20, 16, 20), (22, 16, 11), (36, 16, 12), (64, 16, 16), (7, 5, 5)]
)
def test_parts_have_even_sizes(size_mib: int, part_mib: int, expected_mib: int) -> None:
    assert even_part_bytes(size_mib * MIB, part_mib * MIB) == expected_mib * MIB


def hold_until_next_is_staged(harness: TiererHarness, base: int, then: Callable[[], object]) -> list[int]:
    """Call *then* before the first manifest for *base*, once the next segment's data is stored. List all commits."""
    staged, commits, pending = threading.Event(), [], [then]

    def before(operation: str, key: str) -> None:
        if operation == "put" and key.endswith(MANIFEST) and base_of(key) == base and pending:
            assert staged.wait(WAIT_S)
            pending.pop()()

    def after(operation: str, key: str) -> None:
        if operation == "put" and key.endswith(".log") and base_of(key) == base + 1:
            staged.set()
        if operation == "put" and key.endswith(MANIFEST):
            commits.append(base_of(key))

    harness.store.before, harness.store.after = before, after
    return commits


def fail_request() -> None:
    raise RemoteUnavailable("S3 503")


@pytest.mark.parametrize("then", [lambda: None, fail_request], ids=["success", "failure"])
def test_segments_are_uploaded_ahead_but_committed_in_order(tmp_path: Path, then: Callable[[], None]) -> None:
    async def work(harness: TiererHarness) -> None:
        (view,) = add_partitions(harness, 1, segments=12)
        commits = hold_until_next_is_staged(harness, 4, then)
        await harness.open(run_identity())
        assert (await harness.copy()).segments == 12
        assert commits == list(range(12))
        rows = [row.remote for row in harness.catalog.segments(view.id)]
        assert harness.objects() <= {key for row in rows for key in (row.log_key, row.indexes_key, row.manifest_key)}
        assert harness.catalog.in_state(CopyState.COPY_STARTED) == []

    run_with_tierer(tmp_path, work)


def test_segment_uploaded_ahead_is_discarded_if_it_is_no_longer_eligible(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        (view,) = add_partitions(harness, 1, segments=3)
        loop, held = asyncio.get_running_loop(), asyncio.Event()

        def start_compaction() -> None:
            harness.local.set(view.id, cleaning=True)
            held.set()

        commits = hold_until_next_is_staged(harness, 1, lambda: loop.call_soon_threadsafe(start_compaction))
        await harness.open(run_identity())
        await held.wait()
        await harness.tierer.scheduler.wait_until_idle(view.id)
        assert commits == [0, 1]
        assert [row.remote.base for row in harness.catalog.in_state(CopyState.DELETE_STARTED)] == [2]

    run_with_tierer(tmp_path, work)


def test_upload_that_fails_before_a_move_is_known_continues_at_once(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        (view,) = add_partitions(harness, 1)
        harness.local.views[view.id] = replace(view, cleaning=True)
        await harness.open(run_identity())
        moved, uploads = view.directory.rename(tmp_path / "t-0"), harness.tierer.scheduler
        harness.local.set(view.id, cleaning=False)
        await uploads.wait_until_idle(view.id)
        assert isinstance(uploads.retries.error(view.id), FileNotFoundError)
        harness.local.set(view.id, directory=moved)
        assert uploads.retries.error(view.id) is None
        await uploads.wait_until_idle(view.id)
        assert not uploads.planner.uncopied(view.id)

    run_with_tierer(tmp_path, work)


def test_nothing_is_uploaded_after_an_empty_segment_until_the_head_has_it(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        (view,) = add_partitions(harness, 1, segments=7)
        closed = tuple(replace(segment, size_bytes=0) if segment.base == 4 else segment for segment in view.closed)
        harness.local.views[view.id] = replace(view, closed=closed)
        puts: list[str] = []
        await harness.open(run_identity())
        harness.store.before = lambda operation, key: puts.append(key) if operation == "put" else None
        await harness.copy_only()
        head = next(at for at, key in enumerate(puts) if key.startswith(harness.keys.partitions_folder))
        assert {base_of(key) for key in puts[:head] if key.startswith("p/t-")} == {0, 1, 2, 3}

    run_with_tierer(tmp_path, work)


def count_plans(monkeypatch: pytest.MonkeyPatch) -> Counter[PartitionId]:
    plans: Counter[PartitionId] = Counter()
    plan_uploads = scheduler.plan_uploads

    def counting(view: PartitionView, *arguments: object) -> object:
        plans[view.id] += 1
        return plan_uploads(view, *arguments)

    monkeypatch.setattr(scheduler, "plan_uploads", counting)
    return plans


def test_copy_plans_each_partition_a_constant_number_of_times(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def work(harness: TiererHarness) -> None:
        add_partitions(harness, 40)
        plans = count_plans(monkeypatch)
        await harness.open(run_identity())
        assert (await harness.copy()).segments == 40
        assert max(plans.values()) <= 8

    run_with_tierer(tmp_path, work, RemoteSettings(url=REMOTE.url, copy_threads=1))


def test_delayed_partition_is_not_planned_again_before_it_is_due(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def work(harness: TiererHarness) -> None:
        (view,) = add_partitions(harness, 1)
        harness.local.views[view.id] = replace(view, settings=replace(view.settings, tierd_copy_lag_ms=60_000))
        await harness.open(run_identity())
        plans = count_plans(monkeypatch)
        harness.clock.advance(59_999)
        harness.tierer.scheduler._recheck_deferred()
        assert not plans
        harness.clock.advance(1)
        harness.tierer.scheduler._recheck_deferred()
        assert harness.tierer.scheduler.is_busy(view.id)

    run_with_tierer(tmp_path, work)


@pytest.mark.parametrize("compression", ["none", "zstd"])
def test_progress_is_counted_in_the_bytes_of_the_segments(tmp_path: Path, compression: str) -> None:
    """Progress bars and the estimate of a backlog's duration compare it with the sizes of local segments."""

    async def work(harness: TiererHarness) -> None:
        add_partitions(harness, 2, value_bytes=700 * KIB)
        await harness.open(run_identity())
        await harness.copy()
        rows = [row for partition in harness.catalog.partitions() for row in harness.catalog.segments(partition.part)]
        assert harness.tierer.scheduler.totals.sent_bytes == sum(row.remote.size_bytes for row in rows) > 0

    run_with_tierer(tmp_path, work, settings(part_bytes=128 * KIB, chunk_bytes=64 * KIB, compression=compression))
