"""A mirror archives a cluster, which is destroyed. One `tierd replay` then fills three new brokers that require SASL,
although it is killed again and again and a broker restarts. The judge is the ledger of the source's clients."""

import json
import os
import shutil
import signal
import time
from collections import defaultdict
from contextlib import closing, contextmanager
from dataclasses import dataclass

import pytest
from confluent_kafka import IsolationLevel, TopicPartition
from confluent_kafka.admin import OffsetSpec, ScramCredentialInfo, ScramMechanism, UserScramCredentialUpsertion

from kit.clients.topic_writer import read_to_end
from kit.fault_injection.killed_replay import run_killed, start_suspended
from kit.harnesses.bucket import BucketFixture
from kit.harnesses.daemon_ops import until
from kit.harnesses.replay import Target
from kit.ports import free_ports
from kit.servers import kafka, kafka_cluster
from kit.servers.mirror_daemon import MirrorDaemon
from kit.workloads.disaster_clients import WAIT_S
from kit.workloads.ledger_clients import Clients, Ledger, Writer
from tierd.remote.format.node_reports import read_nodes

pytestmark = [pytest.mark.e2e, pytest.mark.kafka, pytest.mark.s3, pytest.mark.full, pytest.mark.timeout(1800)]

CLEANER = {"log.cleaner.enable": "true", "log.cleaner.backoff.ms": "500", "log.cleaner.dedupe.buffer.size": "4000000"}
MIRROR = ("tierd.archive.max.age.ms=3000", "remote.groups.interval.ms=1s", "mirror.refresh.interval.ms=1s")
CODECS = ("none", "gzip", "snappy", "lz4", "zstd")
COMPACTED = {"cleanup.policy": "compact", "segment.ms": "2000", "min.cleanable.dirty.ratio": "0.01"}
TOPICS = {
    **{f"events-{codec}": (3, {}) for codec in CODECS},
    "orders": (3, {"max.message.bytes": "3000000"}),
    "payments": (2, {"compression.type": "lz4"}),
    "shipments": (2, {"segment.bytes": "2000000", "index.interval.bytes": "1024"}),
    "balances": (2, COMPACTED),
    "profiles": (2, COMPACTED | {"delete.retention.ms": "172800000"}),
    "sessions": (1, COMPACTED | {"cleanup.policy": "delete,compact"}),
    "_schemas": (1, {"cleanup.policy": "compact"}),
    "stamped": (2, {"message.timestamp.type": "LogAppendTime"}),
    "small-messages": (1, {"max.message.bytes": "20000"}),
    "short-lived": (1, {"retention.ms": "3600000"}),
    "wide": (12, {"flush.messages": "100000"}),
    "audit.log": (1, {"compression.type": "gzip"}),
    "shared": (2, {}),
    "blocked": (1, {}),
    "empty": (2, {}),
}
"""The partition count and settings of each."""
CHANGED_SETTINGS = {"retention.ms": "-1", "message.timestamp.type": "CreateTime"}
"""The source's values would delete the records, or replace their timestamps."""
CLEANED = ("balances", "profiles", "sessions")
TRANSACTIONAL = ("orders", "payments", "shipments", "balances")
PLAIN = tuple(topic for topic in TOPICS if topic not in (*TRANSACTIONAL, "empty"))
GROUPS = {
    "billing": (TRANSACTIONAL, 2000),
    "slow": (("events-zstd", "stamped"), 7),
    "cache": (("profiles", "shared"), 2000),
}
"""The topics of each running group, and how many records it takes at a time."""
STOPPED_GROUP, STOPPED_AT = "stopped", 201
PARTITION_RECORDS = 1500
KILLS = (
    ("fenced", 7),
    ("topic_created", 1),
    ("records_sent", 3),
    ("committed", 3),
    ("records_delivered", 2),
    ("checkpoint_sent", 2),
    ("checkpoint_delivered", 2),
    ("fenced", 15),
    ("committing", 2),
    ("committed", 4),
)
RATE = "1000"
"""Of the runs that are killed, so that they leave records for the last one."""
LOGIN = {
    "security.protocol": "SASL_PLAINTEXT",
    "sasl.mechanism": "SCRAM-SHA-512",
    "sasl.username": "replay",
    "sasl.password": "a test password",
}


def parts_of(*topics):
    return [(topic, number) for topic in topics for number in range(TOPICS[topic][0])]


