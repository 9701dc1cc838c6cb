"""Rescans the bucket periodically and queues topic changes until the broker polls for them. Event loop thread only."""

import asyncio
import json
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, NamedTuple

from tierd.base.errors import ArchiveNotFound, DiskFull, TierdError
from tierd.base.futures import consume_exception, shield
from tierd.base.ids import PartitionId, Uuid
from tierd.base.log_output import FailureLogThrottle
from tierd.base.offset_ranges import Span
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.inventory.archived_topics import NameCandidate, add_losses, assign_names
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.inventory.partition_scanner import FOR_SERVING, ScanDepth
from tierd.remote.features.bucket_config import lifecycle_warnings, read_bucket_config
from tierd.remote.format.failures import is_unavailability
from tierd.remote.format.heads import HeadFields, read_head
from tierd.remote.format.views import ArchivedTopic
from tierd.remote.stores.factory import Bucket, advise_on_empty_location
from tierd.remote.transfer.priority import Priority

if TYPE_CHECKING:
    from tierd.reader.wal.follower import WalFollower

log = logging.getLogger(__name__)

_DAY_S = 86_400
_PROGRESS_INTERVAL_S = 60
_MAX_TOPICS_PER_REPLY = 50
"""Limits the size of a reply, so that applying it does not block the broker's event loop for long."""


@dataclass(slots=True)
class PendingTopicChanges:
    """The changes that have not been sent to the broker yet."""

    changed: dict[Uuid, ArchivedTopic] = field(default_factory=dict)
    renamed: set[Uuid] = field(default_factory=set)
    removed: set[Uuid] = field(default_factory=set)

    def pop_batch(self) -> tuple[tuple[ArchivedTopic, ...], tuple[Uuid, ...]]:
        """Remove and return the next batch. It has all removals and renames, because another topic may take the
        name."""
        renamed = [topic_id for topic_id in self.changed if topic_id in self.renamed]
        others = [topic_id for topic_id in self.changed if topic_id not in self.renamed]
        topics = tuple(self.changed.pop(topic_id) for topic_id in (*renamed, *others[:_MAX_TOPICS_PER_REPLY]))
        removed = tuple(self.removed)
        self.renamed.clear()
        self.removed.clear()
        return topics, removed


_ErasureVersion = tuple[int, int | None, int | None]


def _get_erasure_version(head: HeadFields) -> _ErasureVersion:
    """Return the fields of a head that change with an erasure.

    After a truncation in Kafka, an erasure can change only the epoch or its end.
    """
    return head.erased_end, head.erased_epoch, head.erased_epoch_end


