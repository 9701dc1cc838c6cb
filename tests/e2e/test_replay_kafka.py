"""What `tierd replay` recovers besides records, in a real Kafka with an authorizer."""

import itertools
import json
import threading
from contextlib import closing
from dataclasses import replace
from functools import partial
from random import Random

import duckdb
import pytest
from confluent_kafka import Producer, ShareConsumer
from confluent_kafka.admin import NewTopic
from kio.schema.errors import ErrorCode
from kio.schema.produce.v8 import response as produce_response
from kio.schema.streams_group_heartbeat.v0.request import StreamsGroupHeartbeatRequest

from e2e.test_replay_wal import check_repeated_replay
from kit.checkers.kafka_responses import KafkaConnection
from kit.clients import group_protocols, transactions
from kit.fault_injection.kafka_proxy import CREATE_TOPICS, PRODUCE, kafka_proxy_to
from kit.harnesses import daemon_ops
from kit.harnesses.bucket import in_folder
from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import until
from kit.harnesses.record_outputs import parse_json_lines, read_export
from kit.harnesses.replay import WAIT_S, SourceTopic, Target, contents, topic_acl
from kit.harnesses.source_check import delete_records, produce
from kit.harnesses.wal_recovery import WalArchive
from kit.servers import kafka, kafka_cluster
from kit.servers.mirror_daemon import MirrorDaemon
from tierd.base.clock import SystemClock
from tierd.kafka_client import producer as produce_lanes
from tierd.kafka_client.cluster_requests import ClusterRequests
from tierd.recovery.replay.target_cluster import TargetCluster
from tierd.recovery.replay.target_settings import TargetTopic

pytestmark = [pytest.mark.e2e, pytest.mark.kafka]

SETTINGS = {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "controller.quota.window.num": "1",
    "log.cleaner.enable": "true",
    "log.cleaner.backoff.ms": "200",
    "log.cleaner.dedupe.buffer.size": "4000000",
    "super.users": "User:ANONYMOUS",
    "group.share.min.heartbeat.interval.ms": "200",
    "group.share.heartbeat.interval.ms": "200",
}
SQL_CONDITIONS = {
    "value.status == 'FAILED'": "(value->>'status') = 'FAILED'",
    "value.total > `50` && value.paid == `false`": "(value->'total')::INT > 50 AND NOT (value->'paid')::BOOL",
    "value.customer.city == 'Tromsø' || partition == `1`": "(value->>'$.customer.city') = 'Tromsø' OR partition = 1",
    "value.items[?sku == 'A-7']": "list_contains(value->>'$.items[*].sku', 'A-7')",
    "starts_with(key, 'order-1') && offset >= `20`": "starts_with(key, 'order-1') AND \"offset\" >= 20",
    "value == `null`": "value IS NULL",
}
"""By the equivalent expression for `--where`."""


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    with kafka.running(tmp_path_factory.mktemp("kafka"), SETTINGS) as running:
        yield running
        running.kill()


def run_replay(capsys, url, address, *words, code=0):
    done = tierd(capsys, "replay", "--remote", url, "--bootstrap", address, "--json", "--timeout", "60s", *words)
    assert done.code == code, done
    return json.loads(done.out)


def leave_streams_group(address, group):
    lists = dict.fromkeys(("active_tasks", "standby_tasks", "warmup_tasks", "client_tags"))
    offsets = dict.fromkeys(("task_offsets", "task_end_offsets"))
    request = StreamsGroupHeartbeatRequest(
        group_id=group, member_id="member", member_epoch=-1, endpoint_information_epoch=0, **lists, **offsets
    )
    with KafkaConnection(address) as connection:
        assert not connection.call(request).error_code


def test_repeated_replay_of_a_wal_sends_each_record_once(broker, tmp_path, capsys):
    check_repeated_replay(capsys, WalArchive(in_folder(tmp_path / "bucket").bucket), broker.address)


