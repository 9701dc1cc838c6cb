"""`tierd.acks.durability=bucket`: when Produce responds, what consumers see meanwhile, and where it is refused."""

from dataclasses import replace

import pytest

from broker.client import Client, batch, offsets_of
from broker.manual_cuts import BUCKET, wal_broker
from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import until
from tierd.broker.monitoring.problems import list_unacknowledged_topics
from tierd.broker.network import connection
from tierd.broker.partitions.bucket_commit import STALLED_MS
from tierd.protocol.codes import ApiKey, ErrorCode
from tierd.remote.format.views import ClaimState


@pytest.fixture
def wal(tmp_path):
    with wal_broker(tmp_path) as (broker, client):
        assert client.create("t", **BUCKET).error_code == 0
        yield broker, client


def send(client, topic="t", acks=-1):
    data = [{"name": topic, "partition_data": [{"index": 0, "records": batch()}]}]
    client.send(ApiKey.PRODUCE, 9, transactional_id=None, acks=acks, timeout=60_000, topic_data=data)


def receive(client):
    row = client.receive(ApiKey.PRODUCE, 9, is_pipelined=True).responses[0].partition_responses[0]
    return ErrorCode(row.error_code).name if row.error_code else row.base_offset


def wait_for_end(broker, end):
    until("the batches are appended", lambda: broker.call(lambda: broker.log("t").log_end) == end)


def test_only_a_confirmed_cut_acknowledges_and_exposes_records(wal):
    broker, client = wal
    send(client)
    until("a cut is requested", lambda: broker.broker.wal.requests == 1)
    broker.take_cut()
    send(client)
    until("the log is durable", lambda: broker.log("t").durable_end == 6)
    assert (broker.log("t").high_watermark, client.has_response(), broker.required) == (0, False, {"t"})
    with Client(broker.address) as consumer:
        consumer.send_fetch([("t", 0, 0, 1 << 20)], max_wait=60_000, isolation_level=1)
        broker.confirm_cut()
        assert offsets_of(consumer.fetched()[0].records) == [0, 1, 2]
    assert (receive(client), client.has_response()) == (0, False)
    broker.cut()
    assert receive(client) == 3


def test_requests_of_one_connection_share_a_cut_and_keep_their_order(wal):
    broker, client = wal
    client.create("plain", tierd_acks_durability="cache")  # Its records are visible to the pipelined fetch.
    client.produce("plain", batch(100))
    for topic in ("t", "t", "plain", "t"):
        send(client, topic)
    client.send_fetch([("plain", 0, 100, 1 << 20)])
    wait_for_end(broker, 9)
    assert not client.has_response()
    broker.cut()
    assert [receive(client) for _ in range(4)] == [0, 3, 100, 6]
    assert offsets_of(client.fetched()[0].records) == [100, 101, 102]


def test_pipelined_responses_are_limited(wal, monkeypatch):
    monkeypatch.setattr(connection, "MAX_PIPELINED_ROWS", 2)
    broker, client = wal
    for _ in range(5):
        send(client)
    for end in (9, 15):
        wait_for_end(broker, end)
        assert broker.take_cut() == {"t": end}
        broker.confirm_cut()
    assert [receive(client) for _ in range(5)] == [0, 3, 6, 9, 12]


def test_finishing_connection_sends_its_pipelined_responses(wal):
    broker, client = wal
    send(client)
    send(client)
    wait_for_end(broker, 6)
    broker.call(lambda: [one.finish() for one in list(broker.broker.server._connections)])
    broker.cut()
    assert (receive(client), receive(client), client.closed()) == (0, 3, True)


def test_retry_waits_like_its_original_and_is_refused_in_an_outage(wal):
    broker, client = wal
    records = batch(producer_id=7, producer_epoch=0, base_sequence=0)
    for _ in range(2):
        assert client.produce("t", records, timeout=20).error_code == ErrorCode.REQUEST_TIMED_OUT
    broker.clock.advance(STALLED_MS)
    assert client.produce("t", batch(), timeout=20).error_code == ErrorCode.NOT_ENOUGH_REPLICAS
    broker.cut()
    row = client.produce("t", records, timeout=20)
    assert (row.error_code, row.base_offset, broker.log("t").log_end) == (0, 0, 3)


