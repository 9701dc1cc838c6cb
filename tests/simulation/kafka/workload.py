"""Random operations on a cluster. Each seed leaves out some kinds, so that the others get deep enough to matter."""

import random
from collections.abc import Callable

from simulation.kafka.cluster import Broker, Cluster, Partition, Topic, Transaction

_KEYS = (b"a", b"b", b"c", b"d")
_RARE_KEYS = tuple(b"rare%d" % number for number in range(20))
"""Their latest values get old."""
_CHECKPOINT_INTERVAL_MS = 5_000
_TOPIC_NAMES = ("events", "table", "extra")
_MAX_PARTITIONS = 3
_TRANSACTION_TIMEOUT_MS = 900_000


class Workload:
    """*log* receives a line for each operation. *pause* is called between the renames of a segment swap."""

    def __init__(
        self,
        cluster: Cluster,
        rng: random.Random,
        log: Callable[[str], None] = lambda _: None,
        pause: Callable[[], None] = lambda: None,
    ) -> None:
        self.cluster, self._rng, self._log, self._pause = cluster, rng, log, pause
        self._roll_bytes = {broker: rng.choice((150, 300, 600)) for broker in cluster.brokers}
        self._merged_bytes = rng.choice((300, 2**30, 2**30))  # a log that rolls by time has no effective limit
        self._stalled: dict[Partition, int] = {}
        """The follower of each partition that has stopped fetching."""
        self._is_lagging = rng.random() < 0.5
        self._transactions = [Transaction(n, 0, bumps_epoch=rng.random() < 0.5) for n in range(rng.randint(2, 3))]
        self._checkpointed_ms = 0
        self.demoted: list[Broker] = []
        """The brokers that lose their leaderships in the next step."""
        self.emptied: list[Broker] = []
        """The brokers that lose their logs in the next step."""
        self.requested: list[Callable[[], None]] = []
        """Further operations for the next step. Between steps, a segment swap may be in progress."""
        self.before_disk_loss: Callable[[Broker], None] = lambda broker: None
        self._weights = {self._produce: 6, self._end_transaction: 5, self._fetch: 6, self._recover: 2}
        for operation, weight, share_of_seeds in (
            (self._produce_in_transaction, 12, 0.85),
            (self._transact_everywhere, 1, 0.7),
            (self._offload, 2, 0.9),
            (self._clean, rng.choice((2, 3, 10)), 0.9),  # an eager one leaves few aborted records to be archived
            (self._apply_retention, 2, 0.6),
            (self._delete_records, 0.5, 0.4),
            (self._elect, 2, 0.7),
            (self._elect_unclean, 1.5, 0.4),
            (self._disconnect, 1, 0.5),
            (self._replace_replica, 0.3, 0.3),
            (self._recreate_topic, 0.2, 0.25),
            (self._expire_producers, 0.5, 0.5),
        ):
            if rng.random() < share_of_seeds:
                self._weights[operation] = weight

    def step(self) -> None:
        while self.demoted:
            self._demote(self.demoted.pop().id)
        while self.emptied:
            if (broker := self.emptied.pop()).is_connected:
                self._log(f"broker {broker.id} comes back with empty logs")
                self.before_disk_loss(broker)
                self.cluster.lose_disk(broker)
        while self.requested:
            self.requested.pop(0)()
        (operation,) = self._rng.choices(list(self._weights), list(self._weights.values()))
        operation(partition := self._rng.choice(self.cluster.partitions))
        if not partition.topic.is_deleted and not (self._is_lagging and self._rng.random() < 0.7):
            self._replicate(partition)
        self.checkpoint_if_due()

    def checkpoint_if_due(self) -> None:
        if (now_ms := self.cluster.now_ms()) >= self._checkpointed_ms + _CHECKPOINT_INTERVAL_MS:
            self._checkpointed_ms = now_ms
            for broker in filter(lambda broker: broker.is_running, self.cluster.brokers.values()):
                self.cluster.checkpoint(broker)

    def settle(self) -> None:
        """Reconnect all brokers, end all transactions, and bring all replicas up to date."""
        self._stalled.clear()
        for broker in self.cluster.brokers.values():
            self.cluster.reconnect(broker)
        self._finish_all()
        for partition in self.cluster.all_partitions:
            self._replicate(partition)

    # --- topics ------------------------------------------------------------------------------------------------------
    def create_topic(self, name: str, partitions: int = 1) -> Topic:
        """Only `table` is compacted."""
        is_compacted = name == "table"
        topic = self.cluster.create_topic(
            name,
            partitions,
            is_compacted=is_compacted,
            has_retention=self._rng.random() < 0.15,
            is_tiered=not is_compacted and self._rng.random() < 0.8,
        )
        self._log(f"{name} is created with id {topic.id} and {topic.settings}")
        return topic

    def add_partition(self) -> Partition:
        """Return a new partition, in a new topic or in one that exists. If there are enough, return any."""
        live = {partition.topic.name: partition.topic for partition in self.cluster.partitions}
        name = self._rng.choice([*_TOPIC_NAMES, *live])
        if name not in live:
            return self.create_topic(name).partitions[0]
        if len(live[name].partitions) < _MAX_PARTITIONS:
            self._log(f"{name} gets another partition")
            self.cluster.add_partitions(live[name], 1)
        return live[name].partitions[-1]

    def delete_topic(self, topic: Topic) -> None:
        """It is created again if it was the only one, and sometimes otherwise."""
        self.cluster.delete_topic(topic)
        self._log(f"{topic.name} is deleted")
        if not self.cluster.partitions or self._rng.random() < 0.5:
            self.create_topic(topic.name, len(topic.partitions))

    # --- sequences that random steps rarely produce ------------------------------------------------------------------
    def fill(self, partition: Partition) -> None:
        """Write several segments, and end all transactions."""
        for _ in range(self._rng.randint(3, 8)):
            self._write(partition, partition.state.leader, None)
        self._finish_all()
        self._replicate(partition)

    def fill_and_remove(self, partition: Partition) -> None:
        """Write several segments, remove them from all disks in a way that suits the topic, and write more."""
        self.fill(partition)
        if partition.topic.is_compacted:
            self._log(f"{partition}: keys are deleted")
            self.cluster.produce(partition, self._rng.sample(_KEYS + _RARE_KEYS, 12), is_tombstone=True)
            self.cluster.produce(partition, [_KEYS[0]], roll_bytes=1)
            self._replicate(partition)
        keeps_remote = partition.topic.is_tiered and self._rng.random() < 0.7
        for broker in self._list_running(partition):
            if partition.topic.is_compacted:
                self._clean_replica(partition, broker)
            elif keeps_remote:
                self._offload_replica(partition, broker)
            else:
                self._expire(partition, broker, partition.leader.end - self._rng.choice((0, 2)))
        if self._rng.random() < 0.8:
            self._write(partition, partition.state.leader, None)
            self._replicate(partition)

    def fill_remote_tier(self) -> None:
        for partition in (partition for partition in self.cluster.partitions if partition.topic.is_tiered):
            self.fill(partition)
            for broker in self._list_running(partition):
                self._offload_replica(partition, broker)

    def clean_everywhere(self) -> None:
        for partition in (partition for partition in self.cluster.partitions if partition.topic.is_compacted):
            for broker in self._list_running(partition):
                self._clean_replica(partition, broker)

    def commit_to_new_partition(self) -> None:
        """Commit one transaction that has records in a new partition and in another, and leave none open."""
        self._finish_all()
        partitions = self._rng.choice(self.cluster.partitions), self.add_partition()
        for partition in partitions:
            self._write(partition, partition.state.leader, self._transactions[0])
        self._finish(self._transactions[0], commit=True)
        for partition in partitions:
            self._replicate(partition)

    def interleave_transactions(self) -> None:
        """Leave the last stable offset of every partition between a transaction's records and its marker."""
        self._finish_all()
        first, second = self._transactions[:2]
        for partition in self.cluster.partitions:
            self._write(partition, partition.state.leader, first)
            self._write(partition, partition.state.leader, second)
        self._finish(first)
        for partition in self.cluster.partitions:
            self._replicate(partition)

    # --- producers ---------------------------------------------------------------------------------------------------
    def _produce(self, partition: Partition) -> None:
        believers = [n for n, state in partition.known.items() if state.leader == n and n in partition.replicas]
        self._write(partition, self._rng.choice(believers), None)

    def _produce_in_transaction(self, partition: Partition) -> None:
        self._write(partition, partition.state.leader, self._rng.choice(self._transactions))

    def _transact_everywhere(self, _: Partition) -> None:
        transaction = self._rng.choice(self._transactions)
        for partition in self.cluster.partitions:
            self._write(partition, partition.state.leader, transaction)
        self._finish(transaction)
        for partition in self.cluster.partitions:
            self._replicate(partition)

    def _write(self, partition: Partition, leader: int, transaction: Transaction | None) -> None:
        rng, replica = self._rng, partition.replicas[leader]
        start = replica.end
        keys = rng.choices(_RARE_KEYS if rng.random() < 0.3 else _KEYS, k=rng.choice((1, 1, 2, 3)))
        is_tombstone = partition.topic.is_compacted and rng.random() < 0.1
        self.cluster.produce(
            partition, keys, transaction, is_tombstone=is_tombstone, leader=leader, roll_bytes=self._roll_bytes[leader]
        )
        if replica.end > start:
            by = "" if transaction is None else f" by producer {transaction.producer_id}"
            self._log(f"{partition}: broker {leader} appends [{start}, {replica.end}){by}")

    def _end_transaction(self, _: Partition) -> None:
        self._finish(self._rng.choice(self._transactions))

    def _finish_all(self) -> None:
        for transaction in list(self._transactions):
            self._finish(transaction)

    def _finish(self, transaction: Transaction, *, commit: bool | None = None) -> None:
        if transaction.partitions:
            commit = self._rng.random() < 0.5 if commit is None else commit
            self.cluster.end_transaction(transaction, commit=commit and self._flush(transaction))
            producer_id, bumps_epoch = transaction.producer_id, transaction.bumps_epoch
            ends = ", ".join(f"{p} ends at {p.leader.end}" for p in transaction.partitions if not p.topic.is_deleted)
            self._log(f"producer {producer_id} {'commits' if transaction.is_committed else 'aborts'}; {ends}")
            following = Transaction(producer_id, transaction.producer_epoch + bumps_epoch, bumps_epoch)
            if self._rng.random() < 0.15:  # the producer is replaced, and its last batch stays its last
                following = Transaction(producer_id + len(self._transactions), 0, bumps_epoch)
            self._transactions[self._transactions.index(transaction)] = following

    def _flush(self, transaction: Transaction) -> bool:
        """Wait for the acknowledgments, and return whether the producer has all of them within its timeout."""
        live = [partition for partition in transaction.partitions if not partition.topic.is_deleted]
        for partition in live:
            self._replicate(partition)
        items = [item for p in transaction.partitions for item in p.written if item.transaction is transaction]
        oldest_ms = self.cluster.now_ms() - _TRANSACTION_TIMEOUT_MS
        return all(item.is_acknowledged and item.appended_ms > oldest_ms for item in items)

    def _expire_producers(self, partition: Partition) -> None:
        for broker in self._list_running(partition):
            partition.replicas[broker].expire_producers()

    # --- replication -------------------------------------------------------------------------------------------------
    def _fetch(self, partition: Partition) -> None:
        follower = self._rng.choice(list(self.cluster.brokers))
        if follower != self._stalled.get(partition):
            self.cluster.fetch(partition, follower, self._rng.choice((1, 3, None)), self._roll_bytes[follower])

    def _replicate(self, partition: Partition) -> None:
        for follower in [*self.cluster.brokers] * 2:
            if follower != self._stalled.get(partition):
                self.cluster.fetch(partition, follower, roll_bytes=self._roll_bytes[follower])

    def _elect(self, partition: Partition) -> None:
        self._elect_one_of(partition, partition.state.in_sync)

    def _demote(self, broker: int) -> None:
        for partition in self.cluster.all_partitions:
            if partition.state.leader == broker:
                eligible = (
                    self.cluster.brokers.keys() if self._elect_unclean in self._weights else partition.state.in_sync
                )
                self._elect_one_of(partition, eligible - {broker})

    def _elect_unclean(self, partition: Partition) -> None:
        """Elect a replica that is out of sync. If there is none, let a follower drop out."""
        if self._elect_one_of(partition, self.cluster.brokers.keys() - partition.state.in_sync):
            self._stalled.pop(partition, None)
        elif followers := sorted(partition.state.in_sync - {partition.state.leader}):
            self._stalled[partition] = follower = self._rng.choice(followers)
            self.cluster.shrink_in_sync(partition, follower)
            self._log(f"{partition}: broker {follower} stops fetching")

    def _elect_one_of(self, partition: Partition, brokers: set[int] | frozenset[int]) -> bool:
        if candidates := [n for n in sorted(brokers) if self.cluster.brokers[n].is_connected]:
            leader = self._rng.choice(candidates)
            kind, end = "clean" if leader in partition.state.in_sync else "UNCLEAN", partition.replicas[leader].end
            self.cluster.elect(partition, leader)
            self._log(f"{partition}: {kind} election of broker {leader}, epoch {partition.state.epoch} from {end}")
        return bool(candidates)

    def _disconnect(self, _: Partition) -> None:
        connected = [broker for broker in self.cluster.brokers.values() if broker.is_connected]
        if len(connected) > 1:
            self.disconnect(self._rng.choice(connected), self._rng.choice(("isolated", "killed", "stopped")))

    def disconnect(self, broker: Broker, how: str) -> None:
        """Make a broker "isolated", "killed" or "stopped", and fail over where another replica is in sync."""
        self._log(f"broker {broker.id} is {how}")
        if how == "isolated":
            broker.is_isolated = True
        else:
            self.cluster.stop(broker, is_clean=how == "stopped")
        for partition in self.cluster.all_partitions:
            if partition.state.leader == broker.id:
                self._elect(partition)
            else:
                self.cluster.shrink_in_sync(partition, broker.id)

    def _recover(self, _: Partition) -> None:
        if not (broker := self._rng.choice(list(self.cluster.brokers.values()))).is_connected:
            self._log(f"broker {broker.id} returns")
            self.cluster.reconnect(broker)

    def _replace_replica(self, partition: Partition) -> None:
        broker = self._rng.choice(list(self.cluster.brokers.values()))
        if broker.is_connected and broker.id != partition.state.leader:
            self._log(f"{partition}: broker {broker.id} gets a new, empty replica")
            self.cluster.replace_replica(partition, broker)

    # --- removal -----------------------------------------------------------------------------------------------------
    def _clean(self, partition: Partition) -> None:
        broker = self._rng.choice(self._list_running(partition))
        for _ in range(self._rng.randint(1, 3) if partition.topic.is_compacted else 0):
            self._clean_replica(partition, broker)

    def _clean_replica(self, partition: Partition, broker: int) -> None:
        self.cluster.clean(partition, broker, segment_bytes=self._merged_bytes, pause=self._pause)
        segments = partition.replicas[broker].segments
        self._log(f"{partition}: broker {broker} compacts; its segments start at {[s.base for s in segments]}")

    def _offload(self, partition: Partition) -> None:
        if partition.topic.is_tiered:
            self._offload_replica(partition, self._rng.choice(self._list_running(partition)))

    def _offload_replica(self, partition: Partition, broker: int) -> None:
        self.cluster.offload(partition, broker)
        self._log(f"{partition}: the local log of broker {broker} starts at {partition.replicas[broker].local_start}")

    def _apply_retention(self, partition: Partition) -> None:
        replica = partition.replicas[broker := self._rng.choice(self._list_running(partition))]
        stop = self._rng.randint(replica.log_start, replica.end) if partition.topic.has_retention else 0
        self._expire(partition, broker, stop)

    def _expire(self, partition: Partition, broker: int, stop: int) -> None:
        self.cluster.apply_retention(partition, broker, stop)
        self._log(f"{partition}: after retention, broker {broker} starts at {partition.replicas[broker].log_start}")

    def _delete_records(self, partition: Partition) -> None:
        if partition.topic.has_retention and self.cluster.brokers[partition.state.leader].is_running:
            self.cluster.delete_records(partition, self._rng.randint(0, partition.leader.high_watermark))
            self._log(f"{partition}: DeleteRecords; the log starts at {partition.leader.log_start}")

    def _recreate_topic(self, partition: Partition) -> None:
        self.delete_topic(partition.topic)

    def _list_running(self, partition: Partition) -> list[int]:
        return [n for n in sorted(partition.replicas) if self.cluster.brokers[n].is_running]
