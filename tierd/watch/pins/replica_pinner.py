"""Updates the pins (hard links) of one replica: adds new ones, marks them stable and removes invalid ones. Blocking.

A stable pin has records that the cluster acknowledged. This module removes it only to replace it with a longer segment
of the same name, or if an election discarded them, in which case `keep_discarded` receives it first. Nothing else that
Kafka does to its files affects it. The active segment is pinned while it has records that the bucket lacks. Of the
segment that contains the last stable offset, only a prefix is confirmed.
"""

import logging
import os
import re
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import astuple, dataclass, field, replace
from itertools import filterfalse, pairwise
from pathlib import Path

from tierd.base.errors import CorruptFile, DiskFull
from tierd.base.files import Disk, path_exists
from tierd.base.offset_ranges import Span, covers, merge_spans
from tierd.reader.catalog.overlap_resolution import epoch_at
from tierd.remote.format.views import EpochStart
from tierd.storage.format import file_names
from tierd.storage.format.file_names import Mark, Suffix
from tierd.storage.recovery.directory_inspection import SegmentFiles, measure_segment
from tierd.storage.view import SegmentView
from tierd.tiering.upload.batch_validator import LogFile, open_log, read_log_end
from tierd.tiering.upload.segment_slice import LogBoundary
from tierd.watch.kafka_checkpoints import read_epochs
from tierd.watch.model.head_coverage import LastRecord, is_divergent
from tierd.watch.model.replicas import EndOffsets, Replica, contiguous_start
from tierd.watch.pins.pin_directory import (
    CONFIRMED,
    PinHolder,
    create_partition_folder,
    describe_segment,
    get_last_record,
    log_bases,
    read_detached,
    read_stable,
)
from tierd.watch.pins.pinned_epochs import read_replica_epochs, truncate_pinned_segment

log = logging.getLogger(__name__)


# --- The pin (hard link) of an active segment, and how much of a pin was seen below the last stable offset. Blocking.
# A pin shares its file with Kafka, which appends to it and, on a follower, truncates it in place. A confirmed prefix
# therefore names its last batch, and is valid only while the file still has that batch.
@dataclass(frozen=True, slots=True)
class ActivePin:
    """The state of a pinned active segment when it was last measured."""

    base: int
    end: LogBoundary | None
    """Its last complete batch, if it has one."""
    inode: int
    mtime_ns: int
    file_bytes: int

    @classmethod
    def measure(cls, file: LogFile, base: int, hint: LogBoundary | None) -> ActivePin:
        """Raises OSError."""
        end, stat = file.find_boundary(hint=hint), os.fstat(file.fd)
        return cls(base, end, stat.st_ino, stat.st_mtime_ns, stat.st_size)

    @property
    def view(self) -> SegmentView:
        next_base, size_bytes = (self.base, 0) if self.end is None else (self.end.offset, self.end.position)
        return SegmentView(
            base=self.base,
            next_base=next_base,
            size_bytes=size_bytes,
            largest_timestamp_ms=None,
            append_ms=self.mtime_ns // 1_000_000,
        )


def measure_pinned(folder: Path, base: int, hint: LogBoundary | None) -> ActivePin:
    """Raises OSError."""
    with open_log(folder, base) as file:
        return ActivePin.measure(file, base, hint)


def read_prefixes(folder: Path) -> dict[int, LogBoundary]:
    """Return the recorded prefixes that are still in their files, by base offset. Raises OSError."""
    recorded = _read_recorded(folder)
    bases = log_bases(folder) if recorded else []
    return keep_valid_prefixes(folder, {base: end for base, end in recorded.items() if base in bases})


def _read_recorded(folder: Path) -> dict[int, LogBoundary]:
    raw = (folder / CONFIRMED).read_bytes() if path_exists(folder / CONFIRMED) else b""
    lines = (map(int, line.split()) for line in re.findall(rb"(?m)^\d{1,19}(?: -?\d{1,19}){5}$", raw))
    return {base: LogBoundary(*values) for base, *values in lines}


