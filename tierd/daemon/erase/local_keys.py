"""Removes the records of erased keys from the local logs and the state directory. Event loop thread only.

A partition's directory records which erasures were applied to it, so one that is rolled back is erased again.
"""

import asyncio
import hashlib
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from tierd.base.errors import CorruptFile, TierdError
from tierd.base.files import Disk, write_atomically
from tierd.base.ids import Uuid
from tierd.broker.partitions.partition import Partition
from tierd.broker.worker.client import LOW_PRIORITY_COMMAND, WorkerClient
from tierd.config.state_files import SET_ASIDE
from tierd.daemon.erase.local_logs import (
    LocalLogs,
    erase_partition_files,
    erase_staged,
    list_files,
    list_quarantine_folders,
)
from tierd.remote.format.key_erasures import KeyErasure
from tierd.remote.format.views import ClaimState
from tierd.storage.compaction.batch_cleaner import BatchEraser
from tierd.storage.compaction.cleaner import has_erased_keys
from tierd.storage.compaction.erased_keys import ErasedKeys
from tierd.storage.compaction.job import CleanedGroup
from tierd.storage.errors import StorageFailed
from tierd.storage.format.batch_header import HEADER_BYTES, BatchHeader, check_crc, parse_header
from tierd.storage.format.file_names import MAX_OFFSET, Suffix
from tierd.tiering.erase.key_records import select_keys
from tierd.tiering.erase.plan import EraseTarget, Remainder, RemainderKind

APPLIED_FILE = "tierd-erased-keys"
_BUSY_POLL_S = 0.1
_ATTEMPTS = 3
"""Retention may delete a segment while the cleaner reads it."""


@dataclass(frozen=True, slots=True)
class LocalKeys:
    """*find_source_id* returns the id that a topic has in a mirror's source. Methods raise TierdError and OSError."""

    logs: LocalLogs
    find_source_id: Callable[[Uuid], Uuid | None]

    def select_keys(self, partition: Partition, erasures: Sequence[KeyErasure]) -> ErasedKeys | None:
        return select_keys(erasures, partial(self.find_stop, partition))

    def find_stop(self, partition: Partition, erasure: KeyErasure) -> int:
        return erasure.find_stop(partition.id, self.find_source_id(partition.id.topic_id))

    def is_outdated(self, partition: Partition, erasures: Sequence[KeyErasure]) -> bool:
        """Return whether one of the *erasures* has not been applied to the partition's directory."""
        if (expected := self._describe_applied(partition, erasures)) is None:
            return False
        with suppress(FileNotFoundError):
            return (partition.log.directory / APPLIED_FILE).read_bytes() != expected
        return True

    def _describe_applied(self, partition: Partition, erasures: Sequence[KeyErasure]) -> bytes | None:
        stops = ((item.erasure_id, self.find_stop(partition, item)) for item in erasures)
        applied = sorted(f"{erasure_id} {min(stop, partition.log.log_end)}" for erasure_id, stop in stops if stop)
        return f"{hashlib.sha256(' '.join(applied).encode()).hexdigest()}\n".encode() if applied else None

    async def have_keys(self, partitions: Sequence[Partition], erasures: Sequence[KeyErasure]) -> bool:
        """Return whether an outdated log may have erased records."""
        for partition in partitions:
            keys, local_log = self.select_keys(partition, erasures), partition.log
            if keys is None or not self.is_outdated(partition, erasures):
                continue
            if (active := local_log.active_view()) is not None and active.base < keys.stop:
                return True
            for source in local_log.compaction.list_sources(0, keys.stop):
                try:
                    if await asyncio.to_thread(has_erased_keys, local_log.directory, source, keys, lambda: False):
                        return True
                except CorruptFile, FileNotFoundError:
                    return True
        return False

    async def erase_logs(self, topic: str, erasures: Sequence[KeyErasure]) -> dict[Partition, int]:
        """Apply the *erasures* to the outdated logs of the topic, and return how many records each has lost."""
        broker = self.logs.broker
        worker = WorkerClient(broker.partitions.clock, command=LOW_PRIORITY_COMMAND)
        try:
            return {
                partition: await self._erase_log(partition, erasures, worker)
                for partition in self.logs.list_partitions(topic)
                if not partition.is_gone and self.is_outdated(partition, erasures)
            }
        finally:
            await worker.close()

    async def _erase_log(self, partition: Partition, erasures: Sequence[KeyErasure], worker: WorkerClient) -> int:
        broker, local_log = self.logs.broker, partition.log
        while local_log.compaction.running or local_log.integrity.repairing:
            await asyncio.sleep(_BUSY_POLL_S)
        keys, applied = self.select_keys(partition, erasures), self._describe_applied(partition, erasures)
        if keys is None or applied is None or partition.is_gone:
            return 0
        local_log.compaction.running = True
        partition.notify_tierer(broker.tier)
        try:
            if broker.tier is not None and broker.tier.claim.state is ClaimState.HELD and partition.remote is not None:
                await broker.tier.hold_copies(partition.id)
            if (active := local_log.active_view()) is not None and active.base < keys.stop:
                local_log.roll()
            removed_records = await self._rewrite_segments(partition, keys, worker)
            await asyncio.to_thread(
                partial(erase_partition_files, self.logs.disk, local_log.directory, keys.stop, is_complete=False)
            )
            directory = broker.partitions.data_dirs.of(local_log).directory
            assert directory is not None
            await broker.commits.empty_journal(directory)
            await asyncio.to_thread(write_atomically, self.logs.disk, local_log.directory / APPLIED_FILE, applied)
        finally:
            local_log.compaction.running = False
            partition.notify_tierer(broker.tier)
        return removed_records

    async def _rewrite_segments(self, partition: Partition, keys: ErasedKeys, worker: WorkerClient) -> int:
        broker, local_log = self.logs.broker, partition.log
        directory = broker.partitions.data_dirs.of(local_log).directory
        if directory is None or not await broker.housekeeping.flusher.flush_to_end(partition):
            raise StorageFailed(f"cannot flush {partition}; see the daemon's log")
        await asyncio.to_thread(directory.recovery_points_job())  # A replay must not bring the records back.
        swapped: list[CleanedGroup] = []
        for attempts_left in reversed(range(_ATTEMPTS)):
            local_start = local_log.local_start
            try:
                await self._run_job(partition, keys, worker, swapped.append)
                break
            except TierdError:
                if not attempts_left or local_log.local_start == local_start:
                    raise
        await asyncio.to_thread(local_log.compaction.flush)
        return sum(group.erased_records for group in swapped)

    async def _run_job(
        self, partition: Partition, keys: ErasedKeys, worker: WorkerClient, on_swapped: Callable[[CleanedGroup], None]
    ) -> None:
        broker, local_log = self.logs.broker, partition.log
        errors: list[TierdError | OSError] = []

        def swap_in(group: CleanedGroup) -> bool:
            try:
                if not partition.is_gone and local_log.compaction.swap_in(group):
                    on_swapped(group)
            except (TierdError, OSError) as error:
                broker.partitions.check_disk_error(partition, error)
                errors.append(error)
            return not errors

        while not await partition.validate_expiring(item for item in local_log.closed() if item.base < keys.stop):
            await asyncio.sleep(_BUSY_POLL_S)
        job = local_log.compaction.erase_job(keys, reserve_bytes=broker.settings.disk_reserve_bytes)
        try:
            if job.sources:
                await worker.clean(job, swap_in)
        except TierdError as error:
            errors.append(error)
        if errors:
            raise TierdError(f"cannot rewrite {partition}: {errors[0]}") from errors[0]

    async def erase_files(self, erasure: KeyErasure) -> list[Remainder]:
        """Erase the keys from the files that no log uses, and report those that may still have them."""
        logs, target = self.logs, EraseTarget(erasure.topic, erasure.topic_id)
        stops = {end.partition: end.stop for end in erasure.ends if logs.broker.partitions.by_id(end.part)}
        found = [*logs.find_unreachable(target), *await logs.erase_unserved(target, stops)]
        state_dir = logs.broker.settings.state_dir
        for end in erasure.ends:
            await asyncio.to_thread(erase_staged, logs.disk, state_dir, end.part)
        return found + await asyncio.to_thread(erase_quarantined_files, logs.disk, state_dir, erasure)