def test_share_and_streams_groups_follow_the_archive_until_they_are_used(broker, tmp_path, capsys):
    source, target = SourceTopic(tmp_path, name="jobs"), Target(broker.address)

    def replay(*words, code=0):
        rows = run_replay(capsys, source.url, broker.address, "jobs", "--groups", *words, code=code)["groups"]
        assert [(row["group"], row["share"]) for row in rows] == [("app", False), ("workers", True)]
        return [row["outcome"] for row in rows]

    source.fill(10)
    source.archive_groups(streams={"app": 4}, share={"workers": 3})
    assert [replay("--dry-run"), replay(), replay()] == [["set"] * 2, ["set"] * 2, ["unchanged"] * 2]
    source.fill(10)
    source.archive_groups(streams={"app": 14}, share={"workers": 17})
    assert replay() == ["set"] * 2
    (found,) = ClusterRequests(target.properties, WAIT_S).fetch_offsets(["app"])["app"]
    assert (found.offset, found.metadata) == (target.read("jobs")[0][14].offset, "stream time")

    group_protocols.commit_as_streams_group(broker.address, "app", "jobs", 19)
    with closing(ShareConsumer({**target.properties, "group.id": "workers"})) as worker:
        worker.subscribe(["jobs"])
        received = until("records arrive", lambda: list(worker.poll(1)), timeout_s=WAIT_S)
        assert [record.key() for record in received] == [b"k17", b"k18", b"k19"]
        worker.commit_sync()
        assert replay() in (["kept", "kept"], ["kept", "unchanged"])  # Kafka's stored start offset can lag
        source.archive_groups(streams={"app": 14}, share={"workers": 12})
        for words in (["--dry-run"], []):
            assert replay("--overwrite-offsets", *words, code=1) == ["active"] * 2
    leave_streams_group(broker.address, "app")
    assert [replay("--overwrite-offsets"), replay()] == [["set"] * 2, ["unchanged"] * 2]


def test_acls_and_quotas_are_added_once(broker, tmp_path, capsys):
    source, requests = SourceTopic(tmp_path, name="ledger"), ClusterRequests(Target(broker.address).properties, WAIT_S)
    source.fill(3)
    acls = {topic_acl("ledger"), topic_acl("ledger", "eve", allows=False)}
    quotas = [('{"user": "app"}', "producer_byte_rate", 1e6)]
    source.archive_access(acls, quotas, ["app"])
    replay = partial(run_replay, capsys, source.url, broker.address, "--all", "--acls")
    access = replay()["access"]
    assert (access["acls"], access["quotas"], access["users_without_password"]) == (2, 1, ["app"])
    until("the broker has the ACLs", lambda: set(requests.describe_acls()) == acls)
    assert set(quotas) <= set(requests.describe_quotas())
    assert replay()["access"] == access | {"acls": 0, "quotas": 0}


def test_topics_are_created_under_a_partition_quota(broker, tmp_path, capsys):
    requests = ClusterRequests(Target(broker.address).properties, WAIT_S)
    quota = '{"client-id": "limited"}', "controller_mutation_rate", 1.5
    requests.alter_quotas([quota])
    until("the broker has the quota", lambda: quota in requests.describe_quotas())
    for name in "abc":
        source = SourceTopic(tmp_path, 3, name)
        source.fill(2, partition=2)
    result = run_replay(capsys, source.url, broker.address, "--all", "-X", "client.id=limited")
    assert result["records"] == 6
    assert any("quota on new partitions" in note for note in result["notes"])


def test_only_the_next_creation_waits_for_a_partition_quota(broker):
    requests = ClusterRequests(Target(broker.address).properties, WAIT_S)
    quota = '{"client-id": "slow"}', "controller_mutation_rate", 0.1
    requests.alter_quotas([quota])
    until("the broker has the quota", lambda: quota in requests.describe_quotas())
    cluster = TargetCluster(broker.address, {"client.id": "slow"}, 20, SystemClock(), warn=pytest.fail)
    topic = TargetTopic(name="last", topic_id=None, partitions=6, settings={})
    assert cluster.create_topics([topic], validate_only=False) == {}
    assert cluster.connect()
    with pytest.raises(pytest.fail.Exception, match="waiting"):
        cluster.create_topics([topic], validate_only=True)


