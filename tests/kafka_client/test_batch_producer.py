"""The retries of `BatchProducer`, against a model of Kafka's sequence checks with seeded faults."""

import asyncio
import itertools
from collections import Counter, defaultdict, deque
from random import Random

import pytest
from confluent_kafka import KafkaException

from kit.seeds import seeds
from tierd.kafka_client import batch_producer
from tierd.kafka_client import producer as produce_lanes
from tierd.kafka_client.batch_producer import BatchProducer
from tierd.kafka_client.producer import CoordinatorResult, ProduceLanes, ProduceResult
from tierd.kafka_client.source_cluster import RequestFailed
from tierd.protocol.codes import ErrorCode
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.batch_header import HEADER_BYTES, check_crc, parse_header
from tierd.storage.format.records import Record

PARTITIONS = 4
WRAP = 1 << 31
DISTANT_S = 1e-9
"""Every response takes longer, as if it had been queued."""


class Log:
    def __init__(self):
        self.batches, self.end = [], 0
        self.recent = deque(maxlen=5)
        """The sequence, count and offset of the producer's last batches."""

    def append(self, header, records):
        """Return an error code and an offset."""
        if header.has_producer:
            for sequence, count, offset in self.recent:
                if (sequence, count) == (header.base_sequence, header.count):
                    return 0, offset
            if self.recent and header.base_sequence != sum(self.recent[-1][:2]) % WRAP:
                return ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER, -1
            self.recent.append((header.base_sequence, header.count, self.end))
        self.batches.append((self.end, records))
        self.end += header.count
        return 0, self.end - header.count


class Cluster:
    """Stands in for a `ProducerClient`, its coordinator and two brokers. Requests may overtake each other."""

    def __init__(self, seed, fault_rate):
        self.rng, self.fault_rate = Random(seed), fault_rate
        self.logs, self.added = defaultdict(Log), set()
        self.leaders, self.known = {number: number % 2 for number in range(PARTITIONS)}, {}
        self.in_flight, self.most_in_flight, self.outcomes = Counter(), Counter(), []
        self.rejection, self.outage = 0, None
        self.times_ms, self.distance_s = itertools.count(0, 50), 0
        self.lanes, self.max_lanes, self.routes = set(), PARTITIONS, Counter()
        self.requires_sequence_zero, self.log_start = False, 0
        self.epoch, self.late_commits = 1, set()
        """The epochs of the commits that may still arrive."""

    def has_fault(self):
        return self.rng.random() < self.fault_rate

    async def travel(self):
        for _ in range(self.rng.randrange(1, 12)):
            await asyncio.sleep(0)
        if self.has_fault():
            raise RequestFailed("connection lost")

    async def refresh(self):
        await self.travel()
        self.known = {number: leader for number, leader in self.leaders.items() if not self.has_fault()}

    def find_leader(self, _, partition):
        return self.known.get(partition)

    async def find_coordinator(self, *_):
        await self.travel()
        return ErrorCode.COORDINATOR_NOT_AVAILABLE if self.has_fault() else self

    def monotonic_ms(self):
        """Each response takes 50 ms."""
        return next(self.times_ms)

    def round_trip_s(self, _):
        return self.distance_s

    def create_producer(self, transactional_id="id"):
        return BatchProducer(self, transactional_id, 1000, defaultdict(lambda: ProduceLanes(self)), 0)

    async def coordinate(self, effect):
        await self.travel()
        if self.has_fault():
            codes = (ErrorCode.NOT_COORDINATOR, ErrorCode.CONCURRENT_TRANSACTIONS)
            return CoordinatorResult({self.rng.choice(codes): ""})
        effect()
        await self.travel()
        return CoordinatorResult({}, 5, self.epoch)

    async def init_producer_id(self, _, epoch, _timeout_ms):
        def bump():
            if epoch in (-1, self.epoch):
                self.epoch += 1
                self.forget_producer()

        return await self.coordinate(bump)

    async def allocate_producer_id(self):
        return CoordinatorResult({}, 6, 0)

    def forget_producer(self):
        for log in self.logs.values():
            log.recent.clear()

    async def add_partitions(self, _, epoch, partitions):
        assert epoch not in self.late_commits
        return await self.coordinate(lambda: self.added.update(*partitions.values()))

    async def end_transaction(self, _, epoch, *, is_commit):
        if self.has_fault():
            self.late_commits.add(epoch)
            raise RequestFailed("timed out")
        return await self.coordinate(lambda: self.added and self.write_markers(is_commit))

    def write_markers(self, is_commit):
        assert not self.in_flight.total()
        self.outcomes.append(is_commit)
        while self.added:
            log = self.logs[self.added.pop()]
            log.end += 1
            if self.has_fault():  # the producer's state expires
                log.recent.clear()

    async def produce(self, broker_id, lane, transactional_id, batches):
        self.lanes.add(lane)
        if lane >= self.max_lanes:
            raise RequestFailed("too many connections")
        (rows,) = batches.values()
        assert len({row[0] for row in rows}) == len(rows)
        assert len(rows) == 1 or sum(HEADER_BYTES + len(row[2]) for row in rows) <= batch_producer._MAX_REQUEST_BYTES
        routes = Counter((row[0], lane) for row in rows)
        self.routes += routes
        assert len(dict(self.routes.keys())) == len(self.routes), "a partition is in flight on two lanes"
        self.in_flight[broker_id] += 1
        self.most_in_flight |= self.in_flight
        try:
            await self.travel()
            results = {("t", row[0]): self.append(broker_id, transactional_id, *row) for row in rows}
            await self.travel()
        finally:
            self.in_flight[broker_id] -= 1
            self.routes -= routes
        return {key: ProduceResult(*result, None, self.log_start) for key, result in results.items()}

    def append(self, broker_id, transactional_id, partition, raw_header, records):
        header, log = parse_header(raw_header), self.logs[partition]
        assert check_crc(raw_header + records, 0, header.size_bytes)
        assert (header.base_offset, header.producer_id, header.producer_epoch, header.transactional) == (
            (0, 5, self.epoch, True) if transactional_id else (0, -1, -1, False)
        )
        assert partition in self.added or not transactional_id
        if self.has_fault():  # the new leader has restarted, and its snapshot has only the last batch
            self.leaders[partition] = self.rng.randrange(2)
            log.recent = deque(list(log.recent)[-1:], maxlen=5)
        if self.rejection or self.leaders[partition] != broker_id:
            return self.rejection or ErrorCode.NOT_LEADER_OR_FOLLOWER, -1
        if self.has_fault():
            return ErrorCode.CORRUPT_MESSAGE, -1
        if self.requires_sequence_zero and header.base_sequence and not log.recent:
            return ErrorCode.UNKNOWN_PRODUCER_ID, -1
        result = log.append(header, bytes(records))
        return (ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND, -1) if self.has_fault() else result


