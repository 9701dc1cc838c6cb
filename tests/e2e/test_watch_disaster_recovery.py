"""A Kafka cluster is destroyed under load, with its tierds and all disks, and a new Kafka resumes from the bucket.

Nothing is uploaded on request. The test waits for events in the bucket, and then holds the restore to the recovery
points that the nodes have published.
"""

import json
import os
import shutil
import signal
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import pytest
from confluent_kafka import Consumer, TopicPartition

from e2e.test_restore import config_of
from kit.harnesses.bucket import BucketFixture
from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import create, until
from kit.harnesses.kafka_metadata import ArchivedMetadata, commit
from kit.servers import kafka, watch_fleet
from kit.servers.watch_daemon import watching
from kit.servers.watch_fleet import Fleet
from kit.workloads import disaster_clients
from kit.workloads.cluster_clients import offsets
from kit.workloads.disaster_clients import (
    RECORDS_PER_PARTITION,
    UPDATED_KEY,
    WAIT_S,
    Clients,
    Part,
    Row,
    new_consumer,
    new_producer,
    part_and_row,
    write,
)
from tierd.remote.format.node_reports import read_nodes

pytestmark = [pytest.mark.full, pytest.mark.e2e, pytest.mark.kafka, pytest.mark.s3, pytest.mark.timeout(900)]

MAX_AGE_MS = 2000
TIERDS = {"tierd.archive.max.age.ms": str(MAX_AGE_MS), "remote.groups.interval.ms": "1s"}
CLEANER = {"log.cleaner.enable": "true", "log.cleaner.backoff.ms": "500", "log.cleaner.dedupe.buffer.size": "4000000"}
SHORT_RETENTION = {"log.retention.ms": "1", "log.retention.check.interval.ms": "200", "log.initial.task.delay.ms": "0"}
SETTINGS = {
    "busy": {"max.message.bytes": "500000", "segment.ms": "7000"},
    "quiet": {"message.timestamp.type": "LogAppendTime"},
    "payments": {"compression.type": "lz4"},
    "state": {"cleanup.policy": "compact", "segment.ms": "3000", "min.cleanable.dirty.ratio": "0.01"},
}
"""The segments of `quiet` and `payments` never roll, so only the age limit can archive them."""
BUSY, PAYMENTS = ([(topic, number) for number in range(3)] for topic in ("busy", "payments"))
QUIET, STATE = ("quiet", 0), ("state", 0)
PARTS = [*BUSY, *PAYMENTS, QUIET, STATE]
HELD = PAYMENTS[:2]
"""The partitions of the transaction that is open when the cluster is lost."""
GROUP, STOPPED_GROUP, STOPPED_AT = "billing", "stopped", 10
TORN, BETWEEN, OPEN, NEW = b"torn", b"between", b"open", b"new"
"""Record keys."""

Records = Mapping[Part, list[Row]]


@dataclass(frozen=True, kw_only=True)
class Loss:
    """What is known of the destroyed cluster. Times are epoch milliseconds."""

    bucket: BucketFixture
    clients: Clients
    marker_ms: float
    """A time that all recovery points had passed well before the loss."""
    lost_ms: float
    recovery_points: Mapping[Part, int]

    def stable_before(self, part: Part, time_ms: float) -> list[Row]:
        return [row for row, stable_ms in self.clients.consumed[part] if stable_ms < time_ms]


def now_ms() -> float:
    return time.time() * 1000


def read_recovery_points(bucket: BucketFixture) -> dict[Part, int]:
    times = dict.fromkeys(PARTS, 0)
    for report in read_nodes(bucket.bucket.store, bucket.bucket.keys):
        for point in report.recovery_points or ():
            for part in ((point.topic, number) for number in point.partitions):
                times[part] = max(times[part], point.time_ms)
    return times


@pytest.fixture(scope="module")
def loss(tmp_path_factory: pytest.TempPathFactory, minio_bucket: BucketFixture) -> Loss:
    home = tmp_path_factory.mktemp("cluster")
    bucket = minio_bucket.with_prefix(home.name)
    with watch_fleet.running(home, bucket, TIERDS, CLEANER) as fleet:
        for topic, settings in SETTINGS.items():
            fleet.kafka.create(topic, sum(name == topic for name, _ in PARTS), **settings)
        assert len({partition.leader for partition in fleet.kafka.partitions("payments").values()}) == 3
        with disaster_clients.running(fleet.kafka.bootstrap) as clients:
            marker_ms = run_workload(fleet, clients)
            clients.check()
            clients.stop_committing()
            lost_ms = now_ms()
            kill_everything(fleet)
    shutil.rmtree(home)
    points = read_recovery_points(bucket)
    return Loss(bucket=bucket, clients=clients, marker_ms=marker_ms, lost_ms=lost_ms, recovery_points=points)


