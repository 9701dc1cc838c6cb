"""Reads end offsets from the broker's own files, to replace or cross-check those from a leader. Blocking.

The checkpoints give the offsets that are replicated and flushed. They may lag but are never ahead. The last stable
offset comes from the producer snapshots, each of which lists the transactions open at its offset.
"""

import logging
import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.base.files import path_exists
from tierd.base.ids import PartitionId, TopicPartition
from tierd.remote.format.views import EpochStart
from tierd.storage.format import file_names
from tierd.storage.format.file_names import Suffix
from tierd.storage.format.metadata_files import parse_checkpoint, parse_epochs
from tierd.storage.format.snapshot_file import open_transactions, parse_snapshot
from tierd.watch.model.replicas import EndOffsets, Replica, read_small_file

log = logging.getLogger(__name__)


def applicable_ends(
    replicas: Iterable[Replica], reported: Mapping[TopicPartition, EndOffsets]
) -> dict[PartitionId, EndOffsets]:
    """Return the end offsets that leaders *reported*, for the replicas that have the leader's records below them.

    A replica that has not yet seen the new leader may have different records until it truncates its log (KIP-101).
    Offsets are requested by name, so after the deletion of the replica's topic they may be those of a new one.
    """
    replicated = cache(lambda log_dir: _read(log_dir / file_names.REPLICATION_CHECKPOINT))

    def fits(replica: Replica, ends: EndOffsets) -> bool:
        is_current = is_in_epoch(replica.directory, ends.leader_epoch)
        if is_current or ends.high_watermark <= replicated(replica.directory.parent).get(replica.name, 0):
            with suppress(CorruptFile, OSError):
                return replica.is_same_topic()
        return False

    return {replica.id: ends for replica in replicas if (ends := reported.get(replica.name)) and fits(replica, ends)}


def is_in_epoch(directory: Path, leader_epoch: int) -> bool:
    """Return whether *leader_epoch* is the replica's latest."""
    return any(last.epoch == leader_epoch for last in read_epochs(directory)[-1:])


def read_epochs(directory: Path) -> list[EpochStart]:
    """Return the leader epochs of a replica, or an empty list if they cannot be read."""
    path = directory / file_names.LEADER_EPOCH_CHECKPOINT
    try:
        entries = parse_epochs(read_small_file(path), str(path))
    except OSError, CorruptFile:
        return []
    return [EpochStart(entry.epoch, entry.start_offset) for entry in entries]


def read_cleaned_end(replica: Replica) -> int:
    """Return the offset below which Kafka's cleaner has compacted the replica, also under an earlier policy."""
    path = replica.directory.parent / file_names.CLEANER_CHECKPOINT
    return _read(path).get(replica.name, 0) if path_exists(path) else 0


def stat_snapshot_ms(directory: Path, offset: int) -> int | None:
    """Return when the log in *directory* ended at *offset*, if it has a producer snapshot there. Raises OSError."""
    with suppress(FileNotFoundError):
        return (directory / file_names.snapshot_file(offset)).stat().st_mtime_ns // 1_000_000
    return None


def read_last_produced_ms(replica: Replica, offset: int) -> int:
    """Return the latest batch timestamp in the producer snapshot at *offset*, or 0. Raises OSError.

    The snapshot outlasts the segments before it, but lists only idempotent and transactional producers.
    """
    path = replica.directory / file_names.snapshot_file(offset)
    with suppress(FileNotFoundError, CorruptFile):
        return max((entry.timestamp_ms for entry in parse_snapshot(path.read_bytes(), str(path))), default=0)
    return 0


def read_high_watermark_files(log_dirs: Iterable[Path]) -> list[bytes] | None:
    """Return the unparsed high watermark checkpoints, or None if one cannot be read."""
    try:
        return [(log_dir / file_names.REPLICATION_CHECKPOINT).read_bytes() for log_dir in log_dirs]
    except OSError:
        return None


def stat_high_watermark_files(log_dirs: Iterable[Path]) -> int:
    """Return the modification time of the oldest high watermark checkpoint, or 0 if one is missing."""
    try:
        times_ns = [(log_dir / file_names.REPLICATION_CHECKPOINT).stat().st_mtime_ns for log_dir in log_dirs]
    except OSError:
        return 0
    return min(times_ns, default=0) // 1_000_000


def ends_from_checkpoints(replicas: Iterable[Replica]) -> dict[PartitionId, EndOffsets]:
    """Return the end offsets according to local files. Replicas without readable checkpoints are omitted."""
    checkpointed = cache(_checkpointed)
    found: dict[PartitionId, EndOffsets] = {}
    for replica in replicas:
        end = checkpointed(replica.directory.parent).get(replica.name)
        try:
            ends = None if end is None else _ends(replica, end)
        except (OSError, CorruptFile) as error:
            log.warning("cannot determine a partition's end offsets from its files: %s", error)
            continue
        if ends is not None:
            found[replica.id] = ends
    return found


def _checkpointed(log_dir: Path) -> dict[TopicPartition, int]:
    """Return the offset up to which each partition is both replicated and flushed."""
    replicated = _read(log_dir / file_names.REPLICATION_CHECKPOINT)
    flushed = _read(log_dir / file_names.RECOVERY_POINT_CHECKPOINT)
    return {tp: min(offset, flushed[tp]) for tp, offset in replicated.items() if tp in flushed}


def _read(path: Path) -> dict[TopicPartition, int]:
    """Read one of Kafka's offset checkpoint files.

    Return no offsets if the file is missing or corrupt, so that nothing in the directory is uploaded.
    """
    try:
        raw = path.read_bytes()
        return parse_checkpoint(raw, str(path)) if raw else {}  # Kafka first creates an empty file
    except (OSError, CorruptFile) as error:
        log.warning("cannot read a Kafka checkpoint file: %s", error)
        return {}


def _ends(replica: Replica, end: int) -> EndOffsets | None:
    """Derive the replica's end offsets from the checkpointed offset *end* and the newest producer snapshot up to it.

    Return None without leader epochs or such a snapshot. Raises OSError, CorruptFile.
    """
    epochs = read_epochs(replica.directory)
    parsed = (file_names.parse_segment_file(name) for name in os.listdir(replica.directory))
    snapshots = [file.offset for file in parsed if file and file.suffix is Suffix.SNAPSHOT and not file.mark]
    newest = max((offset for offset in snapshots if offset <= end), default=None)
    if not epochs or newest is None:
        return None
    path = replica.directory / file_names.snapshot_file(newest)
    still_open = open_transactions(parse_snapshot(path.read_bytes(), str(path)))
    stable = still_open[0][0] if still_open else newest
    return EndOffsets(high_watermark=end, last_stable=stable, leader_epoch=epochs[-1].epoch)