@pytest.fixture(autouse=True)
def _small_limits(monkeypatch):
    monkeypatch.setattr(batch_producer, "BACKOFF_S", 0)
    monkeypatch.setattr(batch_producer, "_MAX_REQUEST_BYTES", 200)
    monkeypatch.setattr(produce_lanes, "_DISTANT_S", DISTANT_S)
    monkeypatch.setattr(produce_lanes, "_FULL_LANE_BYTES", 0)
    monkeypatch.setattr(produce_lanes, "_FAILURE_BACKOFF_MS", 500)


async def send_randomly(cluster, producer, count, first_sequence=0):
    """Return, by partition, the acknowledged offset and the records of each batch."""
    acknowledged, rng = defaultdict(list), cluster.rng
    if not cluster.logs and not cluster.outcomes:
        await producer.fence("t")
    if first_sequence:
        producer._partitions["t", 0] = batch_producer._Partition("t", 0, None, next_sequence=first_sequence)
    for number in range(count):
        partition, records = rng.randrange(PARTITIONS), rng.randint(1, 3)
        data = encode_batch([Record(90 + n, 1, None, b"%d" % number) for n in range(records)], producer_id=1)

        def on_ack(start, stop, partition=partition, data=data, records=records):
            assert stop - start == records
            acknowledged[partition].append((start, data[HEADER_BYTES:]))

        producer.send("t", partition, data, on_ack)
        if rng.random() < 0.5:
            await asyncio.sleep(0)
        if rng.random() < 0.02:
            await producer.commit()
    await producer.commit()
    assert sum(map(len, acknowledged.values())) == count
    for rows in acknowledged.values():
        numbers = [int(records[6 : 6 + records[5] // 2]) for _, records in rows]
        assert numbers == sorted(numbers)
    return acknowledged


def run(work):
    return asyncio.run(asyncio.wait_for(work, 60))


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(24, in_ci=12))
def test_batches_are_written_once_at_the_acknowledged_offsets(seed):
    cluster = Cluster(seed, 0.1 if seed % 2 else 0.03)
    cluster.distance_s = 0 if seed % 2 else DISTANT_S
    producer = cluster.create_producer()
    acknowledged = run(send_randomly(cluster, producer, 150, WRAP - 20))
    assert acknowledged == {number: log.batches for number, log in cluster.logs.items()}
    assert all(cluster.outcomes)
    assert not cluster.added


@pytest.mark.parametrize("seed", range(3))
def test_without_transactions_a_duplicate_follows_its_original_at_once(seed):
    cluster = Cluster(seed, 0.1)
    for partition, rows in run(send_randomly(cluster, cluster.create_producer(None), 100)).items():
        stored = cluster.logs[partition].batches
        last_copies = [row for row, after in zip(stored, [*stored[1:], (0, b"")], strict=True) if row[1] != after[1]]
        assert rows == last_copies
    assert sum(len(log.batches) for log in cluster.logs.values()) > 100


def test_five_requests_are_in_flight_to_each_broker():
    cluster = Cluster(1, 0)
    run(send_randomly(cluster, cluster.create_producer(), 300))
    assert cluster.most_in_flight == {0: 5, 1: 5}
    assert cluster.lanes == {0}


@pytest.mark.parametrize("max_lanes", [1, PARTITIONS])
def test_distant_broker_gets_as_many_lanes_as_it_accepts(max_lanes):
    cluster = Cluster(1, 0)
    cluster.distance_s, cluster.max_lanes = DISTANT_S, max_lanes
    acknowledged = run(send_randomly(cluster, cluster.create_producer(), 300))
    assert acknowledged == {number: log.batches for number, log in cluster.logs.items()}
    assert cluster.lanes == {0, 1}


@pytest.mark.parametrize("before", ["commit", "deletion", "truncation", "lost response"])
def test_forgotten_producer_continues_unless_records_may_be_lost_or_repeated(before):
    cluster, offsets = Cluster(1, 0), []
    producer, cluster.requires_sequence_zero = cluster.create_producer(), True

    def send():
        producer.send("t", 0, encode_batch([Record(0, 1, None, b"v")]), lambda start, _: offsets.append(start))

    async def lose_response(*arguments):
        del cluster.produce
        await cluster.produce(*arguments)
        cluster.forget_producer()
        raise RequestFailed("connection lost")

    async def write():
        await producer.fence("t")
        send()
        await (producer.flush() if before in ("deletion", "truncation") else producer.commit())
        cluster.log_start = int(before == "deletion")
        if before == "lost response":
            cluster.produce = lose_response
        else:
            cluster.forget_producer()
        for _ in range(3):
            send()
        await producer.commit()

    if before in ("commit", "deletion"):
        run(write())
        assert offsets == [offset for offset, _ in cluster.logs[0].batches]
    else:
        with pytest.raises(KafkaException, match="has lost the producer's state"):
            run(write())


@pytest.mark.parametrize("code", [ErrorCode.INVALID_PRODUCER_EPOCH, ErrorCode.INVALID_RECORD, 999])
def test_permanent_error_aborts_after_the_requests_in_flight(code):
    cluster = Cluster(1, 0)
    producer, cluster.rejection = cluster.create_producer(), code

    async def fail_and_close():
        with pytest.raises(KafkaException) as failure:
            await send_randomly(cluster, producer, 50)
        await producer.close()
        return failure.value.args[0].code()

    assert run(fail_and_close()) == code
    assert cluster.outcomes == [False]


def test_offset_that_goes_back_is_an_error():
    cluster = Cluster(1, 0)
    producer = cluster.create_producer()

    async def send_to_a_recreated_topic():
        await send_randomly(cluster, producer, 20)
        cluster.logs.clear()
        await send_randomly(cluster, producer, 20)

    with pytest.raises(KafkaException, match="has lost acknowledged records"):
        run(send_to_a_recreated_topic())
