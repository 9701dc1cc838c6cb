"""Keeps closed segments of a Kafka broker until the bucket has them, whatever Kafka deletes meanwhile.

Each partition has a folder in the pin directory (`pin_files`) with its segments under Kafka's names, their indexes,
the producer snapshots at both ends of each, and the leader epochs. Kafka's own directory is only read. A link shares
the file with Kafka: what a replica cuts off and writes anew changes here, too, so each `pin` compares both.

Blocking. `stock` and the properties may be asked in any thread at any time, all else by one at a time.
"""

import os
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path

from tierd.base.disk import Disk
from tierd.base.ids import PartitionId, TopicPartition
from tierd.base.spans import Span, covers
from tierd.storage import names
from tierd.storage.view import SegmentView
from tierd.tiering.watching.holding import Holder
from tierd.tiering.watching.pin_files import carry, drop_empty, folder_of, parts_in, tidy, topics_in, write_stable
from tierd.tiering.watching.pinning import Pin, Pinning, pins_in
from tierd.tiering.watching.values import Replica, Stock, joined_from


@dataclass(frozen=True, slots=True)
class OnlyHere:
    """A segment that Kafka has deleted."""

    part: PartitionId
    folder: Path
    view: SegmentView
    stable: bool
    disk_bytes: int
    """What the disk gets back when its pin goes."""

    @property
    def place(self) -> Path:
        """The pin directory."""
        return self.folder.parent.parent


def oldest(held: Iterable[OnlyHere], need_bytes: int) -> list[OnlyHere]:
    """The first of *held* that together take *need_bytes*."""
    going = []
    for one in held:
        if need_bytes <= 0:
            break
        going.append(one)
        need_bytes -= one.disk_bytes
    return going


@dataclass(frozen=True)
class _Pinned:
    """All of one partition; replaced as a whole, never changed."""

    folder: Path
    pins: Mapping[int, Pin]
    """By base offset."""
    bases: tuple[int, ...] = ()
    """Of Kafka's log. Empty: there is none."""

    @cached_property
    def stock(self) -> Stock:
        closed = tuple(pin.view for _, pin in sorted(self.pins.items()))
        unsure = frozenset(base for base, pin in self.pins.items() if not pin.stable)
        lost = tuple(pin.lost for _, pin in sorted(self.pins.items()) if pin.lost is not None)
        return Stock(self.folder, closed, unsure, joined_from(closed, self.bases[0]) if self.bases else 0, lost)

    @cached_property
    def unsure_end(self) -> int | None:
        stock = self.stock
        return next(
            (one.next_base for one in stock.closed if one.base in stock.unsure and one.base >= stock.joined_from), None
        )

    @property
    def stable(self) -> tuple[SegmentView, ...]:
        return self.stock.stable.closed

    @property
    def ends(self) -> set[int]:
        return {pin.view.next_base for pin in self.pins.values()}


