"""The writer of a replay, with both clients, against a tierd daemon."""

import asyncio
import time
import uuid
from collections import Counter
from contextlib import nullcontext
from dataclasses import replace
from random import Random

import pytest

from kit.clients import transactions
from kit.harnesses.daemon_ops import until
from kit.harnesses.replay import Target
from kit.servers import secured_daemon
from tierd.base.clock import SystemClock
from tierd.kafka_client import broker_connection, producer
from tierd.kafka_client.broker_connection import BrokerSocket
from tierd.protocol.codes import ApiKey, ErrorCode
from tierd.query.records.batch_builder import PreparedBatch
from tierd.query.records.selection import Selection
from tierd.recovery.replay import pacing, topic_writer, writer
from tierd.recovery.replay import topic_writer as partition_queues
from tierd.recovery.replay.pacing import RateLimit
from tierd.recovery.replay.progress import Progress, ReplayKey, parse_history
from tierd.recovery.replay.target_cluster import TargetCluster, TargetError, read_progress
from tierd.recovery.replay.writer import Writer
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.record_columns import RecordColumns
from tierd.storage.format.records import Record

PROGRESS = "producer-progress"
LIBRDKAFKA = {"compression.type": "lz4"}
both_clients = pytest.mark.parametrize("properties", [{}, LIBRDKAFKA], ids=["batches", "librdkafka"])


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    root = tmp_path_factory.mktemp("writer")
    with secured_daemon.running(root, "connections.max.reauth.ms = 1000", *transactions.SMALL) as running:
        yield running


@pytest.fixture(scope="module")
def target(secured):
    target = Target(secured.daemon.address)
    target.create(PROGRESS, 1, {"cleanup.policy": "compact"})
    return target


class Run:
    """A writer, and what it was given."""

    def __init__(self, target, properties=None, *, address=None, at_least_once=False):
        clock = SystemClock()
        self.target, self.cluster = target, TargetCluster(address or target.address, properties or {}, 30, clock)
        rate = RateLimit(None, None, clock)
        self.writer = Writer(self.cluster, PROGRESS, clock, rate=rate, at_least_once=at_least_once)
        self.offsets = Counter()

    def __enter__(self):
        self.writer.__enter__()
        return self

    def __exit__(self, *error):
        self.writer.__exit__(*error)

    def create(self, config=None):
        self.target.create(name := f"producer-{uuid.uuid4()}", 3, config)
        return name

    def describe(self, name):
        return self.cluster.find_topics([name], are_new=True)[name]

    def open(self, name, cuts=None, stale_keys=()):
        topic = self.writer.open(key_of(name), self.describe(name))
        topic.await_fence()
        topic.begin(self.describe(name), Progress(), stale_keys, cuts or {}, find_epochs=lambda _: {})
        return topic

    def write(self, topic, partition, count, padding=b""):
        """The key of a record is its source offset."""
        start = self.offsets[topic, partition]
        self.offsets[topic, partition] += count
        records, columns = [Record(n, 1000, b"%d" % n, padding) for n in range(start, start + count)], RecordColumns()
        for record in records:
            columns.append(record)
        data = encode_batch(records, producer_id=7, producer_epoch=7, base_sequence=7, leader_epoch=7)
        topic.write(PreparedBatch(partition, start, start + count, count, len(data), data, columns, None), Counter())

    def received(self, name):
        """The target offset of each source offset, by partition, in the order of the log."""
        return {
            number: [(int(item.key), item.offset) for item in rows] for number, rows in self.target.read(name).items()
        }

    def stored(self, name):
        records = read_progress(self.cluster, self.describe(PROGRESS), [name])[name]
        return parse_history(records, name, self.describe(name).topic_id, is_unwritten=False).replays.get(key_of(name))

    def assert_exact(self, name, topic):
        """Each record is there once, in order, and where the checkpoints say."""
        counts = {partition: count for (owner, partition), count in self.offsets.items() if owner is topic}
        until("the last commit is visible", lambda: (found := self.stored(name)) and found.positions == counts)
        until("the records are visible", lambda: sum(map(len, self.received(name).values())) >= sum(counts.values()))
        assert self.received(name) == {
            partition: [
                pair
                for span in spans
                for pair in zip(range(*span[1:3]), range(span.target_start, span.target_stop), strict=True)
            ]
            for partition, spans in self.stored(name).spans_by_partition().items()
        }
        assert {number: [key for key, _ in rows] for number, rows in self.received(name).items()} == {
            partition: list(range(count)) for partition, count in counts.items()
        }


