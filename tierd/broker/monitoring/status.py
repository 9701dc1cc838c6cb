"""Builds the document of `tierd status` from the local and the remote state of every partition."""

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, fields

from tierd import __version__
from tierd.base.errors import CorruptFile, RemoteUnavailable
from tierd.base.ids import PartitionId
from tierd.broker.common.ports import RemoteTier
from tierd.broker.monitoring.problems import list_problems
from tierd.broker.partitions.data_dirs import DataDir
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.config.topic_precedence import LOCAL_ONLY_TOPICS
from tierd.remote.status.views import RemotePartition, RemoteStatus, Waiting, WaitReason
from tierd.storage.external.followed_log import FollowedLog


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionStatus:
    """One row of `tierd status`, online or offline. Field names are JSON keys; None is unknown or not applicable."""

    topic: str
    topic_id: str | None
    partition: int
    directory: str | None
    offline: str | None = None
    """Why its data directory cannot be used."""
    log_start: int | None
    local_start: int | None
    copied_to: int | None
    last_stable: int | None = None
    log_end: int | None
    open_transaction: str | None = None
    gaps: list[list[int]]
    """Lost offsets, as [start, stop) pairs."""
    local_bytes: int | None
    remote_bytes: int | None
    unpublished_log_start: int | None = None
    oldest_uncopied_ms: int | None
    oldest_unarchived_ms: int | None
    """Unlike `oldest_uncopied_ms`, it includes Kafka's active segment in watch mode."""
    compaction: object = None
    waiting: dict[str, str] | None
    """The `reason` and `detail` that explain why the next segment is not in the bucket."""

    def row(self) -> dict[str, object]:
        return {name: getattr(self, name) for name in _KEYS}


_KEYS = tuple(field.name for field in fields(PartitionStatus))


NO_BUCKET = Waiting(WaitReason.UNTIERED, "tierd runs without a bucket")
NOT_TIERED = Waiting(WaitReason.UNTIERED, "remote.storage.enable is false")
INTERNAL = Waiting(WaitReason.INTERNAL, "Kafka's internal topics are not tiered")
UNKNOWN = Waiting(WaitReason.UNKNOWN, "the tierer is not responding")
TIERER_WAIT_S = 5.0
"""Timeout for the tierer's part of the status. Status and metrics matter most when the tierer hangs."""


async def build_status(partitions: PartitionManager, tier: RemoteTier | None) -> dict[str, object]:
    """Return the JSON of `tierd status --json`. End offsets are exclusive, and None means unknown."""
    remote_statuses: dict[PartitionId, RemoteStatus] = {}
    if tier is not None:
        try:
            async with asyncio.timeout(TIERER_WAIT_S):
                remote_statuses = await tier.status()
        except (RemoteUnavailable, TimeoutError):
            remote_statuses = {}
    claim = None if tier is None else tier.claim
    served = sorted((*partitions, *partitions.read_only), key=lambda partition: partition.name)
    rows = [_row(partitions, partition, remote_statuses.get(partition.id), tier is not None) for partition in served]
    rows += _offline_rows(partitions, remote_statuses, has_tier=tier is not None)
    return {
        "version": __version__,
        "running": True,
        "epoch": partitions.epoch,
        "claim": None if claim is None else str(claim.state),
        "directories": [_directory(partitions, data_dir) for data_dir in partitions.data_dirs],
        "set_aside": sum(directory.set_aside.count for directory in partitions.directories),
        "unidentified": [str(path) for directory in partitions.directories for path in directory.unidentified.values()],
        "problems": [problem.row() for problem in list_problems(partitions)],
        "partitions": sorted(rows, key=lambda row: (row["topic"], row["partition"])),
    }


def _directory(partitions: PartitionManager, data_dir: DataDir) -> dict[str, object]:
    online = [partition for partition in partitions if partitions.data_dirs.of(partition.log) is data_dir]
    offline = [part for part, outage in partitions.offline_partitions if outage.data_dir is data_dir]
    space = data_dir.space()
    return {
        "path": str(data_dir.path),
        "id": data_dir.id,
        "state": "online" if data_dir.online else "offline",
        "reason": data_dir.reason,
        "free_bytes": None if space is None else space[1],
        "partitions": len(online) + len(offline),
    }


