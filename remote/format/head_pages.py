"""The segment entries of a head (a partition's metadata object), and the pages that hold the older entries. Pages are
separate objects, so that a head stays small for a log of any length.

A page is immutable, and is written before the head that refers to it (LAYOUT.md, "Head pages"). This module does no
I/O.
"""

import hashlib
import struct
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate
from typing import Protocol, Self

import zstandard

from tierd.base.bounded_input import check_json_limits
from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.remote.format.documents import DocumentCodec, Id, check_decompressed_size
from tierd.remote.format.views import EpochStart
from tierd.remote.object_keys import MAX_DOCUMENT_BYTES

# --- A short hash that identifies a segment in the key index, and whose sum identifies the segments of a head page.
TAG_BYTES = 6
TAG_MODULUS = 1 << 8 * TAG_BYTES


class SegmentIdentity(Protocol):
    @property
    def segment_id(self) -> Uuid: ...
    @property
    def base(self) -> int: ...
    @property
    def next_base(self) -> int: ...
    @property
    def size_bytes(self) -> int: ...


def segment_tag(segment: SegmentIdentity) -> int:
    identity = segment.segment_id.raw + struct.pack("<qqq", segment.base, segment.next_base, segment.size_bytes)
    return int.from_bytes(hashlib.blake2b(identity, digest_size=TAG_BYTES).digest(), "little")


# --- What a head records about each of its pages, so that a reader can skip the page (LAYOUT.md, "Head pages"). No I/O.
class SegmentFields(SegmentIdentity, Protocol):
    """The fields that a head entry and a catalog's segment share."""

    @property
    def smallest_timestamp_ms(self) -> int | None: ...
    @property
    def largest_timestamp_ms(self) -> int | None: ...
    @property
    def append_ms(self) -> int | None: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class PageTotals:
    """The totals and time bounds of some entries. Readers check them against the page, so their meaning is fixed."""

    offsets: int
    """The number of offsets in the entries. It is less than the page's range if that has a gap."""
    segments: int
    """The number of entries that have objects."""
    size_bytes: int
    bounded_segments: int
    """The number of segments whose smallest timestamp is known."""
    smallest_timestamp_ms: int | None
    """Of the timestamps that the segments record. None, like `largest_timestamp_ms`, if there is none."""
    largest_timestamp_ms: int | None
    append_ms: int | None
    """The latest append time, or None if a segment has none."""
    segments_tag: int
    """The sum of the segments' tags, by which the key index recognizes them."""

    @classmethod
    def of(cls, entries: Sequence[SegmentFields], *, with_tag: bool = True) -> Self:
        """Without *with_tag*, this is much faster, but `segments_tag` is 0, so do not store or compare the result."""
        segments = [entry for entry in entries if entry.size_bytes]
        smallest = [at for entry in segments if (at := entry.smallest_timestamp_ms) is not None and at >= 0]
        largest = [at for entry in segments if (at := entry.largest_timestamp_ms) is not None and at >= 0]
        is_dated = all(entry.append_ms is not None for entry in segments)
        return cls(
            offsets=sum(entry.next_base - entry.base for entry in entries),
            segments=len(segments),
            size_bytes=sum(entry.size_bytes for entry in segments),
            bounded_segments=len(smallest),
            smallest_timestamp_ms=min(smallest + largest, default=None),
            largest_timestamp_ms=max(smallest + largest, default=None),
            append_ms=max((entry.append_ms or 0 for entry in entries), default=0) if is_dated else None,
            segments_tag=sum(map(segment_tag, segments)) % TAG_MODULUS if with_tag else 0,
        )


# --- The entries, and their division into pages.
MAX_PAGE_ENTRIES = 1_000
MAX_HEAD_ENTRIES = 64
"""A head object is written with fewer entries than this. Those of release 0.2.0 have up to 999."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HeadEntry:
    """A committed segment with offsets [base, next_base), and the fields needed to read it without its manifest."""

    base: int
    next_base: int
    segment_id: Id
    size_bytes: int
    """The size of the segment. 0 means that the range has no records and no objects."""
    index_sizes: tuple[int, ...]
    """The stored sizes of the four or five files in `.indexes`, in order. Empty for a range without records."""
    largest_timestamp_ms: int | None = None
    largest_timestamp_offset: int | None = None
    append_ms: int | None = None
    records: int | None = None
    log_crc: int | None = None
    indexes_crc: int | None = None
    epochs: tuple[EpochStart, ...] = ()
    stored_bytes: int | None = None
    """The size of the `.log` object if it is compressed or encrypted. Reading it then requires the manifest."""
    key_id: str | None = None
    """The id of the key that encrypts the segment."""
    smallest_timestamp_ms: int | None = None
    """The smallest timestamp of a data record, or -1 if some timestamps are missing (LAYOUT.md, "Time bounds")."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Page:
    """A head's reference to the page with the entries for offsets [start, stop)."""

    start: int
    stop: int
    entries: int
    page_id: Id
    sha256: str
    """The digest of the page's uncompressed JSON."""
    totals: PageTotals | None = field(default=None, compare=False)
    """None if an earlier release wrote the head. It is the same page with or without them."""
    listed_epoch: int | None = field(default=None, compare=False)
    """Set if the head's writer has not listed these offsets yet: the epoch of the last writer that has."""

    @property
    def span(self) -> tuple[int, int]:
        return self.start, self.stop


