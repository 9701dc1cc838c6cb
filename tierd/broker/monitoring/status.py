"""Builds the document of `tierd status` from the local and the remote state of every partition."""

import asyncio
from collections import Counter
from collections.abc import Iterable, Mapping

from tierd import __version__
from tierd.base.errors import CorruptFile, RemoteUnavailable
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span, subtract
from tierd.broker.common.ports import RemoteTier
from tierd.broker.common.tasks import iter_yielding
from tierd.broker.monitoring.problems import PARTITIONS_PER_TURN, collect_stored_offsets, scan_problems
from tierd.broker.monitoring.source import SourceMonitor
from tierd.broker.partitions.data_dirs import DataDir
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.config.topic_precedence import LOCAL_ONLY_TOPICS
from tierd.remote.format.views import RemotePartition, RemoteStatus, Waiting, WaitReason
from tierd.status.document import (
    TIERER_WAIT_S,
    BrokerStatus,
    CompactionRow,
    DirectoryRow,
    PartitionRow,
    WaitingRow,
    create_partition_row,
)
from tierd.status.problems import Outage, describe_detail
from tierd.storage.external.followed_log import FollowedLog

NO_BUCKET = Waiting(WaitReason.UNTIERED, "tierd runs without a bucket")
NOT_TIERED = Waiting(WaitReason.UNTIERED, "remote.storage.enable is false")
INTERNAL = Waiting(WaitReason.INTERNAL, "Kafka's internal topics are not uploaded")
UNKNOWN = Waiting(WaitReason.UNKNOWN, "the tierer is not responding")
LOADING = Waiting(WaitReason.LOADING, "the tierer has not loaded the partition yet")


async def build_status(
    partitions: PartitionManager,
    tier: RemoteTier | None,
    source: SourceMonitor | None = None,
    outage: Outage | None = None,
) -> BrokerStatus:
    """Return the broker's part of `tierd status --json`. *outage* is reported in place of its effects.

    It yields to the event loop regularly, so the rows are not all from the same moment.
    """
    reply = None if tier is None else await query_statuses(tier)
    remote_statuses = reply or {}
    if source is not None:
        source.refresh()
    by_name, online = {}, Counter[object]()
    async for partition in iter_yielding((*partitions, *partitions.read_only), PARTITIONS_PER_TURN):
        tierer = remote_statuses.get(partition.id)
        waiting = _waiting(partition, tierer, has_tier=tier is not None, has_responded=reply is not None)
        row = _row(partitions, partition, tierer, waiting, tier is not None, source, outage)
        by_name[row["topic"], row["partition"]] = row
        online[row["directory"]] += partitions.by_id(partition.id) is partition
    for row in _offline_rows(partitions, remote_statuses, has_tier=tier is not None):
        by_name[row["topic"], row["partition"]] = row  # it may have gone offline in the meantime
    problems = [*await scan_problems(partitions), *(() if source is None else source.list_problems())]
    return {
        "version": __version__,
        "running": True,
        "epoch": partitions.epoch,
        "claim": None if tier is None else str(tier.claim.state),
        "tierer_responding": None if tier is None else reply is not None,
        "source": None if source is None else source.describe_cluster(),
        "directories": [_directory(partitions, data_dir, online) for data_dir in partitions.data_dirs],
        "set_aside": sum(directory.set_aside.count for directory in partitions.directories),
        "unidentified": [str(path) for directory in partitions.directories for path in directory.unidentified.values()],
        "problems": [problem.row() async for problem in iter_yielding(problems, PARTITIONS_PER_TURN)],
        "partitions": [by_name[name] for name in sorted(by_name)],
    }


async def query_statuses(tier: RemoteTier) -> dict[PartitionId, RemoteStatus] | None:
    """Return the remote state of all partitions, or None if the tierer does not respond."""
    try:
        async with asyncio.timeout(TIERER_WAIT_S):
            return await tier.status()
    except RemoteUnavailable, TimeoutError:
        return None


def _directory(partitions: PartitionManager, data_dir: DataDir, online: Counter[object]) -> DirectoryRow:
    """Return the status row of a data directory. *online* has the number of writable partitions for each path."""
    offline = sum(outage.data_dir is data_dir for _, outage in partitions.offline_partitions)
    total_bytes, free_bytes = data_dir.space() or (None, None)
    return {
        "path": str(data_dir.path),
        "id": data_dir.id,
        "state": "online" if data_dir.online else "offline",
        "reason": data_dir.reason,
        "free_bytes": free_bytes,
        "total_bytes": total_bytes,
        "partitions": offline + (online[str(data_dir.path)] if data_dir.online else 0),
    }


def _offline_rows(
    partitions: PartitionManager, remote_statuses: Mapping[PartitionId, RemoteStatus], *, has_tier: bool
) -> list[PartitionRow]:
    """Return the status rows of the offline partitions.

    Offsets are those at the time of the failure, or None if the directory was already offline at startup.
    """
    rows = []
    for topic in partitions.topics():
        for number, outage in topic.offline.items():
            tierer = remote_statuses.get(PartitionId(topic.id, number))
            remote = None if tierer is None else tierer.remote
            row = create_partition_row(topic.name, str(topic.id), number)
            row["directory"] = None if outage.data_dir is None else str(outage.data_dir.path)
            row["offline"] = outage.reason
            row["waiting"] = {"reason": "offline", "detail": outage.reason}
            row["remote_bytes"] = _remote_bytes(remote, has_tier)
            if (local_log := outage.log) is not None:
                row["log_start"] = local_log.log_start
                row["local_start"] = local_log.local_start
                row["last_stable"] = local_log.last_stable
                row["log_end"] = local_log.log_end
                row["open_transaction"] = local_log.pinned_by
                row["gaps"] = [list(gap) for gap in local_log.gaps]
                row["local_bytes"] = local_log.size_bytes
            if tierer is not None:
                row["copied_to"] = tierer.remote.copied_to
                row["remote_gaps"] = list_remote_gaps(tierer.remote, tierer.accepted_gaps)
                row["oldest_uncopied_ms"] = tierer.oldest_uncopied_ms
                row["oldest_unarchived_ms"] = tierer.oldest_unarchived_ms
            rows.append(row)
    return rows


