"""Replaces an unreadable page of a head from the manifests. Blocking.

The rest of the head then stays in force, so its log start offset still shows which records are deleted, and which are
lost. Either the head's totals prove that the segments are exactly those of the page, or its leader epochs prove that
they have the same records.
"""

import logging
from collections.abc import Sequence
from itertools import takewhile

from tierd.archive.catalog.epoch_history import epoch_at
from tierd.archive.catalog.segment_loader import entry_of_manifest
from tierd.base.errors import CorruptFile
from tierd.base.offset_ranges import covers
from tierd.remote.errors import NotFound
from tierd.remote.metadata.head_pages import HeadEntry, Page
from tierd.remote.metadata.heads import Head
from tierd.remote.metadata.json_document import NewerFormat
from tierd.remote.metadata.loss_map import LossMap
from tierd.remote.metadata.page_totals import PageTotals
from tierd.remote.object_keys import ObjectKind
from tierd.remote.segment.manifest import parse_manifest
from tierd.remote.segment.user_metadata import from_metadata
from tierd.remote.store_factory import Bucket

log = logging.getLogger(__name__)


def rebuild_page(bucket: Bucket, head: Head, page: Page, error: CorruptFile) -> Sequence[HeadEntry]:
    """Return entries for the remaining segments in the page's range. Raise its *error* if they may be wrong."""
    if isinstance(error, NewerFormat) or (entries := _choose_entries(bucket, head, page)) is None:
        raise error
    log.warning("using the manifests in place of an unreadable page: %s", error)
    return entries


def _choose_entries(bucket: Bucket, head: Head, page: Page) -> Sequence[HeadEntry] | None:
    try:
        entries = _read_manifests(bucket, head, page)
    except NotFound, CorruptFile:
        return None
    if page.totals is not None and PageTotals.of(entries).segments_tag == page.totals.segments_tag:
        return entries
    accepted = LossMap.of(head).gap_spans
    chosen: list[HeadEntry] = []
    for entry in entries:
        if entry.next_base <= head.log_start or covers(accepted, entry.base, entry.next_base):
            continue
        epoch = epoch_at(entry.epochs, entry.next_base - 1)
        if epoch is None or epoch != epoch_at(head.lineage, entry.next_base - 1) or entry.next_base > page.stop:
            return None
        if not chosen or chosen[-1].next_base <= entry.base:
            chosen.append(entry)
        elif chosen[-1].next_base < entry.next_base:
            return None
    return chosen


def _read_manifests(bucket: Bucket, head: Head, page: Page) -> list[HeadEntry]:
    def read(key: str) -> HeadEntry:
        info, raw = bucket.store.get_with_info(key)
        return entry_of_manifest(parse_manifest(raw, key), from_metadata(info.metadata))

    name = head.topic, head.topic_id, head.partition
    start, stop = (bucket.keys.at_base(*name, offset) for offset in (page.start, page.stop))
    listed = (info.key for info in bucket.store.list(bucket.keys.partition_folder(*name), start_after=start))
    manifests = [key for key in takewhile(lambda key: key < stop, listed) if key.endswith(ObjectKind.MANIFEST)]
    return bucket.transfers.map(read, manifests)
