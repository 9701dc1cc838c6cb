"""Keeps a partition's metadata object (its head) during scans: offset ranges in memory, and segments on disk."""

import errno
import os
import tempfile
import threading
import weakref
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, fields, replace
from functools import lru_cache, partial
from itertools import islice
from pathlib import Path
from typing import Any

import zstandard
from pydantic import TypeAdapter

from tierd.base.errors import CorruptFile
from tierd.base.offset_ranges import Span, merge_spans
from tierd.reader.catalog.partition_loader import rebuild_page
from tierd.remote.crc import crc32c
from tierd.remote.format.head_pages import HeadEntry, Page, PageTotals, parse_page
from tierd.remote.format.heads import Head, HeadFields, download_page, load_head_as, page_key
from tierd.remote.store import ObjectStore
from tierd.remote.stores.factory import Bucket

# --- Keeps rarely needed data on disk instead of in memory, for as long as an object refers to it. Blocking.
_MIN_SLOT_BYTES = 256


class InMemory:
    """Compressed data for which there is no file, or no space in it."""

    __slots__ = ("_packed",)

    def __init__(self, packed: bytes) -> None:
        self._packed = packed

    def read(self) -> bytes:
        return zstandard.decompress(self._packed)


class OnDisk:
    """Compressed data in a slot of a spill file. The slot is freed when this object is collected."""

    __slots__ = ("_crc", "_file", "_position", "_size_bytes")

    def __init__(self, file: SpillFile, position: int, packed: bytes) -> None:
        self._file, self._position, self._size_bytes, self._crc = file, position, len(packed), crc32c(packed)

    def read(self) -> bytes:
        """Raises OSError."""
        packed = self._file.read_slot(self._position, self._size_bytes)
        if crc32c(packed) != self._crc:
            raise OSError(errno.EIO, "a temporary file is corrupt; check the disk", str(self._file.directory))
        return zstandard.decompress(packed)

    def __del__(self) -> None:
        self._file.free_slot(self._position, self._size_bytes)


Spilled = InMemory | OnDisk


class SpillFile:
    """An unnamed file in *directory*, which is created on first use and disappears with the process. Thread-safe.

    Slot sizes are powers of two, and freed slots are reused. Nothing needs to be durable.
    """

    def __init__(self, directory: Path | None) -> None:
        self.directory = directory
        self.size_bytes = 0
        self._descriptor = -1
        self._lock = threading.Lock()
        self._free: dict[int, deque[int]] = defaultdict(deque)
        """The positions of the free slots, by size."""

    def put(self, data: bytes) -> Spilled:
        """Store *data*. It stays in memory if there is no directory or the write fails, as on a full disk."""
        if self.directory is not None:
            with suppress(OSError):
                return self.write(data)
        return InMemory(zstandard.compress(data, 1))

    def write(self, data: bytes) -> OnDisk:
        """Store *data* in the file. Raises OSError."""
        packed = zstandard.compress(data, 1)
        position = self._allocate(_slot_bytes(len(packed)))
        stored = OnDisk(self, position, packed)
        if os.pwrite(self._descriptor, packed, position) < len(packed):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return stored

    def read_slot(self, position: int, size_bytes: int) -> bytes:
        return os.pread(self._descriptor, size_bytes, position)

    def free_slot(self, position: int, size_bytes: int) -> None:
        """Make a slot available for reuse.

        This takes no lock, because the garbage collector may call it while the same thread allocates.
        """
        self._free[_slot_bytes(size_bytes)].append(position)

    def _allocate(self, slot_bytes: int) -> int:
        with self._lock:
            if self._descriptor < 0:
                with tempfile.TemporaryFile(dir=self.directory) as file:
                    self._descriptor = os.dup(file.fileno())
                weakref.finalize(self, os.close, self._descriptor).atexit = False
            if free := self._free[slot_bytes]:
                return free.pop()
            self.size_bytes += slot_bytes
            return self.size_bytes - slot_bytes


