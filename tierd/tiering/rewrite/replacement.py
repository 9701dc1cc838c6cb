"""Replaces a run of archived segments by a rewritten one (remote/PROTOCOLS.md, "Rewriting segments").

1. Download the *sources* into a scratch directory, and check them.
2. Have the log cleaner write one segment from them. It compares every batch that it changes with the original.
3. Upload that under an id with a higher generation. Until step 6, the catalog has it as a failed upload, so a crash
   needs no recovery.
4. Read its objects back and compare them.
5. Check for fencing, and write the manifest.
6. Swap the rows in one transaction of the catalog, unless a source has expired or been replaced meanwhile.
7. Write the head. That is the commit point: until then, readers prefer the sources that the head lists.

The deleter removes the sources after `tierd.delete.delay.ms`, once the head is written and their replacement is
confirmed. Event loop thread only; the requests run in threads.
"""

import asyncio
import logging
import os
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence, Set
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import accumulate, takewhile
from pathlib import Path
from tempfile import mkdtemp

from tierd.base.clock import format_utc
from tierd.base.errors import CorruptFile, DiskFull, RemoteUnavailable
from tierd.base.files import path_exists
from tierd.base.ids import PartitionId, Uuid
from tierd.config.bucket import COLD
from tierd.config.state_files import REWRITES
from tierd.config.topic_settings import MIB
from tierd.config.units import show_bytes
from tierd.reader.catalog.schema import CatalogSegment
from tierd.reader.segments.log_stream import open_whole_log
from tierd.reader.segments.segment_objects import CachedSegment, SegmentObjects
from tierd.reader.verify.content_check import check_content
from tierd.reader.verify.findings import Verdict
from tierd.reader.verify.segment_check import expected_segment
from tierd.remote.errors import ClaimLost, NotFound
from tierd.remote.format.rewrites import create_rewritten_id, is_thinned
from tierd.remote.format.segment.manifest import IndexFiles, parse_manifest
from tierd.remote.format.views import EpochStart
from tierd.remote.object_keys import ObjectKind
from tierd.remote.transfer.priority import Priority
from tierd.storage.compaction.archive_cleaner import (
    ArchiveCleaner,
    ArchiveCompaction,
    CleanerHost,
    GroupRewrite,
    Removal,
    RemoveSuperseded,
    RewriteMismatch,
    RewrittenGroup,
    SourceGroup,
)
from tierd.storage.compaction.batch_cleaner import LastBatch
from tierd.storage.compaction.job import SourceSegment
from tierd.storage.format.file_names import Suffix, log_file, segment_file
from tierd.storage.format.indexes import AbortedEntry, encode_txn_index, parse_txn_index
from tierd.storage.format.snapshot_file import parse_snapshot
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.storage.view import PartitionView
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.rewrite.plan import Group, Obstacle, SkippedRange, measure
from tierd.tiering.upload.index_files import IndexedSegment, SegmentIndexes
from tierd.tiering.upload.log_object import SizeGate
from tierd.tiering.upload.publisher import MetadataPublisher
from tierd.tiering.upload.runner import UploadRunner
from tierd.tiering.upload.segment_uploader import SegmentUploader, UploadCancelled, WriterIdentity

log = logging.getLogger(__name__)

GROUPS_AT_ONCE = 8
_DOWNLOADS_PER_GROUP = 16
_SCRATCH_BYTES = 512 * MIB


@dataclass(slots=True)
class RewriteTotals:
    """The segments that a run has replaced, and those that it has written. The sizes are before compression."""

    segments_before: int = 0
    segments_after: int = 0
    bytes_before: int = 0
    bytes_after: int = 0
    removed_records: int = 0


@dataclass(frozen=True, slots=True)
class Download:
    """The checked sources of one group, on disk."""

    rows: Group
    directory: Path
    last_indexes: IndexFiles
    aborted: tuple[AbortedEntry, ...]

    def describe(self, *, follows_skipped: bool = False) -> SourceGroup:
        sources = tuple(
            SourceSegment(
                base=item.base, next_base=item.next_base, size_bytes=item.size_bytes, append_ms=item.append_ms
            )
            for item in (row.remote for row in self.rows)
            if item.size_bytes
        )
        return SourceGroup(directory=self.directory, sources=sources, follows_skipped=follows_skipped)