def key_of(name):
    return ReplayKey("archive", "source", name, Selection())


@pytest.mark.slow
@both_clients
@pytest.mark.parametrize("at_least_once", [False, True])
def test_interleaved_partitions_are_joined_into_spans(target, properties, at_least_once, monkeypatch):
    monkeypatch.setattr(writer, "_COMMIT_INTERVAL_MS", 60_000)
    with Run(target, properties | {"transaction.timeout.ms": "600000"}, at_least_once=at_least_once) as run:
        topic = run.open(name := run.create(), {1: [7]})
        for number in range(15):
            run.write(topic, number % 3, 3)
        topic.wait()
    run.assert_exact(name, topic)
    assert [span[:3] for span in run.stored(name).spans] == [(0, 0, 15), (1, 0, 6), (2, 0, 15), (1, 6, 9), (1, 9, 15)]
    assert run.stored(name).checkpoints == 1 + at_least_once


@pytest.mark.slow
@both_clients
def test_old_checkpoints_are_replaced_by_a_summary(target, properties, monkeypatch):
    monkeypatch.setattr(topic_writer, "_MAX_STORED_ENTRIES", 0)
    monkeypatch.setattr(topic_writer, "_MIN_PARTITION_ENTRIES", 2)
    monkeypatch.setattr(topic_writer, "_MAX_CHECKPOINT_ENTRIES", 12)
    with Run(target, properties) as run:
        topic = run.open(name := run.create(), {0: [4]})
        for _ in range(20):
            run.write(topic, 0, 2)
        topic.wait()
    until("the last commit is visible", lambda: run.stored(name) == topic._progress)
    stored, offsets = run.stored(name), dict(run.received(name)[0])
    assert (stored.records, stored.positions, list(offsets)) == (40, {0: 40}, list(range(40)))
    assert len(stored.spans) < 10
    assert [span[1:4] for span in stored.spans[:2]] == [(0, 4, 0), (4, stored.spans[1].source_stop, offsets[4])]

    def count_stored():
        return len(read_progress(run.cluster, run.describe(PROGRESS), [name])[name])

    until("the replaced ones are deleted", lambda: count_stored() == stored.checkpoints - stored.first_checkpoint < 10)


@pytest.mark.slow
def test_lost_connections_duplicate_nothing(secured, target, monkeypatch):
    rng, exchange, dropped = Random(1), BrokerSocket.exchange, Counter()
    handshake = ApiKey.API_VERSIONS, ApiKey.SASL_HANDSHAKE, ApiKey.SASL_AUTHENTICATE

    async def drop_response(self, request, wait_s=0):
        response = await exchange(self, request, wait_s)
        if request.api_key not in handshake and (request.api_key not in dropped or rng.random() < 0.1):
            dropped[request.api_key] += 1
            self.close()
            raise ConnectionResetError
        return response

    monkeypatch.setattr(BrokerSocket, "exchange", drop_response)
    monkeypatch.setattr(producer, "BACKOFF_S", 0.001)
    monkeypatch.setattr(topic_writer, "_MAX_CHECKPOINT_ENTRIES", 18)
    with Run(target, secured.librdkafka("SASL", "PLAIN"), address=secured.address("SASL")) as run:
        assert run.writer.librdkafka_property is None
        topics = {(name := run.create()): run.open(name, {0: range(0, 999, 40)}) for _ in range(2)}
        for number in range(300):
            run.write(list(topics.values())[number % 2], number % 3, 1 + number % 7)
    for name, topic in topics.items():
        topic.wait()
        run.assert_exact(name, topic)
    assert dropped.keys() >= {ApiKey.PRODUCE, ApiKey.END_TXN, ApiKey.ADD_PARTITIONS_TO_TXN, ApiKey.INIT_PRODUCER_ID}