def read_confirmed_range(folder: Path) -> tuple[int, LastRecord] | None:
    """Return the first offset and the last record that an earlier run had confirmed and not released.

    Their files may have been truncated since, or closed with that run's descriptors. Raises OSError.
    """
    found = {base: LastRecord(end.offset - 1, end.leader_epoch) for base, end in _read_recorded(folder).items()}
    epochs = read_epochs(folder)
    for (base, _), next_base in read_stable(folder).items():
        if (epoch := epoch_at(epochs, next_base - 1)) is not None:
            found[base] = LastRecord(next_base - 1, epoch)
    found = {base: last for base, last in found.items() if os.path.lexists(folder / file_names.log_file(base))}
    return (min(found), max(found.values())) if found else None


def keep_valid_prefixes(folder: Path, prefixes: Mapping[int, LogBoundary]) -> dict[int, LogBoundary]:
    """Return those of *prefixes* that are still in their files. Raises OSError."""
    valid = {}
    for base, end in prefixes.items():
        with suppress(FileNotFoundError), open_log(folder, base) as file:
            if end.is_in(file.fd):
                valid[base] = end
    return valid


def write_prefixes(disk: Disk, folder: Path, prefixes: Mapping[int, LogBoundary]) -> None:
    """Record the prefixes. Raises DiskFull, OSError.

    This happens every few seconds for each busy replica, so the file is overwritten in place and not synced. A line
    that a power failure loses or damages matches no batch, and its records then count as unconfirmed.
    """
    raw = "".join(" ".join(map(str, (base, *astuple(end)))) + "\n" for base, end in prefixes.items()).encode()
    with closing(disk.open(folder / CONFIRMED, create=True)) as file:
        file.pwrite(raw, 0)
        file.truncate(len(raw))


# --- Lets the threads that pin segments overlap their fsyncs, and otherwise run one at a time.
# Pinning a replica takes about a hundred short system calls. Threads that run together pass the GIL between cores at
# each of them, which doubles their CPU time.
_MAX_WAIT_S = 0.02
"""After this wait, a thread runs out of turn, because the one that has the turn may be waiting for a slow disk."""


class PinTurns:
    """Turns that let the threads which pin segments run one at a time, except for their fsyncs.

    Thread-safe. Turns affect only the speed, so nothing may rely on them for mutual exclusion.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._holder: int | None = None

    @contextmanager
    def take(self) -> Iterator[None]:
        """Run the block in turns with those of other threads. Blocks must not be nested."""
        self._acquire()
        try:
            yield
        finally:
            self._release()

    @contextmanager
    def give_up(self) -> Iterator[None]:
        """Let another thread run while the block waits for the disk. Do not hold a lock around it."""
        had_turn = self._release()
        yield
        if had_turn:
            self._acquire()

    def _acquire(self) -> None:
        if self._lock.acquire(timeout=_MAX_WAIT_S):
            self._holder = threading.get_ident()

    def _release(self) -> bool:
        """Return whether this thread had the turn."""
        if self._holder != threading.get_ident():
            return False
        self._holder = None
        self._lock.release()
        return True


# --- The pins of one replica.
_INDEX_SUFFIXES = (Suffix.INDEX, Suffix.TIME_INDEX, Suffix.TXN_INDEX)


@dataclass(frozen=True, slots=True)
class Pin:
    view: SegmentView
    file_version: tuple[int, int]
    """The inode and mtime of its log."""
    last: tuple[int, int] | None
    """The offset and leader epoch of its last record."""
    file_bytes: int
    """Larger than the segment's size if the file is preallocated."""
    records_end: int
    """The offset after its last record. The view of a stable pin extends to the next segment."""
    indexed_to: int
    """The offset after the last one that Kafka's index files mention."""
    stable: bool = False
    """Whether it was seen in the replica's log below the last stable offset."""
    is_detached: bool = False
    """Whether a truncation may have removed it, although its offsets lead up to the next segment."""

    def is_truncated(self, folder: Path) -> bool:
        """Return whether the replica has truncated the file, which the hard link shares. Raises OSError.

        New records may have filled it to the same size since.
        """
        stat = os.stat(folder / file_names.log_file(self.view.base))
        if stat.st_size not in (self.view.size_bytes, self.file_bytes):
            return True
        if (stat.st_ino, stat.st_mtime_ns) == self.file_version:
            return False
        extent = measure_segment(SegmentFiles(folder, self.view.base))
        return extent.damage is None and get_last_record(extent) != self.last

    def is_divergent(self, epochs: Sequence[EpochStart]) -> bool:
        """Return whether an election has discarded its last record."""
        return self.last is not None and is_divergent(epochs, *self.last)

    @property
    def lost(self) -> Span | None:
        """The offsets after its last record, if index files prove that they had records."""
        is_truncated = self.stable and self.records_end < self.indexed_to <= self.view.next_base
        return (self.records_end, self.view.next_base) if is_truncated else None

    def confirmed(self, next_base: int) -> Pin:
        return replace(self, view=replace(self.view, next_base=next_base), stable=True)


