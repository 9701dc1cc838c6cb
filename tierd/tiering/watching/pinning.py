"""One look at one replica: which of its segments are pinned, which pins are stable, and which are void. Blocking.

A stable pin holds records that the cluster has acknowledged. Here it goes only when an election has dropped them, or
for a segment of its name that has them and more; whatever else Kafka does to its own files leaves it alone.
"""

import logging
import os
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path

from tierd.base.disk import Disk
from tierd.base.errors import CorruptFile, DiskFull
from tierd.base.spans import Span, covers, runs
from tierd.remote.manifest import EpochStart
from tierd.storage import names
from tierd.storage.folders import make_folder
from tierd.storage.inspection import SegmentFiles, measure_segment
from tierd.storage.metadata import parse_partition_metadata
from tierd.storage.names import Suffix
from tierd.storage.view import SegmentView
from tierd.tiering.watching.closed import describe_segment, get_last_record
from tierd.tiering.watching.cuts import shorten
from tierd.tiering.watching.holding import Holder
from tierd.tiering.watching.holes import is_dead
from tierd.tiering.watching.offline import read_epochs
from tierd.tiering.watching.pin_files import log_bases, read_stable
from tierd.tiering.watching.values import Replica, joined_from

log = logging.getLogger(__name__)

_BESIDE = (Suffix.INDEX, Suffix.TIME_INDEX, Suffix.TXN_INDEX)


@dataclass(frozen=True, slots=True)
class Pin:
    view: SegmentView
    mark: tuple[int, int]
    """Inode and mtime of its log."""
    last: tuple[int, int] | None
    """Offset and leader epoch of its last record."""
    file_bytes: int
    """Larger than the segment's size if the file is preallocated."""
    records_end: int
    """The offset after its last record. The view of a stable pin extends to the next segment."""
    indexed_to: int
    """The offset after the last one that Kafka's index files mention."""
    stable: bool = False
    """It was a part of the replica while that lay below the last stable offset."""

    def is_dead(self, epochs: Sequence[EpochStart]) -> bool:
        """Whether an election has dropped its last record."""
        return self.last is not None and is_dead(epochs, *self.last)

    @property
    def lost(self) -> Span | None:
        """The offsets after its last record, if index files prove that they had records."""
        is_truncated = self.stable and self.records_end < self.indexed_to <= self.view.next_base
        return (self.records_end, self.view.next_base) if is_truncated else None

    def confirmed(self, next_base: int) -> "Pin":
        return replace(self, view=replace(self.view, next_base=next_base), stable=True)


def pins_in(folder: Path) -> dict[int, Pin]:
    """What an earlier run has left, by base offset. Raises OSError."""
    stable, pins = read_stable(folder), {base: _pin_of(folder, base) for base in log_bases(folder)}
    for base, pin in pins.items():
        if (next_base := stable.get((base, pin.view.size_bytes))) is not None:
            pins[base] = pin.confirmed(next_base)
    return pins