def _offline_rows(
    partitions: PartitionManager, remote_statuses: Mapping[PartitionId, RemoteStatus], *, has_tier: bool
) -> list[dict[str, object]]:
    """Return the status rows of the offline partitions.

    Offsets are those at the time of the failure, or None if the directory was already offline at startup.
    """
    rows = []
    for topic in partitions.topics():
        for number, outage in topic.offline.items():
            tierer = remote_statuses.get(PartitionId(topic.id, number))
            remote = None if tierer is None else tierer.remote
            local_log = outage.log
            rows.append(
                PartitionStatus(
                    topic=topic.name,
                    topic_id=str(topic.id),
                    partition=number,
                    directory=None if outage.data_dir is None else str(outage.data_dir.path),
                    offline=outage.reason,
                    log_start=None if local_log is None else local_log.log_start,
                    local_start=None if local_log is None else local_log.local_start,
                    copied_to=None if remote is None else remote.copied_to,
                    last_stable=None if local_log is None else local_log.last_stable,
                    log_end=None if local_log is None else local_log.log_end,
                    open_transaction=None if local_log is None else local_log.pinned_by,
                    gaps=[] if local_log is None else [list(gap) for gap in local_log.gaps],
                    local_bytes=None if local_log is None else local_log.size_bytes,
                    remote_bytes=_remote_bytes(remote, has_tier),
                    oldest_uncopied_ms=None if tierer is None else tierer.oldest_uncopied_ms,
                    oldest_unarchived_ms=None if tierer is None else tierer.oldest_unarchived_ms,
                    waiting={"reason": "offline", "detail": outage.reason},
                ).row()
            )
    return rows


def _row(
    partitions: PartitionManager, partition: Partition, tierer: RemoteStatus | None, has_tier: bool
) -> dict[str, object]:
    local_log = partition.log
    remote = tierer.remote if tierer is not None else partition.remote
    waiting = _waiting(partition, tierer, has_tier)
    return PartitionStatus(
        topic=partition.name.topic,
        topic_id=str(partition.id.topic_id) if partition.has_id else None,
        partition=partition.name.partition,
        directory=None if partition.archived else str(partitions.data_dirs.of(local_log).path),
        log_start=local_log.log_start,
        local_start=local_log.local_start,
        copied_to=None if remote is None else remote.copied_to,
        last_stable=local_log.last_stable,
        log_end=local_log.log_end,
        open_transaction=local_log.pinned_by,
        gaps=[list(gap) for gap in _gaps(partition)],
        local_bytes=None if isinstance(local_log, FollowedLog) else local_log.size_bytes,  # Unknown in watch mode.
        remote_bytes=_remote_bytes(remote, has_tier and partition.tiered),
        unpublished_log_start=partition.unpublished_start,
        oldest_uncopied_ms=None if tierer is None else tierer.oldest_uncopied_ms,
        oldest_unarchived_ms=None if tierer is None else tierer.oldest_unarchived_ms,
        compaction=_compaction(partition),
        waiting=None if waiting is None else {"reason": waiting.reason, "detail": waiting.detail},
    ).row()


def _gaps(partition: Partition) -> tuple[tuple[int, int], ...]:
    """Return the lost [start, stop) ranges; in archive and watch mode, those missing from the bucket."""
    if partition.archived and partition.remote is not None:
        return partition.remote.lost
    return partition.log.gaps


def _compaction(partition: Partition) -> dict[str, object] | None:
    """Return the compaction progress of a compacted partition, and its last error."""
    if partition.archived or not partition.log.settings.compacted:
        return None
    state = partition.log.compaction
    try:
        dirty = state.dirty(partition.copied_to)
    except (CorruptFile, OSError):
        ratio = dirty_bytes = None  # The cleaner reports the error when it reaches this partition.
    else:
        ratio, dirty_bytes = (0.0, 0) if dirty is None else (round(dirty.ratio, 4), dirty.dirty_bytes)
    return {
        "cleaned_to": state.cleaned_to,
        "dirty_bytes": dirty_bytes,
        "dirty_ratio": ratio,
        "running": state.running,
        "finished_ms": state.finished_ms,
        "problem": state.problem,
    }


def _remote_bytes(remote: RemotePartition | None, tiered: bool) -> int | None:
    """Return the partition's size in the bucket. Without remote state, it is None if *tiered* and otherwise 0."""
    if remote is not None:
        return remote.size_bytes
    return None if tiered else 0


def _waiting(partition: Partition, tierer: RemoteStatus | None, has_tier: bool) -> Waiting | None:
    if partition.archived:  # In watch mode, this process uploads some of them.
        return None if tierer is None else tierer.waiting
    return local_waiting(partition, has_tier=has_tier) or (UNKNOWN if tierer is None else tierer.waiting)


def local_waiting(partition: Partition, *, has_tier: bool) -> Waiting | None:
    """Return the local reason why the partition is not uploaded, if there is one."""
    if partition.log.read_only is not None:
        return Waiting(WaitReason.READ_ONLY, partition.log.read_only)
    return None if has_tier and partition.tiered else untiered(partition.name.topic, has_tier=has_tier)


def untiered(topic: str, *, has_tier: bool) -> Waiting:
    """Return the reason why an untiered topic is not uploaded."""
    if topic in LOCAL_ONLY_TOPICS:
        return INTERNAL
    return NOT_TIERED if has_tier else NO_BUCKET
