"""A session reads only its pending partitions, and responds as if it had read all of them.

The reference is a sessionless request for the same partitions, filtered by the rules of KIP-227. The clock stands
still, so the periodic revalidation cannot hide a change that has not woken the session.
"""

import random
from dataclasses import dataclass

import pytest

from broker.client import T0, Client, batch, offsets_of
from broker.file_tier import FileTier
from broker.running import running
from kit.fakes.clock import FakeClock
from kit.harnesses.compaction import flush
from kit.harnesses.daemon_ops import until
from kit.seeds import seeds
from tierd.broker.fetch.partition_reader import PartitionReader
from tierd.broker.fetch.session import REVALIDATE_MS
from tierd.broker.security.acl_binding import AclBinding, AclFilter
from tierd.config.listeners import AccessSettings
from tierd.protocol.codes import ErrorCode, Operation, PatternType, PermissionType, ResourceType
from tierd.storage.format.batch_header import TRANSACTIONAL

PARTITIONS = 4
TOPICS = {"tiered": {}, "local": {"remote_storage_enable": "false", "retention_bytes": "1"}}
ALL = [(topic, number) for topic in TOPICS for number in range(PARTITIONS)]
LARGE_BYTES = 1 << 20
HOUR_MS = 3_600_000


@dataclass
class Position:
    offset: int = 0
    leader_epoch: int = -1
    sent: tuple = (-1, -1)
    """The high watermark and the log start offset that the broker has sent."""


class SessionClient:
    """A consumer with a fetch session. `positions` is in the order in which the broker must read them."""

    def __init__(self, client, keys):
        self.client = client
        self.positions = {key: Position() for key in keys}
        self.changed, self.forgotten = dict.fromkeys(keys), []
        self.session_id = self.epoch = 0

    def build_request(self, keys, **fields):
        topics = []
        for topic, number in keys:
            position = self.positions[topic, number]
            row = {"partition": number, "fetch_offset": position.offset, "current_leader_epoch": position.leader_epoch}
            topics.append({"topic": topic, "partitions": [row | {"partition_max_bytes": LARGE_BYTES}]})
        return {"replica_id": -1, "max_wait": 0, "min_bytes": 1, "max_bytes": LARGE_BYTES, "topics": topics, **fields}

    def send(self, **fields):
        forgotten = [{"topic": topic, "partitions": [number]} for topic, number in self.forgotten]
        session = {"session_id": self.session_id, "session_epoch": self.epoch, "forgotten_topics_data": forgotten}
        self.client.send(1, 12, **self.build_request(self.changed, **session, **fields))
        self.changed, self.forgotten = {}, []

    def receive(self):
        response = self.client.receive(1, 12)
        assert (response.error_code, response.session_id > 0) == (0, True)
        self.session_id, self.epoch = response.session_id, self.epoch + 1
        return list_rows(response)


def list_rows(response):
    return {(topic.topic, row.partition_index): row for topic in response.responses for row in topic.partitions}


