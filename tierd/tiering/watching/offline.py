"""What the broker's own files say of ends: while nobody can be asked, and of what a leader says. Blocking.

The checkpoints say what was on enough replicas and on this disk; they may be late, never early. Up to where all
transactions have ended is said by the producer snapshots: each lists those that were open at its offset.
"""

import logging
import os
from collections.abc import Iterable, Mapping
from functools import cache
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, TopicPartition
from tierd.remote.manifest import EpochStart
from tierd.storage import names
from tierd.storage.checkpoints import parse_checkpoint
from tierd.storage.epochs import parse_epochs
from tierd.storage.names import Suffix
from tierd.storage.snapshot import open_transactions, parse_snapshot
from tierd.tiering.watching.values import Ends, Replica

log = logging.getLogger(__name__)


def fitting(replicas: Iterable[Replica], told: Mapping[TopicPartition, Ends]) -> dict[PartitionId, Ends]:
    """The ends that leaders have *told*, of those replicas that have no other records below them than the leader.

    One that has not heard of the new leader may have, until it cuts them off (KIP-101).
    """
    replicated = cache(lambda log_dir: _read(log_dir / names.REPLICATION_CHECKPOINT))

    def fits(replica: Replica, ends: Ends) -> bool:
        if any(last.epoch == ends.leader_epoch for last in read_epochs(replica.directory)[-1:]):
            return True
        return ends.high_watermark <= replicated(replica.directory.parent).get(replica.name, 0)

    return {one.id: told[one.name] for one in replicas if one.name in told and fits(one, told[one.name])}


def read_epochs(directory: Path) -> list[EpochStart]:
    """Of a replica's log; empty when they cannot be read now."""
    path = directory / names.LEADER_EPOCH_CHECKPOINT
    try:
        return [EpochStart(one.epoch, one.start_offset) for one in parse_epochs(path.read_bytes(), str(path))]
    except (OSError, CorruptFile):
        return []


def offline_ends(replicas: Iterable[Replica]) -> dict[PartitionId, Ends]:
    """Those of which the files say nothing, or nothing that can be read, are missing."""
    checkpoints: dict[Path, Mapping[TopicPartition, int]] = {}
    found: dict[PartitionId, Ends] = {}
    for replica in replicas:
        log_dir = replica.directory.parent
        if log_dir not in checkpoints:
            checkpoints[log_dir] = _checkpointed(log_dir)
        end = checkpoints[log_dir].get(replica.name)
        try:
            ends = None if end is None else _ends(replica, end)
        except (OSError, CorruptFile) as error:
            log.warning("how far a partition may be copied is not known: %s", error)
            continue
        if ends is not None:
            found[replica.id] = ends
    return found


def _checkpointed(log_dir: Path) -> dict[TopicPartition, int]:
    """Up to where each partition is replicated and on the disk."""
    replicated = _read(log_dir / names.REPLICATION_CHECKPOINT)
    flushed = _read(log_dir / names.RECOVERY_POINT_CHECKPOINT)
    return {tp: min(offset, flushed[tp]) for tp, offset in replicated.items() if tp in flushed}


def _read(path: Path) -> dict[TopicPartition, int]:
    """Empty when it is not there or does not parse: nothing of the directory may be copied then."""
    try:
        raw = path.read_bytes()
        return parse_checkpoint(raw, str(path)) if raw else {}  # Kafka makes an empty one before it has rows
    except (OSError, CorruptFile) as error:
        log.warning("a checkpoint of Kafka's cannot be read: %s", error)
        return {}


def _ends(replica: Replica, end: int) -> Ends | None:
    """Raises OSError, CorruptFile."""
    epochs = read_epochs(replica.directory)
    parsed = (names.parse_segment_file(name) for name in os.listdir(replica.directory))
    snapshots = [one.offset for one in parsed if one and one.suffix is Suffix.SNAPSHOT and not one.mark]
    newest = max((offset for offset in snapshots if offset <= end), default=None)
    if not epochs or newest is None:
        return None
    path = replica.directory / names.snapshot_file(newest)
    still_open = open_transactions(parse_snapshot(path.read_bytes(), str(path)))
    stable = still_open[0][0] if still_open else newest
    return Ends(high_watermark=end, last_stable=stable, leader_epoch=epochs[-1].epoch)
