"""Transactions with unmodified clients and tools, in both tiers."""

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import confluent_kafka
import pytest
from kafka import KafkaConsumer, KafkaProducer
from kafka import TopicPartition as KafkaPythonPartition
from kafka.structs import OffsetAndMetadata

from kit.clients import kafka_tools as tools
from kit.clients import traffic
from kit.clients.transactions import SMALL, TransactionalCopier, committed_offset, producer, read, values, write
from kit.golden import golden
from kit.harnesses import daemon_ops
from kit.servers import kafka
from kit.servers.daemon import Daemon, running

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]

TOOLS = "org.apache.kafka.tools."


@pytest.fixture(scope="module")
def tierd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    """A shared daemon. Each test uses its own topics."""
    place = tmp_path_factory.mktemp("tierd")
    with running(place / "data", f"file:{place / 'bucket'}", "--set", "segment.bytes=1MiB", *SMALL) as daemon:
        yield daemon
        assert daemon.stop() == 0


def test_transactional_copy_is_exactly_once(tierd: Daemon) -> None:
    sent = list(traffic.stream("in", 0, 400, 100))
    traffic.produce_confluent(tierd.address, "in", sent)
    for number, share in enumerate((150, 250)):  # the second begins where the first was committed
        copier = TransactionalCopier(
            address=tierd.address, source="in", target="out", group="copiers", transactional_id="copier",
            aborts=lambda n: n % 3 == 1,
        )  # fmt: skip
        copier.copy(share)
        assert committed_offset(tierd.address, "in", "copiers") == 150 + 250 * number
    assert values(tierd.address, "out") == [b"copied " + m.value for m in sent]
    assert len(values(tierd.address, "out", committed=False)) > 450
    # The result is the same after a restart.
    assert tierd.stop() == 0
    tierd.start()
    assert values(tierd.address, "out") == [b"copied " + m.value for m in sent]
    assert committed_offset(tierd.address, "in", "copiers") == 400


def test_newer_producer_fences_the_older_one(tierd: Daemon) -> None:
    old = producer(tierd.address, "x")
    old.begin_transaction()
    old.produce("fenced", b"of a zombie")
    old.flush(30)
    new = producer(tierd.address, "x")
    write(new, "fenced", [b"of the new one"], commit=True)
    with pytest.raises(confluent_kafka.KafkaException):
        old.commit_transaction(30)
    assert values(tierd.address, "fenced") == [b"of the new one"]
    assert values(tierd.address, "fenced", committed=False) == [b"of a zombie", b"of the new one"]


def test_timed_out_transaction_is_aborted(tierd: Daemon) -> None:
    slow = producer(tierd.address, "slow", **{"transaction.timeout.ms": 1500})
    slow.begin_transaction()
    slow.produce("late", b"too late")
    slow.flush(30)
    write(producer(tierd.address, "quick"), "late", [b"in time"], commit=True)
    consumer = KafkaConsumer(
        "late", bootstrap_servers=tierd.address, auto_offset_reset="earliest", isolation_level="read_committed",
        consumer_timeout_ms=30_000, group_id=None,
    )  # fmt: skip
    try:
        assert next(consumer).value == b"in time"  # waits until the slow one no longer holds it back
    finally:
        consumer.close()
    with pytest.raises(confluent_kafka.KafkaException):
        slow.commit_transaction(30)


def test_kafka_python_commits_offsets_in_a_transaction(tierd: Daemon) -> None:
    traffic.produce_confluent(tierd.address, "py-in", traffic.stream("py-in", 0, 10, 50))
    client = KafkaProducer(bootstrap_servers=tierd.address, transactional_id="p", acks="all")
    try:
        client.init_transactions()
        for offset, end in ((3, client.abort_transaction), (7, client.commit_transaction)):
            client.begin_transaction()
            client.send("py-out", b"up to %d" % offset, partition=0)
            place = {KafkaPythonPartition("py-in", 0): OffsetAndMetadata(offset, "", -1)}
            client.send_offsets_to_transaction(place, "py")
            end()
    finally:
        client.close()
    assert values(tierd.address, "py-out") == [b"up to 7"]
    assert committed_offset(tierd.address, "py-in", "py") == 7


def upload_and_evict(tierd: Daemon, topic: str, *, pinned: str = "") -> dict[str, Any]:
    """Upload and evict as much as possible. *pinned* is the expected reason why some segments stay."""
    done = tierd.run_command("copy", "--wait", "--roll", expect=3 if pinned else 0)
    assert pinned in done.stderr
    daemon_ops.evict(tierd)
    return tierd.partition(topic)


