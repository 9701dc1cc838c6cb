"""Finds the unchanged pages of a partition's segment list in the bucket, so that a write need not rebuild them.

The partition's metadata object, its head, keeps older entries in separate objects called pages. Blocking.
"""

import hashlib
from collections.abc import Iterable, Mapping, Sequence

from tierd.archive.catalog.catalog import Catalog
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span
from tierd.remote.metadata.head_pages import HeadEntry, Page, group_by_page

PageDigests = Mapping[Page, bytes]
"""A digest of the segment ids and key ids in each page. The other fields of an entry follow from its segment id."""


def digest_pages(entries: tuple[HeadEntry, ...], pages: Sequence[Page]) -> PageDigests:
    """Return the digest of each page's entries. *entries* must begin with those of *pages*."""
    return {page: _digest(found) for page, found in group_by_page(entries, pages).items()}


def find_unchanged_pages(
    catalog: Catalog, part: PartitionId, pages: Sequence[Page], digests: PageDigests
) -> dict[Page, Span]:
    """Return the unchanged pages, each with the range of base offsets that it stands for."""
    unchanged: dict[Page, Span] = {}
    start = 0  # a segment that fills a gap between two pages belongs to the later one
    for page in pages:
        if page in digests and catalog.digest_segments(part, start, page.stop) == digests[page]:
            unchanged[page] = (start, page.stop)
        start = page.stop
    return unchanged


def _digest(entries: Iterable[HeadEntry]) -> bytes:
    """Return what `Catalog.digest_segments` does for the same segments."""
    identities = ",".join(entry.segment_id.raw.hex().upper() + (entry.key_id or "") for entry in entries)
    return hashlib.sha256(identities.encode()).digest()
