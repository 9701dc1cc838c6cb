"""Decides the replication factor of new target topics, and describes those that have too few replicas. No I/O."""

from collections import defaultdict
from collections.abc import Iterable, Iterator

from tierd.base.text import counted
from tierd.kafka_client.admin import describe_names
from tierd.tools.replay.target_policy import TargetTopic

_REASSIGN = "kafka-reassign-partitions.sh adds replicas"


def choose_replicas(archived: int | None, default: int | None, brokers: int) -> int | None:
    """Return the factor to request, or None for the cluster's *default*.

    A higher default wins, because the cluster's `min.insync.replicas` and its policies are made for it.
    """
    possible = min(archived or 1, brokers)
    return possible if possible > (default or 1) else None


def replica_warnings(
    targets: Iterable[tuple[TargetTopic, int | None]], progress_topic: TargetTopic, brokers: int
) -> Iterator[str]:
    """Each of the *targets* comes with its archived factor. Those with the same shortfall share a line."""
    lacking: dict[tuple[int | None, int], list[str]] = defaultdict(list)
    highest = 1
    for target, archived in targets:
        highest = max(highest, target.replicas or 1)
        if archived is not None and (target.replicas or 1) < archived:
            lacking[target.replicas, archived].append(target.name)
    for (replicas, archived), names in lacking.items():
        remedy = f"--replication-factor sets that of new topics, and {_REASSIGN}"
        if brokers < archived:
            remedy = f"the cluster has only {counted(brokers, 'broker')}"
        factor = replicas or "the cluster's default"
        yield f"{describe_names('topic', names)}: the replication factor is {factor}, but was {archived}; {remedy}"
    if progress_topic.replicas is not None and progress_topic.replicas < highest:
        yield (
            f"the progress topic {progress_topic.name} has replication factor {progress_topic.replicas}, but the "
            f"targets have up to {highest}, and a replay cannot resume without it; {_REASSIGN}"
        )