def _slot_bytes(size_bytes: int) -> int:
    return max(_MIN_SLOT_BYTES, 1 << (size_bytes - 1).bit_length())


# --- The summary and its blocks of entries.
_ENTRY = TypeAdapter(HeadEntry)
_PARSING = threading.Lock()
"""Many heads are read at once, and a parsed page takes 2 MB. Parsing holds the GIL, so taking turns costs no time."""


def parse_entry(line: bytes) -> HeadEntry:
    return _ENTRY.validate_json(line)


def _spill_entries(entries: Sequence[HeadEntry], spill: SpillFile) -> tuple[int, Spilled]:
    raw = b"\n".join(map(_ENTRY.serializer.to_json, entries))
    return hash(raw), spill.put(raw)


@dataclass(slots=True)
class DeferredPage:
    """A page that is kept as the bucket stores it, and is downloaded on first use. Raises CorruptFile."""

    store: ObjectStore
    key: str
    page: Page
    spill: SpillFile
    stored: Spilled | None = None

    def download(self) -> None:
        self.stored = self.spill.put(download_page(self.store, self.key))

    def read_entries(self) -> Sequence[HeadEntry]:
        raw = download_page(self.store, self.key) if self.stored is None else self.stored.read()
        entries = _parse_page(raw, self.page, self.page.totals, self.key)
        self.stored = self.stored or self.spill.put(raw)
        return entries


@dataclass(frozen=True, slots=True)
class EntryBlock:
    """The entries of one page, or those in the head object itself if *page* is None."""

    page: Page | None
    count: int
    spans: tuple[Span, ...]
    totals: PageTotals
    content_hash: int
    stored: Spilled | DeferredPage = field(compare=False)

    @classmethod
    def of(cls, page: Page | None, entries: Sequence[HeadEntry], spill: SpillFile) -> EntryBlock:
        spans = merge_spans((entry.base, entry.next_base) for entry in entries)
        return cls(page, len(entries), tuple(spans), PageTotals.of(entries), *_spill_entries(entries, spill))

    def overlaps(self, start: int, stop: int) -> bool:
        return bool(self.spans) and start < self.spans[-1][1] and self.spans[0][0] < stop

    def read_entries(self) -> Sequence[HeadEntry]:
        stored = self.stored
        return stored.read_entries() if isinstance(stored, DeferredPage) else _parse_block(stored.read())

    def read_lines(self) -> list[bytes]:
        """Return the entries as input for `parse_entry`. Equal entries have equal lines. Blocking. Raises OSError."""
        if isinstance(self.stored, DeferredPage):
            return [*map(_ENTRY.serializer.to_json, self.read_entries())]
        return self.stored.read().splitlines()


@lru_cache(maxsize=4)
def _parse_block(raw: bytes) -> Sequence[HeadEntry]:
    """The steps of a read use the same few pages in turn."""
    return tuple(map(parse_entry, raw.splitlines()))


@lru_cache(maxsize=4)
def _parse_page(raw: bytes, page: Page, totals: PageTotals | None, key: str) -> Sequence[HeadEntry]:
    """Like `_parse_block`. The *totals* are checked too, although pages are equal without them."""
    return parse_page(raw, replace(page, totals=totals), key)