class BucketPoller:
    """Rescans the bucket periodically, and queues the topic changes that it finds for the broker.

    Call `open` or `initial_scan` once, then `run` until it is cancelled.
    """

    def __init__(
        self,
        inventory: BucketInventory,
        interval_ms: int,
        *,
        forget: Callable[[Uuid], None],
        purge_cache: Callable[[], Awaitable[None]] | None = None,
        wal: WalFollower | None = None,
        depth: ScanDepth = FOR_SERVING,
    ) -> None:
        """*forget* receives each segment that is no longer readable. *purge_cache* is awaited after a scan that finds
        an erasure for the first time, or lists the last older segments. With *wal*, the *inventory* must be that of its
        bucket."""
        self._inventory = inventory
        self._wal = wal
        self._depth = depth
        self._changes = ChangeCheck(self.bucket)
        """Only a refresh of the WAL costs so many requests that this saves any."""
        self._interval_s = interval_ms / 1000
        self._forget = forget
        self._purge_cache = purge_cache
        self.on_erased: Callable[[Mapping[PartitionId, HeadFields]], None] = lambda _: None
        """Receives the heads whose erased offset is new to this run."""
        self.list_known_losses: Callable[[], Mapping[PartitionId, Sequence[Span]]] = dict
        """Returns the lost segments that an uploader has found. A scan reads no records, and skips most listings."""
        self._erased: dict[PartitionId, _ErasureVersion] = {}
        self._scanning = asyncio.Lock()
        self._following: dict[PartitionId, asyncio.Task[None]] = {}
        self._topics: dict[Uuid, ArchivedTopic] = {}
        self._pending = PendingTopicChanges()
        self._has_scanned = False
        self._error: str | None = None
        self.awaits_bucket = False
        """Whether the last scan failed because the bucket was unavailable."""
        self._reported_error: str | None = None
        self._config_warnings: tuple[str, ...] = ()
        self._has_changes = asyncio.Event()
        self._retry = asyncio.Event()
        self._log_throttle = FailureLogThrottle()

    @property
    def bucket(self) -> Bucket:
        return self._inventory.bucket if self._wal is None else self._wal.plain

    @property
    def topics(self) -> tuple[ArchivedTopic, ...]:
        """The topics that the last scan found."""
        return tuple(self._topics.values())

    @property
    def is_drained(self) -> bool:
        """Whether a scan has succeeded, and `wait_for_changes` has returned every topic that it found."""
        return self._has_scanned and not self._pending.changed

    @property
    def owners(self) -> dict[str, int]:
        """The id of the Kafka broker from which each partition was last archived, by partition name."""
        return {
            f"{self._topics[part.topic_id].name}-{part.partition}": head.node
            for part, head in self._inventory.heads.items()
            if head.node is not None and part.topic_id in self._topics
        }

    async def open(self) -> tuple[ArchivedTopic, ...]:
        """Scan the bucket and return all topics.

        Raises StartRefused if nothing was ever archived there, RemoteUnavailable or DiskFull.
        """
        await self._scan(Priority.METADATA)
        if not self._topics and not self._inventory.has_owner:
            url = self._inventory.bucket.url
            raise ArchiveNotFound(f"{url} contains no archived topics; {advise_on_empty_location(url)}")
        self._pending = PendingTopicChanges()
        self._has_changes.clear()
        self._set_error(self._find_error())
        return tuple(self._topics.values())

    async def initial_scan(self) -> None:
        """Like `open`, but accept an empty bucket, and queue all topics as changes instead of returning them."""
        await self._scan(Priority.METADATA)
        self._set_error(self._find_error())
        self._has_changes.set()  # the broker also needs to know that the bucket is empty

    async def run(self, *, relies_on_leaders: bool = False) -> None:
        """Rescan at the configured interval. Only unexpected errors are raised.

        A scan relies on the heads to find changes. Each partition is listed completely once a day: the short ones
        together, and the long ones in turn. Those with lost objects, which may be put back, and those of which only the
        end has been listed, are also listed at once. Watch mode *relies_on_leaders* for that, which load them anyway.
        """
        inventory, scans_per_day = self._inventory, max(1, round(_DAY_S / self._interval_s))
        inventory.on_damaged = partial(asyncio.get_running_loop().call_soon_threadsafe, self._retry.set)
        turns = DailyTurns(scans_per_day)
        for scans in count():
            if scans % scans_per_day == 0:
                await self.bucket.transfers.run(self.log_config_warnings, Priority.BACKGROUND)
            with suppress(TimeoutError):
                async with asyncio.timeout(self._interval_s):
                    await self._retry.wait()
            self._retry.clear()
            due = turns.take(inventory.measure_long())
            due |= set() if relies_on_leaders else inventory.list_lost()
            try:
                await self._scan(Priority.BULK, incremental=(scans + 1) % scans_per_day != 0, due=due)
                if not relies_on_leaders:
                    await self._complete_unlisted()
            except TierdError as error:
                self._on_scan_failed(error)
            else:
                self._log_throttle.well("scan")
                self._set_error(self._find_error())

    async def _complete_unlisted(self) -> None:
        inventory, reported_s = self._inventory, asyncio.get_running_loop().time()
        while unlisted := inventory.measure_unlisted():
            if (now_s := asyncio.get_running_loop().time()) - reported_s >= _PROGRESS_INTERVAL_S:
                reported_s = now_s
                log.info("loading the older segments in the background", extra={"partitions_left": len(unlisted)})
            await self._scan(Priority.BACKGROUND, incremental=True, due=choose_unlisted(unlisted))
            self._set_error(self._find_error())
            if not inventory.measure_unlisted():
                log.info("loaded the older segments of all partitions")

    def retry_failed_scan(self) -> None:
        if self._error is not None:
            self._retry.set()

    async def rescan(self) -> None:
        """Scan now. Raises RemoteUnavailable, DiskFull."""
        await self._scan(Priority.METADATA, incremental=True)

    async def follow_rewrites(self, part: PartitionId) -> None:
        """Scan now if a rewrite may have deleted the objects that a read has missed. Raises like `rescan`.

        Concurrent callers share one scan, which continues if they are cancelled.
        """
        if (task := self._following.get(part)) is None:
            task = self._following[part] = asyncio.create_task(self._scan_if_rewritten(part))
            task.add_done_callback(lambda _: self._following.pop(part))
            task.add_done_callback(consume_exception)
        await shield(task)

    async def _scan_if_rewritten(self, part: PartitionId) -> None:
        if (row := self._inventory.catalog.partition(part)) is None:
            return
        bucket, name = self.bucket, (row.topic, part.topic_id, part.partition)
        read = partial(read_head, bucket.store, bucket.keys, *name, omits=lambda _: True)
        stored = await bucket.transfers.run(read, Priority.METADATA)
        if stored is not None and stored.head.has_rewritten:
            await self._scan(Priority.METADATA, incremental=True, due=[part])

    def log_config_warnings(self) -> None:
        """Log bucket settings, such as lifecycle rules, that make objects unavailable to readers. Blocking."""
        bucket = self.bucket
        try:
            config = read_bucket_config(bucket.store)
        except TierdError as error:
            log.info("cannot read the bucket's configuration: %s", error)
            return
        warnings = () if config is None else tuple(lifecycle_warnings(config, bucket.keys.prefix))
        for warning in warnings:
            if warning not in self._config_warnings:
                log.warning("bucket: %s", warning)
        self._config_warnings = warnings

    async def wait_for_changes(self) -> tuple[tuple[ArchivedTopic, ...], tuple[Uuid, ...], str | None]:
        """Wait for a change. Return the changed topics, the ids of removed topics, and the current error, if any."""
        await self._has_changes.wait()
        self._reported_error = self._error
        topics, removed = self._pending.pop_batch()
        if not self._pending.changed:
            self._has_changes.clear()
        return topics, removed, self._error

    async def _scan(self, priority: Priority, *, incremental: bool = False, due: Iterable[PartitionId] = ()) -> None:
        async with self._scanning:
            self._inventory.damaged.update(due)
            had_unlisted = bool(self._inventory.measure_unlisted())
            try:
                topics = await self.bucket.transfers.run(partial(self._refresh, incremental), priority)
            finally:
                for segment_id in self._inventory.take_removed():
                    self._forget(segment_id)
            self._queue_changes(add_losses(topics, self.list_known_losses()))
            heads = self._inventory.erased_heads
            versions = {part: _get_erasure_version(head) for part, head in heads.items()}
            if erased := {part: head for part, head in heads.items() if versions[part] != self._erased.get(part)}:
                self.on_erased(erased)
            # A read that loads a page replaces its outdated rows, so that no scan finds them removed.
            is_completed = had_unlisted and not self._inventory.measure_unlisted()
            if self._purge_cache is not None and (erased or is_completed):
                await self._purge_cache()
            self._erased.update(versions)

    def _refresh(self, incremental: bool) -> dict[Uuid, ArchivedTopic]:
        inventory = self._inventory
        if self._wal is None:
            topics = inventory.scan(incremental=incremental, depth=self._depth)
        else:
            may_skip = incremental and inventory.follows_heads and self._error is None
            if not may_skip or self._changes.has_changed():
                with self._wal.refreshing(set(inventory.damaged) if incremental else None):
                    inventory.scan(incremental=incremental, depth=self._depth)
            self._changes.confirm()
            topics = dict(inventory.topics)
        store_served_topics(self._inventory.catalog, topics.values())
        return topics

    def _find_error(self) -> str | None:
        return self._inventory.error or (None if self._wal is None else self._wal.error)

    def _queue_changes(self, topics: dict[Uuid, ArchivedTopic]) -> None:
        for topic_id, topic in topics.items():
            before = self._topics.get(topic_id)
            if before != topic:
                self._pending.changed[topic_id] = topic
                self._pending.removed.discard(topic_id)
            if before is not None and before.name != topic.name:
                self._pending.renamed.add(topic_id)
        for topic_id in self._topics.keys() - topics.keys():
            self._pending.changed.pop(topic_id, None)
            self._pending.removed.add(topic_id)
        self._topics, self._has_scanned = topics, True
        if self._pending.changed or self._pending.removed:
            self._has_changes.set()

    def _on_scan_failed(self, error: TierdError) -> None:
        times = self._log_throttle.failed("scan")
        if times is not None:
            log.warning("cannot scan the bucket", extra={"times": times, "why": error})
        self._set_error(f"cannot scan the bucket, so recent changes are not visible: {error}", is_unavailability(error))

    def _set_error(self, error: str | None, awaits_bucket: bool = False) -> None:
        self._error = error
        self.awaits_bucket = awaits_bucket
        if error != self._reported_error:
            self._has_changes.set()