@dataclass(slots=True)
class Pins:
    disk: Disk
    holder: Holder
    places: dict[Path, Path] = field(default_factory=dict)
    """The pin directory of each log directory that is loaded."""
    _parts: dict[PartitionId, _Pinned] = field(default_factory=dict)

    def load(self, log_dir: Path, place: Path) -> None:
        """Pin what *log_dir* has in *place*, and take up what is pinned there. Raises DiskFull, OSError."""
        self.places[log_dir] = place
        for topic in topics_in(place):
            drop_empty(self.disk, topic)
            for part, folder in parts_in(topic) if topic.exists() else ():
                found = _Pinned(folder, pins_in(folder))
                if part in self._parts:  # a move was cut short
                    found = self._carried(self._parts[part], found, self._parts[part].pins)
                self._keep(part, found)

    def abandon(self, log_dir: Path) -> None:
        """Undo `load`; no file is touched."""
        place = self.places.pop(log_dir)
        self._parts = {part: one for part, one in self._parts.items() if not one.folder.is_relative_to(place)}

    @property
    def parts(self) -> tuple[PartitionId, ...]:
        """Partitions with something pinned; Kafka may have deleted them since."""
        return tuple(self._parts)

    @property
    def names(self) -> dict[PartitionId, TopicPartition]:
        """Of `parts`."""
        return {
            part: TopicPartition(one.folder.parent.name, part.partition) for part, one in self._parts.copy().items()
        }

    @property
    def unsure_ends(self) -> dict[PartitionId, int]:
        """The last stable offset that a partition has to reach for one more of its pins to be stable."""
        return {part: one.unsure_end for part, one in self._parts.copy().items() if one.unsure_end is not None}

    def stock(self, part: PartitionId) -> Stock | None:
        """The closed segments that are pinned of *part*; None: there are none."""
        pinned = self._parts.get(part)
        return None if pinned is None else pinned.stock

    def pin(self, replica: Replica, settled: Sequence[Span] = (), stable_to: int = 0) -> None:
        """Keep every closed segment of *replica* that is not *settled*; those up to *stable_to* are stable. Durable
        when it returns.

        Raises DiskFull, OSError: what could be pinned before, the oldest first, is; call it again.
        """
        nothing = _Pinned(folder_of(self.places[replica.directory.parent], replica), {})
        before = self._parts.get(replica.id, nothing)
        if before.folder != nothing.folder:  # it has moved to another log directory
            needed = [base for base, pin in before.pins.items() if pin.stable or base < replica.bases[0]]
            before = self._carried(before, nothing, needed)
            self._keep(replica.id, before)
        work = Pinning(self.disk, self.holder, replica, before.folder, dict(before.pins))
        failure = work.run(settled, stable_to)
        now = _Pinned(before.folder, work.pins, replica.bases)
        if now.pins and now.stable != before.stable:
            write_stable(self.disk, now.folder, now.stable)
        if work.untidy:
            self._keep(replica.id, now)
        elif now.pins:
            self._parts[replica.id] = now
        if failure is not None:
            raise failure

    def transfer(self, old: PartitionId, replica: Replica) -> None:
        """Move the pins that *replica* had under the id *old* to its current id. Raises DiskFull, OSError.

        Unsure pins of files that Kafka still has are dropped, so `pin` must follow.
        """
        source = self._parts[old]
        target = self._parts.get(replica.id) or _Pinned(folder_of(self.places[replica.directory.parent], replica), {})
        needed = [base for base, pin in source.pins.items() if pin.stable or replica.removed or base < replica.bases[0]]
        self._keep(replica.id, self._carried(source, target, needed, link=True))
        del self._parts[old]

    def left_behind(self, part: PartitionId) -> None:
        """Kafka has no log of it here any more."""
        if part in self._parts:
            self._parts[part] = replace(self._parts[part], bases=())

    def vouch(self, part: PartitionId) -> None:
        """Let those be stable that nothing else can make so: Kafka's log is gone, or begins behind a hole. Durable when
        it returns. Raises DiskFull, OSError."""
        before = self._parts[part]
        stranded = [base for base in before.stock.unsure if not before.bases or base < before.stock.joined_from]
        if stranded:
            stable = {base: replace(before.pins[base], stable=True) for base in stranded}
            now = replace(before, pins={**before.pins, **stable})
            write_stable(self.disk, now.folder, now.stable)
            self._parts[part] = now

    def unpin(self, part: PartitionId, needless: Sequence[Span]) -> None:
        """Let go of every segment that has no other offsets than these. Raises OSError."""
        pinned = self._parts.get(part)
        if pinned is None or not needless:
            return
        end = max(stop for _, stop in needless)
        left = {
            base: pin
            for base, pin in pinned.pins.items()
            if base > end or not covers(needless, base, pin.view.next_base)
        }
        if len(left) < len(pinned.pins):
            self._keep(part, replace(pinned, pins=left))

    def only_here(self) -> list[OnlyHere]:
        """Segments that Kafka has deleted and nothing but pins holds, the oldest first. Raises OSError."""
        found: list[OnlyHere] = []
        for part, pinned in self._parts.items():
            for base in pinned.pins.keys() - pinned.bases:
                path, pin = pinned.folder / names.log_file(base), pinned.pins[base]
                facts = os.stat(path)
                if facts.st_nlink == 0 or (facts.st_nlink == 1 and not path.is_symlink()):
                    found.append(OnlyHere(part, pinned.folder, pin.view, pin.stable, facts.st_blocks * 512))
        return sorted(found, key=lambda one: (one.view.append_ms, one.view.base))

    def _carried(self, source: _Pinned, target: _Pinned, bases: Collection[int], *, link: bool = False) -> _Pinned:
        """*target* with the segments at *bases* of *source*, whose folder goes."""
        both = {base: source.pins[base] for base in bases}
        both |= {base: pin for base, pin in target.pins.items() if pin.stable or base not in both}
        now = replace(target, pins=both)
        carry(self.disk, source.folder, now.folder, bases, now.ends, link=link)
        write_stable(self.disk, now.folder, now.stable)
        tidy(self.disk, self.holder.drop, source.folder, (), ())
        return now

    def _keep(self, part: PartitionId, pinned: _Pinned) -> None:
        """Have nothing of *part* but *pinned*."""
        if pinned.pins:
            self._parts[part] = pinned
        else:
            self._parts.pop(part, None)
        tidy(self.disk, self.holder.drop, pinned.folder, pinned.pins.keys(), pinned.ends)
