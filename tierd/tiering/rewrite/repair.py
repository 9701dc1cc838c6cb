"""Repairs a lost segment whose boundaries or records differ from the local files, by rewriting it from another copy.

That is the segments which it has replaced, while they await their deletion, or else the local log. Either may have
superseded records, so compaction repeats its work from there. Event loop thread only.
"""

import asyncio
import logging
import shutil
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.base.offset_ranges import covers, intersect
from tierd.reader.catalog.overlap_resolution import OverlapCriteria, select_segments
from tierd.reader.catalog.schema import CatalogSegment, CopyState
from tierd.remote.errors import KeyMissing, NotFound
from tierd.remote.format.rewrites import is_thinned, read_generation
from tierd.remote.format.segment.manifest import IndexFiles
from tierd.storage.format.file_names import log_file
from tierd.storage.format.indexes import AbortedEntry
from tierd.storage.format.metadata_files import EpochEntry, encode_epochs
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.rewrite.plan import Group, measure
from tierd.tiering.rewrite.replacement import Download, RewriteTotals, SegmentReplacer
from tierd.tiering.startup.log_divergence import local_epochs
from tierd.tiering.upload.segment_slicer import SegmentSlicer

log = logging.getLogger(__name__)


async def repair_segment(
    context: TiererContext, replacer: SegmentReplacer, view: PartitionView, lost: CatalogSegment
) -> None:
    """Replace *lost* if a complete copy exists. Call it in a session. Raises TierdError and OSError."""
    copies: list[AbstractAsyncContextManager[Download]] = []
    if replaced := _find_replaced(context, lost):
        copies.append(replacer.download(replaced))
    if local := _find_local(view, lost):
        copies.append(_copy_local(replacer, view, local, lost))
    erased = await context.blocking(partial(context.find_erased_keys, view.id, lost.remote.base)) if copies else None
    for copy in copies:
        try:
            async with copy as download:
                result, _ = await replacer.clean(view, download, erased)
                is_different = result.size_bytes != lost.remote.size_bytes
                if is_different and not _is_compacted(view, lost):
                    continue
                result = replace(result, is_changed=is_different or is_thinned(lost.remote.segment_id))
                await asyncio.to_thread(
                    context.catalog.update_rewrites, view.id, lambda state: state.repeat_from(lost.remote.base)
                )
                await replacer.replace(view, download, result, None, RewriteTotals(), replaced=[lost])
        except (CorruptFile, KeyMissing, NotFound, FileNotFoundError) as error:
            log.warning("cannot repair a segment from this copy: %s", error, extra={"partition": str(view.name)})
        else:
            await replacer.publish_head(view.id)
            return


def _is_compacted(view: PartitionView, lost: CatalogSegment) -> bool:
    return is_thinned(lost.remote.segment_id) or lost.remote.base < max(view.cleaned_to or 0, view.erased_keys_to)


def _find_replaced(context: TiererContext, lost: CatalogSegment) -> Group:
    """Return the newest earlier generation of the lost segment, if all of it is left."""
    remote = lost.remote
    earlier = [
        row
        for row in context.catalog.segments_between(remote.part, remote.base, remote.next_base)
        if row.state is CopyState.DELETE_STARTED and row.is_superseded and row.remote.next_base <= remote.next_base
        if read_generation(row.remote.segment_id) < read_generation(remote.segment_id)
    ]
    rows = select_segments(earlier, OverlapCriteria()).authoritative
    has_all_offsets = covers(((row.remote.base, row.remote.next_base) for row in rows), remote.base, remote.next_base)
    has_all_bytes = not is_thinned(remote.segment_id) and measure(rows) == remote.size_bytes  # the rest were empty
    has_ends = bool(rows) and (rows[0].remote.base, rows[-1].remote.next_base) == (remote.base, remote.next_base)
    return rows if has_ends and (has_all_offsets or has_all_bytes) else ()


def _find_local(view: PartitionView, lost: CatalogSegment) -> Sequence[SegmentView]:
    """Return the local segments that have all offsets of the lost one."""
    start, stop = lost.remote.base, lost.remote.next_base
    local = [segment for segment in view.closed if segment.base < stop and start < segment.next_base]
    has_all = covers(((segment.base, segment.next_base) for segment in local), start, stop)
    is_intact = not intersect(sorted((*view.lost, *view.unresolved)), start, stop)
    return local if has_all and is_intact and not view.is_external and not view.cleaning else ()


@asynccontextmanager
async def _copy_local(
    replacer: SegmentReplacer, view: PartitionView, local: Sequence[SegmentView], lost: CatalogSegment
) -> AsyncIterator[Download]:
    async with replacer.reserve_directory(2 * sum(segment.size_bytes for segment in local)) as directory:
        yield await asyncio.to_thread(_join_local, view, local, lost, directory)


def _join_local(view: PartitionView, local: Sequence[SegmentView], lost: CatalogSegment, directory: Path) -> Download:
    """Copy the batches at the lost offsets into one file. Blocking."""
    remote, snapshot = lost.remote, b""
    aborted: list[AbortedEntry] = []
    with (directory / log_file(remote.base)).open("wb") as target:
        for segment in local:
            span = max(segment.base, remote.base), min(segment.next_base, remote.next_base)
            piece = SegmentSlicer(view.directory, segment).slice(*span)
            with (view.directory / log_file(segment.base)).open("rb") as source:
                end = target.tell() + piece.size_bytes
                source.seek(piece.position)
                shutil.copyfileobj(source, target)
            target.seek(target.truncate(end))
            aborted += piece.aborted
            snapshot = piece.snapshot
        size_bytes = target.tell()
    if not size_bytes:
        raise CorruptFile(
            str(view.directory), 0, f"no batch from offset {remote.base} to {remote.next_base - 1} is left"
        )
    epochs = [EpochEntry(entry.epoch, entry.start) for entry in local_epochs(view) if entry.start < remote.next_base]
    indexes = IndexFiles(
        offset=b"", timestamp=b"", producer_snapshot=snapshot, leader_epoch=encode_epochs(epochs), transaction=None
    )
    row = replace(lost, remote=replace(remote, size_bytes=size_bytes), records=None)
    return Download([row], directory, indexes, tuple(aborted))
