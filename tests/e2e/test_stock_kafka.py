"""Unmodified Kafka can read what tierd writes, with both its dump tool and its broker."""

import re
from collections import defaultdict
from pathlib import Path

import confluent_kafka
import pytest

from kit.clients import traffic
from kit.clients.transactions import SMALL, WAIT_S, producer, write
from kit.servers import kafka
from kit.servers.daemon import running

pytestmark = [pytest.mark.e2e, pytest.mark.kafka, pytest.mark.timeout(240)]

RECORDS = 6_000
TRANSACTIONS = "in-transactions"
DUMP = "org.apache.kafka.tools.DumpLogSegments"
CODECS = ("none", "gzip", "snappy", "lz4", "zstd")


def topic_of(codec: str) -> str:
    return f"written-{codec}"


def records_of(codec: str) -> list[traffic.Message]:
    return list(traffic.stream(codec, 0, RECORDS, 700))


@pytest.fixture(scope="module")
def written(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A data directory after a clean stop, with a topic for each codec, several segments each."""
    data = tmp_path_factory.mktemp("stock") / "data"
    with running(data, None, "--set", "segment.bytes=1MiB", *SMALL) as tierd:
        for codec in CODECS:
            sent = records_of(codec)
            traffic.produce_confluent(tierd.address, topic_of(codec), sent, **{"compression.type": codec})
        traffic.group_confluent(tierd.address, topic_of("none"), "group", 100)
        write_transactions(tierd.address)
        assert tierd.stop() == 0
    return data


@pytest.fixture(scope="module")
def dumped(written: Path) -> dict[str, str]:
    """The output of Kafka's dump tool for each partition."""
    kinds = ("*.log", "*.*index", "*.snapshot")
    files = [file for codec in CODECS for kind in kinds for file in sorted(written.glob(f"{topic_of(codec)}-0/{kind}"))]
    _, *output = re.split("^Dumping (.*)$", kafka.dump_log_segments(*files), flags=re.MULTILINE)
    assert output[::2] == [str(file) for file in files]
    texts: dict[str, str] = defaultdict(str)
    for file, text in zip(files, output[1::2], strict=True):
        texts[file.parent.name] += text
    return texts


def write_transactions(address: str) -> None:
    """Write transactions, aborting every third. The last stays open across several segments."""
    writer = producer(address, "writer")
    for n in range(9):
        write(writer, TRANSACTIONS, [b"x" * 50_000] * 5, commit=n % 3 != 1)
    writer.begin_transaction()
    place = confluent_kafka.TopicPartition(TRANSACTIONS, 0, 7)
    members = confluent_kafka.Consumer({"bootstrap.servers": address, "group.id": "group"})
    writer.send_offsets_to_transaction([place], members.consumer_group_metadata(), WAIT_S)
    for _ in range(50):
        writer.produce(TRANSACTIONS, b"y" * 50_000)
    writer.flush(WAIT_S)


def test_dump_tool_finds_open_committed_and_aborted_transactions(written: Path) -> None:
    directory = written / f"{TRANSACTIONS}-0"
    logs = sorted(directory.glob("*.log"))
    output = kafka.dump_log_segments(
        *logs, *sorted(directory.glob("*.txnindex")), *sorted(directory.glob("*.snapshot"))
    )
    lines = output.splitlines()
    assert len(logs) >= 4
    assert all("isvalid: true" in line for line in lines if line.startswith("baseOffset:"))
    assert output.count("endTxnMarker: COMMIT") == 6
    assert output.count("endTxnMarker: ABORT") == 3
    aborted = [re.search(r"firstOffset: (\d+) lastOffset: (\d+) lastStableOffset: (\d+)", line) for line in lines]
    assert [tuple(map(int, found.groups())) for found in aborted if found] == [
        (6, 11, 12),
        (24, 29, 30),
        (42, 47, 48),
    ]
    last = [line for line in lines if "currentTxnFirstOffset" in line][-1]
    assert "currentTxnFirstOffset: OptionalLong[54]" in last
    assert "mismatch" not in output.lower()
    offsets = [path for path in sorted(written.glob("__consumer_offsets-*/*.log")) if path.stat().st_size]
    output = kafka.java(DUMP, "--offsets-decoder", "--files", ",".join(map(str, offsets)))
    assert "isTransactional: true" in output
    assert '"offset":7' in output
    state = [path for path in sorted(written.glob("__transaction_state-*/*.log")) if path.stat().st_size]
    output = kafka.java(DUMP, "--transaction-log-decoder", "--files", ",".join(map(str, state)))
    assert '"transactionalId":"writer"' in output


@pytest.mark.parametrize("codec", CODECS)
def test_dump_tool_finds_every_batch_valid(dumped: dict[str, str], codec: str) -> None:
    output = dumped[f"{topic_of(codec)}-0"]
    batches = [line for line in output.splitlines() if line.startswith("baseOffset:")]
    assert batches
    assert all("isvalid: true" in line for line in batches)
    assert f"compresscodec: {codec}" in batches[0].lower()
    assert "mismatch" not in output.lower()
    assert sum("| offset:" in line for line in output.splitlines()) == RECORDS


def test_kafka_opens_the_directories_and_serves_the_same_records(written: Path, tmp_path: Path) -> None:
    with kafka.opened(tmp_path / "kafka", written, [topic_of(c) for c in CODECS]) as broker:
        for codec in CODECS:
            got = traffic.consume_confluent(broker.address, topic_of(codec), 0, RECORDS)
            assert traffic.digest(got) == traffic.digest(records_of(codec))
        output = broker.log.read_text()
    for word in ("Recovering", "corrupt", "Found invalid", "Rebuilding", "stray"):
        assert word not in output, [line for line in output.splitlines() if word in line][:3]
