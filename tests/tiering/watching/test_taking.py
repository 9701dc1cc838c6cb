"""What a broker that has begun to lead a partition finds in the bucket, and what of it counts."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from kit.clock import FakeClock
from kit.made_bucket import EPOCH, MadePartition
from kit.tierer_bench import KEYS
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.remote.errors import ClaimLost
from tierd.remote.memory_store import MemoryStore
from tierd.remote.metadata.heads import Head, update_head
from tierd.remote.segment.manifest import EpochStart
from tierd.remote.store_factory import Bucket
from tierd.tiering.catalog.catalog import Catalog
from tierd.tiering.catalog.segment_lifecycle import CopyState
from tierd.tiering.catalog.segment_loader import to_head_entry
from tierd.tiering.watch.leader_takeover import LeaderTakeover, TakeoverResult

NAME = TopicPartition("orders", 0)


class Led:
    """A partition whose records lie in a bucket, and the tierd of its new leader."""

    def __init__(self, root: Path) -> None:
        self.store = MemoryStore(FakeClock())
        self.bucket = Bucket(self.store, KEYS, "memory:")
        self.made = MadePartition(NAME.topic)
        for at in range(10):
            self.made.data(1000 + at)
        self.part = PartitionId(self.made.topic_id, 0)
        self.catalog = Catalog.open(root / "copies.sqlite")
        self.taking = LeaderTakeover(self.bucket, self.catalog, lambda: 5_000, keep_ms=1_000)

    def take(self, epoch: int, *epochs: tuple[int, int]) -> TakeoverResult:
        return self.taking.load(NAME, self.part, epoch, [EpochStart(*one) for one in epochs])

    def again(self, taken: TakeoverResult, *epochs: tuple[int, int]) -> TakeoverResult:
        return self.taking.reload(NAME, self.part, taken, [EpochStart(*one) for one in epochs])

    def write_head(self, epoch: int, node: int, copied_to: int | None = None) -> Head:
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
def led(tmp_path: Path) -> Iterator[Led]:
    made = Led(tmp_path)
    yield made
    made.catalog.close()


def test_a_partition_that_the_bucket_does_not_know_begins_with_nothing(led: Led) -> None:
    taken = led.take(4, (4, 0))
    assert (taken.head, taken.diverged, led.copied_to) == (None, None, None)


def test_the_new_leader_goes_on_where_the_copies_end(led: Led) -> None:
    led.made.copied(led.store, (0, 4), (4, 7))
    assert led.take(5, (EPOCH, 0), (5, 9)).diverged is None
    assert (led.ranges, led.copied_to) == ([(0, 4), (4, 7)], 7)


def test_what_the_leader_before_commits_at_the_last_moment_counts(led: Led) -> None:
    led.made.copied(led.store, (0, 4))
    taken = led.take(5, (EPOCH, 0), (5, 9))
    led.made.copied(led.store, (4, 7))
    led.write_head(5, node=2)
    assert led.again(taken, (EPOCH, 0), (5, 9)).diverged is None
    assert (led.ranges, led.copied_to) == ([(0, 4), (4, 7)], 7)


def test_a_leader_of_yesterday_takes_nothing(led: Led) -> None:
    led.write_head(7, node=2)
    with pytest.raises(ClaimLost, match="broker 2 leads the partition in epoch 7"):
        led.take(6, (6, 0))


def test_records_that_an_unclean_election_dropped_do_not_count(led: Led) -> None:
    """The new leader had offsets below 7 only: what the bucket has behind is of a history that is no more."""
    led.made.copied(led.store, (0, 4), (4, 7), (7, 10))
    taken = led.take(5, (EPOCH, 0), (5, 7))
    assert taken.diverged is None
    assert (led.ranges, led.copied_to) == ([(0, 4), (4, 7)], 7)
    led.write_head(5, node=2)
    led.again(taken, (EPOCH, 0), (5, 7))
    assert (led.ranges, led.copied_to) == ([(0, 4), (4, 7)], 7)


def test_a_segment_that_is_half_of_a_dropped_history_gives_its_good_half(led: Led) -> None:
    led.made.copied(led.store, (0, 4), (4, 10))
    led.take(4, (EPOCH, 0))
    led.write_head(4, node=1)  # names both
    taken = led.take(5, (EPOCH, 0), (5, 7))
    assert taken.diverged is not None
    assert (taken.diverged.segment.base, taken.diverged.stop) == (4, 7)
    assert (led.ranges, led.copied_to) == ([(0, 4)], 4)
    led.write_head(5, node=2)
    assert led.again(taken, (EPOCH, 0), (5, 7)).diverged == taken.diverged
    assert (led.ranges, led.copied_to) == ([(0, 4)], 4)


def test_taking_again_after_a_crash_comes_to_the_same(led: Led) -> None:
    led.made.copied(led.store, (0, 4), (4, 10))
    led.take(4, (EPOCH, 0))
    led.write_head(4, node=1)
    led.take(5, (EPOCH, 0), (5, 7))
    led.write_head(5, node=2)
    led.take(5, (EPOCH, 0), (5, 7))
    assert (led.ranges, led.copied_to) == ([(0, 4)], 4)