def run_workload(fleet: Fleet, clients: Clients) -> float:
    """Bring the cluster to the state in which it is lost, and return the marker time. The clients keep running."""
    bootstrap, archived = fleet.kafka.bootstrap, ArchivedMetadata(fleet.remote_bucket.bucket)

    def wait(what: str, probe: Callable[[], object]) -> None:
        until(what, lambda: clients.check() or bool(probe()), timeout_s=WAIT_S)

    def wait_until_archived(parts: list[Part]) -> float:
        time_ms = now_ms()
        wait(
            f"the recovery points of {parts} have passed {time_ms}",
            lambda: min(map(read_recovery_points(fleet.remote_bucket).get, parts)) > time_ms,
        )
        return time_ms

    def write_quiet(total: int) -> None:
        write(plain, [QUIET], b"quiet", 1)
        wait("the group has read the quiet topic", lambda: len(clients.consumed[QUIET]) == total)

    def has_read(part: Part, prefix: bytes) -> bool:
        return any(row.key.startswith(prefix) for row, _ in clients.consumed[part])

    def has_archived_progress() -> bool:
        committed = {(entry.topic, entry.partition): entry.offset for entry in archived.entries(GROUP)}
        return all(committed.get(part, 0) > row.offset for part in PARTS for row, _ in clients.consumed[part][:1])

    plain, overlapped, hanging = (new_producer(bootstrap, name) for name in (None, "overlapped", "hanging"))
    clients.start_group(GROUP, list(SETTINGS))
    clients.start_producer([*BUSY, STATE])
    clients.start_transactions("first", PAYMENTS)
    clients.start_transactions("second", PAYMENTS)
    overlapped.init_transactions(WAIT_S)
    hanging.init_transactions(WAIT_S)
    write_quiet(1)
    wait("the group has read the busy topic", lambda: all(len(clients.consumed[part]) > STOPPED_AT for part in BUSY))
    wait("the group has read the compacted topic", lambda: clients.consumed[STATE])
    wait("both have committed", lambda: all(has_read(p, key) for p in PAYMENTS for key in (b"first", b"second")))
    wait("a transaction is aborted", lambda: clients.aborted)
    commit(bootstrap, STOPPED_GROUP, {"busy": STOPPED_AT})
    wait_until_archived([QUIET])
    wait("the offsets are archived", lambda: archived.entries(STOPPED_GROUP) and has_archived_progress())
    write_quiet(2)  # continues a segment that is partly archived
    marker_ms = wait_until_archived(PARTS)
    fleet.kafka.alter("quiet", retention_ms=1000)

    # In two partitions, the last stable offset stays between the records of a transaction and its COMMIT marker.
    # The record between them becomes overdue, so the bucket gets an open transaction that the third has committed.
    overlapped.begin_transaction()
    hanging.begin_transaction()
    for producer, parts, key in ((overlapped, PAYMENTS, TORN), (plain, HELD, BETWEEN), (hanging, HELD, OPEN)):
        write(producer, parts, key)
        assert producer.flush(WAIT_S) == 0
    overlapped.commit_transaction(WAIT_S)
    wait("the group has read up to the open transaction", lambda: has_read(HELD[0], BETWEEN))
    between = next(row.offset for row, _ in clients.consumed[HELD[0]] if row.key == BETWEEN)
    ids = {"payments": fleet.kafka.topic_id("payments")}
    wait("the overdue record is archived", lambda: fleet.copied_to(ids, HELD[0]) > between)
    wait("the commit is stable", lambda: has_read(PAYMENTS[2], TORN))
    wait_until_archived([PAYMENTS[2]])
    wait("Kafka has deleted the quiet topic's records", lambda: offsets(bootstrap, [QUIET])[QUIET] == (2, 2))
    wait("the retention is archived", lambda: archived.topics("quiet")[0].effective.get("retention.ms") == "1000")
    return marker_ms