def load_pins(folder: Path, prefixes: Mapping[int, LogBoundary]) -> tuple[dict[int, Pin], ActivePin | None]:
    """Load the pins of an earlier run: the closed ones by base offset, and the active one. Raises OSError."""
    stable, bases, active = read_stable(folder), log_bases(folder), None
    if bases and not path_exists(folder / file_names.index_file(bases[-1])):  # active pins have no index
        active = measure_pinned(folder, bases[-1], prefixes.get(bases[-1]))
        if (active.base, active.view.size_bytes) in stable:
            active = None
    pins = {base: _pin_of(folder, base) for base in (bases if active is None else bases[:-1])}
    for base, pin in pins.items():
        if (next_base := stable.get((base, pin.view.size_bytes))) is not None:
            pins[base] = pin.confirmed(next_base)
    for base in read_detached(folder) & pins.keys():
        pins[base] = replace(pins[base], is_detached=True)
    return pins, active


def find_contiguous_start(pins: Mapping[int, Pin], log_start: int) -> int:
    """Return the offset from which *pins* lead up to the replica's log, which begins at *log_start*."""
    return contiguous_start(
        [pin.view for _, pin in sorted(pins.items()) if pin.stable or not pin.is_detached], log_start
    )


def remeasure_truncated(folder: Path, pins: Mapping[int, Pin]) -> dict[int, Pin]:
    """Return *pins* with those that the replica has truncated measured again, and unconfirmed. Raises OSError."""
    return {base: _pin_of(folder, base) if pin.is_truncated(folder) else pin for base, pin in pins.items()}


def close_pin(folder: Path, active: ActivePin) -> Pin:
    """Return the unconfirmed pin of an active segment that Kafka no longer has. Raises OSError."""
    final = measure_pinned(folder, active.base, active.end)
    last = None if final.end is None else (final.end.offset - 1, final.end.leader_epoch)
    return Pin(final.view, (final.inode, final.mtime_ns), last, final.file_bytes, final.view.next_base, final.base)


def _pin_of(folder: Path, base: int, next_base: int | None = None) -> Pin:
    mark, extent = _file_version(folder / file_names.log_file(base)), measure_segment(SegmentFiles(folder, base))
    view = describe_segment(extent, next_base)
    records_end = extent.next_offset if extent.damage is None else view.next_base
    return Pin(view, mark, get_last_record(extent), extent.file_bytes, records_end, extent.indexed_to)


def _file_version(path: Path) -> tuple[int, int]:
    stat = os.stat(path)
    return stat.st_ino, stat.st_mtime_ns