def test_requests_in_flight_survive_the_end_of_a_login_session(secured, target):
    with Run(target, secured.librdkafka("SASL", "PLAIN"), address=secured.address("SASL")) as run:
        topic, logins = run.open(name := run.create()), set()
        while len(logins) < 2:
            run.write(topic, 0, 1, bytes(20_000))
            for (_, _, purpose), connection in list(run.writer._client._connections.items()):
                if purpose == (ApiKey.PRODUCE, 0) and connection._socket:
                    logins.add(connection._socket)
                    logins.discard(None)
            time.sleep(0.01)
        topic.wait()
    run.assert_exact(name, topic)


@pytest.mark.slow
@both_clients
def test_check_does_not_fence_but_another_run_does(target, properties):
    with Run(target, properties | {"transaction.timeout.ms": "5000"}) as first, Run(target, properties) as second:
        topic = first.open(name := first.create())
        second.writer.check([key_of(name), key_of("producer-absent")])
        first.write(topic, 0, 2)
        first.assert_exact(name, topic)
        second.open(name)
        first.write(topic, 0, 2)
        with pytest.raises(TargetError, match="another run of this replay has started"):
            topic.wait()
    assert first.received(name) == {0: [(0, 0), (1, 1)]}
    assert "producer-absent" not in target.topics()


@both_clients
def test_rejected_batch_aborts_only_its_own_topic(target, properties):
    with Run(target, properties) as run:
        failing, other = run.open(small := run.create({"max.message.bytes": "1000"})), run.open(name := run.create())
        run.write(other, 0, 2)
        run.write(failing, 0, 1, Random(1).randbytes(2000))
        with pytest.raises(TargetError, match=f"write to topic {small}.*max.message.bytes, which is 1000"):
            failing.wait()
        with pytest.raises(TargetError):
            run.write(failing, 0, 1)
        run.write(other, 0, 2)
    run.assert_exact(name, other)
    assert (run.received(small), run.stored(small)) == ({}, None)


def test_stuck_topic_that_fills_the_window_does_not_fail_another(target, monkeypatch):
    find = producer.ProducerClient.find_leader
    monkeypatch.setattr(pacing, "_MAX_WINDOW_BYTES", 3000)
    with Run(target) as run:
        stuck, other = run.open(lost := run.create()), run.open(name := run.create())
        stuck._context = replace(stuck._context, timeout_s=0.5, commit_interval_s=0.05)
        monkeypatch.setattr(
            producer.ProducerClient, "find_leader", lambda *args: None if args[1] == lost else find(*args)
        )
        run.write(other, 0, 2)
        run.write(stuck, 0, 1, bytes(3000))
        run.write(other, 0, 2)
        with pytest.raises(TargetError, match=f"timed out after 0.5 s; last error: .*{lost}-0"):
            stuck.wait()
    run.assert_exact(name, other)


def test_topic_does_not_wait_for_a_cluster_that_has_been_down_for_the_timeout(target, monkeypatch):
    async def refuse(*_):
        raise ConnectionRefusedError("connection refused")

    with Run(target) as run:
        first, second = run.open(run.create()), run.open(run.create())
        first._context = replace(first._context, timeout_s=0.5, commit_interval_s=0.05)
        second._producer._timeout_ms = 100
        monkeypatch.setattr(BrokerSocket, "exchange", refuse)
        monkeypatch.setattr(topic_writer, "_ABORT_TIMEOUT_S", 0.01)
        run.write(first, 0, 1)
        until("the outage has lasted", lambda: (outage := run.writer._client.outage) and outage.duration_s > 0.1)
        run.write(second, 0, 1)
        with pytest.raises(TargetError, match=r"no broker responds: .*connection refused"):
            second.wait()


