"""A pass over the archive: its schedule, its windows, and what is known about the objects in each."""

import json
import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, fields, replace

from tierd.base.errors import CorruptFile, DiskFull
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import Span, merge_spans, subtract
from tierd.config.topic_settings import DAY_MS
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.segment_queries import MAX_OFFSET
from tierd.reader.catalog.segment_scans import iter_ids, iter_stems
from tierd.remote.format.head_pages import Page
from tierd.remote.format.heads import Head, load_head_as, read_page
from tierd.remote.object_keys import (
    OFFSET_DIGITS,
    HeadKey,
    IndexKey,
    Keys,
    ObjectKind,
    PageKey,
    SegmentName,
    SegmentObject,
)
from tierd.remote.store import ObjectInfo, ObjectStore
from tierd.remote.stores.factory import Bucket
from tierd.storage.view import PartitionView
from tierd.tiering.context.expiry_plan import list_restorable
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.sweep.orphans import KnownPartition

# --- Reads what the catalog and the heads record about listed objects, and nothing about other offsets. Blocking.
# The catalog must be read after the listing, because an upload creates its row before it sends any data. The functions
# raise NotLoaded.
Views = Mapping[PartitionId, PartitionView]

_SUFFIXES = tuple(kind.value for kind in ObjectKind)


@dataclass(slots=True)
class _ListedNames:
    """The segments and head pages of one partition that a listing has shown."""

    topic: str
    segments: set[SegmentName] = field(default_factory=set)
    pages: list[PageKey] = field(default_factory=list)


def without_known_segments(context: TiererContext, folder: ListedFolder) -> Sequence[ObjectInfo]:
    """Drop the objects that have a catalog row, which are nearly all, without parsing their keys."""
    if folder.part is None:
        return folder.objects
    unknown = {info.key: info for info in folder.objects}
    for stem in iter_stems(context.catalog, folder.part, folder.bases):
        for suffix in _SUFFIXES:
            unknown.pop(stem + suffix, None)
    return list(unknown.values())


def describe_partitions(
    context: TiererContext, listed: Iterable[str], views: Views, *, read_heads: bool
) -> dict[PartitionId, KnownPartition]:
    """Describe the partitions as far as the *listed* keys need it. *read_heads* fills in `in_head`."""
    names: dict[PartitionId, _ListedNames] = {}
    for key in map(context.bucket.keys.parse, listed):
        if isinstance(key, SegmentObject):
            part = PartitionId(key.name.topic_id, key.name.partition)
            names.setdefault(part, _ListedNames(key.name.topic)).segments.add(key.name)
        elif isinstance(key, HeadKey | PageKey | IndexKey):
            found = names.setdefault(PartitionId(key.topic_id, key.partition), _ListedNames(key.topic))
            if isinstance(key, PageKey):
                found.pages.append(key)
    return {part: _describe(context, part, names[part], views.get(part), read_heads=read_heads) for part in names}


def describe_from_head(bucket: Bucket, name: IndexKey) -> KnownPartition:
    """Any instance may sweep a key index, because a topic that Kafka has deleted has no leader."""
    key = bucket.keys.head(name.topic, name.topic_id, name.partition)
    head, _ = load_head_as(bucket.store, key, lambda stored: stored, on_rotten=lambda raw, why: None)
    return KnownPartition() if head is None else KnownPartition(log_start=head.log_start, erased_to=head.erased_end)


def _describe(
    context: TiererContext, part: PartitionId, listed: _ListedNames, view: PartitionView | None, *, read_heads: bool
) -> KnownPartition:
    catalog = context.catalog
    row, topic = catalog.partition(part), catalog.topic(part.topic_id)
    log_start = 0 if row is None else row.log_start or 0
    known = KnownPartition(
        accepted=catalog.gaps.spans(part),
        log_start=log_start if view is None else max(log_start, view.log_start),
        erased_to=catalog.erased.of(part),
        local=None if view is None else (view.local_start, view.log_end),
        in_catalog=row is not None,
        retention_ms=None if view is None else view.settings.retention_ms,
        live=view is not None or (topic is not None and topic[0].deleted_ms is None),
        deleted=topic is not None and topic[0].deleted_ms is not None and not topic[1],
    )
    if listed.segments:
        ids = {name.segment_id for name in listed.segments}
        bases = span_bases(*(pick(listed.segments, key=lambda name: name.base) for pick in (min, max)))
        rows = {
            segment_id: is_committed for segment_id, is_committed in iter_ids(catalog, part, bases) if segment_id in ids
        }
        known = replace(
            known,
            rows=frozenset(rows),
            committed=frozenset(filter(rows.get, rows)),
            ranges=subtract(catalog.list_spans(part), merge_spans(context.losses.ranges(part))),
            restorable=() if view is None else list_restorable(catalog, view),
        )
    unknown = [name for name in listed.segments if name.segment_id not in known.rows]
    if read_heads and (unknown or listed.pages):
        known = replace(known, in_head=_read_ids_in_head(context.bucket, part, listed.topic, unknown, listed.pages))
    return known