@dataclass(frozen=True, slots=True)
class _Content:
    entries: tuple[HeadEntry, ...]


_CONTENT = DocumentCodec(_Content)
_UNKNOWN_SMALLEST = b',"smallest_timestamp_ms":null'
"""Omitted from pages, so that those of releases without the field keep their digests and are not rewritten."""


def paginate(
    entries: Sequence[HeadEntry], old: Sequence[Page], new_id: Callable[[], Uuid]
) -> Iterator[tuple[Page, bytes | None]]:
    """Yield the pages for all but the newest *entries*, each with its bytes, or with None if it is unchanged in *old*.

    Old page boundaries are kept, so that retention or key rotation rewrites only the pages that it affects.
    """
    old_by_digest, position = {page.sha256: page for page in old}, 0
    for end in _choose_page_ends(entries, old):
        while position < end:
            page_entries = tuple(entries[position : min(end, position + MAX_PAGE_ENTRIES)])
            position += len(page_entries)
            plain = _CONTENT.encode(_Content(page_entries)).replace(_UNKNOWN_SMALLEST, b"")
            digest = hashlib.sha256(plain).hexdigest()
            if digest in old_by_digest:
                yield replace(old_by_digest[digest], totals=PageTotals.of(page_entries)), None
            else:
                check_json_limits(plain, "cannot write a head page", MAX_DOCUMENT_BYTES)
                page = Page(
                    start=page_entries[0].base,
                    stop=page_entries[-1].next_base,
                    entries=len(page_entries),
                    page_id=new_id(),
                    sha256=digest,
                    totals=PageTotals.of(page_entries),
                )
                yield page, zstandard.compress(plain)


def find_extended_page(entries: Sequence[HeadEntry], old: Sequence[Page]) -> Page | None:
    """Return the page of *old* that `paginate` extends: the last one, if it has space and the head object has none."""
    if not old or old[-1].entries >= MAX_PAGE_ENTRIES:
        return None
    return old[-1] if len(entries) - _index(entries, old[-1].stop) >= MAX_HEAD_ENTRIES else None


def _choose_page_ends(entries: Sequence[HeadEntry], old: Sequence[Page]) -> list[int]:
    """Return the indexes of *entries* at which a page must end. The entries after the last stay in the head object."""
    extended = find_extended_page(entries, old)
    ends = [_index(entries, page.stop) for page in old if page is not extended]
    unpaged = (len(entries) - max(ends, default=0)) % MAX_PAGE_ENTRIES
    if unpaged >= MAX_HEAD_ENTRIES:
        unpaged = MAX_HEAD_ENTRIES // 16  # a scan of the partition's last segments then needs no page
    ends.append(len(entries) - unpaged)
    is_expiring = bool(entries) and any(page.start < entries[0].base < page.stop for page in old)
    if is_expiring and next(filter(None, ends), 0) > 2 * MAX_HEAD_ENTRIES:
        ends.insert(0, MAX_HEAD_ENTRIES)  # the next expiries rewrite only this short page
    return ends


def parse_page(raw: bytes, page: Page, where: str) -> tuple[HeadEntry, ...]:
    """Return the segment entries in a head page, after checking its SHA-256. Raise CorruptFile or NewerFormat."""
    try:
        check_decompressed_size(raw, where, MAX_DOCUMENT_BYTES)
        with zstandard.ZstdDecompressor().stream_reader(raw) as reader:
            plain = reader.readall()
    except zstandard.ZstdError as error:
        raise CorruptFile(where, 0, f"invalid zstd frame: {error}") from error
    if hashlib.sha256(plain).hexdigest() != page.sha256:
        raise CorruptFile(where, 0, "the page's SHA-256 differs from the one in the partition's metadata object")
    entries = _CONTENT.parse(plain, where).entries
    if page.totals not in (None, PageTotals.of(entries)):
        raise CorruptFile(where, 0, "the page's totals differ from those in the partition's metadata object")
    return entries


def group_by_page(entries: tuple[HeadEntry, ...], pages: Sequence[Page]) -> dict[Page, tuple[HeadEntry, ...]]:
    """Map each of a head's *pages* to its slice of *entries*, the head's complete list."""
    ends = accumulate(page.entries for page in pages)
    return {page: entries[end - page.entries : end] for page, end in zip(pages, ends, strict=True)}


def _index(entries: Sequence[HeadEntry], offset: int) -> int:
    return bisect_left(entries, offset, key=lambda entry: entry.base)