class Model:
    def __init__(self, broker, consumer, other, seed):
        self.broker, self.other, self.rng = broker, other, random.Random(seed)
        self.consumer = SessionClient(consumer, ALL)
        self.open_transactions = {}
        self.next_producer_id = 1
        for topic in TOPICS:
            self.create(topic)
        self.consumer.send()
        self.record(self.consumer.receive())

    def create(self, topic):
        assert self.other.create(topic, PARTITIONS, **TOPICS[topic]).error_code == 0

    def choose(self, topic=None):
        return self.broker.partitions.get(topic or self.rng.choice(list(TOPICS)), self.rng.randrange(PARTITIONS))

    # What changes the logs.

    def append(self, partition=None):
        partition = partition or self.choose()
        assert self.other.produce(partition.name.topic, batch(2), partition.name.partition).error_code in (
            ErrorCode.NONE,
            ErrorCode.TOPIC_AUTHORIZATION_FAILED,
        )

    def begin_or_end_transaction(self):
        partition, commits = self.choose(), self.rng.random() < 0.5
        producer_id = self.open_transactions.pop(partition, None)

        async def write():
            if producer_id is None:
                self.open_transactions[partition] = self.next_producer_id = self.next_producer_id + 1
                raw = batch(
                    2, producer_id=self.next_producer_id, producer_epoch=0, base_sequence=0, attributes=TRANSACTIONAL
                )
                partition.log.append(memoryview(bytearray(raw)), now_ms=T0, in_transaction=True)
            else:
                partition.log.end_transaction(producer_id, 0, 0, commit=commits, now_ms=T0)
            self.broker.broker.housekeeping.appended(partition)
            await self.broker.broker.commits.wait(partition)

        self.broker.run(write())

    def apply_retention(self):
        partition, housekeeping = self.choose("local"), self.broker.broker.housekeeping
        self.broker.run(housekeeping.roll({partition.id}))
        self.broker.run(housekeeping._apply_retention([partition]))

    def delete_records(self):
        partition = self.choose("local")
        start = self.rng.randint(partition.log.log_start, partition.log.last_stable)
        assert not self.broker.run(self.broker.partitions.log_starts.move({partition: start}))

    def evict(self):
        partition = self.choose("tiered")
        if partition not in self.open_transactions and self.broker.run(
            self.broker.broker.housekeeping.roll({partition.id})
        ):
            self.broker.copy_and_evict("tiered", partition.log.log_end, partition.name.partition)

    def begin_leader_epoch(self):
        partitions = self.broker.partitions
        remotes = {partition.id: partition.remote for partition in partitions if partition.remote}
        self.broker.run(partitions.begin(partitions.epoch + 1, remotes, self.broker.tier))

    def recreate_topic(self):
        self.broker.run(self.broker.broker.topics.delete(self.broker.partitions.topic("local")))
        if self.rng.random() < 0.5:
            self.fetch()
        self.create("local")

    def change_acls(self):
        authorizer, topic = self.broker.broker.components.authorizer, self.rng.choice(list(TOPICS))
        rule = ResourceType.TOPIC, PatternType.LITERAL, topic, "User:ANONYMOUS", "*"
        allowed = AclBinding(*rule, Operation.ALL, PermissionType.ALLOW)
        self.broker.run(authorizer.add([allowed, AclBinding(*rule, Operation.READ, PermissionType.DENY)]))
        self.fetch()
        self.broker.run(authorizer.remove([AclFilter()]))

    # What the consumer does.

    def seek(self):
        consumer, partition = self.consumer, self.choose()
        key = partition.name.topic, partition.name.partition
        if key in consumer.forgotten:
            return
        position = consumer.positions.setdefault(key, Position())
        position.offset = self.rng.randint(0, partition.log.log_end + 1)
        position.leader_epoch = self.rng.choice((-1, partition.log.leader_epoch))
        consumer.changed[key] = None

    def forget(self):
        consumer, key = self.consumer, self.rng.choice(list(self.consumer.positions))
        if len(consumer.positions) > 2 and key not in consumer.changed:
            del consumer.positions[key]
            consumer.forgotten.append(key)

    def fetch(self):
        has_small_limit = not self.list_evicted() and self.rng.random() < 0.3
        fields = {"isolation_level": self.rng.randrange(2), "max_bytes": 200 if has_small_limit else LARGE_BYTES}
        self.consumer.send(**fields)
        self.check(self.consumer.receive(), fields)

    def fetch_while_appending(self):
        """Only the append can end the wait in time."""
        self.catch_up()
        self.consumer.send(max_wait=HOUR_MS)
        until("the fetch waits", lambda: bool(self.broker.broker.components.fetch._waiters))
        self.append(self.broker.partitions.get(*self.rng.choice(list(self.consumer.positions))))
        self.check(self.consumer.receive(), {})

    def catch_up(self):
        def is_at_end():
            self.consumer.send()
            rows = self.consumer.receive()
            self.check(rows, {})
            return not rows and not self.list_evicted()

        until("the consumer is at the end", is_at_end)
        ends = {key: self.broker.log(*key).high_watermark for key in self.consumer.positions}
        assert {key: position.offset for key, position in self.consumer.positions.items()} == ends

    # The comparison.

    def list_evicted(self):
        partitions = {key: self.broker.partitions.get(*key) for key in self.consumer.positions}
        offsets = {key: position.offset for key, position in self.consumer.positions.items()}
        return [
            key for key, one in partitions.items() if one and one.log.log_start <= offsets[key] < one.log.local_start
        ]

    def read_all(self, fields):
        """Return the sessionless response. A request merges the entries of a topic, so each partition has its own."""
        rows, left_bytes = {}, fields.get("max_bytes", LARGE_BYTES)
        has_records = False
        for key in self.consumer.positions:
            request = self.consumer.build_request([key], session_epoch=-1, **fields | {"max_bytes": max(left_bytes, 0)})
            row = list_rows(self.other.call(1, 12, **request))[key]
            is_over_limit = has_records and len(row.records or b"") > left_bytes
            rows[key] = row.error_code, row.high_watermark, row.last_stable_offset, row.log_start_offset
            rows[key] += (b"" if is_over_limit else row.records or b"",)
            left_bytes -= len(rows[key][-1])
            has_records |= bool(rows[key][-1])
        return rows

    def check(self, rows, fields):
        """Whether a response already has the records of a remote read depends on timing."""
        evicted, expected = self.list_evicted(), {}
        for key, (error, high, stable, start, records) in self.read_all(fields).items():
            due = (rows[key].records or b"" if key in rows else b"") if key in evicted else records
            if error or due or (high, start) != self.consumer.positions[key].sent:
                expected[key] = error, high, stable, start, due
        found = {
            key: (row.error_code, row.high_watermark, row.last_stable_offset, row.log_start_offset, row.records or b"")
            for key, row in rows.items()
        }
        assert list(found.items()) == list(expected.items())
        self.record(rows)

    def record(self, rows):
        consumer = self.consumer
        for key, row in rows.items():
            position = consumer.positions[key]
            position.sent = -1 if row.error_code else row.high_watermark, row.log_start_offset
            if row.records:
                assert position.offset in offsets_of(row.records)
                position.offset = offsets_of(row.records)[-1] + 1
                consumer.positions[key] = consumer.positions.pop(key)
            elif row.error_code == ErrorCode.OFFSET_OUT_OF_RANGE:
                position.offset = self.broker.log(*key).log_start
            elif row.error_code in (ErrorCode.FENCED_LEADER_EPOCH, ErrorCode.UNKNOWN_LEADER_EPOCH):
                position.leader_epoch = self.broker.log(*key).leader_epoch
            else:
                continue
            consumer.changed[key] = None


