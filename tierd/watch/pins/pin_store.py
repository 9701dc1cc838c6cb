"""The pins of all partitions, which preserve segments until the bucket has them, whatever Kafka deletes.

Each partition has a folder in the pin directory with its segments under Kafka's file names, their indexes, the producer
snapshots at both ends of each, and the leader epochs. Kafka's own directory is only read. A hard link shares the file
with Kafka, so truncation and rewriting affect the pin too; each call of `pin` checks for that.

Most partitions only have a pin of their active segment. `parts`, `names` and `segments` cover the closed segments, so
that periodic work does not visit those partitions; `tail` and `active_pins` cover the rest.

Blocking. `segments` and the properties are thread-safe. Other calls must not overlap, except those of `pin` for
different partitions.
"""

import os
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from pathlib import Path

from tierd.base.files import Disk, path_exists, write_atomically
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.base.offset_ranges import Span, covers, uncovered
from tierd.remote.format.views import EpochStart
from tierd.storage.format import file_names
from tierd.storage.format.metadata_files import EpochEntry, encode_epochs
from tierd.storage.view import SegmentView
from tierd.tiering.upload.segment_slice import ConfirmedPrefix, LogBoundary
from tierd.watch.kafka_checkpoints import read_epochs
from tierd.watch.model.head_coverage import LastRecord
from tierd.watch.model.replicas import (
    EndOffsets,
    PinnedSegments,
    PinnedTail,
    Replica,
)
from tierd.watch.pins.pin_directory import (
    FIRST_START,
    PinHolder,
    list_partition_folders,
    list_topic_folders,
    partition_folder,
    read_origin,
    remove_if_empty,
    remove_unused_files,
    transfer_segments,
    write_detached,
    write_origin,
    write_stable,
)
from tierd.watch.pins.pinned_epochs import (
    discarded_id,
    read_batch_end,
    read_batch_epochs,
    read_history,
    restore_trimmed_epochs,
    truncate_pinned_segment,
)
from tierd.watch.pins.replica_pinner import (
    ActivePin,
    Pin,
    PinTurns,
    ReplicaPinner,
    close_pin,
    find_contiguous_start,
    keep_valid_prefixes,
    load_pins,
    read_confirmed_range,
    read_prefixes,
    remeasure_truncated,
    write_prefixes,
)


# --- Remembers which records Kafka had already deleted when this instance first saw a partition. Blocking.
# Their files may still exist, and are pinned like any others, but the archive does not start below them.
@dataclass(slots=True)
class FirstStartOffsets:
    """The log start offset of each partition when it was first seen. Thread-safe for different partitions.

    The files show it at once, because Kafka trims the leader epochs when it deletes records. It counts only as far as
    the cluster confirms it, because a lost checkpoint file looks the same.
    """

    _seen: dict[PartitionId, int] = field(default_factory=dict)
    _confirmed: dict[PartitionId, int] = field(default_factory=dict)

    def of(self, part: PartitionId) -> int:
        """Return the confirmed offset. It is 0 if that is unknown, or if no deleted record was left."""
        return self._confirmed.get(part, 0)

    def observe(self, replica: Replica, ends: EndOffsets | None) -> int:
        """Call this before the replica's first pin, and with each response of its leader. Return `of`."""
        part = replica.id
        if part not in self._seen:
            start = max([replica.bases[0], *(entry.start for entry in read_epochs(replica.directory)[:1])])
            self._seen.setdefault(part, start if start > (replica.expired or replica.bases)[0] else 0)
        return self.of(part) if ends is None else self.confirm(part, ends)

    def confirm(self, part: PartitionId, ends: EndOffsets) -> int:
        """Like `observe`, without I/O."""
        if (confirmed := min(self._seen.get(part, 0), ends.log_start)) > self.of(part):
            self._confirmed[part] = confirmed
        return self.of(part)

    def load(self, part: PartitionId, folder: Path) -> None:
        """Load the offset that applies to the pins in *folder*. Without a valid one, all of them count."""
        text = (folder / FIRST_START).read_bytes()[:20].strip() if path_exists(folder / FIRST_START) else b""
        self._seen[part] = int(text) if text.isdigit() else 0

    def save(self, disk: Disk, part: PartitionId, folder: Path) -> None:
        """Keep the offset with the pins in *folder*. Raises DiskFull, OSError."""
        if (start := self._seen.get(part)) and not path_exists(folder / FIRST_START):
            write_atomically(disk, folder / FIRST_START, f"{start}\n".encode())

    def transfer(self, old: PartitionId, new: PartitionId) -> None:
        """Follow the pins to another topic id. The lower offset applies, so that no pinned record is skipped."""
        start = self._seen.get(old, 0)
        self._seen[new] = min(start, self._seen.get(new, start))
        self._confirmed.pop(new, None)
        self.forget(old)

    def forget(self, part: PartitionId) -> None:
        self._seen.pop(part, None)
        self._confirmed.pop(part, None)


