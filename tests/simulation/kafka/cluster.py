"""Brokers, leaders, replication and transactions, and the history of every record that was written."""

import base64
import random
import shutil
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum
from itertools import count, islice
from pathlib import Path
from typing import NamedTuple

from simulation.kafka.cleaner import CleaningRound
from simulation.kafka.formats import ABORT_KEY, COMMIT_KEY, MARKER_VALUE, Batch, ProducerState, Record
from simulation.kafka.log_dir import LogDir
from simulation.kafka.replica import Replica

OFFSETS_TOPIC = "__consumer_offsets"


class Removal(Enum):
    RETENTION = "retention or DeleteRecords"
    COMPACTION = "compaction"
    ELECTION = "an election"
    DELETION = "the deletion of the topic"


class Permission(Enum):
    DESCRIBE = "Describe"
    READ = "Read"


@dataclass(eq=False)
class Transaction:
    producer_id: int
    producer_epoch: int
    bumps_epoch: bool = False
    """Whether its markers have the next producer epoch, as in transaction version 2."""
    partitions: list[Partition] = field(default_factory=list)
    is_committed: bool | None = None
    """None while it is open."""
    markers: dict[Partition, list[int]] = field(default_factory=dict)
    """The offsets of its markers. One that an election has discarded is written again."""


@dataclass(eq=False)
class Written:
    """A data record. No two in the users' topics have the same value, except tombstones."""

    record: Record
    leader_epoch: int
    transaction: Transaction | None
    appended_ms: int
    is_acknowledged: bool = False
    """Whether a leader's high watermark has passed it."""
    removed_by: set[Removal] = field(default_factory=set)
    """What has removed it from any replica. After ELECTION, a later unclean election can bring it back."""
    is_offloaded: bool = False
    """Whether any replica has it only in Kafka's remote tier."""

    @property
    def is_committed(self) -> bool:
        return self.transaction is None or self.transaction.is_committed is True


class Leadership(NamedTuple):
    leader: int
    epoch: int
    in_sync: frozenset[int]


@dataclass(eq=False)
class Topic:
    name: str
    id: str
    is_compacted: bool
    has_retention: bool
    """Whether its cleanup policy includes `delete`."""
    is_tiered: bool
    """Whether Kafka moves its segments to a remote tier of its own."""
    partitions: list[Partition] = field(default_factory=list)
    deleted_ms: int | None = None
    further_settings: dict[str, str] = field(default_factory=dict)

    @property
    def is_deleted(self) -> bool:
        return self.deleted_ms is not None

    @property
    def is_internal(self) -> bool:
        return self.name == OFFSETS_TOPIC

    @property
    def settings(self) -> dict[str, str]:
        policy = ["compact"] * self.is_compacted + ["delete"] * self.has_retention
        settings = {"cleanup.policy": ",".join(policy), "remote.storage.enable": str(self.is_tiered).lower()}
        return settings | self.further_settings


@dataclass(eq=False)
class Partition:
    topic: Topic
    number: int
    state: Leadership
    """According to the controller."""
    known: dict[int, Leadership] = field(default_factory=dict)
    """According to each broker. An isolated or stopped one falls behind."""
    replicas: dict[int, Replica] = field(default_factory=dict)
    lineages: dict[int, list[tuple[int, int]]] = field(default_factory=dict)
    """All epochs of each replica with their first offsets. Unlike Kafka's cache, retention does not shorten it."""
    written: list[Written] = field(default_factory=list)
    appended: list[Batch] = field(default_factory=list)
    """Every batch that any leader has appended, as it was then."""
    is_rewound: bool = False
    """Whether there has been an unclean election."""
    is_listed: bool = False
    """Whether a metadata response to a mirror has had it."""
    fetched_ms: int = 0
    """When a broker last read it for a mirror's fetch session."""
    answered_ms: int = 0
    """When such a request last got its response."""
    created_ms: int = 0
    """By its files, whose times are slightly ahead just after a deletion."""
    group_offsets: dict[str, int] = field(default_factory=dict)

    def __str__(self) -> str:
        return f"{self.topic.name}-{self.number}"

    @property
    def leader(self) -> Replica:
        return self.replicas[self.state.leader]

    def is_current(self, written: Written) -> bool:
        """Whether the record belongs to the history of the current leader."""
        return self._has_epoch_at(written.record.offset, written.leader_epoch)

    def has_batch(self, batch: Batch) -> bool:
        """Like `is_current`."""
        return self._has_epoch_at(batch.base, batch.leader_epoch)

    def _has_epoch_at(self, offset: int, leader_epoch: int) -> bool:
        epochs = [epoch for epoch, start in self.lineages[self.state.leader] if start <= offset]
        return epochs[-1:] == [leader_epoch]


