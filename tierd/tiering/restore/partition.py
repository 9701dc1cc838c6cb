"""A partition directory on its way: under a name with `-delete` until it is whole, so that no broker serves a part of
it: Kafka and tierd remove such a directory when they start."""

import hashlib
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, field
from pathlib import Path
from uuid import UUID

from tierd.base.disk import Disk, publish
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.remote.heads import Gap
from tierd.storage.aborted import torn_at
from tierd.storage.compaction.unfinished import end_of
from tierd.storage.epochs import EpochEntry
from tierd.storage.lineage import Lineage
from tierd.storage.metadata import encode_partition_metadata
from tierd.storage.names import (
    LEADER_EPOCH_CHECKPOINT,
    PARTITION_METADATA,
    DirectoryMark,
    Mark,
    Suffix,
    log_file,
    marked_directory,
    parse_segment_file,
    partition_directory,
    segment_file,
)
from tierd.storage.txnindex import encode_txn_index, parse_txn_index
from tierd.tiering.gaps import holes
from tierd.tiering.restore.plan import PartitionPlan
from tierd.tiering.verify.verdicts import Finding, Verdict


@dataclass(frozen=True, slots=True)
class Lost:
    """Offsets [start, stop) that the bucket does not have."""

    start: int
    stop: int
    reason: str
    accepted: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Restored:
    """A partition directory as it is now, over offsets [log_start, log_end)."""

    plan: PartitionPlan
    topic_id: Uuid
    log_start: int
    log_end: int
    size_bytes: int
    """Of its `.log` files."""
    lost: tuple[Lost, ...]
    warnings: tuple[Finding, ...] = ()
    """Offsets without a record that compaction removed or could have removed."""


def under_way(root: Path, name: TopicPartition, topic_id: Uuid) -> Path:
    """Where a partition is made; the same in each run of one restore."""
    mine = hashlib.sha256(str(PartitionId(topic_id, name.partition)).encode()).digest()
    return root / marked_directory(name, UUID(bytes=mine[:16]), DirectoryMark.DELETE)


@dataclass(frozen=True, slots=True)
class Folder:
    """Where a partition is made in the data directory *root*."""

    root: Path
    plan: PartitionPlan
    topic_id: Uuid
    failed: dict[int, str] = field(default_factory=dict)
    """Why the segment at this base could not be made."""

    @property
    def final(self) -> Path:
        return self.root / partition_directory(self.plan.name)

    @property
    def path(self) -> Path:
        return under_way(self.root, self.plan.name, self.topic_id)

    def finish(self, disk: Disk) -> None:
        """Give it its name, durably. Raises DiskFull, OSError."""
        ends = [one.stop for one in self.plan.pieces if one.base not in self.failed]
        bases = [one.base for one in self.plan.pieces if one.base not in self.failed]
        if not bases or _end(self.path, bases[-1]) != self.plan.log_end:
            # What is written next must not get offsets that records had which are no more.
            bases.append(self.plan.log_end)
            for suffix in (Suffix.INDEX, Suffix.TIME_INDEX, Suffix.LOG):
                disk.write_new(self.path / segment_file(self.plan.log_end, suffix), b"")
        self._tidy(disk, frozenset(bases), frozenset(ends))
        for base, stop, following in zip(bases, ends, bases[1:], strict=False):
            if stop < following:
                self._abort_torn(disk, base, stop, following)
        lineage = Lineage(self.path, disk, [EpochEntry(one.epoch, one.start) for one in self.plan.epochs])
        lineage.cut_start(max(self.plan.log_start, bases[0]))
        lineage.save()
        disk.write_new(self.path / PARTITION_METADATA, encode_partition_metadata(self.topic_id))
        disk.fsync_file(self.path / PARTITION_METADATA)
        disk.fsync_dir(self.path)
        disk.replace(self.path, self.final)
        disk.fsync_dir(self.root)

    def _abort_torn(self, disk: Disk, base: int, stop: int, following: int) -> None:
        """Offsets [stop, following) are lost behind the segment at *base*: its transaction index gets `torn_at`."""
        snapshot, index = (
            self.path / segment_file(stop, Suffix.SNAPSHOT),
            self.path / segment_file(base, Suffix.TXN_INDEX),
        )
        torn = torn_at(snapshot.read_bytes(), stop, str(snapshot))[: following - stop] if snapshot.exists() else []
        if torn:
            own = parse_txn_index(index.read_bytes(), str(index)) if index.exists() else []
            publish(disk, index, encode_txn_index([*(one for one in own if one.marker_offset < stop), *torn]))

    def _tidy(self, disk: Disk, bases: Set[int], ends: Set[int]) -> None:
        """An earlier run may have had other segments to make, and one that was cut off leaves temporary files."""
        for path in self.path.iterdir():
            file = parse_segment_file(path.name)
            if path.name in (LEADER_EPOCH_CHECKPOINT, PARTITION_METADATA):
                continue
            wanted = ends if file is not None and file.suffix is Suffix.SNAPSHOT else bases
            if file is None or file.mark is not Mark.NONE or file.offset not in wanted:
                disk.unlink(path)

    def result(self, accepted: Sequence[Gap], missing: Sequence[Finding] = ()) -> Restored:
        """What lies there once it has its name. *missing*: the offsets without a record inside its segments."""
        spans = [(gap.start, gap.stop) for gap in accepted]
        inside = [
            Lost(one.start, one.stop, one.reason, not holes(spans, one.start, one.stop))
            for one in missing
            if one.verdict is Verdict.FAILURE
        ]
        sizes = _logs(self.final)
        last = max(sizes)
        end, start = _end(self.final, last), max(self.plan.log_start, min(sizes))
        return Restored(
            plan=self.plan,
            topic_id=self.topic_id,
            log_start=min(start, end),
            log_end=end,
            size_bytes=sum(sizes.values()),
            lost=tuple(sorted([*self._lost(sizes, end, accepted), *inside], key=lambda lost: lost.start)),
            warnings=tuple(one for one in missing if one.verdict is Verdict.WARNING),
        )

    def _lost(self, sizes: Mapping[int, int], end: int, accepted: Sequence[Gap]) -> list[Lost]:
        found, at = [], self.plan.log_start
        here = [one for one in self.plan.pieces if one.base in sizes]
        here += filter(None, [self.plan.emptied])
        spans = [(gap.start, gap.stop) for gap in accepted]
        for base, next_base in [*((one.base, one.stop) for one in here), (end, end)]:
            if at < base:
                reasons = [why for where, why in sorted(self.failed.items()) if at <= where < base]
                known = not holes(spans, at, base)
                found.append(Lost(at, base, "; ".join(reasons) or "no segment has these offsets", known))
            at = max(at, next_base)
        reason = "the source had lost these offsets before it was copied"
        return [*found, *(Lost(*span, reason, not holes(spans, *span)) for span in self.plan.lost_end)]


def _logs(folder: Path) -> dict[int, int]:
    """Size of each log by its base."""
    files = ((parse_segment_file(path.name), path) for path in folder.iterdir())
    return {file.offset: path.stat().st_size for file, path in files if file is not None and file.suffix is Suffix.LOG}


def _end(folder: Path, base: int) -> int:
    path = folder / log_file(base)
    return end_of(path, base) if path.stat().st_size else base
