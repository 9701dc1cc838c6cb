"""Finds the last time at which an archive was intact, for `--as-of`. Blocking.

A time that is too early loses the records that were uploaded since, so damage that has been repaired does not count.
"""

from array import array
from bisect import bisect_left, bisect_right, insort
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import cache, lru_cache
from itertools import chain, groupby

from tierd.base.clock import END_OF_TIME_MS
from tierd.base.errors import TierdError
from tierd.base.ids import Uuid
from tierd.config.topic_names import matches_any
from tierd.config.topic_settings import HOUR_MS, MIB
from tierd.reader.versions.changes import (
    UNREADABLE,
    Change,
    HeadHistory,
    History,
    MissingEvidence,
    has_same_content,
    list_history,
    read_document,
)
from tierd.reader.versions.damage_search import WalEvidence, iter_foreign_changes, read_purge_record
from tierd.remote.features.versioning import ObjectVersion, VersionReader
from tierd.remote.format.heads import HEAD, Head, LossMap, page_key
from tierd.remote.object_keys import (
    CommitFileKey,
    HeadKey,
    KafkaSeries,
    KafkaSnapshotKey,
    Keys,
    NumberedKey,
    ObjectKind,
    PageKey,
    SegmentName,
    SegmentObject,
    Series,
    TopicFileKey,
    WalKey,
)
from tierd.remote.stores.factory import Bucket

_MAX_DAMAGED_KEYS = 200_000
"""Bounds the memory of a search."""


@dataclass(frozen=True, slots=True)
class IntactTime:
    time_ms: int
    """One millisecond before the first change. The order of writes with the same listed time is unknown."""
    key: str
    """The object that was changed first."""
    later_segments: int = 0
    """The number of segments that were uploaded after `time_ms`, without repeated uploads."""
    later_time_ms: int | None = None
    """If some of those are damaged too, the last time before that."""
    absent_topics: tuple[str, ...] = ()
    """The requested names and patterns of which the bucket had no object at `time_ms`."""


