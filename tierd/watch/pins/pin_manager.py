"""Pins (hard-links) the segments that Kafka writes until the bucket has them. Never waits for cluster or bucket."""

import logging
import threading
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path

from tierd.base.errors import CorruptFile, DiskFull, StartRefused, TierdError
from tierd.base.files import Disk
from tierd.base.ids import PartitionId, TopicPartition
from tierd.base.offset_ranges import Span, covers, intersect, merge_spans, subtract, uncovered
from tierd.base.text import counted
from tierd.reader.inventory.head_summary import HeadSummary
from tierd.remote.format.failures import Failure, Operation
from tierd.remote.format.heads import ALL_OFFSETS
from tierd.remote.format.topic_files import is_displaced
from tierd.remote.format.views import EpochStart
from tierd.storage.format import file_names
from tierd.storage.format.metadata_files import parse_meta_properties
from tierd.storage.fs.directory_lock import DirectoryLock
from tierd.storage.fs.posix_disk import make_directory
from tierd.tiering.context.tierer_context import TiererContext
from tierd.watch.broker_state import BrokerState
from tierd.watch.kafka_checkpoints import read_epochs
from tierd.watch.log_dir_scanner import partition_of, rescan_directories, scan_log_dirs
from tierd.watch.model.head_coverage import divergence_start, find_skipped, has_other_record
from tierd.watch.model.replicas import FULL_ROUND, Depth, EndOffsets, Replica, Round, Subscription
from tierd.watch.pins.erased_pins import ErasedPins
from tierd.watch.pins.pin_directory import DescriptorHolder, HardLinkHolder, check_hard_links
from tierd.watch.pins.pin_store import PinStore, SoleCopy
from tierd.watch.pins.pinned_epochs import discarded_id, find_archived_copies, has_other_batch, restore_trimmed_epochs
from tierd.watch.pins.release_check import DroppedPins, PinReleaseCheck, enforce_limits
from tierd.watch.pins.stranded_pins import StrandedPins, TruncatedTails, UnconnectedPins

log = logging.getLogger(__name__)


# --- Tracks which of the broker's log directories are usable, as disks fail, return or are replaced. Blocking.
class WatchedLogDirs:
    """Tracks which of the Kafka broker's log directories are usable, as disks fail, return or are replaced.

    `pins.pin_dirs` lists the usable directories. Call `refresh` before each scan.
    """

    def __init__(self, pin_dirs: Mapping[Path, Path], node_id: int, disk: Disk, *, by_links: bool) -> None:
        """*pin_dirs* maps each log directory to its pin directory.

        Raises StartRefused if a directory belongs to another broker, does not allow hard links or is watched by another
        tierd, and TierdError if none is readable yet. Also raises DiskFull.
        """
        self._pin_dirs, self._node_id, self.by_links = pin_dirs, node_id, by_links
        self._locks: dict[Path, DirectoryLock] = {}
        self.pins = PinStore(disk, HardLinkHolder(disk) if by_links else DescriptorHolder(disk))
        self.cluster_id = ""
        """Empty if `meta.properties` has none, as before Kafka 2.4."""
        self.unusable: Mapping[Path, str] = {}
        """The error message for each unusable directory."""
        self._open_all(tolerated=(OSError, CorruptFile))
        if not self._locks:
            raise TierdError("; ".join(self.unusable.values()))

    def refresh(self) -> bool:
        """Forget the pins on lost disks and open directories that have become usable. Return whether any was opened."""
        for log_dir, lock in list(self._locks.items()):
            if not lock.is_in_place:
                log.error("a pin directory has disappeared", extra={"pin_dir": str(self._pin_dirs[log_dir])})
                self._locks.pop(log_dir).release()
                self.pins.abandon(log_dir)
        before = len(self._locks)
        self._open_all(tolerated=(OSError, CorruptFile, DiskFull, StartRefused))
        return len(self._locks) > before

    def _open_all(self, tolerated: tuple[type[Exception], ...]) -> None:
        unusable = {}
        for log_dir in (path for path in self._pin_dirs if path not in self._locks):
            try:
                self._open(log_dir)
            except tolerated as error:
                unusable[log_dir] = f"cannot use log directory {log_dir}; skipping it until it is usable: {error}"
                if log_dir not in self.unusable:
                    log.error("%s", unusable[log_dir])
        self.unusable = unusable

    def _open(self, log_dir: Path) -> None:
        self.cluster_id = read_cluster_id(log_dir, self._node_id, self.cluster_id)
        pin_dir, disk = self._pin_dirs[log_dir], self.pins.disk
        if self.by_links and (problem := check_hard_links(disk, log_dir, pin_dir)) is not None:
            raise StartRefused(problem)
        make_directory(disk, pin_dir)
        lock = DirectoryLock(pin_dir)
        try:
            self.pins.load(log_dir, pin_dir)
        except BaseException:
            lock.release()
            self.pins.abandon(log_dir)
            raise
        self._locks[log_dir] = lock
        method = "using hard links" if self.by_links else "using open descriptors"
        log.info("pins: %s", method, extra={"log_dir": str(log_dir), "pin_dir": str(pin_dir)})