def _row(
    partitions: PartitionManager,
    partition: Partition,
    tierer: RemoteStatus | None,
    waiting: Waiting | None,
    has_tier: bool,
    source: SourceMonitor | None,
    outage: Outage | None,
) -> PartitionRow:
    local_log = partition.log
    remote = tierer.remote if tierer is not None else partition.remote
    if source is not None and yields_to_source(None if waiting is None else waiting.reason):
        waiting = source.explain_lag(partition) or waiting
    return PartitionRow(
        topic=partition.name.topic,
        topic_id=str(partition.id.topic_id) if partition.has_id else None,
        partition=partition.name.partition,
        directory=None if partition.archived else str(partitions.data_dirs.of(local_log).path),
        offline=None,
        log_start=local_log.log_start,
        local_start=local_log.local_start,
        copied_to=None if remote is None else remote.copied_to,
        last_stable=local_log.last_stable,
        log_end=local_log.log_end,
        open_transaction=local_log.pinned_by,
        gaps=[list(gap) for gap in _gaps(partition, is_mirrored=partitions.defaults.mirrored)],
        remote_gaps=list_remote_gaps(remote, () if tierer is None else tierer.accepted_gaps),
        local_bytes=None if isinstance(local_log, FollowedLog) else local_log.size_bytes,  # Unknown in watch mode.
        remote_bytes=_remote_bytes(remote, has_tier and partition.tiered),
        unpublished_log_start=partition.unpublished_start,
        oldest_uncopied_ms=None if tierer is None else tierer.oldest_uncopied_ms,
        oldest_unarchived_ms=find_archive_lag_ms(partition, tierer, source, partitions.clock.now_ms()),
        logged_to=None,
        logged_bytes=None,
        at_risk_ms=None,
        source=None if source is None else source.describe_partition(partition.id),
        compaction=_compaction(partition),
        waiting=build_waiting_row(waiting, outage),
    )


def build_waiting_row(waiting: Waiting | None, outage: Outage | None = None) -> WaitingRow | None:
    return None if waiting is None else {"reason": waiting.reason, "detail": describe_detail(waiting, outage)}


def yields_to_source(reason: str | None) -> bool:
    """Return whether a mirror's lag behind its source matters more than this reason for not uploading."""
    return reason in (None, WaitReason.ACTIVE, WaitReason.UNFLUSHED, WaitReason.COPYING, WaitReason.LOADING)


def find_archive_lag_ms(
    partition: Partition, tierer: RemoteStatus | None, source: SourceMonitor | None, now_ms: int
) -> int | None:
    """Return the age of the oldest record that is not in the bucket, or None if there is none or it is unknown."""
    ages_ms = (_local_age_ms(partition, tierer, now_ms), None if source is None else source.find_lag_ms(partition))
    return max((age_ms for age_ms in ages_ms if age_ms is not None), default=None)


def _local_age_ms(partition: Partition, tierer: RemoteStatus | None, now_ms: int) -> int | None:
    if tierer is None:
        return None
    if tierer.oldest_unarchived_ms is not None or partition.archived or not partition.tiered:
        return tierer.oldest_unarchived_ms
    first_ms = partition.log.active_first_append_ms  # the tierer learns of the first append with a delay
    return None if first_ms is None else max(0, now_ms - first_ms)


def _gaps(partition: Partition, *, is_mirrored: bool) -> list[Span]:
    """Return the lost [start, stop) ranges; in archive and watch mode, those missing from the bucket."""
    gaps = partition.remote.lost if partition.archived and partition.remote is not None else partition.log.gaps
    return collect_stored_offsets(partition, is_mirrored=is_mirrored).without_purged(gaps) if gaps else []


def list_remote_gaps(remote: RemotePartition | None, accepted: Iterable[Span]) -> list[list[int]] | None:
    if remote is None:
        return None
    return [list(gap) for gap in subtract(sorted({*remote.lost, *accepted}), remote.purged)]


def _compaction(partition: Partition) -> CompactionRow | None:
    """Return the compaction progress of a compacted partition, and its last error."""
    if partition.archived or not partition.log.settings.compacted:
        return None
    state = partition.log.compaction
    try:
        dirty = state.dirty(0 if partition.remote is None else partition.remote.rewrites.earlier_end)
    except CorruptFile, OSError:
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


def _waiting(
    partition: Partition, tierer: RemoteStatus | None, *, has_tier: bool, has_responded: bool
) -> Waiting | None:
    """A partition that is missing from the tierer's response is newer than that response."""
    if partition.archived:  # In watch mode, this process uploads some of them.
        return None if tierer is None else tierer.waiting
    if (waiting := local_waiting(partition, has_tier=has_tier)) is not None:
        return waiting
    if tierer is not None:
        return tierer.waiting
    return LOADING if has_responded else UNKNOWN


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