class IntactTimeSearch:
    """A search for the last time at which an archive was intact.

    If `run` raises, `result` has the best answer so far.
    """

    def __init__(self, bucket: Bucket, reader: VersionReader, topics: Sequence[str]) -> None:
        """*topics* are names and patterns. Without any, the search covers the whole archive."""
        self.result: IntactTime | None = None
        self._bucket = bucket
        self._reader = reader
        self._topics = topics
        self._purges, _ = read_purge_record(bucket, reader)
        self._timeline = DamageTimeline(reader, bucket.keys)
        self._uploads_ms = array("q")
        self._first_stored_ms: dict[tuple[str, Uuid], int] = {}
        """By topic name and id."""

    def run(self, as_of_ms: int | None = None) -> None:
        """Explain a read that has failed as of that time. If nothing was damaged then, explain the present."""
        keys = self._bucket.keys
        self._load(list(self._iter_prefixes()), since_ms=0)
        self._choose(as_of_ms)
        # Reports have no records but a version for each minute, and each version costs a request.
        time_ms = self.result.time_ms if self.result else self._reader.now_ms() or 0
        reports = [keys.coverage, keys.nodes_folder, keys.commits_folder(), keys.wal_record]
        self._load(reports, since_ms=time_ms - HOUR_MS)
        self._choose(as_of_ms)

    def _iter_prefixes(self) -> Iterator[str]:
        keys = self._bucket.keys
        yield from (keys.archive, keys.owner_folder)
        yield from self._list_topic_folders(keys.prefix)
        if self._topics:
            for folder in self._list_topic_folders(keys.partitions_folder):
                yield folder
                yield keys.topics_folder + folder.removeprefix(keys.partitions_folder).rstrip("/")
        else:
            yield from (keys.partitions_folder, keys.topics_folder)
        yield from (keys.topic_ids_folder, keys.notices_folder, keys.watch_scope, keys.wal_folder)
        yield from map(keys.numbered_folder, Series)
        yield from map(keys.kafka_folder, KafkaSeries)

    def _list_topic_folders(self, parent: str) -> Iterator[str]:
        for folder in self._reader.list_version_folders(parent):
            parsed = self._bucket.keys.parse_topic_folder(folder, parent)
            if parsed is not None and (not self._topics or _is_selected(*parsed, self._topics)):
                yield folder

    def _load(self, prefixes: Sequence[str], *, since_ms: int) -> None:
        with closing(iter_foreign_changes(self._bucket, self._reader, prefixes, since_ms)) as batches:
            for change in filter(self._is_credible, chain.from_iterable(batches)):
                self._add_change(change)
        if not self._timeline.key_count:
            return
        listed = chain.from_iterable(map(self._reader.list_versions, prefixes))
        for _, histories in groupby((newest_first[::-1] for newest_first in listed), self._group_by_offset):
            self._add_histories(list(histories))

    def _group_by_offset(self, history: History) -> tuple[str, int | None]:
        """Return a value that only the objects of a partition's uploads at one base offset share."""
        key = history[0].key
        parsed = self._bucket.keys.parse(key)
        return (key.rpartition("/")[0], parsed.name.base) if isinstance(parsed, SegmentObject) else (key, None)

    def _add_histories(self, histories: Sequence[History]) -> None:
        manifests = (history[0] for history in histories if history[0].key.endswith(ObjectKind.MANIFEST))
        uploaded_ms = min((version.modified_ms for version in manifests if not version.marker), default=None)
        if uploaded_ms is not None:
            self._uploads_ms.append(uploaded_ms)
        for history in histories:
            self._timeline.add_history(history, uploaded_ms)
            self._add_first_version(history)

    def _add_first_version(self, history: History) -> None:
        parsed = self._bucket.keys.parse(history[0].key)
        owner = parsed.name if isinstance(parsed, SegmentObject) else parsed
        if isinstance(owner, SegmentName | HeadKey | TopicFileKey):
            topic = owner.topic, owner.topic_id
            self._first_stored_ms[topic] = min(history[0].modified_ms, self._first_stored_ms.get(topic, END_OF_TIME_MS))

    def _list_absent_topics(self, time_ms: int) -> tuple[str, ...]:
        stored = [topic for topic, first_ms in self._first_stored_ms.items() if first_ms <= time_ms]
        return tuple(name for name in self._topics if not any(_is_selected(*topic, [name]) for topic in stored))

    def _is_credible(self, change: Change) -> bool:
        """A purge removes the evidence for tierd's own changes, so its record decides for the time that it covers."""
        is_recorded = any(damage.first_ms <= change.time_ms <= damage.last_ms for damage in self._purges.damage)
        return is_recorded or change.time_ms > self._purges.searched_to_ms

    def _add_change(self, change: Change) -> None:
        self._timeline.add_change(change)
        if change.new.current and (self.result is None or change.time_ms <= self.result.time_ms):
            self.result = IntactTime(change.time_ms - 1, change.key)
        if self._timeline.key_count > _MAX_DAMAGED_KEYS:
            raise TierdError(f"more than {_MAX_DAMAGED_KEYS:,} objects are damaged; select fewer topics")

    def _choose(self, as_of_ms: int | None) -> None:
        timeline = self._timeline
        first = None if as_of_ms is None else timeline.find_first(as_of_ms)
        first = first or timeline.find_first(END_OF_TIME_MS)
        if first is None:
            self.result = None
            return
        while (earlier := timeline.find_first(first.time_ms - 1)) is not None:  # such as a head that was repaired later
            first = earlier
        self.result = IntactTime(
            first.time_ms - 1,
            first.key,
            later_segments=sum(time_ms >= first.time_ms for time_ms in self._uploads_ms),
            later_time_ms=self._find_later_time(first),
            absent_topics=self._list_absent_topics(first.time_ms - 1),
        )

    def _find_later_time(self, first: Change) -> int | None:
        """Return the last time before the damage that reached segments which were uploaded after the *first* change."""
        later = self._timeline.find_first(END_OF_TIME_MS, uploaded_from_ms=first.time_ms)
        if later is None:
            return None
        start_ms = self._timeline.find_burst_start(later.time_ms)
        is_second_burst = start_ms > first.time_ms
        return (start_ms if is_second_burst else later.time_ms) - 1


def _is_selected(topic: str, topic_id: Uuid, names: Sequence[str]) -> bool:
    return matches_any(topic, names) or f"{topic}.{topic_id}" in names


# --- Decides which changes of other clients still affected a reader at a given time. Blocking.
_COMPARED_BYTES = 4 * MIB
_COMPARED_VERSIONS = 32
"""Bounds the reads that look for the source of a copy with another ETag."""
_CACHED_PARTITIONS = 256
_BURST_GAP_MS = 60_000
"""Changes that are less than this apart belong to one burst of damage."""
_SERIES_KEYS = (NumberedKey, KafkaSnapshotKey, CommitFileKey)