# --- Tells an archive node with a few listings that a bucket has not changed, so that it need not scan it. Blocking.
class ChangeCheck:
    """Compares the write-ahead log, the claims, the topic files and the heads with those before the last scan."""

    def __init__(self, bucket: Bucket) -> None:
        self._bucket = bucket
        self._scanned: list[Hashable] = []
        self._listed: list[Hashable] = []

    def has_changed(self) -> bool:
        """Return whether a scan may find anything new. Raises RemoteUnavailable.

        It stops at the first difference, because a bucket that is being written has one at each poll.
        """
        keys, scanned = self._bucket.keys, self._scanned
        self._scanned, self._listed = [], []
        folders = keys.wal_folder.removesuffix("/"), keys.owner_folder, keys.topics_folder, keys.partitions_folder
        for number, folder in enumerate(folders):
            listed = tuple((info.key, info.etag) for info in self._bucket.store.list(folder))
            self._listed.append(hash(listed) if all(etag for _, etag in listed) else object())  # "" proves nothing
            if number < len(scanned) and self._listed[number] != scanned[number]:
                return True
        return self._listed != scanned

    def confirm(self) -> None:
        """Record that the node is up to date with what the last `has_changed` has listed."""
        self._scanned = self._listed


# --- Chooses the long partitions that each of a daemon's scans lists completely. No I/O.
_BATCH_SEGMENTS = 50_000
"""A scan loads about this many segments in the background, which delays the next one by a few seconds."""


