"""The list of current partition problems, shared by `tierd status`, /health and the metrics."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import StrEnum

from tierd.base.offset_ranges import covers
from tierd.broker.common.tasks import iter_yielding
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.remote.status.gap_holders import describe_holders
from tierd.storage.logdir.log_directory import NO_TOPIC_ID
from tierd.storage.state.offset_gaps import Gap

PARTITIONS_PER_TURN = 25
"""The number of partitions to examine before yielding to the event loop."""
_NO_ID = (
    f"{NO_TOPIC_ID}; if Kafka never assigned one, stop tierd and run `tierd assign-ids`; otherwise start with the "
    "--state and --remote that belong to this directory, or restore the file (docs/import.md)"
)


class ProblemKind(StrEnum):
    """The kinds of partition problem. Each needs a different remedy. The values appear in JSON and in metric labels."""

    OFFLINE = "offline"
    FAILED = "failed"
    WAITING = "waiting"
    UNREADABLE = "unreadable"
    LOST = "lost"
    UNDECIDED = "undecided"
    LOST_IN_BUCKET = "lost in bucket"
    ROTTEN_HEAD = "rotten head"
    REFUSED = "refused"
    UNCLEANABLE = "uncleanable"
    UNIDENTIFIED = "unidentified"
    UNARCHIVED = "unarchived"
    """This kind and the next come from archiving failures, which the daemon adds."""
    FAILING = "failing"
    NOT_FETCHED = "not fetched"
    """This kind and the following ones concern the source of a mirror."""
    STOPPED = "stopped"
    EXPIRING = "expiring"


@dataclass(frozen=True, slots=True)
class Problem:
    """One problem of one partition."""

    kind: ProblemKind
    where: str
    """The partition, or its directory if it has no topic id."""
    detail: str

    def row(self) -> dict[str, str]:
        """Return the entry for `tierd status --json`."""
        return {"kind": str(self.kind), "where": self.where, "detail": self.detail}

    def __str__(self) -> str:
        return f"{self.where}: {self.detail}"


def list_problems(partitions: PartitionManager) -> list[Problem]:
    """Return all current problems. Fast and free of side effects. Event loop thread only."""
    now_ms = partitions.clock.monotonic_ms()
    served = (*partitions, *partitions.read_only)
    found = [problem for partition in served for problem in _partition_problems(partitions, partition, now_ms)]
    return _complete_problems(partitions, found)


async def scan_problems(partitions: PartitionManager) -> list[Problem]:
    """Like `list_problems`, but yield to the event loop regularly."""
    now_ms, found = partitions.clock.monotonic_ms(), list[Problem]()
    async for partition in iter_yielding((*partitions, *partitions.read_only), PARTITIONS_PER_TURN):
        found += _partition_problems(partitions, partition, now_ms)
    return _complete_problems(partitions, found)


def _complete_problems(partitions: PartitionManager, found: list[Problem]) -> list[Problem]:
    return sorted((*found, *_availability_problems(partitions)), key=lambda problem: (problem.where, problem.kind))


def _partition_problems(partitions: PartitionManager, partition: Partition, now_ms: int) -> Iterator[Problem]:
    local_log, name = partition.log, str(partition)
    if local_log.failed is not None:
        yield Problem(ProblemKind.FAILED, name, f"rejects writes: {local_log.failed}; restart tierd to recover the log")
    if partition.unreadable is not None and partition.unreadable[0] >= local_log.log_start:
        yield Problem(ProblemKind.UNREADABLE, name, f"offset {partition.unreadable[0]}: {partition.unreadable[1]}")
    yield from (Problem(ProblemKind.UNREADABLE, name, load_error) for load_error in partition.load_errors)
    yield from gap_problems(partition, is_mirrored=partitions.defaults.mirrored)
    for start, stop in partition.remote.lost if partition.remote is not None else ():
        yield Problem(ProblemKind.LOST_IN_BUCKET, name, _describe_remote_loss(start, stop, partition))
    if partition.remote is not None and (reason := partition.remote.rotten_head) is not None:
        yield Problem(ProblemKind.ROTTEN_HEAD, name, f"cannot read its metadata in the bucket: {reason}; rewriting it")
    if partition.is_remote_unavailable(now_ms):
        yield Problem(ProblemKind.REFUSED, name, "remote reads have gone unanswered for 30 s, so fetches fail")
    if (reason := local_log.compaction.problem) is not None:
        yield Problem(ProblemKind.UNCLEANABLE, name, f"compaction failed: {reason}")


def gap_problems(partition: Partition, *, is_mirrored: bool = False) -> Iterator[Problem]:
    """Yield the problems for offsets that are missing from the local log."""
    found, accepted = partition.log.found_gaps, () if partition.remote is None else partition.remote.accepted
    for start, stop in permanent_gaps(partition.log.gaps, found):
        if not covers(accepted, start, stop):
            yield Problem(ProblemKind.LOST, str(partition), describe_lost_offsets(start, stop, is_mirrored=is_mirrored))
    for start, stop in found:
        yield Problem(ProblemKind.UNDECIDED, str(partition), _describe_unresolved(start, stop, partition))


def permanent_gaps(gaps: Iterable[Gap], found: Iterable[Gap]) -> Iterator[Gap]:
    """Yield the lost offset ranges in *gaps*, minus the unresolved ranges *found*, which the bucket may still have."""
    for start, stop in gaps:
        for begin, end in sorted(found):
            if start <= begin < stop:
                if start < begin:
                    yield start, begin
                start = end
        if start < stop:
            yield start, stop


def _describe_unresolved(start: int, stop: int, partition: Partition) -> str:
    """Describe a range of offsets that is missing locally and may be in the bucket, and what delays that check.

    Consumers of that range may wait for a long time.
    """
    begin, remote = partition.log.local_start, partition.remote
    reason = f"the disk has lost offsets {start} to {stop - 1}, and reads there wait until the bucket is checked"
    below = [] if remote is None else [lost for lost in remote.lost if lost[0] < stop and begin < lost[1]]
    if not below:
        return reason
    reason += f": the bucket must cover the log up to the gap, but has lost offsets {below[0][0]} to {below[0][1] - 1}"
    if partition.log.settings.remote_log_copy_disable:
        return f"{reason}, which are not uploaded again as long as remote.log.copy.disable=true"
    return f"{reason}; they will be uploaded again if they are intact on the disk"


def describe_lost_offsets(start: int, stop: int, *, is_mirrored: bool = False) -> str:
    cause = ", probably because the source deleted them before they were fetched; `tierd gaps accept` records that"
    return f"offsets {start} to {stop - 1} are lost{cause if is_mirrored else ''}"


def _describe_remote_loss(start: int, stop: int, partition: Partition) -> str:
    known = () if partition.remote is None else partition.remote.holders
    if holders := [holder for holder in known if start <= holder.start < stop]:
        return f"offsets {start} to {stop - 1} are not in the bucket yet: {describe_holders(start, stop, holders)}"
    if partition.log.may_lag and partition.log.remote_end(start, committed=False) == start:
        return f"offsets {start} to {stop - 1} are not in the bucket: consumers wait there until `tierd gaps accept`"
    if partition.archived:
        return f"{describe_lost_offsets(start, stop)} in the bucket: consumers skip them"
    on_disk = start >= partition.log.local_start
    remedy = "the disk does not have them either; restore the objects from a backup, or run `tierd gaps accept`"
    outcome = "they will be uploaded again from the disk" if on_disk else remedy
    return f"offsets {start} to {stop - 1} were uploaded but are now missing or damaged in the bucket: {outcome}"


def _availability_problems(partitions: PartitionManager) -> Iterator[Problem]:
    for topic in partitions.topics():
        for number, outage in topic.offline.items():
            yield Problem(ProblemKind.OFFLINE, f"{topic.name}-{number}", f"is offline: {outage.reason}")
    for part in partitions.waiting:
        if (partition := partitions.by_id(part)) is not None:
            yield Problem(ProblemKind.WAITING, str(partition), "rejects writes until the bucket is reachable")
    for directory in partitions.directories:
        for name, path in directory.unidentified.items():
            served = partitions.get(name.topic, name.partition)
            opened = served is not None and served.log.directory == path
            yield Problem(ProblemKind.UNIDENTIFIED, str(path), f"{'read-only' if opened else 'not opened'}: {_NO_ID}")
