"""`tierd evict` with many partitions: its requests, and what a failure or an outage leaves."""

from pathlib import Path

import pytest

from kit.harnesses.many_partitions import record_requests, require_overlap, segment_listings, upload_partitions
from kit.harnesses.own_tierer import KEYS, TiererHarness, no_report, run_identity, run_with_tierer
from tierd.base.errors import RemoteUnavailable
from tierd.reader.listing import folders
from tierd.remote.crc import crc32c
from tierd.remote.transfer.scheduler import TransferScheduler
from tierd.tiering.context.bucket_usage import Pause
from tierd.tiering.interface.command_results import CommandOutcome


@pytest.fixture
def unshared(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make every partition fill a page, so that none shares a listing."""
    monkeypatch.setattr(folders, "PAGE_SEGMENTS", 5)


def with_local_segments(harness: TiererHarness) -> list[int]:
    return [part.partition for part, view in harness.local.views.items() if view.closed]


def test_small_partitions_share_one_listing_and_one_ownership_check(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        views = await upload_partitions(harness, 11)
        damaged = harness.catalog.segments(views[10].id)[0].remote
        harness.store.delete([damaged.log_key])
        planned = await harness.tierer.evict_command.plan_evict()
        assert [row.part for row in planned.planned] == [view.id for view in views[:10]]
        await harness.tierer.pause(Pause(since_ms=0, why="no repair"), dry=False)
        requests = record_requests(harness)
        result = await harness.tierer.evict_command.evict(no_report)
        assert requests == [
            ("list", KEYS.owner_folder),
            ("list", KEYS.topic_folder("codec-none", damaged.part.topic_id)),
            ("list", KEYS.partition_folder("codec-none", damaged.part.topic_id, 10)),  # confirms the loss
        ]
        assert (result.outcome, result.segments) == (CommandOutcome.PINNED, planned.segments)
        assert with_local_segments(harness) == [10]

    run_with_tierer(tmp_path, work)


@pytest.mark.usefixtures("unshared")
def test_large_partitions_are_listed_once_each_in_parallel(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        await upload_partitions(harness, 4)
        requests = record_requests(harness, require_overlap(4, lambda _, key: "codec-none-" in key))
        assert (await harness.tierer.evict_command.evict(no_report)).outcome is CommandOutcome.DONE
        assert len(segment_listings(requests)) == 4
        assert with_local_segments(harness) == []

    run_with_tierer(tmp_path, work)


def test_pages_of_one_partition_are_listed_in_parallel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def work(harness: TiererHarness) -> None:
        (view,) = await upload_partitions(harness, 1)
        monkeypatch.setattr(folders, "PAGE_SEGMENTS", 1)
        record_requests(harness, require_overlap(len(view.closed), lambda _, key: "codec-none-" in key))
        assert (await harness.tierer.evict_command.evict(no_report)).segments == len(view.closed)

    run_with_tierer(tmp_path, work)


def test_truncated_shared_listing_proves_no_loss(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def work(harness: TiererHarness) -> None:
        views = await upload_partitions(harness, 2)
        monkeypatch.setattr(folders, "_MAX_SHARED_KEYS", 50)
        for number in range(50):
            key = f"{KEYS.partition_folder('codec-none', views[0].id.topic_id, 0)}foreign-{number}"
            harness.store.put(key, b"", crc32c=crc32c(b""))
        assert (await harness.tierer.evict_command.evict(no_report)).outcome is CommandOutcome.DONE
        assert with_local_segments(harness) == []

    run_with_tierer(tmp_path, work)


def test_failing_partition_does_not_stop_the_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def work(harness: TiererHarness) -> None:
        views = await upload_partitions(harness, 4)
        monkeypatch.setattr(TransferScheduler, "width", 1)
        folder = KEYS.partition_folder("codec-none", views[0].id.topic_id, 0)

        def fail(operation: str, key: str) -> None:
            if folder.startswith(key):
                raise RemoteUnavailable("internal error")

        harness.store.before = fail
        result = await harness.tierer.evict_command.evict(no_report)
        assert (result.outcome, result.segments) == (CommandOutcome.UNAVAILABLE, 3 * len(views[0].closed))
        assert with_local_segments(harness) == [0]

    run_with_tierer(tmp_path, work)


@pytest.mark.usefixtures("unshared")
def test_outage_ends_the_command_after_one_probe(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def work(harness: TiererHarness) -> None:
        await upload_partitions(harness, 4)
        monkeypatch.setattr(TransferScheduler, "width", 1)

        def fail(operation: str, key: str) -> None:
            if key != KEYS.owner_folder:
                raise RemoteUnavailable("timed out")

        requests = record_requests(harness, fail)
        result = await harness.tierer.evict_command.evict(no_report)
        assert (result.outcome, result.detail) == (CommandOutcome.UNAVAILABLE, "timed out")
        assert len(requests) == 3  # the ownership check, one partition and the probe
        assert with_local_segments(harness) == [0, 1, 2, 3]

    run_with_tierer(tmp_path, work)


def test_takeover_during_the_listing_prevents_the_eviction(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        await upload_partitions(harness, 1)
        other = TiererHarness(tmp_path, harness.store, harness.clock, state="other")
        evict_now = harness.tierer.retention.evict_now

        async def take_over_first(*arguments: object) -> object:
            await other.open(run_identity("other"), recover=True, lost_host=True)
            harness.clock.advance(1000)
            return await evict_now(*arguments)  # type: ignore[arg-type]

        harness.tierer.retention.evict_now = take_over_first  # type: ignore[method-assign, assignment]
        try:
            assert (await harness.tierer.evict_command.evict(no_report)).outcome is CommandOutcome.LOST
            assert with_local_segments(harness) == [0]
        finally:
            await other.close()

    run_with_tierer(tmp_path, work)