@dataclass(kw_only=True)
class Loss:
    """What is known of the destroyed cluster."""

    bucket: BucketFixture
    ledger: Ledger
    safe_s: float
    """What was committed before this time is well before the cut."""
    safe_offsets: dict
    """The offsets of the groups at that time."""
    late_s: float
    """What was sent after this time is well after the cut."""


def write_history(source, ledger, writers):
    """Fill the topics before the mirror starts, and wait until the source has compacted some."""
    for number, topic in enumerate(PLAIN):
        keys = [b"key-%d" % n for n in range(600)] if topic in CLEANED else None
        writers[CODECS[number % len(CODECS)]].write(parts_of(topic), PARTITION_RECORDS, keys)
    for turn in range(12):
        writer = writers["first" if turn % 2 else "second"]
        writer.begin()
        writer.write(parts_of(*TRANSACTIONAL), PARTITION_RECORDS // 10, [b"key-%d" % n for n in range(600)])
        writer.end(commit=turn % 3 != 0)

    def is_compacted(topic):
        writers["none"].write(parts_of(topic), 1)  # closes the segment
        found = read_to_end(source.address, topic, TOPICS[topic][0], "read_committed")
        return len(found) < 0.7 * sum(len(ledger.list_committed(part)) for part in parts_of(topic))

    for topic in CLEANED:
        until(f"{topic} is compacted", lambda topic=topic: is_compacted(topic), timeout_s=WAIT_S)


def read_recovery_point_s(bucket, topics):
    """Return the earliest recovery point of *topics*, or 0 if a partition has none."""
    times = defaultdict(int)
    for report in read_nodes(bucket.bucket.store, bucket.bucket.keys):
        for point in report.recovery_points or ():
            times |= {(point.topic, number): point.time_ms for number in point.partitions}
    return min(times[part] for part in parts_of(*topics)) / 1000


def run_until_loss(source, bucket, ledger, writers):
    """A transaction that never ends holds the cut back, so that the archive has records on both sides of it."""

    def wait(what, probe):
        until(what, lambda: clients.check() or probe(), timeout_s=WAIT_S)

    with closing(Clients(source.address, ledger)) as clients:
        clients.start_writer(writers["zstd"], parts_of(*PLAIN))
        clients.start_transactions(writers["first"], parts_of(*TRANSACTIONAL))
        clients.start_transactions(writers["second"], parts_of("payments", "orders"))
        for group, (topics, step_records) in GROUPS.items():
            clients.start_group(group, topics, step_records)
        wait("every group has committed", lambda: all(ledger.offsets[group] for group in GROUPS))
        wait("the mirror has caught up", lambda: read_recovery_point_s(bucket, TOPICS) > 0)
        safe_offsets, safe_s = {group: dict(found) for group, found in ledger.offsets.items()}, time.time()
        wait("all that is archived", lambda: read_recovery_point_s(bucket, TOPICS) > safe_s + 5)
        writers["long"].begin()
        writers["long"].write(parts_of("shared"), 5)
        begun_s = time.time()
        wait("other records follow its records", lambda: time.time() > begun_s + 5)
        writers["endless"].begin()
        writers["endless"].write(parts_of("blocked"), 5)
        late_s = time.time() + 2
        wait("the long transaction is open at the cut", lambda: time.time() > late_s)
        writers["long"].write(parts_of("shared"), 5)
        writers["long"].end(commit=True)
        others = set(TOPICS) - {"blocked"}
        wait("later records are archived", lambda: read_recovery_point_s(bucket, others) > late_s + 3)
    return Loss(bucket=bucket, ledger=ledger, safe_s=safe_s, safe_offsets=safe_offsets, late_s=late_s)


@pytest.fixture(scope="module")
def loss(tmp_path_factory, minio_bucket):
    home, ledger = tmp_path_factory.mktemp("source"), Ledger()
    bucket = minio_bucket.with_prefix(f"replay-{home.name}")
    with kafka.running(home / "kafka", CLEANER) as source:
        client = Target(source.address)
        for topic, (partitions, settings) in TOPICS.items():
            client.create(topic, partitions, settings)
        writers = {codec: Writer(source.address, ledger, codec) for codec in CODECS}
        for name, codec in (("first", "zstd"), ("second", "snappy"), ("long", "gzip"), ("endless", "none")):
            writers[name] = Writer(source.address, ledger, codec, name)
        write_history(source, ledger, writers)
        stopped = ledger.offsets[STOPPED_GROUP] = dict.fromkeys(
            parts_of("events-gzip", "orders", "profiles"), STOPPED_AT
        )
        with client.consumer(STOPPED_GROUP) as consumer:
            consumer.commit(offsets=[TopicPartition(*part, at) for part, at in stopped.items()], asynchronous=False)
        words = [*bucket.set_args, *(f"--set={setting}" for setting in MIRROR)]
        mirror = MirrorDaemon(home / "mirror", bucket.url, home / "state", words, bucket.env, bootstrap=source.address)
        try:
            mirror.start(timeout_s=WAIT_S)
            lost = run_until_loss(source, bucket, ledger, writers)
        finally:
            mirror.kill()
        source.kill()
    shutil.rmtree(home)
    return lost


@contextmanager
def running_with_sasl(home):
    """Yield three brokers and the addresses of their SASL listeners. The test itself uses the plaintext ones."""
    cluster, addresses = kafka_cluster.formatted(home, {}, kafka.FLAGS), [f"127.0.0.1:{port}" for port in free_ports(3)]
    for broker, address in zip(cluster.nodes.values(), addresses, strict=True):
        listeners = f"PLAINTEXT://{broker.address},SASL_PLAINTEXT://{address}"
        broker.settings |= {
            "listeners": f"{listeners},CONTROLLER://127.0.0.1:{broker.controller_port}",
            "advertised.listeners": listeners,
            "listener.security.protocol.map": "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SASL_PLAINTEXT:SASL_PLAINTEXT",
            "sasl.enabled.mechanisms": LOGIN["sasl.mechanism"],
            "listener.name.sasl_plaintext.scram-sha-512.sasl.jaas.config": (
                "org.apache.kafka.common.security.scram.ScramLoginModule required;"
            ),
            "connections.max.reauth.ms": "8000",
            "log.retention.ms": "604800000",
        }
        broker.configure()
    try:
        client, user = Target(cluster.start().bootstrap), LOGIN["sasl.username"]
        scram = ScramCredentialInfo(ScramMechanism.SCRAM_SHA_512, 4096)
        change = UserScramCredentialUpsertion(user, scram, LOGIN["sasl.password"].encode())
        client.admin.alter_user_scram_credentials([change])[user].result(WAIT_S)
        yield cluster, ",".join(addresses)
    finally:
        cluster.kill()


@dataclass(kw_only=True)
class Recovery:
    target: Target
    report: dict
    """The JSON output of the run that was not killed."""
    received: dict
    """The committed records of each partition."""
    offsets_after_kills: list
    """The sum of the target's end offsets after each kill."""
    restarted_parts: dict
    """The end offsets, just before its restart, of the partitions that the broker led."""


def read_ends(target, parts, isolation=IsolationLevel.READ_UNCOMMITTED):
    """Return the end offsets of those partitions that exist."""
    existing = target.topics()
    query = {TopicPartition(*part): OffsetSpec.latest() for part in parts if part[0] in existing}

    def ask():
        futures = target.admin.list_offsets(query, isolation_level=isolation) if query else {}
        if any(future.exception(WAIT_S) for future in futures.values()):
            return None  # a new partition has no leader yet
        return {(part.topic, part.partition): future.result().offset for part, future in futures.items()}

    return until("the end offsets are known", ask, timeout_s=WAIT_S)


@pytest.fixture(scope="module")
def recovery(loss, tmp_path_factory):
    home = tmp_path_factory.mktemp("target")
    (home / "client.properties").write_text("".join(f"{name}={value}\n" for name, value in LOGIN.items()))
    with running_with_sasl(home) as (cluster, bootstrap), pytest.MonkeyPatch.context() as patch:
        for name, value in loss.bucket.env.items():
            patch.setenv(name, value)
        words = ["replay", "--all", "--remote", loss.bucket.url, *loss.bucket.set_args]
        words += ["--bootstrap", bootstrap, "--client-config", str(home / "client.properties"), "--timeout", "90s"]
        target, parts, offsets_after_kills = Target(cluster.bootstrap), parts_of(*TOPICS), []
        for point, count in KILLS:
            run_killed(point, count, *words, "--rate", RATE, commit_often=False)
            offsets_after_kills.append(sum(read_ends(target, parts).values()))
            print(time.strftime("%X"), "killed at", point, count, "with", offsets_after_kills[-1], "offsets")
        with start_suspended("records_sent", 5, *words, "--json") as replay:
            led = [(topic, n) for topic in TOPICS for n, item in cluster.partitions(topic).items() if item.leader == 2]
            restarted_parts = read_ends(target, led)
            cluster.nodes[2].kill()
            os.kill(replay.pid, signal.SIGCONT)
            cluster.start(2)
            output, errors = replay.communicate(timeout=600)
        assert replay.returncode == 0, (output, errors)
        until("all is replicated", lambda: all(map(cluster.is_fully_replicated, TOPICS)), timeout_s=WAIT_S)
        until(
            "all markers are written",
            lambda: read_ends(target, parts, IsolationLevel.READ_COMMITTED) == read_ends(target, parts),
            timeout_s=WAIT_S,
        )
        yield Recovery(
            target=target,
            report=json.loads(output),
            received={(topic, n): records for topic in TOPICS for n, records in target.read(topic).items()},
            offsets_after_kills=offsets_after_kills,
            restarted_parts=restarted_parts,
        )


def match_entries(loss, recovery, part):
    """Return the ledger's entry for each received record, after checking that it was committed and is unchanged."""
    committed, records = (
        {entry.headers: entry for entry in loss.ledger.list_committed(part)},
        recovery.received.get(part, []),
    )
    entries = [committed[record.headers] for record in records]
    assert [entry.contents for entry in entries] == [(r.timestamp_ms, r.key, r.value, r.headers) for r in records], part
    return entries


def test_faults_hit_a_replay_in_progress(recovery):
    total, after_kills = sum(map(len, recovery.received.values())), recovery.offsets_after_kills
    assert len(after_kills) == 10
    assert len(set(after_kills)) >= 7
    assert after_kills[-1] < total
    assert sum(topic["earlier_records"] for topic in recovery.report["topics"]) > 0
    uncommitted = sum(
        len(found) for topic in TOPICS for found in recovery.target.read(topic, "read_uncommitted").values()
    )
    assert uncommitted > total
    ends = recovery.restarted_parts
    assert sum(recovery.received[part][-1].offset >= end for part, end in ends.items() if part in recovery.received) > 5


def test_every_committed_record_before_the_cut_arrives_once_and_in_order(loss, recovery):
    assert len(TOPICS) == 20
    assert recovery.report["consistent"]["guaranteed"], recovery.report["consistent"]
    ledger, matched = loss.ledger, {part: match_entries(loss, recovery, part) for part in parts_of(*TOPICS)}
    replayed_transactions = {entry.transaction for entries in matched.values() for entry in entries}
    assert "long-0" in ledger.committed_s.keys() - replayed_transactions
    assert any(ledger.committed_s[name] > loss.safe_s for name in replayed_transactions - {None})
    for part, entries in matched.items():
        offsets, committed = [entry.offset for entry in entries], ledger.list_committed(part)
        assert offsets == sorted(set(offsets)), part
        assert all(entry.sent_s < loss.late_s for entry in entries), part
        assert part[0] == "empty" or any(entry.sent_s > loss.late_s for entry in committed), part
        last_of_key = {entry.key: entry for entry in committed}
        for entry in set(committed) - set(entries):
            if part[0] in CLEANED and entry != last_of_key[entry.key]:
                continue
            assert ledger.get_commit_time_s(entry) > loss.safe_s, (part, entry)
            if entry.transaction is None:
                assert entry.offset > offsets[-1], (part, entry)
            else:
                assert entry.transaction not in replayed_transactions, (part, entry)


def test_topics_have_their_partitions_and_settings(recovery):
    found = recovery.target.topics()
    for topic, (partitions, settings) in TOPICS.items():
        assert [len(item.replicas) for item in found[topic].partitions.values()] == [3] * partitions, topic
        assert (settings | CHANGED_SETTINGS).items() <= recovery.target.settings(topic).items(), topic


@pytest.mark.parametrize("group", [*GROUPS, STOPPED_GROUP])
def test_group_skips_no_record_and_repeats_only_recent_ones(loss, recovery, group):
    last, safe = loss.ledger.offsets[group], loss.safe_offsets[group]
    assert safe
    for topic in {topic for topic, _ in last}:
        committed = recovery.target.committed(group, topic)
        for part in parts_of(topic):
            assert part not in safe or part[1] in committed, part
            for record, entry in zip(recovery.received[part], match_entries(loss, recovery, part), strict=True):
                if record.offset < committed.get(part[1], 0):
                    assert entry.offset < last[part], (part, entry)
                else:
                    assert entry.offset >= safe.get(part, 0), (part, entry)