@pytest.fixture
def broker(tmp_path):
    access = AccessSettings(authorizer=True, allow_without_acl=True)
    with running(tmp_path, FileTier(tmp_path / "tier"), clock=FakeClock(T0), access=access) as started:
        yield started


@pytest.mark.parametrize("seed", seeds(40, in_ci=4))
def test_incremental_response_equals_a_full_pass(broker, seed):
    with Client(broker.address) as consumer, Client(broker.address) as other:
        model = Model(broker, consumer, other, seed)
        weights = {
            model.fetch: 14,
            model.append: 4,
            model.begin_or_end_transaction: 3,
            model.seek: 2,
            model.apply_retention: 1,
            model.delete_records: 1,
            model.evict: 1,
            model.forget: 0.5,
            model.fetch_while_appending: 0.5,
            model.begin_leader_epoch: 0.3,
            model.change_acls: 0.5,
            model.recreate_topic: 0.3,
        }
        for step in model.rng.choices(list(weights), list(weights.values()), k=300):
            step()
        model.catch_up()


@pytest.fixture
def idle_consumer(broker):
    """Its session has 300 partitions, which is more than the broker reads without yielding."""
    with Client(broker.address) as client:
        client.create("wide", 300)
        consumer = SessionClient(client, [("wide", number) for number in range(300)])
        for _ in range(2):
            consumer.send()
            consumer.receive()
        yield consumer


def test_request_visits_only_the_changed_partitions(broker, idle_consumer, monkeypatch):
    visited = []
    for name in ("_find_idle", "_read"):
        original = getattr(PartitionReader, name)
        monkeypatch.setattr(PartitionReader, name, lambda *given, call=original: visited.append(1) or call(*given))
    with Client(broker.address) as producer:
        producer.produce("wide", batch(1), 7)
    idle_consumer.send()
    assert (list(idle_consumer.receive()), len(visited)) == ([("wide", 7)], 1)


def test_change_without_a_wake_is_found_by_the_revalidation(broker, idle_consumer):
    log = broker.log("wide", 7)
    broker.call(lambda: log.append(memoryview(bytearray(batch(1))), now_ms=T0))
    broker.call(lambda: flush(log, active=True))
    broker.clock.advance(REVALIDATE_MS)
    idle_consumer.send()
    assert list(idle_consumer.receive()) == [("wide", 7)]


def test_closed_session_leaves_the_partitions_and_its_waiting_fetch_still_wakes(broker, idle_consumer):
    idle_consumer.send(max_wait=HOUR_MS)
    until("the fetch waits", lambda: bool(broker.broker.components.fetch._waiters))
    with Client(broker.address) as other:
        other.call(1, 12, **idle_consumer.build_request([], session_id=idle_consumer.session_id, session_epoch=-1))
        assert not any(partition._idle_readers for partition in broker.partitions)
        other.produce("wide", batch(1), 299)
    assert list(idle_consumer.receive()) == [("wide", 299)]
