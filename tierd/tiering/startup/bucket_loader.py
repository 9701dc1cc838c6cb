"""Lists the bucket's partitions into the catalog, for `bucket_reconciler.py`. Blocking.

A start loads only the end of a long partition, and leaves its older pages to `context/tierer_context.py`.
"""

import logging
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import Span
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.lost_segments import LostSegments
from tierd.reader.catalog.overlap_resolution import list_run_starts
from tierd.reader.catalog.partition_loader import LoadedPartition, PartitionLoader, list_needed, read_head_end
from tierd.reader.catalog.schema import CopyState
from tierd.reader.catalog.segment_loader import ListedSegment, group_segments, list_partition
from tierd.reader.listing.folders import is_small_topic, list_partitions, list_topics
from tierd.remote.format.claims import OwnerClaim
from tierd.remote.format.documents import NewerFormat
from tierd.remote.format.heads import ALL_OFFSETS, Head, StoredHead, page_key
from tierd.remote.object_keys import HeadKey, Keys, PageKey, SegmentObject
from tierd.remote.store import ObjectInfo
from tierd.remote.stores.factory import Bucket
from tierd.storage.view import PartitionView

log = logging.getLogger(__name__)

# --- Decides which heads (per-partition metadata objects) a startup must rewrite. No bucket access.
# See remote/PROTOCOLS.md, "When heads are written".
_MAX_LATER_CLAIMS = 16
"""A reader needs the claims after a head's epoch, so an idle partition's head is rewritten once there are this many."""


@dataclass(frozen=True, slots=True)
class HeadListing:
    """The listed heads and head pages."""

    heads: Mapping[HeadKey, ObjectInfo]
    others: Mapping[str, ObjectInfo]
    """The remaining objects of the folder by key, among them the pages."""

    @classmethod
    def of(cls, keys: Keys, listed: Iterable[ObjectInfo]) -> HeadListing:
        heads, others = {}, {}
        for info in listed:
            if isinstance(key := keys.parse(info.key), HeadKey):
                heads[key] = info
            else:
                others[info.key] = info
        return cls(heads, others)


@dataclass(frozen=True, slots=True)
class HeadPlan:
    """What a run does with the heads once it holds the claim."""

    outdated: tuple[PartitionId, ...] = ()
    """The heads to write in addition to the dirty ones."""
    known: Mapping[PartitionId, StoredHead | None] = field(default_factory=dict)
    """The heads whose next write needs no GET, without entries. None means that there is no head."""


def find_unchanged(keys: Keys, listing: HeadListing, written: Iterable[StoredHead]) -> dict[PartitionId, StoredHead]:
    """Return those of the *written* heads that the bucket still has, with all their pages."""
    listed = {info.key: info for info in listing.heads.values()}
    unchanged = {}
    for stored in written:
        head = stored.head
        info = listed.get(keys.head(head.topic, head.topic_id, head.partition))
        if info is None or not stored.etag or info.etag != stored.etag:
            continue
        pages = [listing.others.get(page_key(keys, head, page)) for page in head.pages]
        if all(page is not None and page.modified_ms <= info.modified_ms for page in pages):
            unchanged[PartitionId(head.topic_id, head.partition)] = stored
    return unchanged


def plan_heads(
    catalog: Catalog,
    listing: HeadListing,
    unchanged: Mapping[PartitionId, StoredHead],
    views: Iterable[PartitionView],
    *,
    must_fence: bool,
    claimed: Sequence[int] = (),
) -> HeadPlan:
    """Select the heads to write: all if the run *must_fence* another writer, otherwise those that are out of date.

    *claimed* has the epochs of the earlier claims, ascending.
    """
    oldest_epoch = claimed[-_MAX_LATER_CLAIMS] if len(claimed) >= _MAX_LATER_CLAIMS else -1
    listed = {PartitionId(key.topic_id, key.partition) for key in listing.heads}
    local_losses = {view.id for view in views if view.lost}
    outdated: list[PartitionId] = []
    known: dict[PartitionId, StoredHead | None] = {}
    for row in catalog.partitions():
        part, stored = row.part, unchanged.get(row.part)
        if stored is not None:
            # A run may have crashed between writing an accepted gap and applying it to the catalog.
            is_current = all(catalog.is_known_gap(part, gap.start, gap.stop) for gap in stored.head.gaps)
            is_current &= stored.head.epoch > oldest_epoch and all(page.totals for page in stored.head.pages)
            if not stored.head.compacted_below:  # otherwise its entries tell which segments were measured
                known[part] = stored
        elif part in listed:
            is_current = False
        else:
            is_current = row.copied_to is None and not row.log_start  # a head would have nothing to record
            known[part] = None
        if must_fence or not is_current or part in local_losses:
            outdated.append(part)
    return HeadPlan(tuple(outdated), known)


