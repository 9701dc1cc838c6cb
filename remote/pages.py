"""The entries of a head, and the pages into which older ones are folded: a head stays small however long its log is.

A page is written once, before the head that names it (LAYOUT.md, "Pages"). Pure.
"""

import hashlib
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate

import zstandard

from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.remote.documents import Document, Id
from tierd.remote.manifest import EpochStart

A_PAGE = 1_000
"""Entries at most; a head has fewer than that of its own."""
_MAX_BYTES = 64 * 1024 * 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class HeadEntry:
    """A committed segment over offsets [base, next_base), with what a reader needs to do without its manifest."""

    base: int
    next_base: int
    segment_id: Id
    size_bytes: int
    """Of the segment; 0: the range is empty and no object exists."""
    index_sizes: tuple[int, ...]
    """Stored sizes of the parts of `.indexes` in their order, four or five; empty for an empty range."""
    largest_timestamp_ms: int | None = None
    largest_timestamp_offset: int | None = None
    append_ms: int | None = None
    records: int | None = None
    log_crc: int | None = None
    indexes_crc: int | None = None
    epochs: tuple[EpochStart, ...] = ()
    stored_bytes: int | None = None
    """Of the `.log` object when it is compressed or encrypted: then the manifest is needed to read it."""
    key_id: str | None = None
    """The key under which its objects are encrypted."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Page:
    """What a head says of the entries over offsets [start, stop)."""

    start: int
    stop: int
    entries: int
    page_id: Id
    sha256: str
    """Of the page's JSON."""


@dataclass(frozen=True, slots=True)
class _Content:
    entries: tuple[HeadEntry, ...]


_CONTENT = Document(_Content)


def fold(
    entries: Sequence[HeadEntry], old: Sequence[Page], new_id: Callable[[], Uuid]
) -> Iterator[tuple[Page, bytes | None]]:
    """The pages of all but the newest *entries*, each with its object; None for one of *old* that is still right.

    Pages end where the old ones did, so that retention or a new key changes none but those that it touches.
    """
    known, at = {page.sha256: page for page in old}, 0
    ends = [_index(entries, page.stop) for page in old]
    newest = len(entries) - max(ends, default=0)
    for end in (*ends, len(entries) - newest % A_PAGE):
        while at < end:
            some = tuple(entries[at : min(end, at + A_PAGE)])
            at += len(some)
            plain = _CONTENT.encode(_Content(some))
            digest = hashlib.sha256(plain).hexdigest()
            if digest in known:
                yield known[digest], None
            else:
                page = Page(
                    start=some[0].base, stop=some[-1].next_base, entries=len(some), page_id=new_id(), sha256=digest
                )
                yield page, zstandard.compress(plain)


def parse_page(raw: bytes, page: Page, where: str) -> tuple[HeadEntry, ...]:
    """Raises CorruptFile, NewerFormat."""
    try:
        with zstandard.ZstdDecompressor().stream_reader(raw) as reader:
            plain = reader.read(_MAX_BYTES)
    except zstandard.ZstdError as error:
        raise CorruptFile(where, 0, f"no zstd frame: {error}") from error
    if hashlib.sha256(plain).hexdigest() != page.sha256:
        raise CorruptFile(where, 0, "it is not the page that its head names")
    return _CONTENT.parse(plain, where).entries


def by_page(entries: tuple[HeadEntry, ...], pages: Sequence[Page]) -> dict[Page, tuple[HeadEntry, ...]]:
    """*entries*: all of a head that has these *pages*."""
    ends = accumulate(page.entries for page in pages)
    return {page: entries[end - page.entries : end] for page, end in zip(pages, ends, strict=True)}


def _index(entries: Sequence[HeadEntry], offset: int) -> int:
    return bisect_left(entries, offset, key=lambda entry: entry.base)