def test_produce_waits_for_the_throttle_time_at_the_end_of_a_response(target, monkeypatch):
    exchange, sleep, delays = BrokerSocket.exchange, asyncio.sleep, []

    async def throttle(self, request, wait_s=0):
        response = await exchange(self, request, wait_s)
        if request.api_key == ApiKey.PRODUCE:
            response.body[-4:] = (500_000).to_bytes(4)
        return response

    async def skip_long_sleep(delay_s):
        await sleep(delay_s) if delay_s < 1 else delays.append(delay_s)

    monkeypatch.setattr(BrokerSocket, "exchange", throttle)
    monkeypatch.setattr(asyncio, "sleep", skip_long_sleep)
    with Run(target) as run:
        run.write(run.open(run.create()), 0, 1)
    assert delays[0] == pytest.approx(500, abs=100)


def hide_apis(monkeypatch, *keys):
    connect = broker_connection.BrokerConnection._connect

    async def connect_and_hide(self):
        socket = await connect(self)
        for key in keys:
            del socket.versions[key]
        return socket

    monkeypatch.setattr(broker_connection.BrokerConnection, "_connect", connect_and_hide)


def test_cluster_without_transaction_apis_needs_at_least_once(target, monkeypatch):
    hide_apis(monkeypatch, ApiKey.INIT_PRODUCER_ID, ApiKey.ADD_PARTITIONS_TO_TXN, ApiKey.END_TXN)
    with Run(target) as run, pytest.raises(TargetError, match=r"does not support.*use --at-least-once"):
        run.writer.check([key_of("producer-absent")])
    with Run(target, at_least_once=True) as run:
        run.writer.check([key_of(name := run.create())])
        run.write(topic := run.open(name), 1, 4)
    run.assert_exact(name, topic)


@pytest.mark.parametrize("factor", ["1", "3"])
def test_unavailable_coordinator_is_awaited_unless_brokers_are_missing(target, monkeypatch, factor):
    find, asked = producer.ProducerClient.find_coordinator, []

    async def find_late(*arguments):
        asked.append(True)
        return await find(*arguments) if settings == {writer._FACTOR: "1"} else ErrorCode.COORDINATOR_NOT_AVAILABLE

    def describe_broker():
        until("the first response has arrived", lambda: len(asked) > 1)
        settings[writer._FACTOR] = factor
        return settings

    settings = {}
    monkeypatch.setattr(producer.ProducerClient, "find_coordinator", find_late)
    monkeypatch.setattr(writer, "_FIRST_WAIT_S", 0)
    monkeypatch.setattr(writer, "TRANSACTIONS_TOPIC", "producer-absent")
    refusal = pytest.raises(TargetError, match=r"has 1 broker but \S+factor=3; change either, or use --at-least-once")
    with Run(target) as run, refusal if factor == "3" else nullcontext():
        run.cluster.connect()
        monkeypatch.setattr(run.cluster, "broker_settings", describe_broker)
        run.writer.check([key_of("producer-absent")])
    assert settings


@pytest.mark.slow
@both_clients
def test_checkpoints_omit_the_batches_that_are_held_back(target, properties, monkeypatch):
    monkeypatch.setattr(partition_queues, "_FULL_BATCHES", 1)
    monkeypatch.setattr(partition_queues, "_FULL_BYTES", 1)
    monkeypatch.setattr(writer, "_COMMIT_INTERVAL_MS", 1)
    with Run(target, properties) as run:
        topic = run.open(name := run.create())
        for number in range(24):
            run.write(topic, number // 8, 2)
        topic.wait()
    run.assert_exact(name, topic)
    assert run.stored(name).checkpoints > 1
