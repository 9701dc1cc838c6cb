"""Every lasting cause for which valid writes are refused, and what it means for the health. Event loop thread only.

    Refused are                    Because                                               Health
    all writes                     another instance owns the bucket                      failing
                                   the daemon restarts to repair an outdated host        degraded
    those to a data directory      it lacks space, inodes or file descriptors            failing; degraded in a mirror
    those to some partitions       their log has failed, or their directory is offline   degraded, with a problem
                                   their startup or their durability needs the bucket    degraded, with a problem
                                   the settings cannot provide their durability          degraded, with a problem

The health is never ok while writes are refused, not even if the operator has caused that. A liveness probe restarts a
failing daemon, which would interrupt the partitions that work, or delay the uploads that free a mirror's disk.
"""

import shlex
from collections.abc import Iterator, Sequence

from tierd.base.ids import TopicPartition
from tierd.broker.common.ports import RemoteTier, is_fenced
from tierd.broker.partitions.bucket_commit import BucketCommitter
from tierd.broker.partitions.data_dirs import DataDir
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.config.model import Settings
from tierd.config.modes import mode_of
from tierd.status.problems import Problem, ProblemKind
from tierd.status.text import size


def list_refusal_conditions(
    partitions: PartitionManager,
    tier: RemoteTier | None,
    settings: Settings,
    serve_options: Sequence[str],
    *,
    is_mirror: bool,
) -> tuple[list[str], list[str]]:
    """Return the reasons for FAILING and for DEGRADED that concern the daemon or a data directory."""
    failing, degraded = list[str](), list[str]()
    if is_mirror:
        degraded += _describe_directories(partitions, settings, "fetching is paused")
    else:
        failing += _describe_directories(partitions, settings, "Produce requests are rejected")
    if tier is not None and is_fenced(tier) and tier.claim.is_outdated:
        degraded.append(f"{tier.claim.describe_state()}: {tier.claim.detail}; restarting to repair it")
    elif tier is not None and is_fenced(tier):
        flags = ["--take-over"] if any(partitions.topics()) else ["--recover", "--take-over"]
        command = shlex.join(["tierd", "serve", *flags, *serve_options])
        remedy = f"if this daemon is to continue instead, stop both, and run `{command}`"
        failing.append(f"the bucket has another owner: {tier.claim.detail}; {remedy}")
    degraded += [
        f"{data_dir.path} is offline: {data_dir.reason}; mount or repair its disk, and restart tierd"
        for data_dir in partitions.data_dirs.offline
    ]
    return failing, degraded


def _describe_directories(partitions: PartitionManager, settings: Settings, effect: str) -> Iterator[str]:
    for data_dir in partitions.data_dirs:
        if (refusal := data_dir.find_refusal()) is None:
            continue
        if refusal.is_full:
            advice = _advise_on_space(data_dir, settings)
            yield f"{data_dir.path} is full: {effect}: {refusal.detail}; {advice}"
        else:
            yield f"{data_dir.path} refuses writes: {effect}: {refusal.detail}"


def describe_throttling(settings: Settings) -> str:
    return "fetching is throttled" if mode_of(settings).mirrors_cluster else "producers are throttled"


def _advise_on_space(data_dir: DataDir, settings: Settings) -> str:
    """Name only a remedy that can free enough."""
    space = data_dir.measure()
    missing_bytes = 0 if space is None else max(settings.disk_reserve_bytes - space.free_bytes, 0)
    if (low_space := data_dir.low_space) is not None and low_space.pending_bytes > missing_bytes:
        return f"tierd frees {size(low_space.pending_bytes)} as soon as the bucket has confirmed those segments"
    logs = [] if data_dir.directory is None else list(data_dir.directory.logs.values())
    if (local_bytes := sum(local_log.size_bytes for local_log in logs)) <= missing_bytes:
        return f"records take only {size(local_bytes)}, so delete other files or add space"
    can_evict = mode_of(settings).owns_logs and settings.remote.url is not None
    if can_evict and (settings.disk_evict_bytes or 0) <= settings.disk_reserve_bytes:
        return "run `tierd copy --wait --roll` and `tierd evict`, or raise tierd.disk.evict.bytes"
    return "delete records or other files, or add space"


def find_failed_log(partition: Partition) -> Problem | None:
    if partition.log.failed is None:
        return None
    detail = f"rejects writes: {partition.log.failed}; restart tierd to recover the log"
    return Problem.of_partition(ProblemKind.FAILED, partition.name, detail)


def iter_unwritable_partitions(partitions: PartitionManager) -> Iterator[Problem]:
    """Yield the refusals that need no scan of all partitions."""
    for topic in partitions.topics():
        if not topic.read_only and (conflict := partitions.defaults.find_durability_conflict(topic.settings)):
            for number in topic.partitions:
                name = TopicPartition(topic.name, number)
                yield Problem.of_partition(ProblemKind.FAILED, name, f"rejects writes: {conflict}")
        for number, outage in topic.offline.items():
            name = TopicPartition(topic.name, number)
            yield Problem.of_partition(ProblemKind.OFFLINE, name, f"the partition is offline: {outage.reason}")
    for part in partitions.waiting:
        if (partition := partitions.by_id(part)) is not None:
            detail = "is not served until the bucket is reachable, because it may have later records"
            yield Problem.of_partition(ProblemKind.WAITING, partition.name, detail)


def list_unacknowledged_topics(committer: BucketCommitter | None, *, is_paused: bool) -> list[Problem]:
    """Return a problem for each topic whose writes wait for the bucket in vain."""
    if committer is None:
        return []
    if is_paused:
        refusing = committer.list_bucket_partitions()
        cause = "while uploads are paused; run `tierd resume`"
    else:
        refusing = committer.list_refusing_partitions()
        cause = "until the write-ahead log makes progress"
    detail = f"rejects writes with acks=all (tierd.acks.durability=bucket) {cause}"
    topics = sorted({partition.name.topic for partition in refusing})
    return [Problem(ProblemKind.WAITING, detail, topic=topic) for topic in topics]