@dataclass(eq=False)
class Broker:
    id: int
    files: LogDir
    is_running: bool = True
    is_isolated: bool = False
    """Whether it is cut off from the other brokers and the controller. Clients on its host still reach it."""
    topics: dict[str, Topic] = field(default_factory=dict)
    """Copies of the topics that it knows, with the partitions that it knows."""

    @property
    def is_connected(self) -> bool:
        return self.is_running and not self.is_isolated


class Cluster:
    """Every partition has a replica on every broker. Nothing happens except through a method call."""

    def __init__(
        self,
        rng: random.Random,
        now_ms: Callable[[], int],
        root: Path,
        *,
        brokers: int,
        delete_delay_ms: int = 60_000,
    ) -> None:
        self.rng, self.now_ms, self.delete_delay_ms = rng, now_ms, delete_delay_ms
        self.id = self._make_id()
        self.delete_retention_ms = rng.choice((0, 10_000, 86_400_000))
        self.topics: list[Topic] = []
        """Those of the users, deleted ones included."""
        self.internal_topics: list[Topic] = []
        self.denied: dict[str, Permission] = {}
        """By topic, the permission that tierd lacks."""
        self.brokers = {
            n: Broker(n, LogDir(root / f"kafka-{n}", now_ms, delete_delay_ms)) for n in range(1, brokers + 1)
        }
        self.choose_timestamp: Callable[[int], int] = lambda now_ms: now_ms
        """Returns the timestamp that a producer gives a record."""
        self.after_deletion: Callable[[Topic], None] = lambda topic: None
        self._value_numbers = count()
        for broker in self.brokers.values():
            text = f"version=1\nnode.id={broker.id}\ncluster.id={self.id}\ndirectory.id={self._make_id()}\n"
            broker.files.write_atomically(broker.files.path / "meta.properties", text)

    @property
    def partitions(self) -> list[Partition]:
        return [partition for topic in self.topics if not topic.is_deleted for partition in topic.partitions]

    @property
    def all_topics(self) -> list[Topic]:
        return [*self.topics, *self.internal_topics]

    @property
    def all_partitions(self) -> list[Partition]:
        """`partitions`, and those of the internal topics."""
        return [partition for topic in self.all_topics if not topic.is_deleted for partition in topic.partitions]

    def is_hidden(self, topic: str) -> bool:
        return self.denied.get(topic) is Permission.DESCRIBE

    # --- topics and brokers ------------------------------------------------------------------------------------------
    def create_topic(
        self,
        name: str,
        partitions: int,
        *,
        is_compacted: bool = False,
        has_retention: bool = False,
        is_tiered: bool = False,
    ) -> Topic:
        """At least one broker must be connected. A topic that is not compacted always has retention."""
        topic = Topic(name, self._make_id(), is_compacted, has_retention or not is_compacted, is_tiered)
        (self.internal_topics if topic.is_internal else self.topics).append(topic)
        self.add_partitions(topic, partitions)
        return topic

    def add_partitions(self, topic: Topic, count: int) -> None:
        connected = self._list_connected()
        for _ in range(count):
            state = Leadership(self.rng.choice(connected), 0, frozenset(connected))
            created_ms = max(broker.files.last_ns for broker in self.brokers.values()) // 1_000_000
            topic.partitions.append(Partition(topic, len(topic.partitions), state, created_ms=created_ms))
        self._propagate()

    def delete_topic(self, topic: Topic) -> None:
        topic.deleted_ms = self.now_ms()
        for partition in topic.partitions:
            _mark_removed(partition.written, Removal.DELETION)
        self._propagate()
        self.after_deletion(topic)
        # A deletion takes time, so the next topic of the name is newer than the last record of this one.
        done_ns = max(broker.files.last_ns for broker in self.brokers.values()) + 1_000_000
        for broker in self.brokers.values():
            broker.files.last_ns = done_ns

    def replace_replica(self, partition: Partition, broker: Broker) -> None:
        """Reassign the partition away from a connected follower, and back to it."""
        self._remove_replica(partition, broker)
        self.shrink_in_sync(partition, broker.id)
        self._propagate()

    def lose_replica(self, partition: Partition, broker: Broker) -> None:
        """Replace a log by an empty one, without a delay. If the broker leads it, an election must follow."""
        shutil.rmtree(partition.replicas[broker.id].directory)
        partition.replicas[broker.id] = Replica(broker.files, str(partition), partition.topic.id)
        partition.lineages[broker.id] = []
        partition.state = partition.state._replace(in_sync=partition.state.in_sync - {broker.id})

    def lose_disk(self, broker: Broker) -> None:
        """Restart a connected broker with empty logs. It still leads the partitions that it led, as if uncleanly."""
        for partition, _ in self._list_replicas(broker):
            self.lose_replica(partition, broker)
        for partition in self.all_partitions:
            if partition.state.leader == broker.id:
                self.elect(partition, broker.id)
        self._propagate()
        self.checkpoint(broker)

    def stop(self, broker: Broker, *, is_clean: bool) -> None:
        broker.is_running = False
        if is_clean:
            for _, replica in self._list_replicas(broker):
                replica.close()
            self.checkpoint(broker)
            broker.files.write(broker.files.path / ".kafka_cleanshutdown", b'{"version":0,"brokerEpoch":1}')

    def reconnect(self, broker: Broker) -> None:
        """Start a stopped broker, or end its isolation."""
        if not broker.is_running:
            broker.files.unlink(broker.files.path / ".kafka_cleanshutdown")
            for _, replica in self._list_replicas(broker):
                replica.reopen()
        was_stopped, broker.is_running, broker.is_isolated = not broker.is_running, True, False
        self._propagate()
        for partition in self.all_partitions:
            if was_stopped and partition.state.leader == broker.id:
                self.elect(partition, broker.id)

    def checkpoint(self, broker: Broker) -> None:
        """Write the offset checkpoints, and delete the files whose delay has passed."""
        replicas = self._list_replicas(broker)
        for name, find_offset in (
            ("replication", lambda replica: replica.high_watermark),
            ("recovery-point", lambda replica: replica.segments[-1].base if broker.is_running else replica.end),
            ("log-start", lambda replica: replica.log_start),
            ("cleaner", lambda replica: replica.cleaned_to),
        ):
            rows = [(p, find_offset(replica)) for p, replica in replicas if _is_checkpointed(name, p, replica)]
            lines = [f"{p.topic.name} {p.number} {offset}\n" for p, offset in rows]
            text = f"0\n{len(lines)}\n{''.join(lines)}"
            broker.files.write_atomically(broker.files.path / f"{name}-offset-checkpoint", text)
        broker.files.delete_due()

    # --- leaders and followers ---------------------------------------------------------------------------------------
    def elect(self, partition: Partition, leader: int) -> None:
        """Start a new epoch on a connected broker. The election is unclean unless that broker is in sync."""
        state, replica = partition.state, partition.replicas[leader]
        in_sync = state.in_sync & set(self._list_connected()) if leader in state.in_sync else frozenset([leader])
        partition.state = Leadership(leader, state.epoch + 1, in_sync)
        partition.is_rewound |= leader not in state.in_sync
        replica.start_epoch(state.epoch + 1, replica.end)
        earlier = [entry for entry in partition.lineages[leader] if entry[1] < replica.end]
        partition.lineages[leader] = [*earlier, (state.epoch + 1, replica.end)]
        _mark_removed([item for item in partition.written if not partition.is_current(item)], Removal.ELECTION)
        self._propagate()
        self._write_markers(partition)
        self._advance_high_watermark(partition, leader)

    def shrink_in_sync(self, partition: Partition, follower: int) -> None:
        partition.state = partition.state._replace(in_sync=partition.state.in_sync - {follower})
        self._propagate()
        self._advance_high_watermark(partition, partition.state.leader)

    def fetch(
        self, partition: Partition, follower: int, max_batches: int | None = None, roll_bytes: int = 2**30
    ) -> None:
        """Replicate from the leader, if both brokers are connected."""
        state, brokers = partition.state, self.brokers
        if follower == state.leader or not (brokers[follower].is_connected and brokers[state.leader].is_connected):
            return
        replica, leader = partition.replicas[follower], partition.leader
        self._truncate_diverged(replica, leader)
        batches = list(islice(leader.read(max(replica.end, leader.log_start)), max_batches))
        if replica.end < leader.log_start or (batches and batches[0].base < replica.end):
            replica.restart_at(min([leader.log_start, *(batch.base for batch in batches)]))
        for batch in batches:
            self._append(replica, batch, roll_bytes)
        partition.lineages[follower] = list(partition.lineages[state.leader])
        if follower not in state.in_sync and replica.end >= max(leader.high_watermark, leader.epochs[-1][1]):
            partition.state = state._replace(in_sync=state.in_sync | {follower})
            self._propagate()
        replica.high_watermark = min(leader.high_watermark, replica.end)  # it learns of the advance with its next fetch
        replica.raise_log_start(leader.log_start)
        self._advance_high_watermark(partition, state.leader)

    def _truncate_diverged(self, replica: Replica, leader: Replica) -> None:
        """Truncate a follower by leader epochs (KIP-101, KIP-279). Without any, it uses its high watermark."""
        while replica.epochs:
            last = replica.epochs[-1][0]
            epoch, stop = leader.find_epoch_end(last)
            if epoch == last and stop >= replica.end:
                return
            replica.truncate(min(stop, replica.find_epoch_end(epoch)[1]))
        replica.truncate(replica.high_watermark)

    def _advance_high_watermark(self, partition: Partition, leader: int) -> None:
        """Only followers that have fetched in the leader's epoch count, so a deposed leader needs to be alone."""
        state, replica = partition.known.get(leader), partition.replicas.get(leader)
        if state is None or replica is None or not self.brokers[leader].is_running:
            return
        if any(partition.lineages[member][-1:] != partition.lineages[leader][-1:] for member in state.in_sync):
            return
        replica.high_watermark = max(replica.high_watermark, min(partition.replicas[n].end for n in state.in_sync))
        stable = {
            (b.leader_epoch, r.offset) for b in replica.read() for r in b.records if b.stop <= replica.high_watermark
        }
        for item in partition.written:
            item.is_acknowledged |= (item.leader_epoch, item.record.offset) in stable

    def _propagate(self) -> None:
        """Send the controller's state to the connected brokers."""
        for broker in filter(lambda broker: broker.is_connected, self.brokers.values()):
            broker.topics = {
                topic.name: replace(topic, partitions=list(topic.partitions))
                for topic in self.all_topics
                if not topic.is_deleted
            }
            for partition in (partition for topic in self.all_topics for partition in topic.partitions):
                if partition.topic.is_deleted:
                    self._remove_replica(partition, broker)
                    continue
                partition.known[broker.id] = partition.state
                if broker.id not in partition.replicas:
                    replica = partition.replicas[broker.id] = Replica(broker.files, str(partition), partition.topic.id)
                    partition.lineages[broker.id] = []
                    if partition.state.leader == broker.id:
                        replica.start_epoch(0, 0)
                        partition.lineages[broker.id] = [(0, 0)]

    def _remove_replica(self, partition: Partition, broker: Broker) -> None:
        if (replica := partition.replicas.pop(broker.id, None)) is not None:
            broker.files.delete_later(replica.directory, f".{self.rng.randbytes(16).hex()}-delete")
            self.checkpoint(broker)

    # --- producers ---------------------------------------------------------------------------------------------------
    def produce(
        self,
        partition: Partition,
        keys: Sequence[bytes],
        transaction: Transaction | None = None,
        *,
        is_tombstone: bool = False,
        values: Sequence[bytes | None] | None = None,
        timestamp_ms: int | None = None,
        leader: int | None = None,
        roll_bytes: int = 2**30,
    ) -> list[Written]:
        """Append one batch, if the leader is running. *leader* can name a broker that only believes that it leads."""
        leader = partition.state.leader if leader is None else leader
        if not self.brokers[leader].is_running:
            return []
        replica, epoch, now_ms, fields = partition.replicas[leader], partition.known[leader].epoch, self.now_ms(), {}
        values = values or [None if is_tombstone else self._make_value() for _ in keys]
        records = tuple(
            Record(offset, timestamp_ms or self.choose_timestamp(now_ms), key, value)
            for offset, (key, value) in enumerate(zip(keys, values, strict=True), replica.end)
        )
        if transaction is not None:
            state = replica.producers.get(transaction.producer_id, ProducerState())
            sequence = state.last_sequence + 1 if state.epoch == transaction.producer_epoch else 0
            fields = {"sequence": sequence, **_describe_producer(transaction)}
            if partition not in transaction.partitions:
                transaction.partitions.append(partition)
        stop = replica.end + len(keys)
        max_ms = max(record.timestamp_ms for record in records)
        batch = Batch(
            base=replica.end, stop=stop, leader_epoch=epoch, records=records, max_timestamp_ms=max_ms, **fields
        )
        partition.written += (Written(record, epoch, transaction, now_ms) for record in records)
        partition.appended.append(batch)
        if leader != partition.state.leader:
            _mark_removed(partition.written[-len(records) :], Removal.ELECTION)
        self._append(replica, batch, roll_bytes)
        self._advance_high_watermark(partition, leader)
        return partition.written[-len(records) :]

    def end_transaction(self, transaction: Transaction, *, commit: bool) -> None:
        """Decide the outcome. A partition whose leader is stopped gets its marker after the next election."""
        transaction.is_committed = commit
        for partition in transaction.partitions:
            if not partition.topic.is_deleted and self.brokers[partition.state.leader].is_running:
                self._write_marker(partition, transaction)

    def send_marker(self, partition: Partition, transaction: Transaction) -> None:
        """Write one marker of a decided transaction, if it is open in the log of a running leader."""
        is_open = partition.leader.is_in_transaction(transaction.producer_id)
        if is_open and self.brokers[partition.state.leader].is_running:
            self._write_marker(partition, transaction)

    def _write_markers(self, partition: Partition) -> None:
        """End the transactions that are decided, but open in the new leader's log.

        A replica keeps records that an election discarded if their epoch ends at or before the leader's log start.
        """
        for producer_id, state in list(partition.leader.producers.items()):
            items = [
                item
                for item in partition.written
                if item.transaction is not None
                and item.transaction.producer_id == producer_id
                and 0 <= state.open_since <= item.record.offset <= state.last_offset
            ]
            first = next(filter(partition.is_current, items), items[-1] if items else None)
            if first is not None and first.transaction is not None and first.transaction.is_committed is not None:
                self._write_marker(partition, first.transaction)

    def _write_marker(self, partition: Partition, transaction: Transaction) -> None:
        replica, now_ms = partition.leader, self.now_ms()
        record = Record(replica.end, now_ms, COMMIT_KEY if transaction.is_committed else ABORT_KEY, MARKER_VALUE)
        fields = _describe_producer(transaction)
        fields["producer_epoch"] += transaction.bumps_epoch
        marker = Batch(
            base=replica.end,
            stop=replica.end + 1,
            leader_epoch=partition.state.epoch,
            records=(record,),
            max_timestamp_ms=now_ms,
            is_control=True,
            **fields,
        )
        replica.append(marker)
        partition.appended.append(marker)
        transaction.markers.setdefault(partition, []).append(marker.base)
        self._advance_high_watermark(partition, partition.state.leader)

    def _append(self, replica: Replica, batch: Batch, roll_bytes: int) -> None:
        if replica.segments[-1].size_bytes + len(batch.raw) > roll_bytes:
            replica.roll(batch.base)
        replica.append(batch)

    # --- retention and compaction ------------------------------------------------------------------------------------
    def delete_records(self, partition: Partition, stop: int) -> None:
        partition.leader.raise_log_start(stop)
        self._mark_expired(partition, partition.leader)

    def apply_retention(self, partition: Partition, broker: int, stop: int) -> None:
        """Delete the segments of one replica that end at or below *stop* or its log start offset."""
        replica = partition.replicas[broker]
        replica.delete_segments(max(stop, replica.log_start))
        self._mark_expired(partition, replica)

    def offload(self, partition: Partition, broker: int) -> None:
        """Delete the closed local segments of one replica that the remote tier has: those that all replicas have."""
        replica = partition.replicas[broker]
        if replica.last_stable == replica.end:
            replica.roll(replica.end)
        if self._is_everywhere(partition, broker, stop := replica.find_cleanable_end()):
            replica.offload(stop)
            for item in partition.written:
                item.is_offloaded |= item.record.offset < stop

    def clean(
        self,
        partition: Partition,
        broker: int,
        *,
        segment_bytes: int,
        pause: Callable[[], None] = lambda: None,
    ) -> None:
        """Run one round of the cleaner on one replica, as far as it may go."""
        replica = partition.replicas[broker]
        now_ms = self.now_ms()
        stop = replica.find_cleanable_end()
        before = _list_records(replica)
        cleaning = CleaningRound(
            segments=replica.segments,
            producers=replica.producers,
            dirty_from=replica.cleaned_to,
            stop=stop,
            segment_bytes=segment_bytes,
            new_horizon_ms=now_ms + self.delete_retention_ms,
            expired_ms=now_ms if self._is_everywhere(partition, broker, stop) else 0,
        )
        replica.clean(cleaning, pause)
        gone = before - _list_records(replica)
        _mark_removed([w for w in partition.written if (w.leader_epoch, w.record.offset) in gone], Removal.COMPACTION)

    def _is_everywhere(self, partition: Partition, broker: int, stop: int) -> bool:
        """Whether all replicas have acknowledged the offsets below *stop* in the history of *broker*."""
        lineage = partition.lineages[broker]
        return len(partition.replicas) == len(self.brokers) and all(
            other.high_watermark >= stop and partition.lineages[n] == lineage for n, other in partition.replicas.items()
        )

    def _mark_expired(self, partition: Partition, replica: Replica) -> None:
        _mark_removed([w for w in partition.written if w.record.offset < replica.log_start], Removal.RETENTION)

    def _list_connected(self) -> list[int]:
        return [broker.id for broker in self.brokers.values() if broker.is_connected]

    def _list_replicas(self, broker: Broker) -> list[tuple[Partition, Replica]]:
        partitions: Iterator[Partition] = (partition for topic in self.all_topics for partition in topic.partitions)
        return [(p, p.replicas[broker.id]) for p in partitions if broker.id in p.replicas]

    def _make_value(self) -> bytes:
        return b"k%d" % next(self._value_numbers)

    def _make_id(self) -> str:
        return base64.urlsafe_b64encode(b"\x01" + self.rng.randbytes(15)).decode().rstrip("=")


def _is_checkpointed(name: str, partition: Partition, replica: Replica) -> bool:
    if name == "log-start":
        return partition.topic.is_tiered or replica.log_start > replica.segments[0].base
    return name != "cleaner" or replica.cleaned_to > 0


def _describe_producer(transaction: Transaction) -> dict:
    return {
        "producer_id": transaction.producer_id,
        "producer_epoch": transaction.producer_epoch,
        "is_transactional": True,
    }


def _list_records(replica: Replica) -> set[tuple[int, int]]:
    return {(batch.leader_epoch, record.offset) for batch in replica.read() for record in batch.records}


def _mark_removed(records: Sequence[Written], cause: Removal) -> None:
    for written in records:
        written.removed_by.add(cause)
