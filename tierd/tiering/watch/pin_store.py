"""The pins of all partitions, which preserve closed segments until the bucket has them, whatever Kafka deletes.

Each partition has a folder in the pin directory with its segments under Kafka's file names, their indexes, the producer
snapshots at both ends of each, and the leader epochs. Kafka's own directory is only read. A hard link shares the file
with Kafka, so truncation and rewriting affect the pin too; each call of `pin` checks for that.

Blocking. `segments` and the properties are thread-safe. Other calls must not overlap, except those of `pin` for
different partitions.
"""

import os
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path

from tierd.base.disk import Disk
from tierd.base.ids import PartitionId, TopicPartition
from tierd.base.offset_ranges import Span, covers
from tierd.storage.format import file_names
from tierd.storage.view import SegmentView
from tierd.tiering.watch.pin_directory import (
    PinHolder,
    list_partition_folders,
    list_topic_folders,
    partition_folder,
    remove_if_empty,
    remove_unused_files,
    transfer_segments,
    write_stable,
)
from tierd.tiering.watch.replica_pinner import Pin, ReplicaPinner, load_pins
from tierd.tiering.watch.replicas import PinnedSegments, Replica, contiguous_start


@dataclass(frozen=True, slots=True)
class SoleCopy:
    """A pinned segment that Kafka has deleted, so that the pin is the only local copy."""

    part: PartitionId
    folder: Path
    view: SegmentView
    stable: bool
    disk_bytes: int
    """The disk space that dropping the pin would free."""

    @property
    def pin_dir(self) -> Path:
        return self.folder.parent.parent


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

    @cached_property
    def segments(self) -> PinnedSegments:
        closed = tuple(pin.view for _, pin in sorted(self.pins.items()))
        unconfirmed = frozenset(base for base, pin in self.pins.items() if not pin.stable)
        lost = tuple(pin.lost for _, pin in sorted(self.pins.items()) if pin.lost is not None)
        start = contiguous_start(closed, self.bases[0]) if self.bases else 0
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
    def ends(self) -> set[int]:
        return {pin.view.next_base for pin in self.pins.values()}