def test_partitions_move_to_new_connections_in_order(broker, tmp_path, capsys, monkeypatch):
    for name, value in {"_DISTANT_S": 0, "_FULL_LANE_BYTES": 0, "_GROWTH_INTERVAL_MS": 1}.items():
        monkeypatch.setattr(produce_lanes, name, value)
    source, threads = SourceTopic(tmp_path, 4, "spread"), set()
    for partition in range(4):
        source.fill(100, partition, value_bytes=100)
    requests = itertools.count()

    def observe(_, response):
        threads.add(threading.current_thread())  # one for each connection
        if next(requests) == 150:
            proxy.disconnect()
        return response

    with kafka_proxy_to(broker.address) as proxy:
        proxy.rewriters[PRODUCE] = observe
        run_replay(capsys, source.url, proxy.address, "spread", "-X", "batch.size=200")
    assert len(threads) > 2
    until(
        "the records are visible", lambda: contents(Target(broker.address).read("spread")) == contents(source.records)
    )


def test_transient_refusals_of_other_services_lose_and_repeat_nothing(broker, tmp_path, capsys):
    source = SourceTopic(tmp_path, name="refused")
    for _ in range(8):
        source.fill(2)
    source.configure({"segment.ms": "600000"})
    creation_errors = [ErrorCode.throttling_quota_exceeded]
    batch_errors = [None, ErrorCode.corrupt_message, None, ErrorCode.unknown_producer_id]

    def refuse_topics(request, response):
        if creation_errors:
            codes = {"refused": creation_errors.pop()}
        else:
            names = (topic.name for topic in request.topics for item in topic.configs if item.name == "segment.ms")
            codes = dict.fromkeys(names, ErrorCode.invalid_request)
        rows = tuple(replace(row, error_code=codes.get(row.name, row.error_code)) for row in response.topics)
        return replace(response, topics=rows)

    def refuse_batch(request):
        if not (code := batch_errors and batch_errors.pop()):
            return None
        row = produce_response.PartitionProduceResponse(
            index=0, error_code=code, base_offset=-1, log_start_offset=0, record_errors=()
        )
        topic = produce_response.TopicProduceResponse(name="refused", partition_responses=(row,))
        return produce_response.ProduceResponse(responses=(topic,))

    with kafka_proxy_to(broker.address, {PRODUCE: (8, 8)}) as proxy:
        proxy.rewriters[CREATE_TOPICS], proxy.responders[PRODUCE] = refuse_topics, refuse_batch
        result = run_replay(capsys, source.url, proxy.address, "refused")
    assert not batch_errors
    assert all(any(text in note for note in result["notes"]) for text in ("quota on new partitions", "segment.ms"))
    until(
        "the records are visible", lambda: contents(Target(broker.address).read("refused")) == contents(source.records)
    )


@pytest.mark.parametrize(("share_ms", "is_share"), [(0, False), (2, True)])
def test_reused_group_name_gets_the_type_that_was_used_last(broker, tmp_path, capsys, share_ms, is_share):
    source = SourceTopic(tmp_path)
    source.fill(10)
    source.archive_groups(streams={"reused": 4}, share={"reused": 3}, share_ms=share_ms)
    result = run_replay(capsys, source.url, broker.address, "t", "--groups", "--dry-run")
    assert [row["share"] for row in result["groups"]] == [is_share]
    assert any("a share group named reused" in note for note in result["notes"])