def _read_ids_in_head(
    bucket: Bucket, part: PartitionId, topic: str, segments: Collection[SegmentName], pages: Collection[PageKey]
) -> frozenset[Uuid] | None:
    """Return the ids that the head lists, but of its pages' entries only those of *segments*. None if it is corrupt.

    A page is read if it may list one of the *segments*. It is also read if it has replaced one of the listed *pages*,
    which must stay unless their successors are readable.
    """
    segment_ids = {name.segment_id for name in segments}

    def collect(head: Head) -> frozenset[Uuid]:
        ids = {page.page_id for page in head.pages} | {entry.segment_id for entry in head.entries}
        replaced = [(key.first, key.last + 1) for key in pages if key.page_id not in ids]
        wanted = merge_spans([*replaced, *((name.base, name.base + 1) for name in segments)])

        def is_wanted(page: Page) -> bool:
            return any(start < page.stop and page.start < stop for start, stop in wanted)

        for page in filter(is_wanted, head.pages):
            ids |= segment_ids & {entry.segment_id for entry in read_page(bucket.store, bucket.keys, head, page)}
        return frozenset(ids)

    try:
        ids, _ = load_head_as(bucket.store, bucket.keys.head(topic, part.topic_id, part.partition), collect)
    except CorruptFile:
        return None
    return ids or frozenset()


# --- Cuts the listing of a bucket into windows of bounded size, after each of which it can be interrupted. Blocking.
# A window never separates the objects of one base offset, because data that is seen without its manifest would pass for
# an orphan. Nor does it divide a partition's key index, whose objects supersede each other.
#
# Servers differ in the order of folders. If a resumed listing skips some, their leftovers wait for the next sweep, and
# the full check lists their segments separately.
WINDOW_KEYS = 10_000


@dataclass(frozen=True, slots=True)
class ListedFolder:
    """The objects that one window has of one folder, in key order."""

    objects: Sequence[ObjectInfo]
    is_complete: bool
    """Whether the listing has passed the end of the folder."""
    part: PartitionId | None = None
    """Set if some of the objects belong to segments. Their base offsets are in `bases`."""
    bases: Span = (0, 0)


@dataclass(frozen=True, slots=True)
class ListingWindow:
    folders: Sequence[ListedFolder]
    resume_after: str | None
    """The key after which the listing continues, or None if this is the last window."""

    @property
    def key_count(self) -> int:
        return sum(len(folder.objects) for folder in self.folders)


def iter_windows(store: ObjectStore, keys: Keys, after: str | None) -> Iterator[ListingWindow]:
    """List the objects that follow the key *after*. There is at least one window. Raises the errors of the listing."""
    objects: list[ObjectInfo] = []
    for info in store.list(keys.prefix, start_after=after):
        if len(objects) >= WINDOW_KEYS and not _are_inseparable(keys, objects[-1].key, info.key):
            yield _build_window(keys, objects, info.key)
            objects = []
        objects.append(info)
    yield _build_window(keys, objects, None)


def _are_inseparable(keys: Keys, key: str, next_key: str) -> bool:
    if key.startswith(keys.index_folder):
        return next_key.startswith("/".join(key.split("/")[: keys.index_folder.count("/") + 2]) + "/")
    *folders, name = key[len(keys.prefix) :].split("/", 2)
    base = name[:OFFSET_DIGITS]
    return base.isdecimal() and next_key.startswith(keys.prefix + "/".join((*folders, base)))


def _build_window(keys: Keys, objects: Sequence[ObjectInfo], next_key: str | None) -> ListingWindow:
    by_folder: dict[str, list[ObjectInfo]] = {}
    for info in objects:
        by_folder.setdefault(info.key.rpartition("/")[0], []).append(info)
    folders = [
        _build_folder(keys, infos, is_complete=next_key is None or not next_key.startswith(f"{name}/"))
        for name, infos in by_folder.items()
    ]
    return ListingWindow(folders, None if next_key is None else objects[-1].key)


def _build_folder(keys: Keys, objects: Sequence[ObjectInfo], *, is_complete: bool) -> ListedFolder:
    is_metadata = objects[0].key.startswith(keys.own_folder)
    if is_metadata or (first := _find_segment(keys, objects)) is None:
        return ListedFolder(objects, is_complete)
    last = _find_segment(keys, reversed(objects)) or first
    return ListedFolder(objects, is_complete, PartitionId(first.topic_id, first.partition), span_bases(first, last))


def span_bases(first: SegmentName, last: SegmentName) -> Span:
    """Return the base offsets from *first* to *last*. The 20 digits of a key can exceed the range of an offset."""
    return min(first.base, MAX_OFFSET), min(last.base + 1, MAX_OFFSET)


def _find_segment(keys: Keys, objects: Iterable[ObjectInfo]) -> SegmentName | None:
    parsed = (keys.parse(info.key) for info in objects)
    return next((key.name for key in parsed if isinstance(key, SegmentObject)), None)