def _pin_of(folder: Path, base: int, next_base: int | None = None) -> Pin:
    mark, extent = _mark(folder / names.log_file(base)), measure_segment(SegmentFiles(folder, base))
    view = describe_segment(extent, next_base)
    records_end = extent.next_offset if extent.damage is None else view.next_base
    return Pin(view, mark, get_last_record(extent), extent.file_bytes, records_end, extent.indexed_to)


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
    untidy: bool = False
    """There are files in the folder that belong to none of `pins`."""

    def run(self, settled: Sequence[Span], stable_to: int) -> DiskFull | OSError | None:
        """See `Pins.pin`. Gives what has ended it early."""
        taken: list[int] = []
        failure = None
        try:
            epochs = read_epochs(self.replica.directory) if self.pins else []
            self._shorten(epochs)
            self._forget(self._void(epochs))
            missing = self._missing(settled)
            if missing:
                make_folder(self.disk, self.folder)
            for base, next_base in missing:
                if self._take(base, next_base):
                    taken.append(base)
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

    def _forget(self, bases: list[int]) -> None:
        self.untidy |= bool(bases)
        for base in bases:
            self.pins.pop(base, None)

    def _shorten(self, epochs: Sequence[EpochStart]) -> None:
        """A replica that an election has sent back below its own log start begins anew there, maybe inside a pin."""
        start = self.replica.bases[0]
        for base, pin in self.pins.items():
            if pin.stable and base < start < pin.view.next_base and pin.is_dead(epochs) and self._is_still_there():
                try:
                    shorten(self.disk, self.folder, pin.view, start)
                except CorruptFile as error:
                    log.warning("a pinned segment has left the partition's history nobody knows where: %s", error)
                else:
                    self.pins[base] = _pin_of(self.folder, base).confirmed(start)

    def _void(self, epochs: Sequence[EpochStart]) -> list[int]:
        closed = set(self.replica.bases[:-1])

        def is_void(base: int, pin: Pin) -> bool:
            if pin.stable:  # a link shares what a replica cuts off
                file_bytes = os.stat(self.folder / names.log_file(base)).st_size
                return file_bytes not in (pin.view.size_bytes, pin.file_bytes) or pin.is_dead(epochs)
            if base < self.replica.bases[0]:  # an empty one may be that with which a new replica began
                return not pin.view.size_bytes
            return base not in closed or self._is_rewritten(pin)

        found = [base for base, pin in self.pins.items() if is_void(base, pin)]
        return found if found and self._is_still_there() else []

    def _is_rewritten(self, pin: Pin) -> bool:
        """A replica that was cut off inside or before it has gone on in the same file, or in a new one of that name."""
        try:
            return _mark(self._get_log_path(pin.view.base)) != pin.mark
        except FileNotFoundError:
            return False  # retention was faster

    def _get_log_path(self, base: int) -> Path:
        name = names.log_file(base)
        return next(iter(self.replica.list_paths(name)), self.replica.directory / name)

    def _missing(self, settled: Sequence[Span]) -> list[Span]:
        """(base, where the next one seems to begin) of each that is to be pinned, oldest first."""
        replica, pins = self.replica, self.pins
        safe = runs([*settled, *((base, pin.view.next_base) for base, pin in pins.items() if pin.stable)])
        return [
            (base, stop)
            for base, stop in pairwise((*replica.leaving, *replica.bases))
            if not covers(safe, base, stop)
            and (base not in pins or (pins[base].stable and self._is_rewritten(pins[base])))
        ]

    def _confirm(self, stable_to: int) -> None:
        """Not what lies before a hole: a replica that was far behind drops its log, acknowledged or not."""
        following = dict(pairwise(self.replica.bases))
        start = joined_from([pin.view for _, pin in sorted(self.pins.items())], self.replica.bases[0])
        for base, pin in self.pins.items():
            end = following.get(base, pin.view.next_base)
            if not pin.stable and base >= start and end <= stable_to and self._reaches(pin.view, end):
                is_next_missing = any(pin.records_end <= other < end for other in self.replica.vanished)
                self.pins[base] = replace(pin.confirmed(end), indexed_to=end if is_next_missing else pin.indexed_to)

    def _reaches(self, segment: SegmentView, end: int) -> bool:
        """Whether no record lies between its last one and *end*: compaction has taken them, now or long ago.

        A listing may miss the file between them: one that has just been made, or one that retention has renamed, which
        it does to the older one first.
        """
        is_next_superseded = names.log_file(segment.next_base) in self.replica.superseded
        between, own = self._get_log_path(segment.next_base), self._get_log_path(segment.base)
        return segment.next_base == end or ((is_next_superseded or not between.exists()) and own.exists())

    def _take(self, base: int, next_base: int) -> bool:
        """The log last: without it the others are nothing. False when Kafka has deleted it."""
        beside = [names.segment_file(base, suffix) for suffix in _BESIDE]
        absent = [self.folder / name for name in beside if not self._renew(name)]
        for offset in (base, next_base):
            self._renew(names.snapshot_file(offset))
        pin = _pin_of(self.folder, base, next_base) if self._renew(names.log_file(base)) else None
        if pin is None or (not pin.view.size_bytes and base in self.replica.leaving):
            self.untidy = True
            return False
        for path in filter(Path.exists, absent):  # of an earlier segment of this name
            self.holder.drop(path)
        self.pins[base] = pin
        return True

    def _renew(self, name: str) -> bool:
        """Have Kafka's file of this name here, whatever was here under it; False when Kafka has none."""
        target = self.folder / name
        for source in self.replica.list_paths(name):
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
            if not self.replica.has_topic_id:
                return self.replica.is_same_directory()
            found = parse_partition_metadata((directory / names.PARTITION_METADATA).read_bytes())
        except FileNotFoundError:
            return not directory.exists()
        except CorruptFile:
            return False
        return found == self.replica.kafka_topic_id