@dataclass(frozen=True, slots=True, kw_only=True)
class HeadSummary(HeadFields):
    """A head whose size in memory depends on its pages and gaps, but not on its entries. Thread-safe.

    If it was loaded lazily, reading entries may download a page, and raise CorruptFile or RemoteUnavailable.
    """

    blocks: tuple[EntryBlock, ...]
    spans: tuple[Span, ...]
    """The merged offset ranges of the entries, ascending."""
    last_entry: HeadEntry | None

    @property
    def entry_count(self) -> int:
        return sum(block.count for block in self.blocks)

    def read_newest_first(self) -> Iterator[HeadEntry]:
        """Yield the entries in descending order. All but the first need a disk read, which may raise OSError."""
        if self.last_entry is not None:
            yield self.last_entry
            lines = (line for block in reversed(self.blocks) for line in reversed(block.read_lines()))
            yield from map(parse_entry, islice(lines, 1, None))

    def read_between(self, start: int, stop: int) -> Iterator[HeadEntry]:
        """Yield the entries that have offsets in [start, stop), ascending."""
        entries = (entry for block in self.blocks if block.overlaps(start, stop) for entry in block.read_entries())
        return (entry for entry in entries if start < entry.next_base and entry.base < stop)

    def read_backwards(self, stop: int) -> Iterator[HeadEntry]:
        """Yield the entries that start below *stop*, descending."""
        blocks = (block for block in reversed(self.blocks) if block.overlaps(0, stop))
        return (entry for block in blocks for entry in reversed(block.read_entries()) if entry.base < stop)

    def list_undownloaded(self, start: int) -> list[DeferredPage]:
        """Return the pages that a read of the entries from the last one below offset *start* on would download."""
        first = max((index for index, block in enumerate(self.blocks) if block.overlaps(0, start)), default=0)
        pages = (block.stored for block in self.blocks[first:])
        return [page for page in pages if isinstance(page, DeferredPage) and page.stored is None]

    def read_head(self) -> Head:
        """Return the complete head. Blocking. Raises OSError."""
        return self.with_entries(tuple(entry for block in self.blocks for entry in block.read_entries()))

    def with_entries(self, entries: tuple[HeadEntry, ...]) -> Head:
        return Head(**_field_values(self), entries=entries)


def load_summary(
    bucket: Bucket,
    key: str,
    spill: SpillFile,
    before: HeadSummary | None,
    *,
    is_lazy: bool = False,
) -> HeadSummary | None:
    """Read a head like `load_head`, one page at a time. The pages of its earlier version *before* are not read.

    With *is_lazy*, a page is read only if its reference lacks totals or shows a gap.
    """
    known = {block.page: block for block in before.blocks} if before else {}

    def load_page(head: Head, page: Page) -> EntryBlock:
        if page in known:
            return known[page]
        key = page_key(bucket.keys, head, page)
        has_last_entry = not head.entries and page is head.pages[-1]  # it is read at once, and may need a rebuild
        if not is_lazy or has_last_entry or page.totals is None or page.totals.offsets != page.stop - page.start:
            raw = download_page(bucket.store, key)
            with _PARSING:
                entries = parse_page(raw, page, key)
            return EntryBlock.of(page, entries, spill)
        deferred = DeferredPage(bucket.store, key, page, spill)
        return EntryBlock(page, page.entries, (page.span,), page.totals, 0, deferred)

    def load_or_rebuild(head: Head, page: Page) -> EntryBlock:
        try:
            return load_page(head, page)
        except CorruptFile as error:
            entries = rebuild_page(bucket, head, page, error)
        # Offsets without a manifest count as listed, so that they are missing objects and not a gap of the head.
        return replace(EntryBlock.of(page, entries, spill), spans=((page.start, page.stop),))

    summarize = partial(_summarize, load_or_rebuild, spill)
    return load_head_as(bucket.store, key, summarize)[0]


def _summarize(load_page: Callable[[Head, Page], EntryBlock], spill: SpillFile, stored: Head) -> HeadSummary:
    """Summarize a head with its pages. *stored* has only the entries that follow its pages."""
    blocks = [load_page(stored, page) for page in stored.pages]
    if stored.entries:
        blocks.append(EntryBlock.of(None, stored.entries, spill))
        last_entry: HeadEntry | None = stored.entries[-1]
    else:
        last_entry = next((parse_entry(block.read_lines()[-1]) for block in reversed(blocks) if block.count), None)
    pages = tuple(block.page for block in blocks if block.page is not None)  # not a second copy of the known ones
    return HeadSummary(
        **_field_values(replace(stored, pages=pages)),
        blocks=tuple(blocks),
        spans=tuple(merge_spans(span for block in blocks for span in block.spans)),
        last_entry=last_entry,
    )


def _field_values(head: HeadFields) -> dict[str, Any]:
    return {item.name: getattr(head, item.name) for item in fields(HeadFields)}
