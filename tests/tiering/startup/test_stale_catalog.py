"""A catalog that is behind the bucket, because it was lost, restored from a backup, or missed a late manifest."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.own_tierer import KEYS, TiererHarness, copied, run_identity
from tierd.base.errors import RemoteUnavailable, StartRefused
from tierd.config.topic_settings import DAY_MS
from tierd.reader.catalog.schema import CopyState
from tierd.remote.crc import crc32c
from tierd.remote.format.claims import read_archive
from tierd.remote.format.views import ClaimState
from tierd.storage.format.file_names import log_file
from tierd.tiering.interface.command_results import CommandOutcome
from tierd.tiering.interface.options import OpenRequest


def test_interrupted_load_does_not_treat_the_bucket_as_empty(tmp_path: Path) -> None:
    """The catalog is lost, the disk is behind, and the bucket fails mid-load. Appending now would reuse offsets."""

    async def run() -> None:
        clock = FakeClock()
        store = MemoryStore(clock)
        first, view = await copied(tmp_path, store, clock)
        await first.close()

        def unavailable(operation: str, key: str) -> None:
            if operation == "list" and key.startswith("p/codec-none"):
                clock.advance(100)
                raise RemoteUnavailable("away")

        store.before = unavailable
        behind = replace(view, closed=(), log_end=70, active_base=70, active_bytes=0, recovery_point=70)
        for _ in range(2):  # the second start sees the catalog that the first one left
            again = TiererHarness(tmp_path, store, clock, "no catalog")
            again.local.views[view.id] = behind
            report = await again.open(run_identity())
            assert (report.claim.state, report.waiting) == (ClaimState.PENDING, (view.id,))
            await again.close()

    asyncio.run(run())


def test_lost_catalog_of_an_empty_archive_is_rebuilt(tmp_path: Path) -> None:
    async def run() -> None:
        clock = FakeClock()
        store = MemoryStore(clock)
        first = TiererHarness(tmp_path, store, clock)
        await first.open(run_identity())
        await first.close()
        archive = read_archive(store, KEYS)
        assert archive is not None
        request = OpenRequest(views=(), topics=(), local_epoch=-1, identity=run_identity(), claimed=None)
        for known in (None, archive.archive_id):
            again = TiererHarness(tmp_path, store, clock, f"lost {known}")
            opening = again.tierer.open(replace(request, archive_id=known))
            if known is None:
                with pytest.raises(StartRefused, match="holds an archive"):
                    await opening
            else:
                assert (await opening).claim.state is ClaimState.HELD
            await again.close()

    asyncio.run(run())


@pytest.mark.parametrize("is_reused", [True, False], ids=["offsets reused", "offsets skipped"])
def test_manifest_written_after_a_takeover_counts_only_if_it_fills_a_hole(tmp_path: Path, is_reused: bool) -> None:
    """The manifest was in flight when another run claimed the bucket. Its writer later takes the archive back."""

    async def run() -> None:
        clock = FakeClock()
        store = MemoryStore(clock)
        old, view = await copied(tmp_path, store, clock)
        *counted, late = old.catalog.segments(view.id)
        old.catalog.mark_copy_started(replace(late, state=CopyState.COPY_STARTED))
        await old.close()
        if is_reused:  # the head has the end offset of the late segment
            store.delete([info.key for info in store.list(KEYS.partitions_folder)])
        info, manifest = store.get_with_info(late.remote.manifest_key)
        store.delete([late.remote.manifest_key])
        new = TiererHarness(tmp_path, store, clock, "new")
        end = counted[-1].remote.next_base
        new.local.views[view.id] = replace(view, closed=(), log_end=end, active_base=end, active_bytes=0)
        await new.open(run_identity("x"), recover=True)
        await new.close()
        store.put(late.remote.manifest_key, manifest, crc32c=crc32c(manifest), metadata=info.metadata)

        back = TiererHarness(tmp_path, store, clock)
        back.local.views[view.id] = view
        await back.open(run_identity(), recover=True)
        assert [row.remote.base for row in back.catalog.segments(view.id, CopyState.COPY_FINISHED)] == [
            row.remote.base for row in (counted if is_reused else [*counted, late])
        ]
        await back.close()

    asyncio.run(run())


@pytest.mark.parametrize("age_ms", [0, DAY_MS])
@pytest.mark.parametrize("holder", ["d", "another disk"])
def test_catalog_backup_from_the_latest_run_triggers_a_full_load(tmp_path: Path, holder: str, age_ms: int) -> None:
    """The backup has the newest epoch, but the log start offset has since moved and a segment was replaced."""

    async def run() -> None:
        clock = FakeClock()
        store = MemoryStore(clock)
        first, view = await copied(tmp_path, store, clock)
        await first.tierer.publisher.tick()
        backup = TiererHarness(tmp_path, store, clock, "backup")
        first.catalog._db.backup(backup.catalog._db)
        backup.local.views[view.id] = view
        clock.advance(age_ms)
        lost = first.catalog.segments(view.id)[-1].remote
        store.delete([lost.log_key])
        await first.tierer.retention.tick()
        assert (await first.copy()).outcome is CommandOutcome.DONE
        again = first.catalog.segments(view.id, CopyState.COPY_FINISHED)[-1].remote
        assert (again.base, again.segment_id == lost.segment_id) == (lost.base, False)
        await first.tierer.publish_head(first.local.set(view.id, log_start=80).id)
        await first.close()

        report = await backup.open(run_identity(holder), recover=holder != "d")
        assert report.remotes[view.id].log_start == 80
        assert report.remotes[view.id].lost == ()
        assert again in [row.remote for row in backup.catalog.segments(view.id, CopyState.COPY_FINISHED)]
        await backup.close()

    asyncio.run(run())


def fail_requests(operation: str, key: str) -> None:
    raise RemoteUnavailable(f"no {operation} of {key} any more")


@pytest.mark.parametrize("all_copied", [True, False])
def test_empty_range_survives_the_loss_of_the_catalog(tmp_path: Path, all_copied: bool) -> None:
    """Only the head records an empty range, so it is written before the next upload and before eviction."""

    async def run() -> None:
        clock = FakeClock()
        store = MemoryStore(clock)
        first = TiererHarness(tmp_path, store, clock)
        view = first.adopt("codec-none-0")
        before, lost, *after = view.closed
        (view.directory / log_file(lost.base)).write_bytes(b"")
        closed = (before, replace(lost, size_bytes=0), *(after if all_copied else ()))
        end = closed[-1].next_base
        first.local.views[view.id] = replace(
            view, closed=closed, log_end=end, last_stable=end, recovery_point=end, active_base=end, active_bytes=0
        )
        await first.open(run_identity())
        assert (await first.copy()).outcome is CommandOutcome.DONE
        if not all_copied:
            await first.tierer.retention.evict_now(view.id)
        store.before = fail_requests
        await first.close()
        store.before = lambda *_: None
        archive = read_archive(store, KEYS)
        assert archive is not None

        again = TiererHarness(tmp_path, store, clock, "lost")
        await again.tierer.open(
            OpenRequest(
                views=(view,), topics=(), local_epoch=4, identity=run_identity(), claimed=None,
                archive_id=archive.archive_id,
            )
        )  # fmt: skip
        rows = again.catalog.segments(view.id, CopyState.COPY_FINISHED)
        assert [(row.remote.base, row.remote.next_base) for row in rows] == [
            (segment.base, segment.next_base) for segment in closed
        ]
        await again.close()

    asyncio.run(run())