def test_read_committed_is_the_same_in_both_tiers(tierd: Daemon) -> None:
    client = producer(tierd.address, "writer")
    seen = []
    for n in range(12):
        records = [b"%d " % n + b"x" * 60_000 for _ in range(6)]
        write(client, "tiers", records, commit=n % 3 != 1)
        seen += records if n % 3 != 1 else []
    write(client, "tiers", [b"z" * 60_000] * 25, commit=False)  # its marker comes a segment later than it begins
    before = read(tierd.address, "tiers")
    assert [value for _, _, value in before] == seen
    everything = read(tierd.address, "tiers", committed=False)
    daemon_ops.copy(tierd)
    daemon_ops.evict(tierd)
    row = tierd.partition("tiers")
    assert 97 < row["local_start"] < row["log_end"], row
    assert read(tierd.address, "tiers") == before
    row = upload_and_evict(tierd, "tiers")
    assert row["local_start"] == row["log_end"] == row["copied_to"], row
    assert read(tierd.address, "tiers") == before
    assert read(tierd.address, "tiers", committed=False) == everything


def test_open_transaction_keeps_its_segments_local(tierd: Daemon) -> None:
    client = producer(tierd.address, "open")
    write(client, "held", [b"x" * 100_000] * 5, commit=True)
    client.begin_transaction()
    for n in range(30):
        client.produce("held", b"%d " % n + b"y" * 100_000)
    client.flush(30)
    row = upload_and_evict(tierd, "held", pinned="has had a transaction open since offset 6")
    assert row["copied_to"] <= 6 < row["log_end"], row
    client.abort_transaction(30)
    row = upload_and_evict(tierd, "held")
    assert row["local_start"] == row["log_end"] == row["copied_to"] == 37, row
    assert values(tierd.address, "held") == [b"x" * 100_000] * 5


@pytest.mark.kafka
def test_kafka_message_copier_and_transaction_listing(tierd: Daemon, tmp_path: Path) -> None:
    sent = [b"%d" % n for n in range(300)]
    plain = confluent_kafka.Producer({"bootstrap.servers": tierd.address})
    for value in sent:
        plain.produce("java-in", value)
    assert plain.flush(30) == 0
    copier = (
        "--broker-list", tierd.address, "--input-topic", "java-in", "--input-partition", "0",
        "--output-topic", "java-out", "--consumer-group", "java", "--transactional-id", "java-copier",
        "--transaction-size", "50", "--max-messages", "300", "--enable-random-aborts", "--use-group-metadata",
        "--group-mode",
    )  # fmt: skip
    kafka.java(TOOLS + "TransactionalMessageCopier", *copier)
    assert values(tierd.address, "java-out") == sent
    assert committed_offset(tierd.address, "java-in", "java") == 300
    with tools.running(tierd.address, tmp_path) as kafka_tools:
        output = rows(kafka_tools, "list")
        assert output[0][0] == "TransactionalId"
        assert "CompleteCommit" in next(row for row in output if row[0] == "java-copier")
        assert "CompleteCommit" in rows(kafka_tools, "describe", "--transactional-id", "java-copier")[1]
    perf = ("--topic", "perf", "--num-records", "5000", "--record-size", "200", "--throughput", "-1")
    props = ("--producer-props", f"bootstrap.servers={tierd.address}", "acks=all")
    transactional = ("--transactional-id", "perf", "--transaction-duration-ms", "100")
    assert "5000 records sent" in kafka.java(TOOLS + "ProducerPerformance", *perf, *transactional, *props)
    assert len(values(tierd.address, "perf")) == 5000


def rows(kafka_tools: tools.ToolRunner, *args: str) -> list[list[str]]:
    """Return the output of kafka-transactions.sh as rows of fields."""
    output = kafka_tools.run("TransactionsCommand", *args)
    assert output.status == 0, output
    return [line.split() for line in output.text.splitlines() if line.strip()]


@pytest.mark.kafka
def test_tool_finds_and_aborts_a_hanging_transaction(tmp_path: Path) -> None:
    """The partition is adopted from a Kafka whose coordinator has forgotten the transaction."""
    data = tmp_path / "data"
    data.mkdir()
    shutil.copytree(golden("kafka") / "final" / "hanging-0", data / "hanging-0")
    with (
        running(data, f"file:{tmp_path / 'bucket'}", *SMALL) as tierd,
        tools.running(tierd.address, tmp_path) as kafka_tools,
    ):
        upload_and_evict(tierd, "hanging", pinned="producer 3000 has had a transaction open since offset 0")
        found = rows(kafka_tools, "find-hanging", "--broker-id", "1")
        assert [row[:4] for row in found[1:]] == [["hanging", "0", "3000", "0"]]
        described = rows(kafka_tools, "describe-producers", "--topic", "hanging", "--partition", "0")
        assert described[1][:2] == ["3000", "0"]
        rows(kafka_tools, "abort", "--topic", "hanging", "--partition", "0", "--start-offset", "0")
        assert rows(kafka_tools, "find-hanging", "--broker-id", "1")[1:] == []
        aborted = {offset for _, offset, _ in read(tierd.address, "hanging", committed=False)}
        aborted -= {offset for _, offset, _ in read(tierd.address, "hanging")}
        assert 0 in aborted
        row = upload_and_evict(tierd, "hanging")
        assert row["copied_to"] == row["log_end"] == 311
        assert tierd.stop() == 0