def kill_everything(fleet: Fleet) -> None:
    pids = [pid for node in fleet.tierds.values() for pid in (node.pid, *node.tierer_pids())]
    for pid in (*pids, *(broker.pid for broker in fleet.kafka.nodes.values())):
        os.kill(pid, signal.SIGKILL)


@pytest.fixture
def run_tierd(loss: Loss, capsys, monkeypatch: pytest.MonkeyPatch) -> Callable[..., dict]:
    """Return a function that runs a command on the bucket, expects success, and returns its JSON output."""
    for name, value in loss.bucket.env.items():
        monkeypatch.setenv(name, value)

    def run(*words: str | Path) -> dict:
        result = tierd(capsys, *words, "--remote", loss.bucket.url, *loss.bucket.set_args, "--json")
        assert result.code == 0, result
        return json.loads(result.out)

    return run


@pytest.fixture
def new_kafka(tmp_path: Path) -> Iterator[kafka.Kafka]:
    """A formatted broker whose default retention would delete everything at once."""
    broker = kafka.Kafka(tmp_path / "kafka", SHORT_RETENTION)
    broker.format()
    yield broker
    broker.kill()


def test_bucket_is_intact(run_tierd: Callable[..., dict]) -> None:
    assert len(run_tierd("status")["fleet"]) == 3
    run_tierd("verify", "--deep")


def test_restore_without_a_cut_reaches_each_recovery_point(
    loss: Loss, run_tierd, new_kafka, report_figure, tmp_path, capsys
) -> None:
    summary = run_tierd("restore", "--no-consistent", "--to", new_kafka.data, "--kafka")
    restored = resume(new_kafka, loss, summary)
    for part, time_ms in loss.recovery_points.items():
        assert time_ms > loss.marker_ms
        check_records(part, restored[part], loss, time_ms)
    assert HELD[0] in {(row["topic"], row["partition"]) for row in summary["dropped_transactions"]}
    assert TORN in find_torn_transactions(restored)
    window_s = loss_window_s(loss, restored, [*BUSY, PAYMENTS[2]])
    report_figure(f"lost cluster, age limit {MAX_AGE_MS} ms: a restore lacks the last {window_s:.1f} s")
    check_can_be_archived(new_kafka, tmp_path, capsys)


def test_plain_restore_splits_no_transaction(loss: Loss, run_tierd, new_kafka, report_figure) -> None:
    summary = run_tierd("restore", "--to", new_kafka.data, "--kafka")
    restored = resume(new_kafka, loss, summary)
    cut = summary["consistent"]
    assert (cut["time_ms"], cut["limits"]) == (min(loss.recovery_points.values()), [])
    assert run_tierd("status")["recovery_point"]["time_ms"] == cut["time_ms"]
    assert cut["end_ms"] >= cut["time_ms"] - 15_000
    for part in PARTS:
        check_records(part, restored[part], loss, cut["end_ms"])
    assert find_torn_transactions(restored) == []
    window_s = loss_window_s(loss, restored, [*BUSY, *PAYMENTS])
    report_figure(f"lost cluster with an open transaction: a consistent restore lacks the last {window_s:.1f} s")


def resume(broker: kafka.Kafka, loss: Loss, summary: dict) -> Records:
    """Start the restored broker, check its settings, producers and groups, and return the restored records."""
    broker.start()
    for topic, settings in SETTINGS.items():
        assert config_of(broker.address, topic).items() >= settings.items()
    (quiet,) = (topic for topic in summary["topics"] if topic["topic"] == "quiet")
    assert quiet["replication_factor"] == 3
    not_applied = {setting["name"]: setting["value"] for setting in quiet["not_applied"]}
    assert not_applied.items() >= {"retention.ms": "1000", "min.insync.replicas": "2"}.items()
    wait_for_retention(broker)

    plain, transactional = new_producer(broker.address), new_producer(broker.address, "first")
    write(plain, [*BUSY, QUIET, STATE], NEW, 1)
    assert plain.flush(WAIT_S) == 0
    transactional.init_transactions(WAIT_S)
    transactional.begin_transaction()
    write(transactional, PAYMENTS, NEW, 1)
    transactional.commit_transaction(WAIT_S)

    with closing(new_consumer(broker.address, "audit", "error")) as consumer:
        consumer.assign([TopicPartition(*part, 0) for part in PARTS])
        restored = read_to_new_records(consumer, PARTS)
    with closing(new_consumer(broker.address, GROUP, "error")) as consumer:
        consumer.subscribe(list(SETTINGS))
        resumed = read_to_new_records(consumer, PARTS)
    assert summary["groups"]["reset_to_log_start"] == []
    for part in PARTS:
        last_read, _ = loss.clients.consumed[part][-1]
        assert {row for row in restored[part] if row.offset > last_read.offset} <= set(resumed[part]), part
        assert restored[part][0] not in resumed[part], f"{part}: the group started over"
    with closing(new_consumer(broker.address, STOPPED_GROUP, "error")) as consumer:
        consumer.assign([TopicPartition(*BUSY[0])])
        assert read_to_new_records(consumer, BUSY[:1])[BUSY[0]] == restored[BUSY[0]][STOPPED_AT:]
    return restored