def test_topic_that_became_compacted_keeps_its_history(broker, tmp_path, capsys):
    cluster = Target(broker.address)
    cluster.create("users")
    cluster.create("table", config={"cleanup.policy": "compact", "retention.ms": "1000"})
    producer = Producer(cluster.properties)
    producer.produce("users", b"without a key")
    producer.flush(WAIT_S)
    produce(broker.address, "users", 5, keys=1)
    mirror = MirrorDaemon(tmp_path / "mirror", f"file:{tmp_path / 'bucket'}", bootstrap=broker.address)
    try:
        daemon_ops.copy(mirror.start(), roll=True)
        delete_records(cluster, "users", 1)
        kafka_cluster.Cluster({1: broker}).alter("users", cleanup_policy="compact")
        until("the broker has the policy", lambda: cluster.settings("users")["cleanup.policy"] == "compact")
        for _ in range(2):  # a later snapshot must remember the change
            daemon_ops.copy(mirror, roll=True)
    finally:
        mirror.kill()
    result = run_replay(capsys, mirror.remote, broker.address, "users", "table", "--topic-prefix", "dr-")
    assert [cluster.settings(name)["cleanup.policy"] for name in ("dr-users", "dr-table")] == ["delete", "compact"]
    assert result["records"] == 6
    words = "users", "table", "--topic-prefix", "dr-", "--apply-settings", "all"
    users = run_replay(capsys, mirror.remote, broker.address, *words)["topics"][1]
    defaults = {f"message.timestamp.{name}": None for name in ("type", "before.max.ms", "after.max.ms")}
    assert users["applied"] == {"cleanup.policy": "compact", **defaults}
    until("the copy has the policy", lambda: cluster.settings("dr-users")["cleanup.policy"] == "compact")
    words = ("--remote", mirror.remote, "--to", tmp_path / "restored", "--dry-run", "--json")
    rows = json.loads(tierd(capsys, "restore", *words).out)["topics"]
    skipped = {row["topic"]: [item["name"] for item in row["not_applied"]] for row in rows}
    assert (skipped["users"], skipped["table"]) == (["cleanup.policy"], [])


def create_order(rng):
    order = {
        "status": rng.choice(["NEW", "SHIPPED", "FAILED"]),
        "total": rng.randrange(100),
        "paid": rng.random() < 0.5,
        "customer": rng.choice([{"city": "Oslo"}, {"city": "Tromsø"}, {}]),
        "items": [{"sku": f"A-{number}"} for number in rng.sample(range(10), rng.randrange(4))],
    }
    return json.dumps(order).encode()


def write_orders(cluster, topic, start_ms):
    """Write a round of records each second from *start_ms*. Return the committed ones, by partition and in order."""
    rng = Random(1)
    plain = Producer(cluster.properties)
    transactional = transactions.producer(cluster.address, topic)
    ledger = {partition: [] for partition in range(3)}
    for number, kind in enumerate(["plain", "commit", "abort"] * 4):
        producer = plain if kind == "plain" else transactional
        timestamp_ms = start_ms + 1000 * number
        if kind != "plain":
            producer.begin_transaction()
        for order in rng.choices(range(60), k=30):
            key = b"order-%d" % order
            value = None if rng.random() < 0.2 else create_order(rng)
            producer.produce(topic, value, key, partition=order % 3, timestamp=timestamp_ms)
            if kind != "abort":
                ledger[order % 3].append((timestamp_ms, key, value))
        assert not producer.flush(WAIT_S)
        if kind == "commit":
            producer.commit_transaction(WAIT_S)
        elif kind == "abort":
            producer.abort_transaction(WAIT_S)
    return ledger


def build_table(records_by_partition, until_ms=None):
    """Return the sorted rows of partition, key, timestamp and value that a consumer of these records keeps."""
    table = {}
    for partition, records in records_by_partition.items():
        for timestamp_ms, key, value, *_ in records:
            if until_ms is None or timestamp_ms < until_ms:
                table[partition, key] = partition, key, timestamp_ms, value
    return sorted(row for row in table.values() if row[-1] is not None)


def consume_rows(cluster, topic):
    records = ((partition, record) for partition, found in cluster.read(topic).items() for record in found)
    return [(partition, record.key, record.timestamp_ms, record.value) for partition, record in records]


