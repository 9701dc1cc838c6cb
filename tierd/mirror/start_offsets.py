"""Decides from which offset the archive of a new partition is expected. No I/O.

An *earlier* topic existed before the mirror was to archive it: at its first contact with the source, or while it was
not selected. Its partitions start at the log start offset that the source first reports. All other partitions appeared
after archiving began, so they start at offset 0, and what has expired is a gap.
"""

from collections.abc import Callable, Container
from dataclasses import dataclass

from tierd.base.ids import NO_ID, Uuid
from tierd.kafka_client.source_cluster import ClusterMetadata
from tierd.mirror.partition import MirroredPartition
from tierd.mirror.saved_state import SavedState


def _identify(name: str, source_id: Uuid) -> str:
    return name if source_id == NO_ID else f"{name} {source_id}"


@dataclass(frozen=True, slots=True)
class StartOffsets:
    """Records the earlier topics in *state*, and gives each new partition its expected start. The caller saves *state*.

    The values of `state.earlier_topics` tell whether each topic is certainly an earlier one.
    """

    state: SavedState

    def note_listing(
        self, metadata: ClusterMetadata, is_selected: Callable[[str], bool], local: Container[str], *, is_new: bool
    ) -> bool:
        """Update the earlier topics, and return whether they have changed.

        *local* has the names of the local topics, and *is_new* tells whether no earlier run has seen the source. After
        the loss of the state, or an upgrade, a topic that the archive lacks may be either new or newly selected.
        """
        known = self.state.earlier_topics
        earlier = {}
        for name, topic in metadata.topics.items():
            key = _identify(name, topic.topic_id)
            if known is not None and key in known:
                earlier[key] = known[key]
            elif not is_selected(name):
                earlier[key] = True
            elif known is None and name not in local:
                earlier[key] = is_new
            elif known is not None and name in known and name not in local:
                earlier[key] = False  # it has either gained its id or been re-created
        self.state.earlier_topics = earlier
        return earlier != known

    def plan_topic(self, name: str, source_id: Uuid, local_id: Uuid, partitions: int) -> None:
        """Call it before a local topic is created."""
        if (refetch := self.state.refetches.get(name)) is not None:
            self.state.first_offsets[str(local_id)] = list(refetch.first_offsets)
        elif _identify(name, source_id) in (self.state.earlier_topics or ()):
            self.state.first_offsets.setdefault(str(local_id), [None] * partitions)

    def find_first_offset(self, local_id: Uuid, number: int) -> int | None:
        offsets = self.state.first_offsets.get(str(local_id), [])
        return offsets[number] if number < len(offsets) else 0

    def is_certain(self, partition: MirroredPartition) -> bool:
        """Return whether the offsets below the source's log start offset are known to be older than the archive."""
        return (self.state.earlier_topics or {}).get(_identify(partition.key.topic, partition.key.topic_id), False)

    def set_first_offset(self, partition: MirroredPartition, offset: int) -> None:
        self.state.first_offsets[str(partition.local.id.topic_id)][partition.key.partition] = offset

    def forget(self, name: str, local_id: Uuid) -> None:
        """Call it when a history has ended. Without topic ids, the next topic of that name is no earlier one."""
        self.state.first_offsets.pop(str(local_id), None)
        (self.state.earlier_topics or {}).pop(name, None)