def choose_unlisted(segments: Mapping[PartitionId, int]) -> set[PartitionId]:
    """Return the next batch of the partitions of which only the end is listed, given their numbers of *segments*."""
    chosen: set[PartitionId] = set()
    total = 0
    for part, partitions in segments.items():
        if total >= _BATCH_SEGMENTS:
            break
        chosen.add(part)
        total += partitions
    return chosen


class DailyTurns:
    """Gives each partition one turn a day, so that the listing of a large archive is spread over it."""

    def __init__(self, scans_per_day: int) -> None:
        self._scans_per_day = scans_per_day
        self._waiting: deque[PartitionId] = deque()
        self._credit = 0
        """The segments that may be listed, times the scans per day."""

    def take(self, segments: Mapping[PartitionId, int]) -> set[PartitionId]:
        """Return the partitions whose turn has come. Call it once per scan."""
        self._credit += sum(segments.values())
        if not self._waiting:
            self._waiting.extend(segments)
        chosen: set[PartitionId] = set()
        while self._waiting and (cost := segments.get(self._waiting[0], 0) * self._scans_per_day) <= self._credit:
            self._credit -= cost
            chosen.add(self._waiting.popleft())
        return chosen


# --- The topics that a node in watch or archive mode serves, kept in its catalog for `tierd status` after a stop.
# The catalog's other rows do not show them: a partition has none until something of it is in the bucket.
_KEY = "served_topics"


class ServedTopic(NamedTuple):
    topic_id: Uuid
    name: str
    """The name that clients see."""
    partitions: int


def store_served_topics(catalog: Catalog, topics: Iterable[ArchivedTopic]) -> None:
    """Blocking. A full disk leaves this to the next scan, which must not fail, because it releases pins."""
    text = json.dumps(sorted((str(topic.topic_id), topic.name, len(topic.partitions)) for topic in topics))
    if catalog.get(_KEY) != text:
        with suppress(DiskFull):
            catalog.put(_KEY, text)


def load_served_topics(catalog: Catalog) -> list[ServedTopic]:
    if (text := catalog.get(_KEY)) is None:
        return _infer_from_partitions(catalog)
    return [ServedTopic(Uuid.parse(topic_id), name, count) for topic_id, name, count in json.loads(text)]


def _infer_from_partitions(catalog: Catalog) -> list[ServedTopic]:
    """Release 0.4.0 and earlier did not store the topics."""
    counts: dict[tuple[str, Uuid], int] = {}
    newest_ms: dict[Uuid, int] = {}
    for row in catalog.partitions():
        topic_id, last = row.part.topic_id, catalog.last(row.part)
        counts[row.topic, topic_id] = max(row.part.partition + 1, counts.get((row.topic, topic_id), 0))
        newest_ms[topic_id] = max(newest_ms.get(topic_id, 0), last.remote.append_ms if last else 0)
    names = assign_names(NameCandidate(topic, topic_id, newest_ms[topic_id]) for topic, topic_id in counts)
    return [ServedTopic(topic_id, names[topic_id], count) for (_, topic_id), count in counts.items()]
