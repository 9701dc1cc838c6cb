"""One look at one replica: what of it is pinned, and what was pinned and is another segment now. Blocking."""

import os
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path

from tierd.base.disk import Disk
from tierd.base.errors import CorruptFile, DiskFull
from tierd.base.spans import Span, covers
from tierd.storage import names
from tierd.storage.folders import make_folder
from tierd.storage.metadata import parse_partition_metadata
from tierd.storage.names import Mark, Suffix
from tierd.storage.view import SegmentView
from tierd.tiering.watching.closed import look_at
from tierd.tiering.watching.holding import Holder
from tierd.tiering.watching.pin_files import log_bases, read_stable
from tierd.tiering.watching.values import Replica, joined_from

_BESIDE = (Suffix.INDEX, Suffix.TIME_INDEX, Suffix.TXN_INDEX)


@dataclass(frozen=True, slots=True)
class Pin:
    view: SegmentView
    mark: tuple[int, int]
    """Inode and mtime of its log."""
    stable: bool = False
    """It was a part of the replica while that lay below the last stable offset: the cluster keeps these records."""


def pin_of(folder: Path, base: int, next_base: int | None = None, *, holes: bool = False) -> Pin:
    """Raises OSError."""
    mark = _mark(folder / names.log_file(base))
    return Pin(look_at(folder, base, next_base, holes=holes), mark)


def pins_in(folder: Path) -> dict[int, Pin]:
    """What an earlier run has left, by base offset. Raises OSError."""
    stable, pins = read_stable(folder), {base: pin_of(folder, base) for base in log_bases(folder)}
    return {base: replace(pin, stable=covers(stable, base, pin.view.next_base)) for base, pin in pins.items()}


def _mark(path: Path) -> tuple[int, int]:
    facts = os.stat(path)
    return facts.st_ino, facts.st_mtime_ns


@dataclass(slots=True)
class Pinning:
    disk: Disk
    holder: Holder
    replica: Replica
    folder: Path
    pins: dict[int, Pin]
    """By base offset; `run` changes it."""
    holes: bool
    untidy: bool = False
    """There are files in the folder that belong to none of `pins`."""

    def run(self, settled: Sequence[Span], stable_to: int) -> DiskFull | OSError | None:
        """See `Pins.pin`. Gives what has ended it early."""
        taken: list[int] = []
        failure = None
        try:
            self._forget(self._rewritten())
            missing = self._missing(settled)
            if missing:
                make_folder(self.disk, self.folder)
            for base, next_base in missing:
                if self._take(base, next_base):
                    taken.append(base)
            self._forget(self._overlapped())
            self._stretch()
            self._confirm(stable_to)
            if self.pins:
                self._renew(names.LEADER_EPOCH_CHECKPOINT)
        except (DiskFull, OSError) as error:
            failure = error
        if taken and not self._is_still_there():
            self._forget(taken)
        elif taken:
            self.disk.fsync_dir(self.folder)
        return failure

    def _stretch(self) -> None:
        """A compacted segment reaches to the next one, which its batches do not tell after a restart."""
        bases = self.replica.bases
        for base, following in pairwise(sorted({*self.pins, *bases})) if self.holes else ():
            pin = self.pins.get(base)
            if pin is not None and base >= bases[0] and pin.view.next_base < following:
                self.pins[base] = replace(pin, view=replace(pin.view, next_base=following))

    def _confirm(self, stable_to: int) -> None:
        """Not what lies before a hole: a replica that was far behind drops its log, acknowledged or not."""
        bases = self.replica.bases
        start = joined_from([pin.view for _, pin in sorted(self.pins.items())], bases[0])
        for base, pin in self.pins.items():
            if not pin.stable and start <= base < bases[-1] and pin.view.next_base <= stable_to:
                self.pins[base] = replace(pin, stable=True)

    def _forget(self, bases: list[int]) -> None:
        self.untidy |= bool(bases)
        for base in bases:
            self.pins.pop(base, None)

    def _rewritten(self) -> list[int]:
        """A replica that was cut off inside or before a pinned segment has gone on in the same file, or in a new one of
        that name. (In a compacted topic the new one only has less.)"""
        found: list[int] = []
        for base in () if self.holes else self.replica.bases[:-1]:
            if base in self.pins:
                try:
                    mark = _mark(self.replica.directory / names.log_file(base))
                except FileNotFoundError:
                    continue  # retention was faster
                if mark != self.pins[base].mark:
                    found.append(base)
        return found

    def _missing(self, settled: Sequence[Span]) -> list[tuple[int, int]]:
        """(base, where the next one seems to begin) of each that is to be pinned, oldest first."""
        closed = pairwise((*self.replica.leaving, *self.replica.bases))
        missing = [one for one in closed if one[0] not in self.pins and not covers(settled, *one)]
        if self.holes:  # several have become one: what is pinned of them has more
            missing = [one for one in missing if not any(one[0] < base < one[1] for base in self.pins)]
        return missing

    def _overlapped(self) -> list[int]:
        """Pinned segments that the replica has cut off since, and has written others over their offsets."""
        bases, found = self.replica.bases, []
        for base in () if self.holes else self.pins:
            if bases[0] < base < bases[-1] and base not in self.replica.bases:
                below = bases[bisect_left(bases, base) - 1]
                try:
                    view = self.pins[below].view if below in self.pins else look_at(self.replica.directory, below, None)
                except FileNotFoundError:
                    continue  # retention was faster
                if view.next_base > base:
                    found.append(base)
        return found

    def _take(self, base: int, next_base: int) -> bool:
        """The log last: without it the others are nothing. False when Kafka has deleted it."""
        for suffix in _BESIDE:
            self._renew(names.segment_file(base, suffix))
        for offset in (base, next_base):
            self._renew(names.snapshot_file(offset))
        if not self._renew(names.log_file(base)):
            self.untidy = True
            return False
        pin = pin_of(self.folder, base, next_base, holes=self.holes)
        if not pin.view.size_bytes and (base in self.replica.leaving or not self.holes):
            self.untidy = True  # with which a new replica began: the offsets up to the next one are not empty
            return False
        self.pins[base] = pin
        return True

    def _renew(self, name: str) -> bool:
        """Have Kafka's file of this name here, whatever was here under it; False when Kafka has none."""
        target = self.folder / name
        for source in (self.replica.directory / name, self.replica.directory / f"{name}{Mark.DELETED}"):
            try:
                self.holder.hold(source, target)
                return True
            except FileNotFoundError:
                continue
        return False

    def _is_still_there(self) -> bool:
        """Whether what was taken is of this topic: one that is deleted may be made again under its name."""
        directory = self.replica.directory
        try:
            found = parse_partition_metadata((directory / names.PARTITION_METADATA).read_bytes())
        except FileNotFoundError:
            return not directory.exists()
        except CorruptFile:
            return False
        return found == self.replica.id.topic_id
