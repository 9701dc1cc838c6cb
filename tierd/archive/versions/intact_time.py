"""Finds the last time at which an archive was intact, for `--as-of`. Blocking.

A time that is too early loses the records that were uploaded since, so damage that has been repaired does not count.
"""

from array import array
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from itertools import chain, groupby

from tierd.archive.versions.changes import Change, History
from tierd.archive.versions.damage_search import iter_foreign_changes, read_purge_record
from tierd.archive.versions.unrepaired_damage import DamageTimeline
from tierd.base.clock import END_OF_TIME_MS
from tierd.base.errors import TierdError
from tierd.base.ids import Uuid
from tierd.config.topic_names import matches_any
from tierd.config.topic_settings import HOUR_MS
from tierd.remote.features.versioning import VersionReader
from tierd.remote.object_keys import HeadKey, KafkaSeries, ObjectKind, SegmentName, SegmentObject, Series, TopicFileKey
from tierd.remote.store_factory import Bucket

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