def test_searches_of_a_compacted_topic_agree_with_a_consumer_and_duckdb(broker, tmp_path, capsys, start):
    cluster = Target(broker.address)
    delayed = {"min.compaction.lag.ms": str(2**40), "min.cleanable.dirty.ratio": "0", "internal.segment.bytes": "3000"}
    cluster.create("orders", 3, {"cleanup.policy": "compact", **delayed})
    start_ms = SystemClock().now_ms() - 60_000
    until_ms = start_ms + 6_000
    ledger = write_orders(cluster, "orders", start_ms)
    earlier_table = build_table(ledger, until_ms)
    until("the markers are written", lambda: build_table(contents(cluster.read("orders"))) == build_table(ledger))
    url = f"file:{tmp_path / 'bucket'}"
    only_orders = "--set", "mirror.topics.include=orders"
    mirror = start(MirrorDaemon(tmp_path / "mirror", url, extra=only_orders, bootstrap=broker.address))
    daemon_ops.copy(mirror, roll=True)

    def has_compacted_each_partition():
        removed = set(earlier_table) - set(consume_rows(cluster, "orders"))
        return {partition for partition, *_ in removed} == set(ledger)

    kafka_cluster.Cluster({1: broker}).alter("orders", min_compaction_lag_ms=0)
    until("the cleaner has removed values of the earlier table", has_compacted_each_partition)
    table = build_table(contents(cluster.read("orders")))

    def run(command, *words):
        result = tierd(capsys, command, "orders", "--remote", url, *words)
        assert result.code == 0, result
        assert "WARNING" not in result.err
        return result.out

    def check_state(name, expected, *words):
        printed = parse_json_lines(run("cat", "--json", *words))
        run("export", "--format", "jsonl", "--to", tmp_path / name, *words)
        for records in (printed, read_export(tmp_path / name)):
            assert sorted((item.partition, item.key, item.timestamp, item.value) for item in records) == expected
        run("replay", "--bootstrap", broker.address, "--to-topic", name, *words)
        until("the replayed records are visible", lambda: len(consume_rows(cluster, name)) >= len(expected))
        assert sorted(consume_rows(cluster, name)) == expected

    check_state("orders-now", table, "--latest-per-key")
    check_state("orders-earlier", earlier_table, "--latest-per-key", "--until", until_ms)

    run("export", "--text", "--format", "parquet", "--to", tmp_path / "all")
    with duckdb.connect(config={"autoinstall_known_extensions": False}) as db:
        exported = db.read_parquet(f"{tmp_path}/all/*.parquet")
        assert len(exported) == sum(map(len, ledger.values()))
        for expression, condition in SQL_CONDITIONS.items():
            expected = exported.filter(condition).select("partition", '"offset"').fetchall()
            printed = parse_json_lines(run("cat", "--json", "--where", expression))
            assert 0 < len(expected) < len(exported), condition
            assert [(record.partition, record.offset) for record in printed] == sorted(expected), expression


@pytest.mark.full
@pytest.mark.timeout(900)
def test_targets_and_progress_get_the_archived_replication_factor(tmp_path, capsys):
    settings = {"default.replication.factor": "1", "min.insync.replicas": "1"}
    with kafka_cluster.running(tmp_path / "kafka", settings) as cluster:
        target = Target(cluster.bootstrap)
        ledger = NewTopic("ledger", 1, 3, config={"min.insync.replicas": "2"})
        target.admin.create_topics([ledger])["ledger"].result(WAIT_S)
        produce(cluster.bootstrap, "ledger", 5)
        mirror = MirrorDaemon(tmp_path / "mirror", f"file:{tmp_path / 'bucket'}", bootstrap=cluster.bootstrap)
        try:
            daemon_ops.copy(mirror.start(), roll=True)
        finally:
            mirror.kill()
        replay = partial(run_replay, capsys, mirror.remote, cluster.bootstrap, "ledger", "--to-topic")
        assert not any("replication factor" in note for note in replay("copy")["notes"])
        for words in (["--replication-factor=2", "--dry-run"], ["--replication-factor=2"], []):
            assert any("factor is 2, but was 3" in note for note in replay("fewer", *words)["notes"])
        assert "replication factor" in replay("more", "--replication-factor=4", code=1)["error"]
        names = ("copy", "tierd-replay-progress", "fewer")
        assert [len(cluster.partitions(name)[0].replicas) for name in names] == [3, 3, 2]
        assert target.settings("copy")["min.insync.replicas"] == "2"
