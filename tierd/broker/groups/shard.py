"""The in-memory groups and offsets of one partition of `__consumer_offsets`."""

from dataclasses import dataclass, field

from tierd.base.ids import NO_ID, Uuid
from tierd.broker.groups.classic.group import ClassicGroup
from tierd.broker.groups.consumer.group import ConsumerGroup
from tierd.broker.groups.pending_offsets import PendingOffsets
from tierd.wire.errors import ErrorCode
from tierd.wire.offset_records import CommitKey, OffsetCommit


@dataclass(slots=True)
class Shard:
    """The groups and offsets of one `__consumer_offsets` partition: those whose group id hashes to *index*."""

    index: int
    groups: dict[str, ClassicGroup] = field(default_factory=dict)
    consumers: dict[str, ConsumerGroup] = field(default_factory=dict)
    """KIP-848 groups. A group id is never both here and in `groups`, which holds the classic ones."""
    commits: dict[str, dict[tuple[str, int], OffsetCommit]] = field(default_factory=dict)
    """Committed offsets by group id, then by (topic, partition)."""
    pending: PendingOffsets = field(default_factory=PendingOffsets)
    damaged: dict[str, str] = field(default_factory=dict)
    """The error for each group that is unavailable because one of its records cannot be decoded."""

    def has_offsets(self, group_id: str) -> bool:
        """Return whether the group has committed or pending offsets."""
        return bool(self.commits.get(group_id) or self.pending.of_group(group_id))

    def is_subscribed(self, group_id: str, topic: str) -> bool:
        group = self.consumers.get(group_id) or self.groups.get(group_id)
        return group is not None and group.is_subscribed(topic)

    def validate_simple_commit(self, group_id: str, generation: int, no_group: ErrorCode) -> ErrorCode:
        """Check a commit to a group that does not exist. Only a client that claims no generation may commit.

        *no_group* is the error code with which this API version reports an unknown group.
        """
        if generation < 0:
            return ErrorCode.NONE
        # Kafka creates an empty group at the first such commit, so it would report an unknown member instead.
        return ErrorCode.UNKNOWN_MEMBER_ID if self.has_offsets(group_id) else no_group

    def offsets_of(self, group_id: str) -> set[CommitKey]:
        """Return the keys of the group's committed and pending offsets."""
        known = {CommitKey(group_id, *tp) for tp in self.commits.get(group_id, ())}
        return known | set(self.pending.of_group(group_id))

    def offsets_of_topic(self, topic: str, topic_id: Uuid) -> list[CommitKey]:
        """Return the keys of the committed and pending offsets that must be deleted with the topic."""
        offsets = [
            (CommitKey(group_id, *tp), commit)
            for group_id, commits in self.commits.items()
            for tp, commit in commits.items()
        ]
        offsets += self.pending.commits()
        keys = [key for key, commit in offsets if key.topic == topic and commit.topic_id in (None, NO_ID, topic_id)]
        return list(dict.fromkeys(keys))

    def group_ids(self) -> list[str]:
        """Return all group ids, including those that only have offsets."""
        return list(dict.fromkeys([*self.commits, *self.groups, *self.consumers, *self.pending.groups]))