class DamageTimeline:
    """Add the changes in a folder first, and then the history of each of its keys."""

    def __init__(self, reader: VersionReader, keys: Keys) -> None:
        self._reader = reader
        self._keys = keys
        self._changes: dict[str, set[Change]] = defaultdict(set)
        self._histories: dict[str, History] = {}
        self._uploads_ms: dict[str, int] = {}
        self._losses_ms: list[int] = []
        """The times of the changes other than rollbacks, ascending."""
        self._series_writes_ms: dict[str, list[int]] = defaultdict(list)
        self._load_heads = lru_cache(_CACHED_PARTITIONS)(
            lambda key: HeadHistory(reader, keys, list_history(reader, key))
        )
        self._is_copy = cache(self._compare)
        self._load_deleted_objects = cache(self._list_deleted_objects)
        self._wal = WalEvidence(reader, keys)

    @property
    def key_count(self) -> int:
        return len(self._changes)

    def add_change(self, change: Change) -> None:
        self._changes[change.key].add(change)

    def add_history(self, history: History, uploaded_ms: int | None) -> None:
        """Add the versions of one key to the timeline.

        For a segment object, *uploaded_ms* is the time of the first upload at its base offset.
        """
        key = history[0].key
        if key in self._changes:
            self._histories[key] = history
            self._add_losses(history)
            if uploaded_ms is not None:
                self._uploads_ms[key] = uploaded_ms
        if isinstance(self._keys.parse(key), _SERIES_KEYS):
            self._series_writes_ms[_get_folder(key)].append(history[0].modified_ms)

    def _add_losses(self, history: History) -> None:
        first_with_etag = {version.etag: version.version_id for version in reversed(history)}
        for change in self._changes[history[0].key]:
            if change.is_delete or first_with_etag.get(change.new.etag) == change.new.version_id:
                insort(self._losses_ms, change.time_ms)

    def find_burst_start(self, time_ms: int) -> int:
        """Return when the burst of damage that includes *time_ms* began."""
        for earlier_ms in reversed(self._losses_ms[: bisect_left(self._losses_ms, time_ms)]):
            if time_ms - earlier_ms >= _BURST_GAP_MS:
                break
            time_ms = earlier_ms
        return time_ms

    def find_first(self, time_ms: int, *, uploaded_from_ms: int | None = None) -> Change | None:
        """Return the earliest change that was not repaired at *time_ms*.

        With *uploaded_from_ms*, consider only the segment objects whose offsets were first uploaded then or later.
        """
        histories = (
            history
            for key, history in self._histories.items()
            if uploaded_from_ms is None or self._uploads_ms.get(key, -1) >= uploaded_from_ms
        )
        runs = filter(None, (self._list_foreign_run(history, time_ms) for history in histories))
        first = None
        for run in sorted(runs, key=lambda run: run[0].time_ms):
            if first is not None and first.time_ms <= run[0].time_ms:
                break
            change = self._find_unrepaired(run)
            if change and (first is None or change.time_ms < first.time_ms) and self._is_needed(change, time_ms):
                first = change
        return first

    def _list_foreign_run(self, history: History, time_ms: int) -> list[Change]:
        """Return the changes up to *time_ms* since the last version that tierd wrote or that was put back."""
        foreign = {change.new.version_id for change in self._changes[history[0].key]}
        is_immutable = isinstance(self._keys.parse(history[0].key), SegmentObject | PageKey | WalKey)
        run = []
        for index in reversed(range(1, bisect_right(history, time_ms, key=lambda version: version.modified_ms))):
            old, new = history[index - 1 : index + 1]
            is_repeated = old.etag == new.etag  # also true of two delete markers
            if not (new.version_id in foreign or is_repeated or (old.marker and is_immutable)):
                break
            is_put_back = not is_immutable and new.version_id in foreign and self._is_put_back(new, history, foreign)
            if is_put_back and not self._lacks_object(new, time_ms):
                break
            run.append(Change(old, new))
        while run and run[-1].new.version_id not in foreign:
            run.pop()
        return run[::-1]

    def _is_put_back(self, new: ObjectVersion, history: History, foreign: set[str]) -> bool:
        """Return whether *new* copies a version that tierd wrote before an earlier damage to any key.

        Putting an archive back also replaces the metadata that a running daemon has written since the damage.
        """
        earlier_losses = bisect_left(self._losses_ms, new.modified_ms)
        if new.marker or not earlier_losses:
            return False
        loss_ms = self._losses_ms[earlier_losses - 1]
        own = (old for old in history if not old.marker and old.version_id not in foreign)
        sources = [old for old in own if old.modified_ms < loss_ms and old.size == new.size]
        has_same_etag = any(old.etag == new.etag for old in sources)
        return has_same_etag or any(self._is_copy(old, new) for old in sources[-_COMPARED_VERSIONS:])

    def _lacks_object(self, version: ObjectVersion, time_ms: int) -> bool:
        """Return whether *version* is a head that needs an already deleted object, not put back by *time_ms*.

        The deletion does not show this damage, because tierd itself deletes unused pages and expired segments.
        """
        for history in self._load_deleted_objects(version):
            earlier = [item for item in history if item.modified_ms <= version.modified_ms]
            later = (item for item in history[len(earlier) :] if item.modified_ms <= time_ms)
            if earlier and earlier[-1].marker and all(item.marker for item in later):
                return True
        return False

    def _list_deleted_objects(self, version: ObjectVersion) -> list[History]:
        """Return the histories with a delete marker among a head's pages and live segments.

        There are none if *version* is not a head.
        """
        is_head = isinstance(self._keys.parse(version.key), HeadKey)
        head = read_document(self._reader, HEAD, version) if is_head else None
        if head is None:
            return []
        pages = (list_history(self._reader, page_key(self._keys, head, page)) for page in head.pages)
        folder = self._keys.partition_folder(head.topic, head.topic_id, head.partition)
        deleted = filter(_has_marker, self._reader.list_versions(folder))
        heads = self._load_heads(version.key)
        segments = (newest_first[::-1] for newest_first in deleted if self._is_live(heads, head, newest_first[0].key))
        return [*filter(_has_marker, pages), *segments]

    def _is_live(self, heads: HeadHistory, head: Head, key: str) -> bool:
        """Return whether *key* is an object of a segment that *head* serves."""
        parsed = self._keys.parse(key)
        if not isinstance(parsed, SegmentObject):
            return False
        try:
            entry = heads.find_entry(head, max(parsed.name.base, head.log_start))
        except MissingEvidence:
            return False
        return entry is not None and entry.segment_id == parsed.name.segment_id

    def _find_unrepaired(self, run: list[Change]) -> Change | None:
        """Return the change that follows the last copy of the original version, unless that copy ends the *run*."""
        unrepaired = None
        for change in reversed(run):
            if self._is_copy(run[0].old, change.new):
                break
            unrepaired = change
        return unrepaired

    def _compare(self, original: ObjectVersion, other: ObjectVersion) -> bool:
        """A copy of a multipart or SSE-KMS object has another ETag, and may lack the checksum."""
        if other.marker or other.size != original.size:
            return False
        if other.etag == original.etag or has_same_content(self._reader, Change(original, other)):
            return True
        starts = range(0, original.size, _COMPARED_BYTES)
        try:
            return all(self._read_range(original, start) == self._read_range(other, start) for start in starts)
        except UNREADABLE:
            return False

    def _read_range(self, version: ObjectVersion, start: int) -> bytes:
        stop = min(start + _COMPARED_BYTES, version.size)
        return self._reader.get(version.key, start, stop, version_id=version.version_id)

    def _is_needed(self, change: Change, time_ms: int) -> bool:
        """Return False if the object had been replaced, had expired, or was accepted as lost by *time_ms*."""
        name = self._keys.parse(change.key)
        if isinstance(name, WalKey):
            return name.position >= self._wal.find_first_needed(time_ms)
        if isinstance(name, _SERIES_KEYS):
            return not any(
                change.time_ms < at_ms <= time_ms for at_ms in self._series_writes_ms[_get_folder(change.key)]
            )
        with suppress(MissingEvidence):
            if isinstance(name, SegmentObject):
                return self._is_segment_needed(name.name, time_ms)
            if isinstance(name, PageKey):
                return any(page.page_id == name.page_id for page in self._read_last_head(name, time_ms)[1].pages)
        return True

    def _is_segment_needed(self, name: SegmentName, time_ms: int) -> bool:
        heads, head = self._read_last_head(name, time_ms)
        entry = heads.find_entry(head, name.base)
        if entry is not None and entry.segment_id != name.segment_id:
            return False
        stop = name.base + 1 if entry is None else entry.next_base
        is_accepted = any(gap.start <= name.base and stop <= gap.stop for gap in LossMap.of(head).gaps)
        return stop > head.log_start and not is_accepted

    def _read_last_head(self, name: SegmentName | PageKey, time_ms: int) -> tuple[HeadHistory, Head]:
        """Return the last readable head up to *time_ms*. Raise MissingEvidence."""
        heads = self._load_heads(self._keys.head(name.topic, name.topic_id, name.partition))
        for index in range(heads.index_at(time_ms), -1, -1):
            with suppress(MissingEvidence):
                return heads, heads.read(index)
        raise MissingEvidence


def _has_marker(versions: History) -> bool:
    return any(version.marker for version in versions)


def _get_folder(key: str) -> str:
    return key.rpartition("/")[0]