@dataclass(slots=True)
class ReplicaPinner:
    disk: Disk
    holder: PinHolder
    replica: Replica
    folder: Path
    pins: dict[int, Pin]
    """By base offset. Modified by `run`."""
    keep_discarded: Callable[[Mapping[int, tuple[int, int]]], None]
    """Preserves segments of the folder elsewhere. It gets the offset and leader epoch of the last confirmed record of
    each, by base offset."""
    turns: PinTurns
    active: ActivePin | None = None
    prefixes: dict[int, LogBoundary] = field(default_factory=dict)
    """The end of each confirmed prefix, by the base offset of its segment."""
    has_unused_files: bool = False
    """Whether the folder has files that belong to none of `pins` and not to `active`."""
    _added: list[int] = field(default_factory=list)

    def run(self, durable: Sequence[Span], ends: EndOffsets | None) -> DiskFull | OSError | None:
        """Remove invalid pins, pin the segments that the bucket lacks, and confirm them up to the last stable offset.

        *durable* has the ranges that need no pin. Return the error that stopped the update early, if any. See
        `PinStore.pin`.
        """
        failure, known = None, {base: pin.file_version[0] for base, pin in self.pins.items()}
        known |= {} if self.active is None else {self.active.base: self.active.inode}
        try:
            epochs = self._read_epochs()
            if discarded := self._find_discarded(epochs):
                self.keep_discarded(discarded)
            self._keep_confirmed(durable)
            self._follow_active()
            self._truncate_discarded(discarded, epochs)
            self._forget(self._find_invalid(epochs))
            self._release_reused_offsets(epochs)
            missing = self._find_unpinned(durable)
            if missing:
                self._create_folder()
            for base, next_base in missing:
                self._pin_segment(base, next_base)
            self._check_deleted(known)
            if ends is not None:
                self._confirm(ends)
            if self.active is not None or ends is not None or self.replica.removed:
                self._pin_active(durable)
            self._confirm_prefixes(ends)
            if self.pins or self.active is not None:
                self._pin_file(file_names.LEADER_EPOCH_CHECKPOINT)
        except (DiskFull, OSError) as error:
            failure = error
        if self._added and not self._is_same_topic():
            self._forget(self._added)
        elif self._added:
            with self.turns.give_up():
                self.disk.fsync_dir(self.folder)
        return failure

    def _create_folder(self) -> None:
        if not path_exists(self.folder):
            with self.turns.give_up():
                create_partition_folder(self.disk, self.folder)

    def _read_epochs(self) -> list[EpochStart]:
        if not self.pins and not self.prefixes:
            return []
        records = [pin.last for pin in self.pins.values() if pin.last is not None]
        records += [(end.offset - 1, end.leader_epoch) for end in self.prefixes.values()]
        return read_replica_epochs(self.replica, records)

    def _find_discarded(self, epochs: Sequence[EpochStart]) -> dict[int, tuple[int, int]]:
        """Return the segments whose files still have confirmed records that an election discarded.

        The later steps of `run` remove or truncate these pins, which may be the last copy. A prefix that ends before
        the replica's log stays where it is.
        """
        start = self._find_log_start(epochs)
        prefixes = {
            base: end
            for base, end in self.prefixes.items()
            if end.offset > start and is_divergent(epochs, end.offset - 1, end.leader_epoch)
        }
        found = {
            base: (end.offset - 1, end.leader_epoch) for base, end in keep_valid_prefixes(self.folder, prefixes).items()
        }
        for base, pin in self.pins.items():
            if pin.stable and pin.last is not None and pin.is_divergent(epochs) and not pin.is_truncated(self.folder):
                found[base] = pin.last
        return found if found and self._is_same_topic() else {}

    def _find_log_start(self, epochs: Sequence[EpochStart]) -> int:
        """Return the base offset of the replica's first segment, including expired ones that *epochs* describe."""
        described = (base for base in self.replica.expired if epochs and epochs[0].start <= base)
        return min(described, default=self.replica.bases[0])

    def _keep_confirmed(self, durable: Sequence[Span]) -> None:
        """Turn a confirmed prefix into a stable pin if the replica has started again and not yet reached its end.

        This happens when a partition is reassigned back. The new log replaces the unconfirmed rest.
        """
        bases = self.replica.bases
        for base, end in list(self.prefixes.items()):
            if base < bases[0] or end.offset <= bases[-1] or covers(durable, base, end.offset):
                continue
            if (base in bases and not self._is_replaced(base, end)) or not self._is_same_topic():
                continue
            if not keep_valid_prefixes(self.folder, {base: end}):
                continue  # Kafka has truncated the pinned file itself
            if self.active is not None and self.active.base == base:
                self.pins[base], self.active = close_pin(self.folder, self.active), None
            if base in self.pins:
                self._truncate(self.pins[base], end.offset)

    def _is_replaced(self, base: int, end: LogBoundary) -> bool:
        """Return whether Kafka has a file of this name that lacks the batch."""
        try:
            with open_log(self.replica.directory, base) as file:
                return not end.is_in(file.fd)
        except FileNotFoundError:
            return False

    def _follow_active(self) -> None:
        """Convert the active pin if Kafka has rolled, and the last closed one if Kafka's log now ends in it."""
        bases, active = self.replica.bases, self.active
        if active is not None and active.base != bases[-1]:
            later = [base for base in (*self.replica.expired, *bases) if base > active.base]
            if not (later and self._is_same_topic() and self._pin_segment(active.base, later[0])):
                self.pins[active.base] = close_pin(self.folder, active)
            self.active = None
        if (last := self.pins.get(bases[-1])) is not None and not last.stable:
            self.active = measure_pinned(self.folder, bases[-1], self.prefixes.get(bases[-1]))
            del self.pins[bases[-1]]

    def _pin_active(self, durable: Sequence[Span]) -> None:
        """Pin the active segment if it has records that are not *durable*, and unpin it otherwise.

        Its offset and time indexes are preallocated and not needed, so they are not pinned.
        """
        base, before = self.replica.bases[-1], self.active
        shared_end = self._find_shared_end(self.pins[base]) if base in self.pins else None
        if base in self.pins and shared_end is None:
            return  # a stable pin has this name until the bucket or the active segment has its records
        try:
            with open_log(self.replica.directory, base) as file:
                found = ActivePin.measure(file, base, None if before is None else before.end)
        except FileNotFoundError:
            return  # the next scan will show what happened to it
        is_new = before is None or before.inode != found.inode
        if is_new and not self._is_same_topic():
            return
        if found.end is None or covers(durable, base, found.end.offset):
            self._forget([] if before is None else [base])
            return
        if is_new:
            self.has_unused_files = True  # until the log is pinned
            self._create_folder()
            self._drop_stale(file_names.segment_file(base, suffix) for suffix in _INDEX_SUFFIXES)
            self._pin_file(file_names.snapshot_file(base))
            if not self._pin_file(file_names.log_file(base)):
                return
            self._added.append(base)
        if shared_end is not None:
            del self.pins[base]
            self.prefixes[base] = shared_end
        self.active = found
        self._pin_file(file_names.txn_index_file(base))

    def _find_shared_end(self, pin: Pin) -> LogBoundary | None:
        """Return the end of *pin* if Kafka's file of that name has all its batches and more, as a new replica's can."""
        base = pin.view.base
        with suppress(FileNotFoundError), open_log(self.folder, base) as ours:
            end = ours.find_boundary()
            with open_log(self.replica.directory, base) as theirs:
                if end is not None and end.is_in(theirs.fd) and theirs.find_boundary(hint=end) != end:
                    return end
        return None

    def _confirm_prefixes(self, ends: EndOffsets | None) -> None:
        """Drop the prefixes that their files no longer have, and extend the one that reaches the last stable offset."""
        unconfirmed = [base for base, pin in self.pins.items() if not pin.stable]
        unconfirmed += [] if self.active is None else [self.active.base]
        start = self._find_contiguous_start()
        prefixes = {}
        for base in sorted(unconfirmed):
            end = self.prefixes.get(base)
            is_confirmable = ends is not None and start <= base < ends.last_stable
            if end is None and not is_confirmable:
                continue
            with open_log(self.folder, base, self.replica.directory) as file:
                if end is not None and end.is_in(file.fd):
                    prefixes[base] = end
                found = file.find_boundary(ends.last_stable, end) if ends is not None and is_confirmable else None
            # Records of a later epoch replaced those that the leader reported on.
            if ends is not None and found is not None and found.leader_epoch <= ends.leader_epoch:
                prefixes[base] = max(found, prefixes.get(base, found), key=lambda item: item.offset)
        self.prefixes = prefixes

    def _find_contiguous_start(self) -> int:
        return find_contiguous_start(self.pins, self.replica.bases[0])

    def _check_deleted(self, known: Mapping[int, int]) -> None:
        """Detach or unpin the deleted segments without a confirmed record that may not be in the replica's history.

        A truncation deletes whole segments too, and retention may since have deleted those that replaced them. *known*
        has the inodes of the earlier pins.
        """
        start, unlinked = self.replica.bases[0], []
        for base in sorted((base for base in self.pins if base < start), reverse=True):
            pin = self.pins[base]
            is_doubtful, is_adjacent = not pin.stable and base not in self.prefixes, pin.view.next_base == start
            if is_doubtful and is_adjacent and not self._is_continued(pin, known):
                pin = self.pins[base] = replace(pin, is_detached=True)
            if is_adjacent and (pin.stable or not pin.is_detached):
                start = base
            elif is_doubtful:
                unlinked.append(base)
        if (replaced := [base for base in unlinked if base > start]) and self._is_same_topic():
            self._forget(replaced)

    def _is_continued(self, pin: Pin, known: Mapping[int, int]) -> bool:
        """Return whether the next segment was pinned together with *pin* before, or begins in its last leader epoch."""
        base, directory, header = pin.view.next_base, self.replica.directory, None
        with suppress(FileNotFoundError), open_log(self.folder if base in self.pins else directory, base) as file:
            if (known.get(pin.view.base), known.get(base)) == (pin.file_version[0], os.fstat(file.fd).st_ino):
                return True
            header = file.read_header(0)
        epoch = epoch_at(read_epochs(directory), base) if header is None else header.leader_epoch
        return pin.last is None or pin.last[1] == epoch

    def _forget(self, bases: list[int]) -> None:
        self.has_unused_files |= bool(bases)
        for base in bases:
            self.pins.pop(base, None)
            self.prefixes.pop(base, None)
        if self.active is not None and self.active.base in bases:
            self.active = None

    def _truncate_discarded(self, discarded: Mapping[int, tuple[int, int]], epochs: Sequence[EpochStart]) -> None:
        """Truncate a *discarded* pin if the replica has restarted its log at an offset among its confirmed records."""
        start = self._find_log_start(epochs)
        for base, (last_offset, _) in discarded.items():
            if base in self.pins and base < start <= last_offset:
                self._truncate(self.pins[base], start)

    def _truncate(self, pin: Pin, stop: int) -> None:
        """Replace the pin with a stable copy of its records below offset *stop*."""
        try:
            truncate_pinned_segment(self.disk, self.folder, pin.view, stop)
        except CorruptFile as error:
            log.warning("cannot truncate a pinned segment that the partition's log no longer has: %s", error)
        else:
            self.pins[pin.view.base] = _pin_of(self.folder, pin.view.base).confirmed(stop)

    def _find_invalid(self, epochs: Sequence[EpochStart]) -> list[int]:
        closed = set(self.replica.bases[:-1])
        start = self._find_log_start(epochs)

        def is_invalid(base: int, pin: Pin) -> bool:
            if pin.stable:
                return pin.is_truncated(self.folder) or pin.is_divergent(epochs)
            if base < self.replica.bases[0]:  # an empty one may be the initial segment of a new replica
                is_discarded = base >= start and pin.is_divergent(epochs)
                return is_discarded or not pin.view.size_bytes
            return base not in closed or self._is_rewritten(pin)

        found = [base for base, pin in self.pins.items() if is_invalid(base, pin)]
        return found if found and self._is_same_topic() else []

    def _release_reused_offsets(self, epochs: Sequence[EpochStart]) -> None:
        """Shorten the stable pins that end with compacted offsets which an election has given to new records.

        No batch shows the leader epoch of these offsets, so *epochs* are compared with those of the previous run.
        """
        padded = {base: pin for base, pin in self.pins.items() if pin.stable and pin.records_end < pin.view.next_base}
        if not padded or not (earlier := read_epochs(self.folder)):
            return
        elected_at = next((entry.start for entry in epochs if entry.epoch > earlier[-1].epoch), None)
        if elected_at is None or not self._is_same_topic():
            return
        for base, pin in padded.items():
            stop = max(elected_at, pin.records_end)
            if stop <= base:
                self._forget([base])
            elif stop < pin.view.next_base:
                self.pins[base] = pin.confirmed(stop)

    def _is_rewritten(self, pin: Pin) -> bool:
        """Return whether the replica truncated the segment and then rewrote it, or created a new one of that name."""
        try:
            return _file_version(self._get_log_path(pin.view.base)) != pin.file_version
        except FileNotFoundError:
            return False  # already deleted by retention

    def _get_log_path(self, base: int) -> Path:
        name = file_names.log_file(base)
        return next(iter(self.replica.list_paths(name)), self.replica.directory / name)

    def _find_unpinned(self, durable: Sequence[Span]) -> list[Span]:
        """Return the base offset and apparent end of each segment that needs a pin, oldest first."""
        replica, pins = self.replica, self.pins
        safe = merge_spans([*durable, *((base, pin.view.next_base) for base, pin in pins.items() if pin.stable)])
        return [
            (base, stop)
            for base, stop in pairwise((*replica.expired, *replica.bases))
            if not covers(safe, base, stop)
            and (base not in pins or (pins[base].stable and self._is_rewritten(pins[base])))
        ]

    def _confirm(self, ends: EndOffsets) -> None:
        """Mark pins as stable, except those before a gap: a lagging replica discards its log, acknowledged or not."""
        following = dict(pairwise(self.replica.bases))
        start = self._find_contiguous_start()
        for base, pin in self.pins.items():
            end = following.get(base, pin.view.next_base)
            is_confirmable = not pin.stable and base >= start and end <= ends.last_stable
            if is_confirmable and self._reaches(pin.view, end) and not self._is_after_epoch(pin, end, ends):
                is_next_missing = any(pin.records_end <= other < end for other in self.replica.vanished)
                self.pins[base] = replace(pin.confirmed(end), indexed_to=end if is_next_missing else pin.indexed_to)

    def _is_after_epoch(self, pin: Pin, end: int, ends: EndOffsets) -> bool:
        """Return whether a later leader has written offsets below *end*, in place of those that *ends* describes."""
        has_later_batch = pin.last is not None and pin.last[1] > ends.leader_epoch
        ends_with_compacted_offsets = pin.records_end < end
        if not has_later_batch and not ends_with_compacted_offsets:
            return False
        epochs = read_epochs(self.replica.directory)
        if has_later_batch:  # without an election, it is from a log that was copied from another cluster
            return not epochs or epochs[-1].epoch > ends.leader_epoch
        return any(entry.epoch > ends.leader_epoch and entry.start < end for entry in epochs)

    def _reaches(self, segment: SegmentView, end: int) -> bool:
        """Return whether no record exists between the segment's last record and *end*, as after compaction.

        A directory listing can miss a segment that Kafka is creating or deleting. Kafka deletes the oldest segment
        first, so if this segment's file still exists, retention has not removed its successor.
        """
        is_next_superseded = file_names.log_file(segment.next_base) in self.replica.superseded
        between, own = self._get_log_path(segment.next_base), self._get_log_path(segment.base)
        return segment.next_base == end or ((is_next_superseded or not path_exists(between)) and path_exists(own))

    def _pin_segment(self, base: int, next_base: int) -> bool:
        """Pin one segment, its log last because that completes the pin. Return False if Kafka has deleted it."""
        if self._is_abandoned_namesake(base):
            return False
        indexes = [file_names.segment_file(base, suffix) for suffix in _INDEX_SUFFIXES]
        absent = [name for name in indexes if not self._pin_file(name)]
        for offset in (base, next_base):
            self._pin_file(file_names.snapshot_file(offset))
        pin = _pin_of(self.folder, base, next_base) if self._pin_file(file_names.log_file(base)) else None
        if pin is None or (not pin.view.size_bytes and base in self.replica.expired):
            self.has_unused_files = True
            return False
        self._drop_stale(absent)
        self.pins[base] = pin
        self._added.append(base)
        return True

    def _is_abandoned_namesake(self, base: int) -> bool:
        """Return whether Kafka's deleted file of this name ends before the pinned one, which it must not replace.

        A new replica leaves such a file when it continues at the leader's log start offset.
        """
        is_pinned = base in self.pins or (self.active is not None and self.active.base == base)
        if not is_pinned or base not in self.replica.expired:
            return False
        with suppress(FileNotFoundError), open_log(self.replica.directory, base, mark=Mark.DELETED) as file:
            end = file.find_boundary()
            return (base if end is None else end.offset) < read_log_end(self.folder, base)
        return False

    def _drop_stale(self, names: Iterable[str]) -> None:
        """Drop the pinned files that are left from an earlier segment with the same base offset."""
        for path in filter(Path.exists, (self.folder / name for name in names)):
            self.holder.drop(path)

    def _pin_file(self, name: str) -> bool:
        """Pin Kafka's current file with this name, replacing any earlier pin. Return False if Kafka has none."""
        target = self.folder / name
        for source in filterfalse(self._is_stale_index, self.replica.list_paths(name)):
            try:
                self.holder.hold(source, target)
                return True
            except FileNotFoundError:
                continue
        return False

    def _is_stale_index(self, path: Path) -> bool:
        """Return whether *path* is the `.deleted` index of a segment that another one of its name has replaced.

        Kafka renames a segment's log first, so a log that is not marked is the replacement.
        """
        file = file_names.parse_segment_file(path.name)
        is_deleted_index = file is not None and file.mark is Mark.DELETED and file.suffix in _INDEX_SUFFIXES
        return file is not None and is_deleted_index and path_exists(self._get_log_path(file.offset))

    def _is_same_topic(self) -> bool:
        """Return False if the directory belongs to another topic now. One that is gone does not."""
        try:
            return self.replica.is_same_topic()
        except FileNotFoundError:
            return not path_exists(self.replica.directory)
        except CorruptFile:
            return False
