"""The log engine writes the same files as the recorded Kafka, and leaves Kafka's files unchanged."""

from pathlib import Path

import pytest

from kit.builders.logs import DataDirectory, golden_batches, golden_settings
from kit.golden import golden
from tierd.base.ids import TopicPartition
from tierd.storage.format.batch_header import parse_header
from tierd.storage.format.metadata_files import parse_partition_metadata
from tierd.storage.format.snapshot_file import ProducerEntry, parse_snapshot
from tierd.storage.state.segment_inventory import INVENTORY_FILE

LOG_APPEND = {"logappend", "logappend-plain"}
WRITTEN = [
    "codec-none", "codec-gzip", "codec-snappy", "codec-lz4", "codec-zstd", "logappend", "logappend-plain", "broker-lz4",
    "broker-uncompressed", "idempotent", "txn", "timestamps", "tiny", "big", "prealloc", "multi",
]  # fmt: skip


def compare(ours: Path, kafkas: Path) -> None:
    """Check that all files are identical. Snapshots are compared by entry, because their order is arbitrary."""
    paths = sorted(path for path in kafkas.iterdir() if path.suffix != ".deleted")
    assert sorted(path.name for path in ours.iterdir() if path.name != INVENTORY_FILE) == [path.name for path in paths]
    for path in paths:
        got, want = (ours / path.name).read_bytes(), path.read_bytes()
        if path.suffix == ".snapshot":
            assert by_id(got) == by_id(want), path.name
        else:
            assert got == want, path.name


def by_id(raw: bytes) -> list[ProducerEntry]:
    return sorted(parse_snapshot(raw), key=lambda entry: entry.producer_id)


@pytest.mark.parametrize("topic", WRITTEN)
def test_appending_the_same_batches_gives_the_same_files(topic: str, tmp_path: Path) -> None:
    source = golden("kafka") / "clean" / f"{topic}-0"
    data_dir = DataDirectory(tmp_path)
    directory = data_dir.open()
    tp = TopicPartition(topic, 0)
    topic_id = parse_partition_metadata((source / "partition.metadata").read_bytes())
    log = directory.create(tp, topic_id, golden_settings(topic))
    log.begin(0, 0)
    for raw in golden_batches(source):
        want = parse_header(raw)
        raw[:8] = bytes(8)
        now_ms = want.max_timestamp_ms if topic in LOG_APPEND else data_dir.clock.now_ms() + 10**12
        done = log.append(raw, now_ms=now_ms, internal=True)
        assert (done.first_offset, done.duplicate) == (want.base_offset, False)
    directory.close(clean=True)
    compare(data_dir.data / f"{topic}-0", source)


@pytest.mark.parametrize("recording", ["clean", "final"])
def test_opening_and_closing_changes_nothing(recording: str, tmp_path: Path) -> None:
    data_dir = DataDirectory(tmp_path)
    directory = data_dir.adopt(recording)
    assert directory.unidentified == {}
    assert directory.strange == []
    directory.close(clean=True)
    for path in (golden("kafka") / recording).iterdir():
        if path.is_dir():
            compare(data_dir.data / path.name, path)
    meta = (golden("kafka") / recording / "meta.properties").read_bytes()
    assert (data_dir.data / "meta.properties").read_bytes() == meta