def read_cluster_id(log_dir: Path, node_id: int, cluster_id: str) -> str:
    """Return the cluster id of *log_dir*, or *cluster_id* if it has none. An empty *cluster_id* matches any.

    Raises StartRefused if the directory belongs to another node or cluster, CorruptFile, or OSError.
    """
    path = log_dir / file_names.META_PROPERTIES
    meta = parse_meta_properties(path.read_bytes(), str(path))
    if meta.node_id not in (None, node_id):
        raise StartRefused(f"{path} belongs to node {meta.node_id}, but --node-id is {node_id}")
    if meta.cluster_id is not None and cluster_id not in ("", meta.cluster_id):
        raise StartRefused(f"{path} belongs to cluster {meta.cluster_id}, other directories to {cluster_id}")
    return meta.cluster_id or cluster_id


# --- The passes that pin and unpin segments.
_FULL_CHECK_INTERVAL_MS = 300_000
_PIN_THREADS = 8
"""Pinning a segment waits for four fsyncs, which the file system combines if they overlap."""
_CANNOT_PIN = "cannot pin segments"
_Failures = dict[tuple[str, TopicPartition | None], str]
"""The error by failed action and partition."""


@dataclass(slots=True)
class PinManager:
    """Pins (preserves) the segments that Kafka writes, and unpins them once the bucket has them.

    `run_once` blocks and may run in any thread. The next run retries whatever failed.
    """

    context: TiererContext
    broker: BrokerState
    log_dirs: WatchedLogDirs
    dropped: DroppedPins
    max_bytes: int | None
    """The limit for pins of segments that Kafka has deleted. Beyond it, the oldest are dropped."""
    durable_ranges: Callable[[PartitionId], tuple[HeadSummary | None, Sequence[Span]]]
    """See `BucketInventory.durable_ranges`."""
    release_check: PinReleaseCheck = field(init=False)
    erased: ErasedPins = field(init=False)
    truncated: TruncatedTails = field(init=False)
    unconnected: UnconnectedPins = field(init=False)
    stranded: StrandedPins = field(init=False)
    scanned_ms: int = 0
    """The monotonic time at which the last scan of all directories began."""
    _damaged: Mapping[PartitionId, Sequence[Span]] = field(default_factory=dict)
    """The corrupt segments of the led partitions. The bucket scan counts them as durable, because their sizes match."""
    _sole_copies: list[SoleCopy] = field(default_factory=list)
    _changes: Subscription = field(init=False)
    _due: set[PartitionId] = field(default_factory=set)
    """Replicas whose pins may be incomplete or out of date."""
    _skipped: frozenset[PartitionId] = frozenset()
    """Replicas that the last run skipped because their topic is not tiered."""
    _rescued: set[Replica] = field(default_factory=set)
    """Removed replicas whose closed segments have been pinned."""
    _contradicted: dict[PartitionId, dict[int, tuple[int, int]]] = field(default_factory=dict)
    """What `_strand_contradicted` has kept in this run, so that it does not return after its release."""
    _restored: dict[PartitionId, tuple[object, Sequence[EpochStart]]] = field(default_factory=dict)
    """The inputs and the result of `restore_trimmed_epochs`, which reads every pin."""
    _applied: dict[PartitionId, EndOffsets] = field(default_factory=dict)
    """The end offsets with which each replica was last pinned."""
    _full_check_at_ms: int = 0
    """The monotonic time of the next check of all replicas, in case the bucket has lost data."""
    _failures: _Failures = field(default_factory=dict)
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def __post_init__(self) -> None:
        self.release_check = PinReleaseCheck(self.context)
        self.erased = ErasedPins(self.context.catalog, self.pins, self.durable_ranges)
        self.truncated = TruncatedTails(self.pins, self.durable_ranges)
        self.unconnected = UnconnectedPins(self.pins, self.durable_ranges)
        self.stranded = StrandedPins(
            self.context, self.broker, self.pins, self.erased, self.unconnected, self.durable_ranges
        )
        self.pins.on_change = self.broker.changes.mark
        self._changes = self.broker.changes.subscribe()

    @property
    def pins(self) -> PinStore:
        return self.log_dirs.pins

    def refresh_damage(self) -> None:
        """Have the corrupt segments pinned again, so that the uploader can replace them. Event loop only."""
        corrupt = self.context.losses.list_corrupt()
        self._damaged = {part: spans for part, spans in corrupt.items() if part in self.context.views}

    def run_once(
        self, ends: Mapping[PartitionId, EndOffsets], scope: Round = FULL_ROUND, due: Collection[PartitionId] = ()
    ) -> tuple[Replica, ...]:
        """Scan, pin and unpin, and return the replicas whose files have changed.

        *ends* must have been obtained before this call; records below them are confirmed. *due* is a result of
        `needing_update` or `find_written`.
        """
        with self._lock:
            failures = _Failures()
            self._due.update(due)
            if scope.depth is Depth.ALL or not self._rescan(scope.directories):
                self._scan_all(ends, failures)
                scope = FULL_ROUND
            changed = self.broker.last_scan.replicas.changed
            self._due.update(replica.id for replica in changed)
            with ThreadPoolExecutor(_PIN_THREADS, "pin") as threads:
                for part, result in [(p, threads.submit(self._pin, p, ends.get(p))) for p in self._to_pin()]:
                    with self._recording_errors(_CANNOT_PIN, failures, self.broker.replicas[part].name):
                        result.result()
            may_drop = self.max_bytes is not None or self.context.options.disk_drop_bytes is not None
            if scope.depth >= (Depth.RETRY if may_drop else Depth.ENDS):  # uploaded pins must not force a drop
                self._release_pins(failures)
            if scope.depth >= Depth.RETRY:
                with self._recording_errors("cannot enforce the disk space limit for pins", failures):
                    self._sole_copies = self.pins.sole_copies()
                    self._sole_copies = enforce_limits(
                        self.context, self.pins, self._sole_copies, self.dropped, self.max_bytes
                    )
                with self._recording_errors("cannot read stranded pins", failures):
                    self.stranded.refresh()
            self._failures = failures if scope.depth is Depth.ALL else self._failures | failures
            return changed

    def vouch_for_final_log(self, part: PartitionId) -> None:
        """See `PinStore.vouch_for_final_log`. Blocking."""
        with self._lock:
            self.pins.vouch_for_final_log(part)
            self.stranded.refresh()

    def release_unconfirmed(self, part: PartitionId) -> None:
        """Call this for a removed replica whose topic was not archived, which its removal has hidden. Blocking."""
        with self._lock:
            self._rescued.update(replica for replica in self.broker.last_scan.replicas.removed if replica.id == part)
            self.pins.unpin(part, self._list_unconfirmed(part))
            self.stranded.refresh()

    def _list_unconfirmed(self, part: PartitionId) -> list[Span]:
        pinned = self.pins.segments(part)
        return [] if pinned is None else [span for span in pinned.spans if span[0] in pinned.unconfirmed]

    def vouch_for_partition(self, part: PartitionId) -> None:
        """See `PinStore.vouch`. Blocking."""
        with self._lock:
            self.pins.vouch(part)
            self.stranded.refresh()

    def vouch_for_topic(self, topic: str) -> None:
        """Have the topic's pins uploaded without a confirmation. Blocking. Raises CorruptFile, DiskFull, OSError."""
        with self._lock:
            for records in self.unconnected.list_stranded():
                if records.topic == topic:
                    self.unconnected.discard(records.part)
            for part, name in self.pins.names.items():
                if name.topic == topic and part not in self._due and part not in self._skipped:
                    self.pins.vouch(part)
            self.stranded.refresh()

    def _rescan(self, directories: Collection[str]) -> bool:
        """Scan *directories* and those of the replicas that are due. Return False if a full scan is needed instead."""
        broker = self.broker
        if broker.assigned_ids != broker.last_scan.assigned_ids:
            return False
        due = (str(replica.directory) for replica in map(broker.replicas.get, self._due) if replica is not None)
        scan = rescan_directories(broker.last_scan, {*directories, *due}, self.context.clock.now_ms())
        if scan is not None:
            broker.set_scan(scan)
        return scan is not None

    def _scan_all(self, ends: Mapping[PartitionId, EndOffsets], failures: _Failures) -> None:
        broker, clock = self.broker, self.context.clock
        started_ms = clock.monotonic_ms()
        if self.log_dirs.refresh():
            self._full_check_at_ms = 0
        broker.set_scan(
            scan_log_dirs(
                broker.last_scan,
                self.pins.pin_dirs,
                wanted=broker.is_selected,
                now_ms=clock.now_ms(),
                assigned_ids=broker.assigned_ids,
            )
        )
        self.scanned_ms = started_ms
        self._check_active_pins(failures)
        self._transfer_pins(failures)
        for replica in broker.last_scan.replicas.gone:
            with self._recording_errors(_CANNOT_PIN, failures, replica.name):
                self.pins.mark_log_removed(replica.id)
            self._applied.pop(replica.id, None)
            self._restored.pop(replica.id, None)
        self._skipped -= {replica.id for replica in broker.last_scan.replicas.gone}
        self._rescued.intersection_update(broker.last_scan.replicas.removed)
        for replica in set(broker.last_scan.replicas.removed) - self._rescued:
            with self._recording_errors(_CANNOT_PIN, failures, replica.name):
                self._rescue(replica, ends.get(replica.id))
        for replica in broker.last_scan.replicas.gone:
            self.truncated.forget(replica.id)
            self.unconnected.forget_copies(replica.id)
        self._due |= self.needing_update(ends)
        self._due.update(self._damaged)
        if clock.monotonic_ms() >= self._full_check_at_ms:
            self._due.update(
                part for part, replica in broker.replicas.items() if not self._is_archived(replica, ends.get(part))
            )
            self._full_check_at_ms = clock.monotonic_ms() + _FULL_CHECK_INTERVAL_MS

    def _check_active_pins(self, failures: _Failures) -> None:
        """Close the active pins of logs that are gone, and recheck those that the bucket covers or may contradict."""
        replicas = self.broker.replicas
        for part, active in self.pins.active_pins.items():
            if part in replicas:
                head, durable = self.durable_ranges(part)
                end = active.base if active.end is None else active.end.offset
                skipped = [] if head is None else [find_skipped(head, self.pins.first_starts.of(part))]
                spans = merge_spans([*skipped, *durable, *self.unconnected.list_copied_spans(part)])
                is_covered = bool(spans) and spans[-1][1] >= end and covers(spans, active.base, end)
                last = None if head is None else head.last_entry
                archived_epoch = last.epochs[-1].epoch if last is not None and last.epochs else -1
                if is_covered or (active.end is not None and active.end.leader_epoch < archived_epoch):
                    self._due.add(part)
            elif (name := self.pins.name_of(part)) is not None:
                with self._recording_errors(_CANNOT_PIN, failures, name):
                    is_selected = self.broker.is_selected(name.topic)
                    (self.pins.mark_log_removed if is_selected else self.pins.unpin_active)(part)

    def _is_archived(self, replica: Replica, ends: EndOffsets | None) -> bool:
        """Return whether pinning the replica would certainly change nothing. This reads no file."""
        if self.pins.segments(replica.id) is not None or not self.broker.needs_pins(replica):
            return False
        start, stop = (replica.expired or replica.bases)[0], replica.bases[-1]
        if ends is not None and not self.pins.has_pins(replica.id):
            stop = max(stop, ends.high_watermark)
        head, spans = self.durable_ranges(replica.id)
        if head is not None and start < head.erased_to:
            return False  # Kafka may have reused the erased offsets
        is_same_epoch = head is not None and ends is not None and ends.leader_epoch == head.epoch
        return start == stop or (is_same_epoch and covers(spans, start, stop))

    def _release_pins(self, failures: _Failures) -> None:
        """Unpin the segments that the bucket has."""
        sole_copies: dict[tuple[PartitionId, Span], HeadSummary] = {}
        for part in () if self.context.claim_status.is_emptied else self.pins.parts:  # the last scan is out of date
            with self._recording_errors("cannot unpin uploaded segments", failures):
                copies = self._find_archived_copies(part) or {part: (0, ALL_OFFSETS)}
                pieces = (intersect(self._unneeded_ranges(copy), *offsets) for copy, offsets in copies.items())
                unneeded = merge_spans(chain.from_iterable(pieces))
                self._strand_contradicted(part, self.broker.replicas.get(part))
                reused = (kept_as for kept_as, _ in self.erased.find_reused(part, self.broker.replicas.get(part)))
                releasable = self.unconnected.list_releasable(part, self.broker.replicas.get(part))
                ends = self.stranded.find_superseded_ends(part)
                found: dict[tuple[PartitionId, Span], HeadSummary] = {}
                for archived_as in (*copies, *reused, *(discarded_id(part, item.last) for item in releasable)):
                    found |= self._find_sole_copies(part, archived_as, unneeded, ends)
                sole_copies |= found
                kept = [span for archived_as, span in found if not self.release_check.is_confirmed(archived_as, span)]
                self.pins.unpin(part, [rest for span in unneeded for rest in uncovered(kept, *span)], ends)
        self.release_check.request(sole_copies)

    def _strand_contradicted(self, part: PartitionId, replica: Replica | None) -> None:
        """Keep the confirmed pins at whose offsets the archive has other records. Their replica may be down or gone.

        Call it between reading the durable ranges and releasing pins by them. Raises DiskFull, OSError.
        """
        head, durable = self._read_kept_ranges(part, replica)
        if head is None or self.pins.origin_of(part) is not None:
            return
        copied = [span for item in self.unconnected.list_releasable(part, replica) for span in item.segments]
        found = self._find_contradicted(part, head, durable, dict(sorted(copied)))
        if found.items() <= self._contradicted.get(part, {}).items():
            return
        # If the replica's history is the newer one, its pins stay for the leader that will replace those segments.
        if replica is not None and (start := self._find_divergence(head, replica)) is not None:
            found = {base: last for base, last in found.items() if last[0] < start}
        self.pins.strand(part, found, replica)
        self._contradicted[part] = found

    def _find_contradicted(
        self, part: PartitionId, head: HeadSummary, durable: Sequence[Span], copied_to: Mapping[int, int]
    ) -> dict[int, tuple[int, int]]:
        """Select from `PinStore.last_confirmed`. Only files that are due for release and span an election are read.

        *copied_to* has, by base offset, the end of a segment's records that are already kept as discarded.
        """
        confirmed = self.pins.last_confirmed(part)
        found = {base: last for base, last in confirmed.items() if has_other_record(head, *last)}
        if (pinned := self.pins.list_before(part, ALL_OFFSETS)) is None:
            return found
        for segment in pinned.closed:
            base, last = segment.base, confirmed.get(segment.base)
            if last is None or base in found or not covers(durable, base, segment.next_base):
                continue
            start = copied_to.get(base, base)
            if has_other_record(head, start, last[1]) and has_other_batch(head, pinned.directory, segment, start=start):
                found[base] = last
        return found

    def _find_divergence(self, head: HeadSummary, replica: Replica) -> int | None:
        """Like `divergence_start`, with the same epochs as the next takeover."""
        epochs = read_epochs(replica.directory)
        pinned = self.pins.list_before(replica.id, epochs[0].start) if _hides_election(head, epochs) else None
        if pinned is None:
            self._restored.pop(replica.id, None)
            return divergence_start(head, epochs)
        inputs = epochs, [item for item in pinned.closed if item.base < epochs[0].start], pinned.contiguous_from
        if self._restored.get(replica.id, (None,))[0] != inputs:
            self._restored[replica.id] = inputs, restore_trimmed_epochs(epochs, pinned)
        return divergence_start(head, self._restored[replica.id][1])

    def _find_archived_copies(self, part: PartitionId) -> dict[PartitionId, Span]:
        """Return the archived partitions that have all records of *part*, with offsets.

        There are none unless *part* keeps discarded pins.
        """
        origin, pinned, last = self.pins.origin_of(part), self.pins.segments(part), self.pins.last_record(part)
        if origin is None or pinned is None or last is None or (head := self.durable_ranges(origin)[0]) is None:
            return {}
        copies = find_archived_copies(origin, last, pinned.spans, head.epoch, self.durable_ranges)
        for copy, (_, stop) in copies.items():
            head, _ = self.durable_ranges(copy)
            if head is None or any(has_other_batch(head, pinned.directory, item, stop) for item in pinned.closed):
                return {}
        return copies

    def _find_sole_copies(
        self, part: PartitionId, archived_as: PartitionId, unneeded: Sequence[Span], ends: Mapping[int, int]
    ) -> dict[tuple[PartitionId, Span], HeadSummary]:
        """Return the *unneeded* pins that Kafka has deleted, so that their objects need a check, with the head.

        For *ends*, see `PinStore.unpin`.
        """
        head, _ = self.durable_ranges(archived_as)
        if head is None or not unneeded:
            return {}
        deleted_to = max(head.released_to, self.context.catalog.erased.of(archived_as))
        views = (copy.view for copy in self.pins.sole_copies(part) if ends.get(copy.view.base) != copy.view.base)
        spans = ((view.base, ends.get(view.base, view.next_base)) for view in views)
        return {(archived_as, span): head for span in spans if span[1] > deleted_to and covers(unneeded, *span)}

    def _transfer_pins(self, failures: _Failures) -> None:
        """Move pins from a provisional id, or from Kafka's id, to the id under which the replica is archived."""
        replicas = self.broker.last_scan.replicas
        pinned = {part for part in self.pins.parts if part not in replicas.by_id}
        for replica in (*replicas.by_id.values(), *replicas.removed) if pinned else ():
            former = {PartitionId(topic_id, replica.id.partition) for topic_id in replica.local_topic_ids}
            for old in (former - {replica.id}) & pinned:
                with self._recording_errors(_CANNOT_PIN, failures, replica.name):
                    self.pins.transfer(old, replica)
                    self._due.add(replica.id)
                    pinned.remove(old)

    def needing_update(
        self, ends: Mapping[PartitionId, EndOffsets], parts: Collection[PartitionId] | None = None
    ) -> set[PartitionId]:
        """Return those of *parts*, or of all partitions, for which a run with *ends* has work.

        These have closed pins that can become stable or that an election may have invalidated, or are no longer
        skipped.
        """
        skipped = filter(None, map(self.broker.replicas.get, self._skipped if parts is None else ()))
        due = {replica.id for replica in skipped if self.broker.needs_pins(replica)}
        for part in self.pins.parts if parts is None else parts:
            if (offsets := ends.get(part)) is not None:
                end = self.pins.unconfirmed_end(part)
                if not self.is_checked(part, offsets) or (end is not None and end <= offsets.last_stable):
                    due.add(part)
        return due

    def find_written(self, ends: Mapping[PartitionId, EndOffsets]) -> set[PartitionId]:
        """Return the partitions whose active pin or confirmed prefix has become out of date since the last call."""
        with self._changes.take() as parts:
            replicas = filter(None, map(self.broker.replicas.get, parts))
            return {replica.id for replica in replicas if self._is_tail_outdated(replica, ends.get(replica.id))}

    def _is_tail_outdated(self, replica: Replica, ends: EndOffsets | None) -> bool:
        part, base = replica.id, replica.bases[-1]
        if not self.broker.needs_pins(replica):
            return (tail := self.pins.tail(part)) is not None and tail.active is not None
        if ends is None:
            return False
        if (tail := self.pins.tail(part)) is not None and (tail.active is not None or self._applied.get(part) != ends):
            return self._applied.get(part) != ends
        return ends.high_watermark > base and not covers(self._matching_durable_ranges(part), base, ends.high_watermark)

    def is_checked(self, part: PartitionId, ends: EndOffsets) -> bool:
        """Return whether the partition's pins have been compared with the replica in this leader epoch."""
        applied = self._applied.get(part)
        return not self.pins.has_pins(part) or (applied is not None and applied.leader_epoch == ends.leader_epoch)

    def _to_pin(self) -> list[PartitionId]:
        replicas = self.broker.replicas
        self._due = {part for part in self._due if part in replicas}
        unneeded = {part for part in self._due if not self.broker.needs_pins(replicas[part])}
        self._skipped = (self._skipped - self._due) | unneeded
        return list(self._due)

    def _pin(self, part: PartitionId, ends: EndOffsets | None) -> None:
        with self.pins.turns.take():
            if part in self._skipped:
                self.pins.unpin_active(part)
            else:
                replica, durable = self.broker.replicas[part], self._matching_durable_ranges(part)
                self._strand_contradicted(part, replica)
                self.pins.pin(replica, self._omit_uncompared(replica, durable), ends)
                self.truncated.check(replica)
        if ends is not None:
            self._applied[part] = ends
        self._due.discard(part)

    def _omit_uncompared(self, replica: Replica, durable: Sequence[Span]) -> Sequence[Span]:
        """Have the files before the log start offset pinned if only their batches can show an unclean election."""
        head, _ = self.durable_ranges(replica.id)
        if head is None or not _hides_election(head, epochs := read_epochs(replica.directory)):
            return durable
        compared = intersect(durable, epochs[0].start, ALL_OFFSETS)
        return merge_spans([*intersect(durable, 0, head.erased_to), *compared])

    def _rescue(self, replica: Replica, ends: EndOffsets | None) -> None:
        """Pin what Kafka wrote to a removed replica just before its removal, or while tierd was not running.

        The cluster can no longer be queried about its topic, so something else must show that it is archived.
        """
        head, durable = self._read_kept_ranges(replica.id, replica)
        first_head, _ = self.durable_ranges(PartitionId(replica.id.topic_id, 0))
        is_archived = ends is not None or head is not None or first_head is not None
        if not (is_archived and self.broker.needs_pins(replica)) and not self.pins.has_pins(replica.id):
            return
        try:
            self._strand_contradicted(replica.id, None)
            self.pins.pin(replica, self.erased.correct_durable(replica.id, replica, durable), ends)
            self.truncated.check(replica)
        finally:
            self.truncated.forget(replica.id)
            self.pins.mark_log_removed(replica.id)
        self._rescued.add(replica)

    def _unneeded_ranges(self, part: PartitionId) -> Sequence[Span]:
        replica = self.broker.replicas.get(part)
        ranges = list(self._matching_durable_ranges(part))
        if replica is not None and not self.broker.needs_pins(replica):
            ranges += self._list_unconfirmed(part)
        return [*ranges, *self.stranded.list_purged(part)]

    def _read_kept_ranges(
        self, part: PartitionId, replica: Replica | None
    ) -> tuple[HeadSummary | None, Sequence[Span]]:
        """Like `durable_ranges`, but with the gaps whose pinned records are kept under another topic id."""
        head, spans = self.durable_ranges(part)
        copied = [item.span for item in self.unconnected.list_releasable(part, replica)]
        return head, merge_spans([*spans, *copied]) if copied else spans

    def _matching_durable_ranges(self, part: PartitionId) -> Sequence[Span]:
        """Return the offset ranges that are erased, or in the bucket with the same history as the replica."""
        replica = self.broker.replicas.get(part)
        head, spans = self._read_kept_ranges(part, replica)
        end = None if head is None or replica is None else self._find_divergence(head, replica)
        if head is not None and (first_start := self.pins.first_starts.of(part)):
            spans = merge_spans([find_skipped(head, first_start), *spans])
        if head is not None and (damaged := self._damaged.get(part)):
            spans = subtract(spans, intersect(damaged, max(head.log_start, head.erased_to), ALL_OFFSETS))
        spans = spans if end is None else [(start, min(stop, end)) for start, stop in spans if start < end]
        return self.erased.correct_durable(part, replica, spans)

    @property
    def sole_copies(self) -> Sequence[SoleCopy]:
        """The result of `PinStore.sole_copies` in the last run. Thread-safe."""
        return self._sole_copies

    @property
    def sole_copy_bytes(self) -> int:
        """The disk space used by segments that Kafka has deleted and the bucket does not have."""
        return sum(copy.disk_bytes for copy in self._sole_copies)

    def health_problems(self) -> Iterator[str]:
        """Problems that do not concern the archiving of a particular partition."""
        yield from (f"{action}: {error}" for (action, name), error in self._failures.items() if name is None)

    def list_failures(self) -> Iterator[Failure]:
        """Partitions and log directories whose segments cannot be read, pinned or confirmed."""
        for (action, name), error in self._failures.items():
            if name is not None:
                yield _make_failure(f"{action}: {error}", name)
        yield from self.release_check.list_failures()
        yield from (_make_failure(reason, None) for reason in self.log_dirs.unusable.values())
        for path, error in self.broker.last_scan.replicas.failed.items():
            name = None if path in self.pins.pin_dirs else partition_of(path.name)
            yield _make_failure(f"cannot read {path}: {error}", name)
        yield from self.stranded.list_failures()

    def notes(self) -> Iterator[str]:
        if self._sole_copies:
            pinned = counted(
                len(self._sole_copies),
                "segment that Kafka has deleted is pinned until it is uploaded",
                "segments that Kafka has deleted are pinned until they are uploaded",
            )
            yield f"{pinned}: {self.sole_copy_bytes} bytes on disk"

    @contextmanager
    def _recording_errors(self, action: str, failures: _Failures, name: TopicPartition | None = None) -> Iterator[None]:
        """Record an error instead of raising it, so that one partition cannot stop the others."""
        try:
            yield
        except (CorruptFile, DiskFull, OSError) as error:
            if all(action != failed_action for failed_action, _ in chain(self._failures, failures)):
                log.warning("%s: %s", action, error)
            failures[action, name] = str(error)


