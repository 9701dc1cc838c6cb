"""Offsets committed in open transactions. They are in the log but stay invisible until the commit marker."""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping

from tierd.wire.offset_records import CommitKey, OffsetCommit


class PendingOffsets:
    """The pending transactional offsets of one `__consumer_offsets` partition, by producer id."""

    def __init__(self) -> None:
        self._by_producer: dict[int, dict[CommitKey, OffsetCommit]] = {}
        self._key_counts: dict[str, Counter[CommitKey]] = {}
        """For each group, the number of open transactions that have a pending commit for each key."""

    def __contains__(self, key: CommitKey) -> bool:
        return key in self._key_counts.get(key.group, ())

    def of_group(self, group_id: str) -> Collection[CommitKey]:
        return self._key_counts.get(group_id, ())

    def of_producer(self, producer_id: int) -> Mapping[CommitKey, OffsetCommit]:
        return self._by_producer.get(producer_id, {})

    @property
    def groups(self) -> Collection[str]:
        """The ids of the groups that have pending offsets."""
        return self._key_counts.keys()

    def commits(self) -> Iterator[tuple[CommitKey, OffsetCommit]]:
        for offsets in self._by_producer.values():
            yield from offsets.items()

    def get(self, producer_id: int, key: CommitKey) -> OffsetCommit | None:
        return self._by_producer.get(producer_id, {}).get(key)

    def put(self, producer_id: int, commits: Iterable[tuple[CommitKey, OffsetCommit]]) -> None:
        """Add pending offsets, replacing the transaction's earlier commits for the same keys."""
        offsets = self._by_producer.setdefault(producer_id, {})
        for key, commit in commits:
            if key not in offsets:
                self._key_counts.setdefault(key.group, Counter())[key] += 1
            offsets[key] = commit

    def take(self, producer_id: int) -> dict[CommitKey, OffsetCommit]:
        """Remove and return the offsets of a transaction that has ended."""
        offsets = self._by_producer.pop(producer_id, {})
        for key in offsets:
            self._release(key)
        return offsets

    def drop(self, key: CommitKey) -> list[OffsetCommit]:
        """Remove and return all pending commits of a deleted offset, so that no transaction restores it."""
        dropped = []
        for offsets in self._by_producer.values():
            if key in offsets:
                dropped.append(offsets.pop(key))
                self._release(key)
        return dropped

    def _release(self, key: CommitKey) -> None:
        counts = self._key_counts[key.group]
        counts[key] -= 1
        if not counts[key]:
            del counts[key]
        if not counts:
            del self._key_counts[key.group]


def supersedes(known: OffsetCommit | None, commit: OffsetCommit) -> bool:
    """Return whether a transactional *commit* replaces *known*. The later record wins, not the later marker, so that
    the result is the same after log compaction."""
    return known is None or known.record_offset < commit.record_offset
