"""Transactions in the cuts of the write-ahead log."""

import asyncio

import pytest

from broker.client import batch
from broker.manual_cuts import BUCKET, wal_broker
from kit.harnesses.daemon_ops import until
from tierd.broker.transactions import coordinator, markers
from tierd.protocol.codes import ApiKey, ErrorCode
from tierd.remote.format.views import ClaimState, WaitReason
from tierd.tiering.upload.policy import UploadInputs, plan_uploads


@pytest.fixture
def wal(tmp_path, monkeypatch):
    for module in (coordinator, markers):
        monkeypatch.setattr(module, "BUCKET_WAIT_S", 0.05)
    with wal_broker(tmp_path) as started:
        yield started


def begin(client, **topics):
    """Create the topics, and write two records to each in a transaction. Return the fields that identify it."""
    response = client.call(
        ApiKey.INIT_PRODUCER_ID, 5, transactional_id="x", transaction_timeout=60_000, producer_id=-1, producer_epoch=-1
    )
    producer = {"producer_id": response.producer_id, "producer_epoch": response.producer_epoch}
    for topic, config in topics.items():
        client.create(topic, **config)
        records = batch(2, base_sequence=0, attributes=0x10, **producer)
        assert client.produce(topic, records, version=12, transactional_id="x", acks=1).error_code == 0
    return {"transactional_id": "x", **producer}


def commit(client, transaction):
    return client.call(ApiKey.END_TXN, 5, committed=True, **transaction).error_code


def is_held(broker, topic):
    broker.run(broker.broker.housekeeping.catch_up())
    view = [view for view in broker.tier.views if view.name.topic == topic][-1]
    waiting = plan_uploads(view, UploadInputs(claim=ClaimState.HELD, copied_to=None, loaded=True)).waiting
    return waiting is not None and waiting.reason is WaitReason.WAL


def test_no_loop_turn_falls_between_commit_markers(wal, monkeypatch):
    monkeypatch.setattr(markers, "_MARKERS_PER_YIELD", 1)
    broker, client = wal
    transaction = begin(client, a={}, b={})
    ends = []

    def observe_next_turn():
        if broker.log("a").log_end == 3:
            asyncio.get_running_loop().call_soon(lambda: ends.append(broker.log("b").log_end))

    broker.partitions.get("a", 0).add_waiter(observe_next_turn)
    assert commit(client, transaction) == 0
    assert until("the markers are written", lambda: set(ends) or None) == {3}


def test_missing_marker_makes_cuts_incomplete_and_is_in_the_first_cut_after_a_restart(tmp_path):
    with wal_broker(tmp_path) as (broker, client):
        transaction = begin(client, a={}, b={})
        broker.log("b").failed = "disk failure"
        commit(client, transaction)
        assert (broker.take_cut(), broker.incomplete) == ({"a": 3, "b": 2}, {"b"})
        broker.run(broker.broker.housekeeping.roll())
    with wal_broker(tmp_path) as (broker, client):
        assert (broker.take_cut()["b"], broker.incomplete, is_held(broker, "a")) == (3, set(), True)
        broker.confirm_cut()
        assert not is_held(broker, "a")


def test_no_marker_precedes_that_of_the_group_offsets(wal):
    broker, client = wal
    transaction = begin(client, A={})
    topics = [{"name": "A", "partitions": [{"partition_index": 0, "committed_offset": 1, "committed_metadata": ""}]}]
    client.call(ApiKey.TXN_OFFSET_COMMIT, 5, group_id="g", topics=topics, **transaction)
    broker.log("__consumer_offsets").failed = "disk failure"
    commit(client, transaction)
    assert broker.take_cut() == {"A": 2}


def test_committed_records_are_uploaded_only_after_a_cut_with_their_marker(wal):
    broker, client = wal
    transaction = begin(client, a={})
    broker.run(broker.broker.housekeeping.roll())
    broker.take_cut()
    commit(client, transaction)
    broker.confirm_cut()
    assert is_held(broker, "a")
    broker.cut()
    assert not is_held(broker, "a")


def test_commit_succeeds_only_when_every_participant_is_confirmed(wal):
    broker, client = wal
    transaction = begin(client, a=BUCKET, b={"tierd_acks_durability": "cache"})
    broker.cut("b")
    assert commit(client, transaction) == ErrorCode.COORDINATOR_NOT_AVAILABLE
    assert broker.take_cut() == {"a": 2, "b": 2}
    broker.confirm_cut()

    assert commit(client, transaction) == ErrorCode.CONCURRENT_TRANSACTIONS
    assert (broker.log("a").last_stable, broker.log("b").durable_end) == (0, 2)
    assert (broker.take_cut(), broker.required) == ({"a": 3, "b": 3}, {"a", "b"})
    broker.confirm_cut("b")
    assert commit(client, transaction) == ErrorCode.CONCURRENT_TRANSACTIONS
    broker.cut()
    until("the retry succeeds", lambda: commit(client, transaction) == 0)
    assert broker.log("a").last_stable == 3


def test_commit_is_refused_if_a_participant_is_not_archived(wal):
    broker, client = wal
    transaction = begin(client, a=BUCKET, b={"remote_storage_enable": "false"})
    assert commit(client, transaction) == ErrorCode.POLICY_VIOLATION
    assert broker.take_cut() == {"a": 2, "b": 2}