# --- Rewrites quarantined files, which may be the only copy of their other records. Blocking.


def erase_quarantined_files(disk: Disk, state_dir: Path, erasure: KeyErasure) -> list[Remainder]:
    """A file from before the request may be of another history, so its records are erased at any offset."""
    found = []
    for folder, number in list_quarantine_folders(state_dir / SET_ASIDE, erasure.topic):
        stop = max(((end.original or end).stop for end in erasure.ends if end.partition == number), default=0)
        for path in (path for path in list_files(folder) if f".{path.name.partition('.')[2]}".startswith(Suffix.LOG)):
            is_older = path.stat().st_mtime_ns // 1_000_000 <= erasure.requested_ms
            keys = select_keys([erasure], partial(_constant, MAX_OFFSET if is_older else stop))
            if keys is not None and (why := _erase_file(disk, path, keys, may_change=erasure.topic_id is None)):
                detail = f"this quarantined file {why}; review it, and delete or move it"
                found.append(Remainder(kind=RemainderKind.LOCAL_FILE, where=str(path), detail=detail, failed=True))
    return found


def _constant(stop: int, _: KeyErasure) -> int:
    return stop


def _erase_file(disk: Disk, path: Path, keys: ErasedKeys, *, may_change: bool) -> str | None:
    """Return why the file may still have the keys, or None."""
    try:
        headers = [header for header, batch in _iter_batches(path) if keys.are_in(batch, header, str(path))]
        has_legacy = any(header.is_legacy for header in headers)
    except CorruptFile:
        return "is damaged, so it may have the keys"
    if not headers:
        return None
    if has_legacy or not may_change:
        return "has the keys, but " + ("in an old message format" if has_legacy else "may be of any topic of this name")
    eraser, tmp, position = BatchEraser(keys), path.with_name(f"{path.name}.tmp"), 0
    modified_ms = path.stat().st_mtime_ns // 1_000_000
    disk.write_new(tmp, b"")
    with closing(disk.open(tmp)) as out:
        for header, batch in _iter_batches(path):
            kept = batch if header.is_legacy else eraser.clean(batch, header, str(path))
            out.pwrite(kept, position)
            position += len(kept)
        disk.set_mtime(tmp, modified_ms)
        out.fsync()
    disk.replace(tmp, path)
    disk.fsync_dir(path.parent)
    return None


def _iter_batches(path: Path) -> Iterator[tuple[BatchHeader, memoryview]]:
    """Raise CorruptFile unless the file has only intact batches. Their offsets may be in any order."""
    with path.open("rb") as file:
        position, size_bytes = 0, os.fstat(file.fileno()).st_size
        while position < size_bytes:
            header = parse_header(os.pread(file.fileno(), HEADER_BYTES, position), 0, str(path))
            is_whole = position + header.size_bytes <= size_bytes
            batch = memoryview(os.pread(file.fileno(), header.size_bytes, position) if is_whole else b"")
            if not is_whole or not check_crc(batch, 0, header.size_bytes):
                raise CorruptFile(str(path), position, "a batch is incomplete or corrupt")
            yield header, batch
            position += header.size_bytes