@dataclass(slots=True)
class PinStore:
    disk: Disk
    holder: PinHolder
    pin_dirs: dict[Path, Path] = field(default_factory=dict)
    """The pin directory of each loaded log directory."""
    on_change: Callable[[PartitionId], None] = lambda _: None
    """Called after the pins of a partition have changed."""
    _parts: dict[PartitionId, _PartitionPins] = field(default_factory=dict)

    def load(self, log_dir: Path, pin_dir: Path) -> None:
        """Register *pin_dir* for *log_dir*, and load the pins in it. Raises DiskFull, OSError."""
        self.pin_dirs[log_dir] = pin_dir
        for topic in list_topic_folders(pin_dir):
            remove_if_empty(self.disk, topic)
            for part, folder in list_partition_folders(topic) if topic.exists() else ():
                found = _PartitionPins(folder, load_pins(folder))
                if part in self._parts:  # a move between log directories was interrupted
                    found = self._move_pins(self._parts[part], found, self._parts[part].pins)
                self._store(part, found)

    def abandon(self, log_dir: Path) -> None:
        """Undo `load` without changing any file."""
        pin_dir = self.pin_dirs.pop(log_dir)
        for part in [part for part, pins in self._parts.items() if pins.folder.is_relative_to(pin_dir)]:
            self._set(part, None)

    @property
    def parts(self) -> tuple[PartitionId, ...]:
        """The partitions that have pins, including any that Kafka has deleted."""
        return tuple(self._parts)

    @property
    def names(self) -> dict[PartitionId, TopicPartition]:
        parts = self._parts.copy()
        return {part: TopicPartition(pins.folder.parent.name, part.partition) for part, pins in parts.items()}

    @property
    def unconfirmed_ends(self) -> dict[PartitionId, int]:
        """The last stable offset that each partition must reach for its next pin to become stable."""
        return {part: end for part, pins in self._parts.copy().items() if (end := pins.unconfirmed_end) is not None}

    def unconfirmed_end(self, part: PartitionId) -> int | None:
        """Return the partition's entry of `unconfirmed_ends`, or None."""
        pinned = self._parts.get(part)
        return None if pinned is None else pinned.unconfirmed_end

    def segments(self, part: PartitionId) -> PinnedSegments | None:
        """Return the pinned segments of *part*, or None if there are none."""
        pinned = self._parts.get(part)
        return None if pinned is None else pinned.segments

    def pin(self, replica: Replica, durable: Sequence[Span] = (), stable_to: int = 0) -> None:
        """Durably pin the closed segments that are not *durable*, and mark those up to *stable_to* as stable. Raises
        DiskFull or OSError; the pins made until then, oldest first, are kept, and another call makes the rest."""
        empty = self._empty(replica)
        before = self._parts.get(replica.id, empty)
        if before.folder != empty.folder:  # it has moved to another log directory
            needed = [base for base, pin in before.pins.items() if pin.stable or base < replica.bases[0]]
            before = self._move_pins(before, empty, needed)
            self._store(replica.id, before)
        pinner = ReplicaPinner(self.disk, self.holder, replica, before.folder, dict(before.pins))
        failure = pinner.run(durable, stable_to)
        after = _PartitionPins(before.folder, pinner.pins, replica.bases)
        if after.pins and after.stable != before.stable:
            write_stable(self.disk, after.folder, after.stable)
        if pinner.has_unused_files:
            self._store(replica.id, after)
        elif after.pins:
            self._set(replica.id, after)
        if failure is not None:
            raise failure

    def transfer(self, old: PartitionId, replica: Replica) -> None:
        """Move the pins that *replica* had under the id *old* to its current id. Raises DiskFull, OSError. Unconfirmed
        pins of files that Kafka still has are dropped, so `pin` must follow."""
        source = self._parts[old]
        target = self._parts.get(replica.id) or self._empty(replica)
        needed = [base for base, pin in source.pins.items() if pin.stable or replica.removed or base < replica.bases[0]]
        self._store(replica.id, self._move_pins(source, target, needed, link=True))
        self._set(old, None)

    def mark_log_removed(self, part: PartitionId) -> None:
        if part in self._parts:
            self._set(part, replace(self._parts[part], bases=()))

    def vouch(self, part: PartitionId) -> None:
        """Durably mark as stable the pins that can never be confirmed, because Kafka's log is gone or starts after a
        gap. Raises DiskFull, OSError."""
        before = self._parts[part]
        pinned = before.segments
        stranded = [base for base in pinned.unconfirmed if not before.bases or base < pinned.contiguous_from]
        if stranded:
            stable = {base: replace(before.pins[base], stable=True) for base in stranded}
            after = replace(before, pins={**before.pins, **stable})
            write_stable(self.disk, after.folder, after.stable)
            self._set(part, after)

    def unpin(self, part: PartitionId, unneeded: Sequence[Span]) -> None:
        """Unpin every segment whose offsets are all in *unneeded*. Raises OSError."""
        pinned = self._parts.get(part)
        if pinned is None or not unneeded:
            return
        end = max(stop for _, stop in unneeded)
        remaining = {
            base: pin
            for base, pin in pinned.pins.items()
            if base > end or not covers(unneeded, base, pin.view.next_base)
        }
        if len(remaining) < len(pinned.pins):
            self._store(part, replace(pinned, pins=remaining))

    def sole_copies(self) -> list[SoleCopy]:
        """Return the segments that Kafka has deleted and that only pins keep on disk, oldest first. Raises OSError."""
        found: list[SoleCopy] = []
        for part, pinned in self._parts.items():
            for base in pinned.pins.keys() - pinned.bases:
                path, pin = pinned.folder / file_names.log_file(base), pinned.pins[base]
                stat = os.stat(path)
                if stat.st_nlink == 0 or (stat.st_nlink == 1 and not path.is_symlink()):
                    found.append(SoleCopy(part, pinned.folder, pin.view, pin.stable, stat.st_blocks * 512))
        return sorted(found, key=lambda copy: (copy.view.append_ms, copy.view.base))

    def _empty(self, replica: Replica) -> _PartitionPins:
        return _PartitionPins(partition_folder(self.pin_dirs[replica.directory.parent], replica), {})

    def _move_pins(
        self, source: _PartitionPins, target: _PartitionPins, bases: Collection[int], *, link: bool = False
    ) -> _PartitionPins:
        """Move the segments at *bases* from *source* to *target*, delete the source folder, and return the result."""
        both = {base: source.pins[base] for base in bases}
        both |= {base: pin for base, pin in target.pins.items() if pin.stable or base not in both}
        merged = replace(target, pins=both)
        transfer_segments(self.disk, source.folder, merged.folder, bases, merged.ends, link=link)
        write_stable(self.disk, merged.folder, merged.stable)
        remove_unused_files(self.disk, self.holder.drop, source.folder, (), ())
        return merged

    def _store(self, part: PartitionId, pinned: _PartitionPins) -> None:
        """Make *pinned* the partition's state, and delete all other files in its folder."""
        self._set(part, pinned if pinned.pins else None)
        remove_unused_files(self.disk, self.holder.drop, pinned.folder, pinned.pins.keys(), pinned.ends)

    def _set(self, part: PartitionId, pinned: _PartitionPins | None) -> None:
        if pinned is None:
            self._parts.pop(part, None)
        else:
            self._parts[part] = pinned
        self.on_change(part)