# --- Decides when a pass over the archive begins and how fast it advances, and stores its position in the catalog.
# Every pass makes the full check. It is a sweep as well if one is due, and both then share one listing. Times are the
# bucket's, and intervals count from the start of one pass to the start of the next.
_SCHEDULED = "sweep_pass"
_REQUESTED = "sweep_command_pass"
_POLLED_MS = "sweep_polled_ms"
_SWEPT_MS = "swept_ms"
_CHECKED_MS = "checked_ms"
_LISTED_KEYS = "swept_keys"
_MIN_FIRST_POLL_MS = 60_000
"""An overdue poll leaves a starting daemon this much time to claim the bucket and to catch up."""


@dataclass(slots=True, kw_only=True)
class ArchivePass:
    """The position of an unfinished pass. The field names are stored."""

    started_ms: int
    is_sweep: bool
    is_requested: bool = False
    """Whether `tierd sweep` makes the pass. Its position is stored separately from the scheduled one."""
    after: str | None = None
    """The last key that the sweep has handled, without the archive's prefix."""
    is_listed: bool = False
    """Whether the sweep's listing has ended."""
    keys: int = 0
    """The number of objects that were listed so far."""
    has_refusals: bool = False
    checked_to: dict[PartitionId, int] = field(default_factory=dict)
    """The base offset below which each partition's segments are checked."""


class PassSchedule:
    """Writes are durable, and may raise DiskFull."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog

    def plan_first_poll(self, now_ms: int, poll_ms: int) -> int:
        """Return the delay of a daemon's first poll. It counts from the previous poll, or from the first start."""
        if (last := self._catalog.get(_POLLED_MS)) is None:
            self.record_poll(now_ms)
            return poll_ms
        return min(max(int(last) + poll_ms - now_ms, _MIN_FIRST_POLL_MS), poll_ms)

    def record_poll(self, now_ms: int) -> None:
        with suppress(DiskFull):  # the next start then polls earlier
            self._catalog.put(_POLLED_MS, str(now_ms))

    def begin_requested(self, now_ms: int) -> ArchivePass:
        """Return the pass of a `tierd sweep` that began within a day and was interrupted, or else a new one."""
        position = self._load(_REQUESTED)
        if position is not None and 0 <= now_ms - position.started_ms < DAY_MS:
            return position
        return ArchivePass(started_ms=now_ms, is_sweep=True, is_requested=True)

    def load(self) -> ArchivePass | None:
        """Return the unfinished scheduled pass."""
        return self._load(_SCHEDULED)

    def _load(self, key: str) -> ArchivePass | None:
        if not (text := self._catalog.get(key)):
            return None
        stored = json.loads(text)
        stored["checked_to"] = {
            PartitionId(Uuid.parse(topic_id), partition): base for topic_id, partition, base in stored["checked_to"]
        }
        return ArchivePass(**{item.name: stored[item.name] for item in fields(ArchivePass) if item.name in stored})

    def save(self, position: ArchivePass) -> None:
        stored = {item.name: getattr(position, item.name) for item in fields(ArchivePass)}
        stored["checked_to"] = [
            (str(part.topic_id), part.partition, base) for part, base in position.checked_to.items()
        ]
        self._catalog.put(_REQUESTED if position.is_requested else _SCHEDULED, json.dumps(stored))

    def finish(self, position: ArchivePass) -> None:
        """Record a complete pass, which also replaces the scheduled one."""
        if position.is_sweep:
            self._catalog.put(_SWEPT_MS, str(position.started_ms))
        self._catalog.put(_CHECKED_MS, str(position.started_ms))
        self._catalog.put(_LISTED_KEYS, str(position.keys))
        self._catalog.put(_SCHEDULED, "")
        if position.is_requested:
            self._catalog.put(_REQUESTED, "")

    @property
    def last_key_count(self) -> int:
        return int(self._catalog.get(_LISTED_KEYS) or 0)

    def begin_if_due(self, now_ms: int, sweep_interval_ms: int, poll_ms: int) -> ArchivePass | None:
        """Return a new pass, or None if none is due. An interval of 0 means that no sweep may run."""
        is_sweep_due = bool(sweep_interval_ms) and self._has_elapsed(_SWEPT_MS, sweep_interval_ms, now_ms, poll_ms)
        if not is_sweep_due and not self._has_elapsed(_CHECKED_MS, DAY_MS, now_ms, poll_ms):
            return None
        return ArchivePass(started_ms=now_ms, is_sweep=is_sweep_due or 0 < sweep_interval_ms <= DAY_MS)

    def _has_elapsed(self, key: str, interval_ms: int, now_ms: int, poll_ms: int) -> bool:
        """The nearest poll counts, so that a small delay does not add a whole poll to each interval."""
        last = self._catalog.get(key)
        return last is None or not 0 <= now_ms - int(last) < interval_ms - poll_ms // 2


def find_due_keys(total_keys: int, elapsed_ms: int, sweep_interval_ms: int, poll_ms: int) -> float:
    """Return how many of about *total_keys* a pass must have listed when it pauses until the next poll.

    The last poll before the next pass is due has no limit, because the total is an estimate.
    """
    period_ms = min(sweep_interval_ms or DAY_MS, DAY_MS) - poll_ms // 2
    if elapsed_ms < 0 or elapsed_ms + poll_ms >= period_ms:
        return math.inf
    return total_keys * (elapsed_ms + poll_ms) / period_ms
