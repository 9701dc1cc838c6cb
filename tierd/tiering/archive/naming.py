"""Assigns unique names to the topics in a bucket, where several topic ids may share one name. No I/O."""

from collections.abc import Iterable
from dataclasses import dataclass

from tierd.base.ids import Uuid
from tierd.config.resolve import is_internal


@dataclass(frozen=True, slots=True)
class NameCandidate:
    topic: str
    topic_id: Uuid
    newest_ms: int
    """The later of its creation time and its last append time."""


def assign_names(topics: Iterable[NameCandidate]) -> dict[Uuid, str]:
    """Give each name to the newest topic that had it, and name the others `<topic>.<id>`. Internal topics also get the
    suffix, because the broker that serves the bucket needs those names for itself."""
    names: dict[Uuid, str] = {}
    taken: set[str] = set()
    for candidate in sorted(topics, key=lambda candidate: (-candidate.newest_ms, candidate.topic_id)):
        is_free = candidate.topic not in taken and not is_internal(candidate.topic)
        names[candidate.topic_id] = candidate.topic if is_free else f"{candidate.topic}.{candidate.topic_id}"
        taken.add(candidate.topic)
    return names