def wait_for_retention(broker: kafka.Kafka) -> None:
    """Wait until the broker has applied its default retention to a new topic."""
    create(broker, "expiring")
    part, producer = ("expiring", 0), new_producer(broker.address)
    write(producer, [part], NEW, 1)
    assert producer.flush(WAIT_S) == 0
    until("retention has run", lambda: offsets(broker.address, [part])[part] == (1, 1), timeout_s=WAIT_S)


def read_to_new_records(consumer: Consumer, parts: list[Part]) -> Records:
    """Return the records that precede the one that was written to each partition after the restore."""
    rows: dict[Part, list[Row]] = defaultdict(list)

    def has_reached_end() -> bool:
        for message in consumer.consume(100_000, 0.1):
            assert message.error() is None, message.error()
            part, row = part_and_row(message)
            rows[part].append(row)
        return all(rows[part] and rows[part][-1].key == NEW for part in parts)

    until("a read_committed consumer reaches the end", has_reached_end, timeout_s=WAIT_S)
    return {part: rows[part][:-1] for part in parts}


def check_records(part: Part, restored: list[Row], loss: Loss, through_ms: float) -> None:
    """Assert that each record that was stable before *through_ms* is restored once, at its offset."""
    required, consumed = loss.stable_before(part, through_ms), loss.stable_before(part, now_ms())
    assert required
    assert len({row.value for row in restored}) == len(restored), f"{part}: a record is duplicated"
    assert not {row.key for row in restored} & {OPEN, *loss.clients.aborted}
    if part == STATE:  # Kafka may have compacted a segment before it was archived, or before the group read it
        assert {row for row in required if row.key != UPDATED_KEY} <= set(restored)
        values = {row.offset: row for row in consumed}
        assert all(values.get(row.offset, row) == row for row in restored)
        return
    assert restored[: len(required)] == required, part
    assert {row for row in restored if row.offset <= consumed[-1].offset} <= set(consumed), part


def check_can_be_archived(broker: kafka.Kafka, home: Path, capsys) -> None:
    """Archive the restored broker to a new bucket, as the last step of a recovery does."""
    with watching(broker, home, "watch.topics.exclude=expiring") as watcher:
        watcher.run_command("copy", "--wait", "--roll")
        watcher.run_command("verify", "--deep")
    result = tierd(capsys, "restore", "--remote", watcher.remote, "--to", home / "preview", "--dry-run", "--json")
    planned = json.loads(result.out)["partitions"]
    ranges = {(row["topic"], row["partition"]): (row["log_start"], row["log_end"]) for row in planned}
    assert ranges == offsets(broker.address, PARTS)


def find_torn_transactions(restored: Records) -> list[bytes]:
    counts = Counter(row.key for part in PAYMENTS for row in restored[part] if row.key != BETWEEN)
    assert {key.partition(b"-")[0] for key in counts} >= {b"first", b"second"}
    return [key for key, count in counts.items() if count != RECORDS_PER_PARTITION * len(PAYMENTS)]


def loss_window_s(loss: Loss, restored: Records, parts: list[Part]) -> float:
    """Return for how long the oldest record that is not restored had been stable when the cluster was lost."""
    kept = {(part, row) for part in parts for row in restored[part]}
    times = (time_ms for part in parts for row, time_ms in loss.clients.consumed[part] if (part, row) not in kept)
    return (loss.lost_ms - min(times, default=loss.lost_ms)) / 1000