# --- The pins of all partitions.
@dataclass(frozen=True, slots=True)
class SoleCopy:
    """A pinned segment that Kafka has deleted, so that the pin is the only local copy."""

    part: PartitionId
    folder: Path
    view: SegmentView
    disk_bytes: int
    """The disk space that dropping the pin would free."""

    @property
    def pin_dir(self) -> Path:
        return self.folder.parent.parent


@dataclass(frozen=True, slots=True)
class StrandedRecords:
    """Pinned offsets [start, stop) that this broker's log no longer has, and that are unconfirmed or discarded."""

    part: PartitionId
    folder: Path
    start: int
    stop: int

    @property
    def topic(self) -> str:
        return self.folder.parent.name


def oldest(held: Iterable[SoleCopy], need_bytes: int) -> list[SoleCopy]:
    """Return the first of *held* that together occupy at least *need_bytes*."""
    chosen = []
    for copy in held:
        if need_bytes <= 0:
            break
        chosen.append(copy)
        need_bytes -= copy.disk_bytes
    return chosen


@dataclass(frozen=True)
class _PartitionPins:
    """The immutable pin state of one partition."""

    folder: Path
    pins: Mapping[int, Pin]
    """By base offset."""
    bases: tuple[int, ...] = ()
    """The base offsets of Kafka's segments. Empty if the broker no longer has the log."""
    active: ActivePin | None = None
    prefixes: Mapping[int, LogBoundary] = field(default_factory=dict)
    """The end of each confirmed prefix, by the base offset of its segment."""
    origin: Uuid | None = None
    """The topic from whose log an election discarded these segments."""

    @property
    def log_bases(self) -> set[int]:
        return {*self.pins} if self.active is None else {*self.pins, self.active.base}

    @property
    def tail(self) -> PinnedTail:
        active = None if self.active is None else self.active.view
        unconfirmed = [pin.view for _, pin in sorted(self.pins.items()) if not pin.stable]
        prefixes = tuple(
            ConfirmedPrefix(
                base=segment.base,
                next_base=end.offset,
                size_bytes=end.position,
                largest_timestamp_ms=None,
                append_ms=segment.append_ms,
                end=end,
            )
            for segment in filter(None, (*unconfirmed, active))
            if (end := self.prefixes.get(segment.base)) is not None
        )
        return PinnedTail(self.folder, prefixes, active)

    def without_log(self) -> _PartitionPins:
        """Return the state once the broker no longer has the log, which closes the active segment. Raises OSError."""
        last = {} if self.active is None else {self.active.base: close_pin(self.folder, self.active)}
        prefixes = keep_valid_prefixes(self.folder, self.prefixes)
        return replace(
            self, pins=remeasure_truncated(self.folder, self.pins) | last, bases=(), active=None, prefixes=prefixes
        )

    def confirmed_to(self, base: int) -> int:
        """Return the offset at which the confirmed records of a closed pin end."""
        if self.pins[base].stable:
            return self.pins[base].view.next_base
        return self.prefixes[base].offset if base in self.prefixes else base

    @property
    def unconfirmable(self) -> list[int]:
        """The pins that can never become stable, because Kafka's log is gone or starts after a gap."""
        start = self.segments.contiguous_from
        return sorted(base for base in self.segments.unconfirmed if not self.bases or base < start)

    @cached_property
    def segments(self) -> PinnedSegments:
        closed = tuple(pin.view for _, pin in sorted(self.pins.items()))
        unconfirmed = frozenset(base for base, pin in self.pins.items() if not pin.stable)
        lost = tuple(pin.lost for _, pin in sorted(self.pins.items()) if pin.lost is not None)
        start = find_contiguous_start(self.pins, self.bases[0]) if self.bases else 0
        return PinnedSegments(self.folder, closed, unconfirmed, start, lost)

    @cached_property
    def unconfirmed_end(self) -> int | None:
        confirmable = (base for base in self.segments.unconfirmed if base >= self.segments.contiguous_from)
        first = min(confirmable, default=None)
        return None if first is None else self.pins[first].view.next_base

    @property
    def stable(self) -> tuple[SegmentView, ...]:
        return self.segments.stable.closed

    @property
    def detached(self) -> set[int]:
        return {base for base, pin in self.pins.items() if pin.is_detached}

    @property
    def ends(self) -> set[int]:
        return {pin.view.next_base for pin in self.pins.values()}


