"""Kills replays with group offsets at different steps, and checks what the target has at the end."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from random import Random

from compat.installation import check_out
from kit.builders.plugin_bucket import EPOCH
from kit.fault_injection.killed_replay import run_killed, start_suspended
from kit.harnesses.daemon_ops import until
from kit.harnesses.records import T0_MS
from kit.harnesses.replay import WAIT_S, SourceTopic, Target, contents, random_source, unread
from kit.servers.kafka import Kafka
from kit.servers.kafka_cluster import Cluster
from tierd.cli.main import run
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.batch_header import HEADER_BYTES
from tierd.storage.format.compression import Codec
from tierd.storage.format.records import Record

_LIBRDKAFKA = ("-X", "compression.type=lz4")
_KILLS = (
    ("topic_created", 1, ()),
    ("records_delivered", 1, ()),
    ("checkpoint_delivered", 2, _LIBRDKAFKA),
    ("fenced", 1, ()),
    ("committed", 1, ()),
    ("records_sent", 2, ()),
    ("checkpoint_delivered", 2, ()),
    ("committing", 1, _LIBRDKAFKA),
    ("write_progress", 1, ()),
    ("commit_group_offsets", 1, ()),
)


def prepare_replay(folder: Path, bootstrap: str, topic: str) -> tuple[SourceTopic, dict, list[str]]:
    """Return an archive with every codec and with transactions, its group offsets, and the command that replays it."""
    source = random_source(folder, 3, 120)
    groups = {f"{topic}-{n}": {log.partition: log.end * n // 3 for log in source.logs} for n in range(4)}
    source.commit(groups)
    words = ["replay", "t", "--remote", source.url, "--bootstrap", bootstrap, "--to-topic", topic, "--groups"]
    return source, groups, [*words, "--timeout", "90s"]


def check_exact(target: Target, topic: str, source: SourceTopic, groups: dict) -> None:
    """Assert that *topic* has each record once, and that each group continues with the first that it had not read."""

    def read_complete():  # a commit returns before its markers are written
        found = target.read(topic)
        return found if sum(map(len, found.values())) >= sum(map(len, source.records.values())) else None

    received = until(f"{topic} is complete", read_complete, timeout_s=WAIT_S)
    assert contents(received) == contents(source.records)
    for group, offsets in groups.items():
        committed = target.committed(group, topic)
        assert committed.keys() == offsets.keys()
        assert unread(received, committed) == unread(source.records, offsets)


def check_replay_survives_ten_kills(folder: Path, bootstrap: str) -> None:
    """Runs of both producers fence and resume each other."""
    (source, groups, words), target = prepare_replay(folder, bootstrap, "replayed"), Target(bootstrap)
    for point, count, options in _KILLS:
        run_killed(point, count, *words, *options)
    assert run(words) == 0
    check_exact(target, "replayed", source, groups)
    assert contents(target.read("replayed", "read_uncommitted")) != contents(source.records)


def check_replay_survives_a_failover(folder: Path, cluster: Cluster) -> None:
    """A leader dies with batches that it has appended but not acknowledged, because a follower was suspended."""
    source, target = SourceTopic(folder, 6), Target(cluster.bootstrap)
    for log in source.logs:
        for _ in range(200):
            source.fill(30, log.partition, value_bytes=1000, upload=False)
        log.upload(source.store, (0, log.end))
    groups = {"failed-over": dict.fromkeys(range(6), 3001)}
    source.commit(groups)
    words = ["replay", "t", "--remote", source.url, "--bootstrap", cluster.bootstrap, "--to-topic", "failed-over"]
    words += ["-X", "batch.size=40000"]  # so that each partition has several batches in flight
    leader, follower = cluster.nodes[2], cluster.nodes[3]
    with start_suspended("records_sent", 300, *words, "--groups", "--timeout", "90s") as replay:
        assert 2 in {item.leader for item in cluster.partitions("failed-over").values()}
        os.kill(follower.pid, signal.SIGSTOP)
        os.kill(replay.pid, signal.SIGCONT)
        time.sleep(1)
        leader.kill()
        os.kill(follower.pid, signal.SIGCONT)
        leader.start()
        output = replay.communicate(timeout=WAIT_S * 3)
    assert replay.returncode == 0, output
    check_exact(target, "failed-over", source, groups)
    until("the leader is in sync again", lambda: cluster.is_fully_replicated("failed-over"), timeout_s=WAIT_S)


def check_whole_batches_are_replayed(folder: Path, broker: Kafka) -> None:
    """A run that was killed in a transaction is resumed, and a large batch arrives with the bytes that it had."""
    source, groups, words = prepare_replay(folder, broker.address, "replayed")
    log, rng = source.logs[0], Random(0)
    records = [Record(log.end + n, T0_MS, None, rng.randbytes(200).hex().encode(), ()) for n in range(500)]
    log.batches.append(encode_batch(records, codec=Codec.GZIP, level=1, leader_epoch=EPOCH))  # not the default level
    log.upload(source.store, (records[0].offset, log.end))
    source.records[0] += records
    run_killed("checkpoint_delivered", 2, *words)
    assert run(words) == 0
    check_exact(Target(broker.address), "replayed", source, groups)
    assert any(log.batches[-1][HEADER_BYTES:] in path.read_bytes() for path in broker.data.glob("replayed-0/*.log"))


def check_replay_of_release_is_resumed(folder: Path, bootstrap: str, release: str) -> None:
    """The release is killed by its own `killed_replay`, with some transactions committed and one open."""
    (source, groups, words), target = prepare_replay(folder / "bucket", bootstrap, "resumed"), Target(bootstrap)
    environment = os.environ | check_out(release, folder / "release")
    environment["PYTHONPATH"] += f"{os.pathsep}{folder / 'release' / 'tests'}"
    command = [sys.executable, "-m", "kit.fault_injection.killed_replay", "checkpoint_delivered", "4", *words]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=240, check=False)
    assert done.returncode == -signal.SIGKILL, done
    committed, written = (target.read("resumed", level) for level in ("read_committed", "read_uncommitted"))
    assert {} != contents(committed) != contents(written) != contents(source.records)
    assert run(words) == 0
    check_exact(target, "resumed", source, groups)