# --- The load of all partitions.
_LONG_PARTITIONS_AT_ONCE = 32
"""Each may need a whole page in memory, which takes about 5 MB with its listing."""
_COMPLETE_PARTITIONS_AT_ONCE = 2


@dataclass(slots=True, kw_only=True)
class BucketLoader:
    """One load of the bucket, given its claims and the listing of its heads."""

    bucket: Bucket
    catalog: Catalog
    partitions: PartitionLoader
    claims: Sequence[OwnerClaim]
    listing: HeadListing
    correct_head: Callable[[Head], Head]
    local: Mapping[PartitionId, Sequence[Span]] | None
    """The offsets that the start compares with the local logs. If None, every page is loaded."""
    on_progress: Callable[[int, int], None] = lambda done, total: None
    corrected_heads: dict[PartitionId, StoredHead] = field(default_factory=dict)
    corrupt_heads: dict[PartitionId, str] = field(default_factory=dict)
    """The parse error of each corrupt head or page. The manifests are used in its place."""

    def load_new(self, tiered: Mapping[PartitionId, str], changed: Iterable[HeadKey]) -> list[LoadedPartition]:
        """Load incrementally: this catalog was the last writer, so only look at each partition's last segments.

        The *changed* heads differ from the catalog's record, and are checked.
        """
        keys, catalog = self.bucket.keys, self.catalog
        self.bucket.transfers.map(lambda key: self._read_head(key) is None, changed)
        parts = {**tiered, **{row.part: row.topic for row in catalog.partitions()}}
        lost = LostSegments(catalog)
        interrupted = {row.remote.part for row in catalog.in_state(CopyState.COPY_STARTED)}
        segments = {topic: count for topic, count, _ in catalog.stored_by_topic()}
        sizes = Counter((topic, part.topic_id) for part, topic in parts.items())
        small = {key for key, size in sizes.items() if size > 1 and is_small_topic(segments.get(key[0], 0), size)}
        lasts = {part: (row.remote.base, row.remote.segment_id) for part in parts if (row := catalog.last(part))}

        def is_new(info: ObjectInfo) -> bool:
            if not isinstance(key := keys.parse(info.key), SegmentObject):
                return False
            last = lasts.get(PartitionId(key.name.topic_id, key.name.partition))
            return last is None or (key.name.base >= last[0] and key.name.segment_id != last[1])

        places: list[tuple[str, str | None]] = [(keys.topic_folder(*topic), None) for topic in small]
        for part, topic in parts.items():
            if (topic, part.topic_id) not in small:
                name, last = (topic, part.topic_id, part.partition), lasts.get(part)
                places.append((keys.partition_folder(*name), None if last is None else keys.at_base(*name, last[0])))
        by_part = self._list_segments(places, is_new)

        def load(part: PartitionId) -> LoadedPartition:
            faults = {loss.segment_id: loss.fault for loss in lost.of(part)}
            runs = list_run_starts(self.claims, part)
            return _trim(self.partitions.load(part, by_part.get(part, ()), None, runs, faults=faults))

        return self.bucket.transfers.map(
            load, [part for part in parts if part in by_part or part in interrupted or lost.of(part)]
        )

    def load_all(self) -> list[LoadedPartition]:
        """Load every partition folder and head, because another run has written since or the catalog is new."""
        log.info("loading the catalog from the whole bucket", extra={"url": self.bucket.url})
        keys, parsed = self.bucket.keys, map(self.bucket.keys.parse, self.listing.others)
        paged = {PartitionId(key.topic_id, key.partition) for key in parsed if isinstance(key, PageKey)}
        names = Counter(key.part for key in self.listing.heads)
        long = [key for key in self.listing.heads if key.part in paged and names[key.part] == 1]
        long_folders = {keys.partition_folder(key.topic, key.topic_id, key.partition) for key in long}
        short = [key for key in self.listing.heads if key.part not in paged or names[key.part] > 1]
        heads = dict(zip((key.part for key in short), self.bucket.transfers.map(self._read_head, short), strict=True))
        folders = self._find_folders(heads.values(), divided={(key.topic, key.topic_id) for key in long})
        by_part = self._list_segments((folder, None) for folder in folders if folder not in long_folders)
        short_parts = (by_part.keys() | heads.keys()) - {key.part for key in long}
        loaded: list[LoadedPartition] = []

        def load_short(part: PartitionId) -> LoadedPartition:
            return self._load(part, by_part.get(part, ()), heads.get(part))

        def load_long(key: HeadKey) -> LoadedPartition:
            head = self._read_head(key)
            listed = list_partition(self.bucket, key.topic, key.part, omitted=head.omitted_pages if head else ())
            return self._load(key.part, [*listed, *by_part.get(key.part, ())], head)

        window = _COMPLETE_PARTITIONS_AT_ONCE if self.local is None else _LONG_PARTITIONS_AT_ONCE
        with self.bucket.transfers.group() as group:
            for result in chain(group.imap(load_short, short_parts), group.imap(load_long, long, window)):
                loaded.append(result)
                self.on_progress(len(loaded), len(short_parts) + len(long))
        return loaded

    def _find_folders(self, heads: Iterable[Head | None], divided: set[tuple[str, Uuid]]) -> Iterable[str]:
        """Return the folder of each small topic, and the partition folders of the others and of the *divided* ones."""
        keys, sizes = self.bucket.keys, Counter((key.topic, key.topic_id) for key in self.listing.heads)
        segments: Counter[tuple[str, Uuid]] = Counter()
        for head in filter(None, heads):
            segments[head.topic, head.topic_id] += len(head.entries)

        def split(topic: tuple[str, Uuid]) -> list[str]:
            if topic not in divided and (sizes[topic] < 2 or is_small_topic(segments[topic], sizes[topic])):
                return [keys.topic_folder(*topic)]
            return [key.folder(keys) for key in list_partitions(self.bucket, *topic)]

        return chain.from_iterable(self.bucket.transfers.map(split, list_topics(self.bucket)))

    def _load(self, part: PartitionId, listed: Sequence[ListedSegment], head: Head | None) -> LoadedPartition:
        runs, is_corrupt = list_run_starts(self.claims, part), part in self.corrupt_heads
        return _trim(self.partitions.load(part, listed, head, runs, is_head_corrupt=is_corrupt))

    def _read_head(self, key: HeadKey) -> Head | None:
        """Read a partition's head (its metadata object).

        Treat a corrupt head as missing. The log start offset may then be lower, which only retains more data.
        """
        part, keys = key.part, self.bucket.keys
        report = partial(self.corrupt_heads.__setitem__, part)

        def find_needed(head: Head) -> list[Span]:
            if self.local is None:
                return [(0, ALL_OFFSETS)]
            written_ms, others = self.listing.heads[key].modified_ms, self.listing.others
            pages = ((page, others.get(page_key(keys, head, page))) for page in head.pages)
            suspect = [page.span for page, info in pages if info is None or info.modified_ms > written_ms]
            runs = list_run_starts(self.claims, part)
            return list_needed(self.catalog, head, runs, [*self.local.get(part, ()), *suspect])

        try:
            stored = read_head_end(self.bucket, keys.head(key.topic, key.topic_id, key.partition), find_needed, report)
        except NewerFormat:
            raise
        except CorruptFile as error:
            log.error("a head is corrupt; loading its partition from the manifests: %s", error)
            report(str(error))
            return None
        if stored is None:
            return None
        if (head := self.correct_head(stored.head)) != stored.head:
            self.corrected_heads[part] = StoredHead(head, stored.etag)
        return head

    def _list_segments(
        self, places: Iterable[tuple[str, str | None]], is_wanted: Callable[[ObjectInfo], bool] | None = None
    ) -> dict[PartitionId, list[ListedSegment]]:
        """List the *places* in parallel. Each is a folder, and the key after which to start."""

        def list_place(place: tuple[str, str | None]) -> list[ListedSegment]:
            return group_segments(self.bucket.keys, filter(is_wanted, self.bucket.store.list(*place)))

        by_part: dict[PartitionId, list[ListedSegment]] = defaultdict(list)
        for found in chain.from_iterable(self.bucket.transfers.map(list_place, places)):
            by_part[found.part].append(found)
        return dict(by_part)


def _trim(loaded: LoadedPartition) -> LoadedPartition:
    """Keep only the last authoritative segment, so that the results of all partitions fit into memory."""
    return replace(loaded, authoritative=loaded.authoritative[-1:])