def _hides_election(head: HeadSummary, epochs: Sequence[EpochStart]) -> bool:
    """Return whether a replica's *epochs* are all later than the head, so that they do not show where its one ended."""
    return bool(epochs) and epochs[0].epoch > head.epoch


def _make_failure(reason: str, name: TopicPartition | None) -> Failure:
    if name is None:
        return Failure(operation=Operation.ARCHIVE, error=reason)
    return Failure(operation=Operation.ARCHIVE, error=reason, topic=name.topic, partition=name.partition)


# --- Downloads the pages of the heads that pinning may read, because pinning must not wait for the bucket. Blocking.
# Pinning compares a head's entries with Kafka's files and with the pins. The older pages are downloaded on first use.
def download_compared_pages(manager: PinManager, heads: Iterable[HeadSummary]) -> None:
    """Call this before pinning can see the *heads*. Thread-safe. Raises CorruptFile and RemoteUnavailable."""
    starts = _find_local_starts(manager)
    pages = [
        page
        for head in heads
        for page in head.list_undownloaded(
            0 if is_displaced(head.topic, head.topic_id) else starts[TopicPartition(head.topic, head.partition)]
        )
    ]
    manager.context.bucket.transfers.map(lambda page: page.download(), pages)


def _find_local_starts(manager: PinManager) -> defaultdict[TopicPartition, int]:
    """Return the lowest offset that pinning compares, by name: discarded pins and new topics have other ids."""
    if not manager.scanned_ms:
        return defaultdict(int)
    pins, starts = manager.pins, defaultdict[TopicPartition, int](lambda: ALL_OFFSETS)
    found = [(replica.name, min((*replica.expired, *replica.bases))) for replica in manager.broker.replicas.values()]
    found += pins.list_first_bases()
    # The leader epochs that are kept with stranded pins may reach further back than their records.
    found += [(name, 0) for stranded in pins.stranded() if (name := pins.name_of(stranded.part))]
    for name, offset in found:
        starts[name] = min(starts[name], offset)
    return starts
