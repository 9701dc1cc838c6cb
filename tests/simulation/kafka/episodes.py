"""Short sequences of changes to one partition, which random steps rarely produce.

An episode is a generator. It yields wherever time may pass, so that those of several partitions can run side by side.
"""

from itertools import count

from simulation.kafka.cluster import Transaction

_KEYS = (b"a", b"b", b"c")
_producer_ids = count(100)


class Episodes:
    """The episodes of one topic name. *log* receives a line for each change."""

    def __init__(self, cluster, rng, topic, log):
        self._cluster = cluster
        self._rng = rng
        self._log = lambda text: log(f"{self.partition}: {text}")
        self.partition = topic.partitions[0]
        self.before_expiry = lambda partition: None
        self.find_archived_end = lambda partition: 0
        self.past_ages_ms = ()
        self._roll_rate = rng.choice((0.1, 0.3, 0.5))
        self._stalled = set()
        """The followers that do not fetch."""

    def choose(self):
        episodes = [self.remove, self.remove, self.overlap_transactions, self.remove_around_transaction]
        episodes += [self.fail_over, self.restart_empty, self.restart_empty, self.delete, self.add_partition]
        if self._list_followers():
            episodes += [self.diverge, self.diverge, self.reassign]
        return self._rng.choice(episodes)

    # --- episodes ----------------------------------------------------------------------------------------------------
    def remove(self):
        self.write(2, 3)
        yield
        self.write(0, 2)
        self._remove_somewhere()
        yield
        self.write(0, 1)

    def overlap_transactions(self):
        """Each marker moves the last stable offset to a place where the earlier transactions are still open."""
        transactions = [self._begin_transaction() for _ in range(3)]
        for transaction in transactions[:-1]:
            self._end_transaction(transaction)
            yield
        self._end_transaction(transactions[-1])

    def remove_around_transaction(self):
        """A transaction's records become stable before its marker, which Kafka may remove."""
        first = self._begin_transaction()
        second = self._begin_transaction()
        self._end_transaction(first)
        yield
        self._end_transaction(second)
        self.write(1, 2)
        self._remove_somewhere()
        yield
        self._remove_somewhere()

    def fail_over(self):
        """A clean election, which discards the records that only the old leader has."""
        self.write(1, 2)
        followers = self._list_followers()
        self._stalled.update(followers)
        self.write(0, 2)
        yield
        self._elect(self._rng.choice(followers or [self.partition.state.leader]))
        yield from self._regrow()

    def diverge(self):
        """An unclean election, which discards acknowledged records."""
        self.write(0, 1)
        follower = self._rng.choice(self._list_followers())
        self._stalled.add(follower)
        self._cluster.shrink_in_sync(self.partition, follower)
        self.write(1, 2)
        yield
        self._elect(follower)
        yield from self._regrow()

    def restart_empty(self):
        """A replica without records becomes the leader, so that all offsets are used again."""
        self.write(0, 2)
        yield
        broker = self._rng.choice(list(self._cluster.brokers.values()))
        self._log(f"broker {broker.id} loses its replica")
        self._cluster.lose_replica(self.partition, broker)
        self._elect(broker.id)
        yield from self._regrow()

    def reassign(self):
        """The next leader gets its replica after the removal of records, so only another node can have pins of them."""
        broker = self._cluster.brokers[self._rng.choice(self._list_followers())]
        self._stalled.add(broker.id)
        self._log(f"broker {broker.id} gets a new, empty replica")
        self._cluster.replace_replica(self.partition, broker)
        self.write(2, 3)
        yield
        self._avoid_exact_regrowth()
        old_leader = self._cluster.brokers[self.partition.state.leader]
        self._remove_on(old_leader.id, self._choose_boundary())
        self._stalled.clear()
        self._replicate()
        self._elect(broker.id)
        if self._rng.random() < 0.5:
            self._log(f"broker {old_leader.id} gets a new, empty replica")
            self._cluster.replace_replica(self.partition, old_leader)
        yield
        self.write(0, 2)

    def delete(self):
        topic = self.partition.topic
        self.write(1, 2)
        yield
        self.write(0, 1)
        self._log("its topic is deleted")
        self._cluster.delete_topic(topic)
        if self._rng.random() < 0.5:
            yield
        (self.partition,) = self._cluster.create_topic(topic.name, 1, is_compacted=topic.is_compacted).partitions
        self._log(f"its topic is created with id {self.partition.topic.id}")
        if self._rng.random() < 0.5:
            self.write_past()
        self.write(0, 2)

    def add_partition(self):
        self._cluster.add_partitions(self.partition.topic, 1)
        self.partition = self.partition.topic.partitions[-1]
        self._log("is added")
        self.write(0, 2)
        yield
        self.write(1, 2)
        self._remove_somewhere()
        yield
        self.write(0, 1)

    # --- steps -------------------------------------------------------------------------------------------------------
    def write(self, min_batches, max_batches, transaction=None):
        rng, partition = self._rng, self.partition
        for _ in range(rng.randint(min_batches, max_batches)):
            start = partition.leader.end
            keys = rng.choices(_KEYS, k=rng.choice((1, 1, 2, 3)))
            is_tombstone = partition.topic.is_compacted and rng.random() < 0.25
            roll_bytes = self._choose_roll_bytes()
            self._cluster.produce(partition, keys, transaction, is_tombstone=is_tombstone, roll_bytes=roll_bytes)
            self._log(f"broker {partition.state.leader} appends [{start}, {partition.leader.end})")
            self._replicate()
        self._replicate()

    def write_past(self):
        """Write one segment with old timestamps for each of `past_ages_ms`."""
        cluster, choose_timestamp = self._cluster, self._cluster.choose_timestamp
        for age_ms in self.past_ages_ms:
            cluster.choose_timestamp = lambda now_ms, age_ms=age_ms: now_ms - age_ms
            self.write(1, 1)
            for replica in self.partition.replicas.values():
                replica.roll(replica.end)
        cluster.choose_timestamp = choose_timestamp

    def remove_everywhere(self):
        for broker in self._cluster.brokers:
            self._remove_on(broker, self.partition.leader.end)

    def _regrow(self):
        self.write(0, 3)
        if self._rng.random() < 0.3:
            self._remove_somewhere()
        yield
        self.write(0, 2)

    def _choose_roll_bytes(self):
        """Each replica has its own segment boundaries."""
        return 1 if self._rng.random() < self._roll_rate else 2**20

    def _list_followers(self):
        return [broker for broker in self._cluster.brokers if broker != self.partition.state.leader]

    def _replicate(self):
        for follower in self._list_followers() * 2:
            if follower not in self._stalled:
                self._cluster.fetch(self.partition, follower, roll_bytes=self._choose_roll_bytes())

    def _elect(self, broker):
        kind = "clean" if broker in self.partition.state.in_sync else "UNCLEAN"
        self._log(f"{kind} election of broker {broker} at {self.partition.replicas[broker].end}")
        self._cluster.elect(self.partition, broker)
        self._stalled.clear()

    def _begin_transaction(self):
        transaction = Transaction(next(_producer_ids), 0, bumps_epoch=self._rng.random() < 0.5)
        self._log(f"producer {transaction.producer_id} begins a transaction")
        self.write(1, 1, transaction)
        if self._rng.random() < 0.75:  # a visible record forces an upload to end inside the transaction
            self.write(1, 1)
        return transaction

    def _end_transaction(self, transaction):
        commit = self._rng.random() < 0.4
        self._log(f"producer {transaction.producer_id} {'commits' if commit else 'aborts'}")
        self._cluster.end_transaction(transaction, commit=commit)
        self._replicate()

    def _choose_boundary(self):
        """Return an offset at or next to the end of the archive or of the log."""
        end = self.partition.leader.high_watermark
        archived_end = self.find_archived_end(self.partition)
        offset = self._rng.choice((archived_end, archived_end + 1, end - 1, end, end, end))
        return max(0, min(offset, end))

    def _remove_somewhere(self):
        self._avoid_exact_regrowth()
        stop = self._choose_boundary()
        if self.partition.topic.has_retention and self._rng.random() < 0.25:
            self._log(f"DeleteRecords before {stop}")
            self._cluster.delete_records(self.partition, stop)
        self.before_expiry(self.partition)
        for broker in self._cluster.brokers:
            self._remove_on(broker, stop)
        self._replicate()

    def _avoid_exact_regrowth(self):
        """A log that regrows exactly to an earlier end and then expires unseen looks the same as an idle one."""
        partition = self.partition
        while partition.is_rewound and sum(batch.stop == partition.leader.end for batch in partition.appended) > 1:
            self.write(1, 1)

    def _remove_on(self, broker, stop):
        """Compact one replica, move it to Kafka's remote tier, or delete its segments before *stop*."""
        partition, replica = self.partition, self.partition.replicas[broker]
        if partition.topic.is_compacted:
            replica.roll(replica.end)
            for _ in range(self._rng.randint(1, 3)):
                self._cluster.clean(partition, broker, segment_bytes=self._rng.choice((200, 2**20)))
        elif partition.topic.is_tiered:
            self._cluster.offload(partition, broker)
        else:
            self._cluster.apply_retention(partition, broker, stop)
        self._log(f"after a cleanup, broker {broker} has the segments {[segment.base for segment in replica.segments]}")