def test_topic_has_a_problem_while_it_refuses_writes(wal):
    broker, client = wal

    def list_topics():
        problems = list_unacknowledged_topics(broker.broker.components.bucket_commits, is_paused=False)
        return [problem.topic for problem in problems]

    assert client.produce("t", batch(), acks=1).error_code == 0
    assert broker.call(list_topics) == []
    broker.clock.advance(STALLED_MS)
    assert broker.call(list_topics) == ["t"]
    broker.cut()
    assert broker.call(list_topics) == []


def test_backlog_delays_the_acknowledgement_but_not_the_segments(wal):
    broker, client = wal
    send(client, acks=0)
    assert client.produce("t", batch(), acks=1).base_offset == 3
    broker.cut("t")
    send(client)
    wait_for_end(broker, 9)
    broker.cut("t")
    assert (broker.required, broker.log("t").high_watermark, broker.call(broker.log("t").view).last_stable) == (
        set(),
        0,
        9,
    )
    broker.cut()
    assert receive(client) == 6


def test_nothing_is_acknowledged_without_the_claim(wal):
    broker, client = wal
    send(client)
    wait_for_end(broker, 3)
    broker.tier.claim = replace(broker.tier.claim, state=ClaimState.LOST)
    assert receive(client) == "KAFKA_STORAGE_ERROR"
    broker.tier.claim = replace(broker.tier.claim, state=ClaimState.PENDING)
    assert client.produce("t", batch()).error_code == ErrorCode.NOT_ENOUGH_REPLICAS


def test_restart_keeps_unconfirmed_records_hidden(tmp_path):
    with wal_broker(tmp_path) as (broker, client):
        client.create("t", **BUCKET)
        client.produce("t", batch(), acks=1)
        broker.cut()
        client.produce("t", batch(), acks=1)
    with wal_broker(tmp_path) as (broker, client):
        assert offsets_of(client.fetch("t", 0, isolation_level=1).records) == [0, 1, 2]
        assert client.list_offsets("t", -1).error_code == ErrorCode.OFFSET_NOT_AVAILABLE
        until("the rest is confirmed", lambda: broker.cut() or client.list_offsets("t", -1).offset == 6)


def test_changed_setting_neither_lowers_nor_stops_the_high_watermark(wal):
    broker, client = wal
    client.produce("t", batch(), acks=1)
    until("the log is durable", lambda: broker.log("t").durable_end == 3)
    for value in ("disk", "bucket"):
        broker.run(broker.broker.topics.reconfigure(broker.partitions.topic("t"), {"tierd.acks.durability": value}))
        assert client.list_offsets("t", -1).offset == 3


def test_create_topics_refuses_what_cannot_be_durable(wal):
    broker, client = wal
    assert "is archived" in client.create("u", remote_storage_enable="false", **BUCKET).error_message
    assert "is archived" in client.create("u", remote_log_copy_disable="true", **BUCKET).error_message
    broker.tier.is_conditional = False
    assert "conditional writes" in client.create("u", **BUCKET).error_message
    assert client.produce("t", batch()).error_code == ErrorCode.POLICY_VIOLATION


@pytest.mark.parametrize(
    ("lines", "need"),
    [
        ("", None),
        ("remote.s3.allow.unconditional.writes = true", "conditional writes"),
        ('mode = "mirror"\nmirror.bootstrap = "127.0.0.1:9"', "own mode"),
        ("topics.t.remote.storage.enable = false", "is archived"),
        ('topics.__consumer_offsets.tierd.acks.durability = "bucket"', "is archived"),
    ],
)
def test_config_check_refuses_what_cannot_be_durable(tmp_path, capsys, lines, need):
    file = tmp_path / "tierd.toml"
    file.write_text(f'remote.wal.interval.ms = 5000\ndefaults.tierd.acks.durability = "bucket"\n{lines}\n')
    result = tierd(capsys, "config", "check", "-c", file, "--data", tmp_path / "d", "--remote", f"file:{tmp_path}/b")
    assert result.code == (0 if need is None else 2)
    assert (need or "") in result.err
