"""Pending transactional offsets: written to the log at once, then applied or discarded when the marker arrives."""

from dataclasses import replace

from tierd.base.errors import TierdError
from tierd.broker.groups.codec import CommitKey, OffsetCommit
from tierd.broker.groups.coordinator import GroupCoordinator
from tierd.broker.groups.errors import CoordinatorNotAvailable
from tierd.broker.groups.memory import Commits, commit_bytes, offsets_growth_bytes
from tierd.broker.groups.pending import supersedes
from tierd.broker.groups.shard import Shard


class TransactionalOffsets:
    """Writes transactional offsets and applies transaction markers to them. Event loop thread only."""

    def __init__(self, coordinator: GroupCoordinator) -> None:
        self._coordinator = coordinator

    def commit(self, shard: Shard, group_id: str, commits: Commits, producer: tuple[int, int]) -> None:
        """Write *commits* in the transaction of *producer* (id, epoch).

        On ProducerFenced or any of the `groups.errors` exceptions, none of them is written.
        """
        self._coordinator.check_offset_count(group_id, len(commits))
        keys = {tp: CommitKey(group_id, *tp) for tp in commits}
        new_bytes = sum(commit_bytes(tp[0], commit) for tp, commit in commits.items())
        known = [shard.pending.get(producer[0], key) for key in keys.values()]
        growth_bytes = new_bytes - sum(commit_bytes(p[0], c) for p, c in zip(keys, known, strict=True) if c)
        self._coordinator.memory.reserve(growth_bytes, group_id)
        try:
            max_bytes = self._coordinator.max_batch_bytes
            rows = self._coordinator.commit_rows(group_id, commits)
            written_at = self._coordinator.write(shard, rows, max_bytes, producer)
        except TierdError:
            self._coordinator.memory.held_bytes -= growth_bytes
            raise
        numbered = enumerate(commits.items(), written_at)
        shard.pending.put(producer[0], [(keys[p], replace(commit, record_offset=at)) for at, (p, commit) in numbered])

    async def ready(self, partition: int) -> bool:
        """Load this partition of `__consumer_offsets` if necessary. Return False if that fails."""
        try:
            await self._coordinator.load(partition)
        except CoordinatorNotAvailable:
            return False
        return True

    def ended(self, partition: int, producer_id: int, *, commit: bool) -> None:
        """Apply or discard a transaction's offsets once its marker is in the log. The partition must be loaded."""
        shard = self._coordinator.loaded(partition)
        assert shard is not None
        for key, committed in shard.pending.take(producer_id).items():
            self._coordinator.memory.held_bytes -= commit_bytes(key.topic, committed)
            if commit:
                self._apply(shard, key, committed)

    def _apply(self, shard: Shard, key: CommitKey, committed: OffsetCommit) -> None:
        tp = key.topic, key.partition
        if supersedes(shard.commits.get(key.group, {}).get(tp), committed):
            self._coordinator.memory.held_bytes += offsets_growth_bytes(
                key.group, shard.commits.get(key.group), {tp: committed}
            )
            shard.commits.setdefault(key.group, {})[tp] = committed
