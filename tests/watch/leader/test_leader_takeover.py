"""Taking over a partition as its new leader: which remote segments remain authoritative."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from kit.builders.plugin_bucket import EPOCH, PartitionBuilder
from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.own_tierer import KEYS
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.schema import CopyState
from tierd.reader.catalog.segment_loader import to_head_entry
from tierd.remote.errors import ClaimLost
from tierd.remote.format.heads import Head, update_head
from tierd.remote.format.views import EpochStart
from tierd.remote.stores.factory import Bucket
from tierd.watch.leader.leader_takeover import LeaderTakeover, TakeoverResult

NAME = TopicPartition("orders", 0)


class NewLeader:
    """A partition with records in a bucket, and the tierd of its new leader."""

    def __init__(self, root: Path) -> None:
        self.store = MemoryStore(FakeClock())
        self.bucket = Bucket(self.store, KEYS, "memory:")
        self.source = PartitionBuilder(NAME.topic)
        for at in range(10):
            self.source.data(1000 + at)
        self.part = PartitionId(self.source.topic_id, 0)
        self.catalog = Catalog.open(root / "copies.sqlite")
        self.taking = LeaderTakeover(self.bucket, self.catalog, lambda: 5_000, keep_ms=1_000)

    def take(self, epoch: int, *epochs: tuple[int, int]) -> TakeoverResult:
        return self.taking.load(NAME, self.part, epoch, [EpochStart(*entry) for entry in epochs])

    def again(self, taken: TakeoverResult, *epochs: tuple[int, int]) -> TakeoverResult:
        return self.taking.reload(NAME, self.part, taken, [EpochStart(*entry) for entry in epochs])

    def write_head(self, epoch: int, node: int, copied_to: int | None = None, lineage=()) -> Head:
        rows = self.catalog.segments(self.part, CopyState.COPY_FINISHED)
        end = max((row.remote.next_base for row in rows), default=0)
        head = Head(
            topic=NAME.topic,
            topic_id=self.part.topic_id,
            partition=0,
            epoch=epoch,
            node=node,
            incarnation=Uuid(b"i" * 16),
            updated_ms=1,
            lineage=tuple(EpochStart(*entry) for entry in lineage),
            copied_to=end if copied_to is None else copied_to,
            entries=tuple(to_head_entry(row) for row in rows),
        )
        where = {"topic": NAME.topic, "topic_id": self.part.topic_id, "partition": 0}
        return update_head(self.store, KEYS, lambda old: head, **where).head  # type: ignore[arg-type]

    @property
    def ranges(self) -> list[tuple[int, int]]:
        rows = self.catalog.segments(self.part, CopyState.COPY_FINISHED)
        return [(row.remote.base, row.remote.next_base) for row in rows]

    @property
    def copied_to(self) -> int | None:
        row = self.catalog.partition(self.part)
        assert row is not None
        return row.copied_to


@pytest.fixture
def leader(tmp_path: Path) -> Iterator[NewLeader]:
    created = NewLeader(tmp_path)
    yield created
    created.catalog.close()


def test_partition_that_is_not_in_the_bucket_starts_empty(leader: NewLeader) -> None:
    taken = leader.take(4, (4, 0))
    assert (taken.head, taken.diverged, leader.copied_to) == (None, None, None)


def test_new_leader_continues_at_the_remote_end(leader: NewLeader) -> None:
    leader.source.upload(leader.store, (0, 4), (4, 7))
    assert leader.take(5, (EPOCH, 0), (5, 9)).diverged is None
    assert (leader.ranges, leader.copied_to) == ([(0, 4), (4, 7)], 7)


def test_late_commit_of_the_previous_leader_is_loaded(leader: NewLeader) -> None:
    leader.source.upload(leader.store, (0, 4))
    taken = leader.take(5, (EPOCH, 0), (5, 9))
    leader.source.upload(leader.store, (4, 7))
    leader.write_head(5, node=2)
    assert leader.again(taken, (EPOCH, 0), (5, 9)).diverged is None
    assert (leader.ranges, leader.copied_to) == ([(0, 4), (4, 7)], 7)


def test_stale_leader_is_fenced(leader: NewLeader) -> None:
    leader.write_head(7, node=2)
    with pytest.raises(ClaimLost, match="broker 2 leads the partition in epoch 7"):
        leader.take(6, (6, 0))


def test_segments_discarded_by_an_unclean_election_are_dropped(leader: NewLeader) -> None:
    """The new leader had only the offsets below 7, so the later remote records are of a discarded history."""
    leader.source.upload(leader.store, (0, 4), (4, 7), (7, 10))
    taken = leader.take(5, (EPOCH, 0), (5, 7))
    assert taken.diverged is None
    assert (leader.ranges, leader.copied_to) == ([(0, 4), (4, 7)], 7)
    leader.write_head(5, node=2)
    leader.again(taken, (EPOCH, 0), (5, 7))
    assert (leader.ranges, leader.copied_to) == ([(0, 4), (4, 7)], 7)


@pytest.mark.parametrize("local", [[(EPOCH - 1, 0), (EPOCH, 6)], [(EPOCH - 2, 0), (EPOCH - 1, 2), (EPOCH, 12)]])
def test_epoch_that_starts_late_after_compaction_is_no_election(leader: NewLeader, local) -> None:
    """The new leader fetched the bucket's epoch after the cleaner had removed its first batches."""
    leader.source.upload(leader.store, (0, 4), (4, 7), (7, 10))
    assert leader.take(5, *local, (5, 15)).diverged is None
    assert (leader.ranges, leader.copied_to) == ([(0, 4), (4, 7), (7, 10)], 10)


@pytest.mark.parametrize(("next_epoch", "copied_to"), [(EPOCH + 1, 10), (EPOCH + 2, 0)])
def test_epoch_that_compaction_has_emptied_is_no_election(leader: NewLeader, next_epoch, copied_to) -> None:
    """The new leader has no batch of the bucket's epoch. Only a later one of the previous leader connects them."""
    lineage = (EPOCH, 0), (EPOCH + 1, 10)
    leader.source.upload(leader.store, (0, 10))
    leader.take(EPOCH + 1, *lineage)
    leader.write_head(EPOCH + 1, node=1, lineage=lineage)
    leader.take(EPOCH + 3, (EPOCH - 1, 0), (next_epoch, 12), (EPOCH + 3, 15))
    assert leader.copied_to == copied_to


def test_partly_diverged_segment_is_reported_with_its_valid_prefix(leader: NewLeader) -> None:
    leader.source.upload(leader.store, (0, 4), (4, 10))
    leader.take(4, (EPOCH, 0))
    leader.write_head(4, node=1)  # the head lists both segments
    taken = leader.take(5, (EPOCH, 0), (5, 7))
    assert taken.diverged is not None
    assert (taken.diverged.segment.base, taken.diverged.stop) == (4, 7)
    assert (leader.ranges, leader.copied_to) == ([(0, 4)], 4)
    leader.write_head(5, node=2)
    assert leader.again(taken, (EPOCH, 0), (5, 7)).diverged == taken.diverged
    assert (leader.ranges, leader.copied_to) == ([(0, 4)], 4)


def test_repeated_takeover_after_a_crash_has_the_same_result(leader: NewLeader) -> None:
    leader.source.upload(leader.store, (0, 4), (4, 10))
    leader.take(4, (EPOCH, 0))
    leader.write_head(4, node=1)
    leader.take(5, (EPOCH, 0), (5, 7))
    leader.write_head(5, node=2)
    leader.take(5, (EPOCH, 0), (5, 7))
    assert (leader.ranges, leader.copied_to) == ([(0, 4)], 4)