@dataclass(slots=True)
class _KeptSources:
    """The segments that are read twice, and the indexes of those that are in the *directory*."""

    directory: Path
    ids: Set[Uuid]
    size_bytes: int
    indexes: dict[Uuid, IndexFiles] = field(default_factory=dict)


class ThreadCleanerHost:
    """Runs the cleaner in this process. The daemon uses a worker process instead, so that reads keep the GIL."""

    def __init__(self, stopping: Callable[[], bool]) -> None:
        self._stopping = stopping
        self._cleaner = ArchiveCleaner(PosixDisk(), stopping)

    async def begin_compaction(self, compaction: ArchiveCompaction) -> None:
        self._cleaner.begin_compaction(compaction)

    async def map_keys(self, group: SourceGroup) -> int:
        return await asyncio.to_thread(self._cleaner.map_keys, group)

    async def rewrite_group(self, rewrite: GroupRewrite) -> RewrittenGroup:
        return await asyncio.to_thread(self._cleaner.rewrite_group, rewrite)

    async def close(self) -> None:
        self._cleaner = ArchiveCleaner(PosixDisk(), self._stopping)


class SegmentReplacer:
    """Carries out replacements, within a `session`. Methods raise TierdError and OSError.

    *on_unreadable* receives the key of a source's object that is missing or corrupt.
    """

    def __init__(
        self,
        context: TiererContext,
        publisher: MetadataPublisher,
        runner: UploadRunner,
        on_unreadable: Callable[[PartitionId, str], object],
    ) -> None:
        self.host: CleanerHost = ThreadCleanerHost(lambda: context.stopping)
        self._context = context
        self._publisher = publisher
        self._runner = runner
        self._on_unreadable = on_unreadable
        self._scratch = context.options.state_dir / REWRITES
        self._kept: _KeptSources | None = None
        self._space = SizeGate(lambda: _SCRATCH_BYTES - (self._kept.size_bytes if self._kept else 0), always=1)
        self._entering = asyncio.Lock()
        self._cleaning_up = asyncio.Lock()
        self._sessions = 0
        self._idle = asyncio.Event()
        self._idle.set()
        self._running: dict[PartitionId, asyncio.Event] = {}
        """Each event is set when the partition's rewrite has ended."""
        self._cancelled: set[PartitionId] = set()

    @asynccontextmanager
    async def session(self, *, is_shared: bool = False) -> AsyncIterator[None]:
        """Exclude other sessions, unless they are all shared. The last to end leaves no record on disk or in memory."""
        async with AsyncExitStack() as exclusion:
            await exclusion.enter_async_context(self._entering)
            if not is_shared:
                await self._idle.wait()
            async with self._cleaning_up:
                self._sessions += 1
                self._idle.clear()
            try:
                if is_shared:
                    await exclusion.aclose()
                yield
            finally:
                await self._end_session()

    async def _end_session(self) -> None:
        self._sessions -= 1
        if not self._sessions:
            async with self._cleaning_up:
                self._idle.set()
                self.remove_scratch_files()
                await self.host.close()

    @asynccontextmanager
    async def working_on(self, part: PartitionId) -> AsyncIterator[None]:
        """Within a session, make a rewrite of *part* visible to `is_running` and `cancel`."""
        self._require_running(part)
        self._running[part] = asyncio.Event()
        try:
            yield
        finally:
            self._cancelled.discard(part)
            self._running.pop(part).set()

    def is_running(self, part: PartitionId) -> bool:
        """If so, the partition must not be loaded again: the rewrite would continue with the earlier rows."""
        return part in self._running

    async def cancel(self, part: PartitionId) -> None:
        """End the partition's rewrite, and wait until it has no request in flight and no scratch file."""
        if (ended := self._running.get(part)) is not None:
            self._cancelled.add(part)
            await ended.wait()

    def remove_scratch_files(self) -> None:
        shutil.rmtree(self._scratch, ignore_errors=True)

    async def inspect(self, rows: Sequence[CatalogSegment]) -> list[SkippedRange]:
        """Return those of *rows* that are locked or in a cold storage class, ascending. It sends a HEAD for each."""
        context, skipped = self._context, list[SkippedRange]()

        def check(row: CatalogSegment) -> SkippedRange | None:
            info = context.bucket.store.head(row.remote.log_key)
            if info.storage_class in COLD:
                return SkippedRange.of(row, Obstacle.COLD, f"they are in the storage class {info.storage_class}")
            if info.has_legal_hold:
                return SkippedRange.of(row, Obstacle.LOCKED, "they are under a legal hold")
            if (until_ms := info.locked_until_ms) is not None and until_ms > context.now_ms():
                return SkippedRange.of(row, Obstacle.LOCKED, f"they are locked until {format_utc(until_ms)}", until_ms)
            return None

        async def collect(row: CatalogSegment) -> None:
            self._require_running(row.remote.part)
            with suppress(NotFound):  # the download records the loss, which a dry run must not do
                if (found := await context.blocking(partial(check, row), Priority.BACKGROUND)) is not None:
                    skipped.append(found)

        await context.bucket.transfers.for_each((row for row in rows if row.remote.size_bytes), collect)
        return sorted(skipped, key=lambda item: item.start)

    async def read[T](self, row: CatalogSegment, work: Callable[[], T]) -> T:
        """Run *work*, which reads the objects of *row*, at a low priority."""
        self._require_running(row.remote.part)
        try:
            return await self._context.blocking(work, Priority.BACKGROUND)
        except CorruptFile, NotFound:
            self._on_unreadable(row.remote.part, row.remote.log_key)
            raise

    async def rewrite_each(
        self,
        view: PartitionView,
        groups: Sequence[Group],
        clean: Callable[[int, Download], Awaitable[tuple[RewrittenGroup, Removal]]],
        totals: RewriteTotals,
        report: Callable[[int], None] = lambda size_bytes: None,
    ) -> None:
        """Replace each group whose batches or boundaries change, and write the head.

        *clean* is awaited for each group in turn, with its number. Meanwhile, others are downloaded and uploaded.
        *report* receives the size of each finished group.
        """
        cleaned: dict[int, tuple[RewrittenGroup, Removal]] = {}

        async def clean_in_turn(number: int, download: Download) -> bool:
            cleaned[number] = await clean(number, download)
            return True

        async def upload(number: int, download: Download) -> None:
            result, removal = cleaned.pop(number)
            if result.is_changed or len(download.rows) > 1:
                await self.replace(view, download, result, removal, totals)
            report(measure(download.rows))

        replaced_before = totals.segments_before
        await self.visit_each(groups, clean_in_turn, upload)
        if totals.segments_before > replaced_before:
            await self.publish_head(view.id)

    async def visit_each(
        self,
        groups: Sequence[Group],
        in_turn: Callable[[int, Download], Awaitable[bool]],
        afterwards: Callable[[int, Download], Awaitable[None]] | None = None,
    ) -> None:
        """Download the groups ahead, and await *in_turn* for each in order, until it returns False or a step fails."""
        loop = asyncio.get_running_loop()
        turns: list[asyncio.Future[bool]] = [loop.create_future() for _ in range(len(groups) + 1)]
        turns[0].set_result(True)
        has_ended = False

        async def visit(number: int) -> None:
            nonlocal has_ended
            try:
                async with self.download(groups[number]) as download:
                    if await turns[number] and await in_turn(number, download):
                        turns[number + 1].set_result(True)
                        if afterwards is not None:
                            await afterwards(number, download)
            finally:
                if not turns[number + 1].done():
                    turns[number + 1].set_result(False)
                    has_ended = True

        numbers = takewhile(lambda _: not has_ended, range(len(groups)))
        await self._context.bucket.transfers.for_each(numbers, visit, GROUPS_AT_ONCE)

    async def clean(
        self, view: PartitionView, download: Download, removal: Removal, *, follows_skipped: bool = False
    ) -> tuple[RewrittenGroup, Removal]:
        """Have the cleaner write the group's new segment."""
        snapshot = download.last_indexes.producer_snapshot
        producers = parse_snapshot(snapshot) if snapshot else []
        rewrite = GroupRewrite(
            group=download.describe(follows_skipped=follows_skipped),
            removal=removal,
            last_batches=tuple(LastBatch(item.producer_id, item.last_offset, item.epoch) for item in producers),
            index_interval_bytes=view.settings.index_interval_bytes,
        )
        return await self.host.rewrite_group(rewrite), removal

    @asynccontextmanager
    async def download(self, rows: Group) -> AsyncIterator[Download]:
        """Wait for scratch space, and download the sources for the duration of the block."""
        last = rows[-1]
        aborted: list[AbortedEntry] = []
        last_indexes: list[IndexFiles] = []

        async def fetch(row: CatalogSegment) -> None:
            files = await self.read(row, partial(self._download_or_take, row, directory))
            aborted.extend(parse_txn_index(files.transaction or b""))
            if row is last:
                last_indexes.append(files)

        largest_bytes = max(row.remote.size_bytes for row in rows)  # the cleaner deletes each source that it has copied
        async with self.reserve_directory(measure(rows) + largest_bytes) as directory:
            with_objects = (row for row in rows if row.remote.size_bytes)
            await self._context.bucket.transfers.for_each(with_objects, fetch, _DOWNLOADS_PER_GROUP)
            aborted.sort(key=lambda entry: entry.marker_offset)
            yield Download(rows, directory, last_indexes[0], tuple(aborted))

    @asynccontextmanager
    async def keeping(self, rows: Sequence[CatalogSegment]) -> AsyncIterator[None]:
        """Keep the first download of *rows* for the second, in up to half of the scratch space. Not reentrant."""
        totals = accumulate(row.remote.size_bytes for row in rows)
        kept = [row for row, total_bytes in zip(rows, totals, strict=True) if total_bytes <= _SCRATCH_BYTES // 2]
        directory = self._create_directory(0)
        self._kept = _KeptSources(directory, {row.remote.segment_id for row in kept}, measure(kept))
        try:
            yield
        finally:
            self._kept = None
            await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)

    @asynccontextmanager
    async def reserve_directory(self, size_bytes: int) -> AsyncIterator[Path]:
        """Wait for scratch space, and yield a directory that is removed afterwards."""
        async with self._space.admit(size_bytes):
            directory = self._create_directory(size_bytes)
            try:
                yield directory
            finally:
                await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)

    async def publish_head(self, part: PartitionId) -> None:
        if not await self._publisher.ensure_head_current(part):
            cause = self._publisher.last_error or self._context.claim_status.why_not_owned
            raise RemoteUnavailable(f"cannot write the head of {self._context.views.name_of(part)}: {cause}")

    def _create_directory(self, needed_bytes: int) -> Path:
        self._scratch.mkdir(mode=0o700, parents=True, exist_ok=True)
        if PosixDisk().free_bytes(self._scratch) < needed_bytes + self._context.options.disk_reserve_bytes:
            raise DiskFull(
                f"cannot rewrite a segment in {self._scratch}: {show_bytes(needed_bytes)} must be free in addition to "
                "tierd.disk.reserve.bytes; free space on this file system"
            )
        return Path(mkdtemp(dir=self._scratch))

    def _download_or_take(self, row: CatalogSegment, directory: Path) -> IndexFiles:
        """Blocking."""
        kept, segment_id, name = self._kept, row.remote.segment_id, log_file(row.remote.base)
        if kept is None or segment_id not in kept.ids:
            return self._download(row, directory)
        if segment_id in kept.indexes:
            os.rename(kept.directory / name, directory / name)
            return kept.indexes.pop(segment_id)
        files = self._download(row, directory)
        os.link(directory / name, kept.directory / name)
        kept.indexes[segment_id] = replace(files, offset=b"", timestamp=b"")  # the cleaner builds those again
        return files

    def _download(self, row: CatalogSegment, directory: Path) -> IndexFiles:
        """Write the segment's log to *directory*, and return its indexes. A rewrite must not hide damage. Blocking."""
        bucket, remote = self._context.bucket, row.remote
        objects = SegmentObjects(bucket, remote)

        def attempt() -> IndexFiles:
            expected = expected_segment(remote.stem, objects.manifest())
            with (
                open_whole_log(bucket, objects, None) as stream,
                (directory / log_file(remote.base)).open("wb") as file,
            ):

                def write_through() -> Iterator[bytes]:
                    for piece in stream.pieces():
                        file.write(piece)
                        yield piece

                files = objects.index_files()
                for finding in check_content(expected, write_through(), files):
                    if finding.verdict is Verdict.FAILURE:
                        raise CorruptFile(remote.log_key, 0, finding.reason)
            objects.check_crc(ObjectKind.LOG, stream.crc)
            return files

        return objects.retry(attempt)

    async def replace(
        self,
        view: PartitionView,
        download: Download,
        result: RewrittenGroup,
        removal: Removal,
        totals: RewriteTotals,
        *,
        replaced: Group = (),
    ) -> None:
        """Perform steps 3 to 6 for a cleaned *download*. It takes the place of its sources, or of *replaced*."""
        rows, first = download.rows, download.rows[0].remote
        indexes = await asyncio.to_thread(
            _collect_indexes, download, is_compacted=isinstance(removal, RemoveSuperseded)
        )
        segment = IndexedSegment(
            base=first.base,
            next_base=rows[-1].remote.next_base,
            size_bytes=result.size_bytes,
            largest_timestamp_ms=None,
            append_ms=max(row.remote.append_ms for row in rows),
            load_indexes=lambda: indexes,
        )
        counts = [row.records for row in rows if row.remote.size_bytes]
        records = None if None in counts else sum(filter(None, counts)) - result.removed_records
        was_thinned = any(is_thinned(row.remote.segment_id) for row in rows)
        source = replace(view, directory=download.directory)
        new = await self.upload(source, segment, records, is_thinned=was_thinned or result.is_changed)
        await self.commit(replaced or rows, [new])
        totals.segments_before += len(rows)
        totals.segments_after += 1
        totals.bytes_before += measure(rows)
        totals.bytes_after += result.size_bytes
        totals.removed_records += result.removed_records

    async def upload(
        self, source: PartitionView, segment: IndexedSegment, records: int | None, *, is_thinned: bool
    ) -> CatalogSegment:
        """Perform steps 3 to 5 for a *segment* in the directory of *source*, which should have so many *records*."""
        context, catalog, part = self._context, self._context.catalog, source.id
        if not catalog.read_rewrites(part).has_rewritten:
            await asyncio.to_thread(catalog.update_rewrites, part, partial(replace, has_rewritten=True))
        if (written := catalog.heads.find_written(part)) is None or not written.head.has_rewritten:
            await self.publish_head(part)  # from here on, release 0.4.0 refuses the partition
        epoch = context.ownership.leader_epoch(part)

        def run() -> CatalogSegment:
            nearby = catalog.segments_between(part, catalog.find_lowest_base(part, segment.base), segment.next_base)
            earlier = (row.remote.segment_id for row in nearby if row.remote.next_base > segment.base)
            uploader = SegmentUploader(
                replace(self._runner.resources(), correct_ms=lambda append_ms: append_ms),
                WriterIdentity(epoch=epoch, incarnation=context.ownership.incarnation),
                source,
                segment,
                stopping=partial(self._must_stop, part),
                require_owned=partial(context.ownership.require_can_commit, part, epoch),
                rewritten_id=create_rewritten_id(earlier, context.now_ms(), is_thinned=is_thinned),
            )
            uploader.stage()
            path = source.directory / log_file(segment.base)
            uploader.check_staged(partial(self._read_back, path, segment.load_indexes(), records))
            uploader.write_manifest()
            context.ownership.confirm_commit()
            return uploader.row

        with self._noticing_fences(part):
            return await context.blocking(run, Priority.BACKGROUND)

    def _read_back(
        self, path: Path, indexes: SegmentIndexes, records: int | None, row: CatalogSegment, manifest: bytes
    ) -> None:
        """Raise RewriteMismatch unless a reader gets the local file and *indexes* from the objects. Blocking."""
        bucket, remote = self._context.bucket, row.remote
        objects = SegmentObjects(bucket, remote, CachedSegment(manifest=parse_manifest(manifest, remote.manifest_key)))
        try:
            with open_whole_log(bucket, objects, None) as stream, path.open("rb", buffering=0) as file:
                has_indexes = objects.index_files() == indexes.files
                has_log = all(piece == os.read(file.fileno(), len(piece)) for piece in stream.pieces())
        except CorruptFile as error:
            raise RewriteMismatch(f"cannot read a rewritten segment back: {error}") from error
        if not (has_indexes and has_log and records in (None, row.records)):
            raise RewriteMismatch(f"{remote.log_key} differs from the segments that it should replace")

    async def commit(self, old: Sequence[CatalogSegment], new: Sequence[CatalogSegment]) -> None:
        """Perform step 6. Raise UploadCancelled if one of the *old* segments is no longer in use."""
        context, part = self._context, old[0].remote.part
        now_ms, delay_ms = context.now_ms(), context.find_replaced_delay_ms(part, old[0].remote.topic)
        swap = partial(context.catalog.commit_rewrite, old, new, due_ms=now_ms + delay_ms)
        if self._must_stop(part) or not await asyncio.to_thread(swap):
            if context.ownership.owns(part):  # otherwise the next owner decides, and may have no other copy
                await asyncio.to_thread(context.catalog.discard_rewrite, new, due_ms=now_ms)
            raise UploadCancelled(f"the segments of {context.views.name_of(part)} have changed during their rewrite")
        for row in old:
            context.drop_cached(row.remote.segment_id)
        context.losses.clear(part, old)
        context.notify_broker(part)
        fields = {"partition": context.views.name_of(part), "base": old[0].remote.base, "segments": len(old)}
        log.info("segments rewritten", extra={**fields, "bytes": measure(old), "left": measure(new)})

    def _must_stop(self, part: PartitionId) -> bool:
        context = self._context
        is_owned = context.held and context.ownership.owns(part) and part in context.views
        return context.stopping or not is_owned or part in self._cancelled

    def _require_running(self, part: PartitionId) -> None:
        if self._must_stop(part):
            raise UploadCancelled(f"the rewrite of {self._context.views.name_of(part)} was cancelled")

    @contextmanager
    def _noticing_fences(self, part: PartitionId) -> Iterator[None]:
        try:
            yield
        except ClaimLost as lost:
            self._context.ownership.mark_fenced(part, str(lost))
            raise


def _collect_indexes(download: Download, *, is_compacted: bool) -> SegmentIndexes:
    """Return the new segment's indexes. Only compaction changes which transactions are listed. Blocking."""

    def read(suffix: Suffix) -> bytes:
        path = download.directory / segment_file(download.rows[0].remote.base, suffix)
        return path.read_bytes() if path_exists(path) else b""

    files = replace(
        download.last_indexes,
        offset=read(Suffix.INDEX),
        timestamp=read(Suffix.TIME_INDEX),
        transaction=(read(Suffix.TXN_INDEX) if is_compacted else encode_txn_index(download.aborted)) or None,
    )
    epochs: list[EpochStart] = []
    for entry in (entry for row in download.rows for entry in row.remote.epochs):
        if not epochs or entry.epoch != epochs[-1].epoch:
            epochs.append(entry)
    return SegmentIndexes(files, tuple(epochs))