def _load_discarded(folder: Path, origin: PartitionId) -> _PartitionPins:
    closed, active = load_pins(folder, {})
    return _PartitionPins(folder, closed, active=active, origin=origin.topic_id).without_log()


@dataclass(slots=True)
class PinStore:
    disk: Disk
    holder: PinHolder
    pin_dirs: dict[Path, Path] = field(default_factory=dict)
    """The pin directory of each loaded log directory."""
    on_change: Callable[[PartitionId], None] = lambda _: None
    """Called after the pins of a partition have changed."""
    first_starts: FirstStartOffsets = field(default_factory=FirstStartOffsets)
    loaded: set[PartitionId] = field(default_factory=set)
    """The partitions that had pins at startup."""
    confirmed_earlier: dict[PartitionId, tuple[int, LastRecord]] = field(default_factory=dict)
    """The result of `read_confirmed_range` at startup, until `TruncatedTails` has taken it."""
    final_logs: set[PartitionId] = field(default_factory=set)
    """The partitions that the broker has led until their deletion, during this run."""
    turns: PinTurns = field(default_factory=PinTurns)
    """Concurrent callers of `pin` should take a turn, which it gives up during its usual fsyncs."""
    _parts: dict[PartitionId, _PartitionPins] = field(default_factory=dict)
    _with_closed: dict[PartitionId, _PartitionPins] = field(default_factory=dict)
    """Those of `_parts` that have a closed segment."""
    _unrecorded: set[PartitionId] = field(default_factory=set)
    """The partitions whose confirmed prefixes could not be written."""

    def load(self, log_dir: Path, pin_dir: Path) -> None:
        """Register *pin_dir* for *log_dir*, and load the pins in it. Raises DiskFull, OSError."""
        self.pin_dirs[log_dir] = pin_dir
        for topic in list_topic_folders(pin_dir):
            remove_if_empty(self.disk, topic)
            for part, folder in list_partition_folders(topic) if path_exists(topic) else ():
                if (confirmed := read_confirmed_range(folder)) is not None:
                    self.confirmed_earlier[part] = confirmed
                prefixes = read_prefixes(folder)
                closed, active = load_pins(folder, prefixes)
                found = _PartitionPins(folder, closed, active=active, prefixes=prefixes, origin=read_origin(folder))
                if part in self._parts:  # a move between log directories was interrupted
                    other = self._parts[part].without_log()
                    found = self._move_pins(other, found, other.pins)
                if found.log_bases:
                    self.loaded.add(part)
                    self.first_starts.load(part, found.folder)
                self._store(part, found)

    def abandon(self, log_dir: Path) -> None:
        """Undo `load` without changing any file."""
        pin_dir = self.pin_dirs.pop(log_dir)
        for part in [part for part, pins in self._parts.items() if pins.folder.is_relative_to(pin_dir)]:
            self._set(part, None)

    @property
    def parts(self) -> tuple[PartitionId, ...]:
        """The partitions that have closed pins, including any that Kafka has deleted."""
        return tuple(self._with_closed)

    @property
    def names(self) -> dict[PartitionId, TopicPartition]:
        parts = self._with_closed.copy()
        return {part: TopicPartition(pins.folder.parent.name, part.partition) for part, pins in parts.items()}

    @property
    def active_pins(self) -> dict[PartitionId, ActivePin]:
        return {part: pins.active for part, pins in self._parts.copy().items() if pins.active is not None}

    def of_topic(self, topic: str) -> set[PartitionId]:
        """Return the partitions of this name that have an active or a closed pin, under any topic id."""
        return {part for part, pins in self._parts.copy().items() if pins.folder.parent.name == topic}

    def name_of(self, part: PartitionId) -> TopicPartition | None:
        pinned = self._parts.get(part)
        return None if pinned is None else TopicPartition(pinned.folder.parent.name, part.partition)

    @property
    def unconfirmed_ends(self) -> dict[PartitionId, int]:
        """The last stable offset that each partition must reach for its next pin to become stable."""
        parts = self._with_closed.copy()
        return {part: end for part, pins in parts.items() if (end := pins.unconfirmed_end) is not None}

    def has_pins(self, part: PartitionId) -> bool:
        """Return whether the partition has an active or a closed pin."""
        return part in self._parts

    def unconfirmed_end(self, part: PartitionId) -> int | None:
        """Return the partition's entry of `unconfirmed_ends`, or None."""
        pinned = self._parts.get(part)
        return None if pinned is None else pinned.unconfirmed_end

    def segments(self, part: PartitionId) -> PinnedSegments | None:
        """Return the pinned closed segments of *part*, or None if there are none."""
        pinned = self._with_closed.get(part)
        return None if pinned is None else pinned.segments

    def list_first_bases(self) -> list[tuple[TopicPartition, int]]:
        """Return the name and the lowest pinned base offset of each partition that has pins."""
        parts = ((part, pins) for part, pins in self._parts.copy().items() if pins.log_bases)
        return [(TopicPartition(pins.folder.parent.name, part.partition), min(pins.log_bases)) for part, pins in parts]

    def list_kafka_bases(self, part: PartitionId) -> Sequence[int]:
        """Return the base offsets of the segments that Kafka had when *part* was last pinned."""
        pinned = self._parts.get(part)
        return () if pinned is None else pinned.bases

    def list_before(self, part: PartitionId, offset: int) -> PinnedSegments | None:
        """Like `segments`, but with the active one if that begins before *offset*, as it can after DeleteRecords."""
        pinned = self._parts.get(part)
        if pinned is None or pinned.active is None or pinned.active.base >= offset:
            return self.segments(part)
        return replace(pinned.segments, closed=(*pinned.segments.closed, pinned.active.view))

    def restore_epochs(self, part: PartitionId, checkpoint: Sequence[EpochStart]) -> list[EpochStart]:
        """See `restore_trimmed_epochs`. Thread-safe. Raises OSError."""
        return restore_trimmed_epochs(checkpoint, self.list_before(part, checkpoint[0].start)) if checkpoint else []

    def origin_of(self, part: PartitionId) -> PartitionId | None:
        """Return the partition whose log had the pins, if *part* keeps pins that an election discarded."""
        pinned = self._parts.get(part)
        return None if pinned is None or pinned.origin is None else PartitionId(pinned.origin, part.partition)

    def list_discarded(self, origin: PartitionId) -> list[Span]:
        """Return the offsets of the pins that an election discarded from *origin*."""
        kept = (self.segments(part) for part in self.parts if self.origin_of(part) == origin)
        return [span for pinned in kept if pinned is not None for span in pinned.spans]

    def last_record(self, part: PartitionId) -> tuple[int, int] | None:
        """Return the offset and leader epoch of the last record in the closed segments of *part*."""
        pinned = self._with_closed.get(part)
        return None if pinned is None else pinned.pins[max(pinned.pins)].last

    def last_confirmed(self, part: PartitionId) -> dict[int, tuple[int, int]]:
        """Return the offset and leader epoch of the last confirmed record of each segment, by its base offset."""
        if (pinned := self._parts.get(part)) is None:
            return {}
        found = {base: (end.offset - 1, end.leader_epoch) for base, end in pinned.prefixes.items()}
        found |= {base: pin.last for base, pin in pinned.pins.items() if pin.stable and pin.last is not None}
        return {base: found[base] for base in found.keys() & pinned.log_bases}

    def tail(self, part: PartitionId) -> PinnedTail | None:
        """Return the active segment and the confirmed prefixes of *part*, or None if it has no pins at all."""
        pinned = self._parts.get(part)
        return None if pinned is None else pinned.tail

    def pin(self, replica: Replica, durable: Sequence[Span] = (), ends: EndOffsets | None = None) -> None:
        """Durably pin the segments that are not *durable*, and confirm them up to the last stable offset of *ends*.

        Without *ends*, the topic may be one that is not archived, so an active segment gets no new pin unless Kafka
        is deleting it. Raises DiskFull or OSError; the pins made until then, oldest first, are kept, and another call
        makes the rest.
        """
        self.first_starts.observe(replica, ends)
        empty = self._empty(replica)
        before = self._parts.get(replica.id, empty)
        if before.folder != empty.folder:  # it has moved to another log directory
            before = before.without_log()
            needed = [base for base, pin in before.pins.items() if pin.stable or base < replica.bases[0]]
            before = self._move_pins(before, empty, needed)
            self._store(replica.id, before)
        pinner = ReplicaPinner(
            self.disk,
            self.holder,
            replica,
            before.folder,
            dict(before.pins),
            keep_discarded=partial(self._strand, replica.id, before),
            turns=self.turns,
            active=before.active,
            prefixes=dict(before.prefixes),
        )
        failure = pinner.run(durable, ends)
        after = _PartitionPins(before.folder, pinner.pins, replica.bases, pinner.active, pinner.prefixes)
        if after.log_bases and after.detached != before.detached:
            write_detached(self.disk, after.folder, after.detached)
        if after.log_bases and after.stable != before.stable:
            with self.turns.give_up():
                write_stable(self.disk, after.folder, after.stable)
        if pinner.has_unused_files:
            self._store(replica.id, after)
        elif after.log_bases and after != before:
            self._set(replica.id, after)
        if after.log_bases and (after.prefixes != before.prefixes or replica.id in self._unrecorded):
            self._unrecorded.add(replica.id)
            write_prefixes(self.disk, after.folder, after.prefixes)
        self._unrecorded.discard(replica.id)
        if after.log_bases and failure is None:
            self.first_starts.save(self.disk, replica.id, after.folder)
        if failure is not None:
            raise failure

    def strand(self, part: PartitionId, discarded: Mapping[int, tuple[int, int]], replica: Replica | None) -> None:
        """Keep those of `last_confirmed` that an election discarded, whether or not the *replica* knows of it yet.

        The first segment is copied, because Kafka will truncate that file in place. Raises DiskFull, OSError.
        """
        source = self._parts[part]
        intact = {base for base, pin in source.pins.items() if pin.stable and not pin.is_truncated(source.folder)}
        intact.update(keep_valid_prefixes(source.folder, source.prefixes))
        if found := {base: last for base, last in discarded.items() if base in intact}:
            is_shared = replica is not None and min(found) in replica.bases
            self._strand(part, source, found, copied=[min(found)] if is_shared else [])

    def _strand(
        self,
        part: PartitionId,
        source: _PartitionPins,
        discarded: Mapping[int, tuple[int, int]],
        copied: Collection[int] = (),
    ) -> None:
        """Keep the segments that an election discarded as unconfirmed pins of another topic id, which no leader has.

        Their last record determines that id, so a repeated call continues an interrupted one. All but the *copied* ones
        are linked.
        """
        kept_as = discarded_id(part, max(discarded.values()))
        folder = source.folder.with_name(str(kept_as))
        write_origin(self.disk, folder, part.topic_id)
        if copied:
            transfer_segments(self.disk, source.folder, folder, copied, (), link=False)
        transfer_segments(self.disk, source.folder, folder, discarded.keys(), source.ends, link=True)
        kept = _load_discarded(folder, part)
        # Retention may have trimmed the replica's epochs, and the upload of these segments needs theirs.
        checkpoint = read_epochs(folder)
        if (epochs := read_history(folder, kept.segments.closed, checkpoint)) not in ([], checkpoint):
            self._write_epochs(folder, epochs)
        self._set(kept_as, kept)

    def _write_epochs(self, folder: Path, epochs: Sequence[EpochStart]) -> None:
        raw = encode_epochs([EpochEntry(entry.epoch, entry.start) for entry in epochs])
        write_atomically(self.disk, folder / file_names.LEADER_EPOCH_CHECKPOINT, raw)

    def discard(self, part: PartitionId, bases: Collection[int]) -> None:
        """Treat these segments, which Kafka has deleted, as if an election had discarded them."""
        if discarded := {base: last for base, last in self.last_confirmed(part).items() if base in bases}:
            source = self._parts[part]
            self._strand(part, source, discarded)
            self._store(part, replace(source, pins={b: pin for b, pin in source.pins.items() if b not in discarded}))

    def copy_as_discarded(self, part: PartitionId, bases: Sequence[int], last: tuple[int, int]) -> None:
        """Like `discard`, for the records up to *last* of segments that Kafka may still have. Their pins stay.

        The last segment is copied up to that record, and the others are linked. Nothing happens if Kafka has truncated
        the record. A repeated call continues an interrupted one. Raises CorruptFile, DiskFull, OSError.
        """
        source, pinned = self._parts[part], self.list_before(part, last[0] + 1)
        views = [view for view in (() if pinned is None else pinned.closed) if view.base in bases]
        if len(views) < len(bases) or read_batch_end(source.folder, bases[-1], last[0]) != last:
            return
        kept_as, stop = discarded_id(part, last), last[0] + 1
        folder = source.folder.with_name(str(kept_as))
        write_origin(self.disk, folder, part.topic_id)
        if epochs := read_batch_epochs(source.folder, [*views[:-1], replace(views[-1], next_base=stop)]):
            self._write_epochs(folder, epochs)
        transfer_segments(self.disk, source.folder, folder, bases[:-1], bases, link=True)
        truncate_pinned_segment(self.disk, folder, views[-1], stop, source=source.folder)
        self._set(kept_as, _load_discarded(folder, part))

    def transfer(self, old: PartitionId, replica: Replica) -> None:
        """Move the pins that *replica* had under the id *old* to its current id. Raises DiskFull, OSError. Unconfirmed
        pins of files that Kafka still has are dropped, so `pin` must follow."""
        source = self._parts[old].without_log()
        target = self._parts.get(replica.id) or self._empty(replica)
        needed = [base for base, pin in source.pins.items() if pin.stable or replica.removed or base < replica.bases[0]]
        self._store(replica.id, self._move_pins(source, target, needed, link=True))
        self._set(old, None)
        self.first_starts.transfer(old, replica.id)

    def mark_log_removed(self, part: PartitionId) -> None:
        """Raises OSError."""
        if part in self._parts:
            self._set(part, self._parts[part].without_log())
        else:
            self.first_starts.forget(part)

    def vouch_for_final_log(self, part: PartitionId) -> None:
        """Like `vouch`, for the pins that lead up to the end of a removed log, and not those of an earlier history."""
        if (pinned := self._with_closed.get(part)) is not None:
            self.vouch(part, find_contiguous_start(pinned.pins, max(pinned.pins)))
            self.final_logs.add(part)

    def vouch(self, part: PartitionId, start: int = 0) -> None:
        """Durably mark as stable the pins from *start* on that can never be confirmed. Raises DiskFull, OSError."""
        if (before := self._with_closed.get(part)) is None:
            return
        if stable := {base: replace(before.pins[base], stable=True) for base in before.unconfirmable if base >= start}:
            after = replace(before, pins={**before.pins, **stable})
            write_stable(self.disk, after.folder, after.stable)
            self._set(part, after)

    def stranded(self) -> list[StrandedRecords]:
        """Return the unconfirmed records that can never be confirmed, as one range per partition."""
        found = []
        for part, pinned in self._with_closed.copy().items():
            spans = [(pinned.confirmed_to(base), pinned.pins[base].view.next_base) for base in pinned.unconfirmable]
            if spans := [(start, stop) for start, stop in spans if start < stop]:
                found.append(StrandedRecords(part, pinned.folder, spans[0][0], spans[-1][1]))
        return found

    def find_superseded_tails(self, part: PartitionId, history: Sequence[EpochStart]) -> dict[int, Span]:
        """Return the unconfirmable offsets of each segment, by its base offset, that *history* gives to a later leader.

        Each range begins at the election, which may precede the segment.
        """
        if (pinned := self._with_closed.get(part)) is None:
            return {}
        found = {}
        for base in pinned.unconfirmable:
            pin, confirmed_to = pinned.pins[base], pinned.confirmed_to(base)
            if pin.last is not None and pin.last[1] >= 0:
                start = next((entry.start for entry in history if entry.epoch > pin.last[1]), pin.view.next_base)
                start = max(start, confirmed_to) if confirmed_to > base else start
                if start < pin.view.next_base:
                    found[base] = start, pin.view.next_base
        return found

    def unpin(self, part: PartitionId, unneeded: Sequence[Span], ends: Mapping[int, int] | None = None) -> None:
        """Unpin every closed segment whose offsets are all in *unneeded*. Raises OSError.

        Compaction can leave one without any. It is kept only while Kafka's log may still give it an end. *ends* has,
        by base offset, where the records that matter end in a segment whose later ones are superseded.
        """
        if (pinned := self._parts.get(part)) is None:
            return
        end = max((stop for _, stop in unneeded), default=-1)

        def is_needed(view: SegmentView) -> bool:
            if ends and view.base in ends:
                return bool(uncovered(unneeded, view.base, ends[view.base]))
            if view.base == view.next_base and not pinned.bases:
                return False
            return view.base > end or not covers(unneeded, view.base, view.next_base)

        remaining = {base: pin for base, pin in pinned.pins.items() if is_needed(pin.view)}
        if len(remaining) < len(pinned.pins):
            self._store(part, replace(pinned, pins=remaining))

    def unpin_active(self, part: PartitionId) -> None:
        """Raises OSError."""
        if (pinned := self._parts.get(part)) is not None and pinned.active is not None:
            self._store(part, replace(pinned, active=None))

    def sole_copies(self, only: PartitionId | None = None) -> list[SoleCopy]:
        """Return the segments that Kafka has deleted and that only pins keep on disk, oldest first. Raises OSError."""
        found: list[SoleCopy] = []
        for part in self._with_closed if only is None else self._with_closed.keys() & {only}:
            pinned = self._with_closed[part]
            for base in pinned.pins.keys() - pinned.bases:
                path, pin = pinned.folder / file_names.log_file(base), pinned.pins[base]
                stat = os.stat(path)
                if stat.st_nlink == 0 or (stat.st_nlink == 1 and not path.is_symlink()):
                    found.append(SoleCopy(part, pinned.folder, pin.view, stat.st_blocks * 512))
        return sorted(found, key=lambda copy: (copy.view.append_ms, copy.view.base))

    def _empty(self, replica: Replica) -> _PartitionPins:
        return _PartitionPins(partition_folder(self.pin_dirs[replica.directory.parent], replica), {})

    def _move_pins(
        self, source: _PartitionPins, target: _PartitionPins, bases: Collection[int], *, link: bool = False
    ) -> _PartitionPins:
        """Move the segments at *bases* from *source* to *target*, delete the source folder, and return the result."""
        both = {base: source.pins[base] for base in bases}
        both |= {base: pin for base, pin in target.pins.items() if pin.stable or base not in both}
        active = None if target.active is None or target.active.base in both else target.active
        prefixes = {base: end for base, end in source.prefixes.items() if base in bases} | dict(target.prefixes)
        merged = replace(target, pins=both, active=active, prefixes=prefixes)
        transfer_segments(self.disk, source.folder, merged.folder, bases, merged.ends, link=link)
        write_stable(self.disk, merged.folder, merged.stable)
        write_prefixes(self.disk, merged.folder, merged.prefixes)
        remove_unused_files(self.disk, self.holder.drop, source.folder, (), ())
        return merged

    def _store(self, part: PartitionId, pinned: _PartitionPins) -> None:
        """Make *pinned* the partition's state, and delete all other files in its folder."""
        self._set(part, pinned if pinned.log_bases else None)
        remove_unused_files(self.disk, self.holder.drop, pinned.folder, pinned.log_bases, pinned.ends)

    def _set(self, part: PartitionId, pinned: _PartitionPins | None) -> None:
        if pinned is None:
            self._parts.pop(part, None)
            self.final_logs.discard(part)
        else:
            self._parts[part] = pinned
        if pinned is None or not pinned.pins:
            self._with_closed.pop(part, None)
        else:
            self._with_closed[part] = pinned
        self.on_change(part)
