"""End offsets derived from Kafka's own files are never too high."""

import json
import shutil
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from kit.golden import golden
from tierd.base.ids import TopicPartition, Uuid
from tierd.storage.format import file_names
from tierd.storage.format.metadata_files import encode_checkpoint, encode_partition_metadata
from tierd.watch.kafka_checkpoints import applicable_ends, ends_from_checkpoints
from tierd.watch.log_dir_scanner import ScanResult, scan_log_dirs
from tierd.watch.model.replicas import EndOffsets, Replica

HANGING = TopicPartition("hanging", 0)


def _replicas(log_dir: Path) -> Sequence[Replica]:
    result = scan_log_dirs(ScanResult(), [log_dir], wanted=lambda topic: not topic.startswith("__"), now_ms=0)
    return list(result.replicas.by_id.values())


def _ends(log_dir: Path) -> dict[TopicPartition, EndOffsets]:
    replicas = _replicas(log_dir)
    found = ends_from_checkpoints(replicas)
    return {replica.name: found[replica.id] for replica in replicas if replica.id in found}


@pytest.fixture
def hanging(tmp_path: Path) -> Path:
    """A log directory with one partition, which has an open transaction."""
    final = golden("kafka") / "final"
    shutil.copytree(final / str(HANGING), tmp_path / str(HANGING))
    for name in (file_names.META_PROPERTIES, file_names.REPLICATION_CHECKPOINT, file_names.RECOVERY_POINT_CHECKPOINT):
        shutil.copy(final / name, tmp_path / name)
    return tmp_path


def test_checkpoints_after_a_clean_shutdown_match_list_offsets() -> None:
    found = _ends(golden("kafka") / "final")
    rows = map(json.loads, (golden("kafka") / "final.answers.jsonl").read_text().splitlines())
    latest = {
        (row["topic"], row["isolation"]): row["offset"]
        for row in rows
        if row["api"] == "ListOffsets" and row["timestamp"] == -1
    }
    assert len(found) == 18
    assert {(partition.topic, 0): ends.high_watermark for partition, ends in found.items()} | {
        (partition.topic, 1): ends.last_stable for partition, ends in found.items()
    } == latest


@pytest.mark.parametrize("name", [file_names.REPLICATION_CHECKPOINT, file_names.RECOVERY_POINT_CHECKPOINT])
def test_lower_checkpoint_limits_the_high_watermark(hanging: Path, name: str) -> None:
    (hanging / name).write_bytes(encode_checkpoint({HANGING: 299}))
    assert _ends(hanging)[HANGING].high_watermark == 299


@pytest.mark.parametrize("name", [file_names.REPLICATION_CHECKPOINT, file_names.RECOVERY_POINT_CHECKPOINT])
@pytest.mark.parametrize("content", [None, b"", b"nonsense"])
def test_missing_or_corrupt_checkpoint_gives_no_end_offsets(hanging: Path, name: str, content: bytes | None) -> None:
    if content is None:
        (hanging / name).unlink()
    else:
        (hanging / name).write_bytes(content)
    assert _ends(hanging) == {}


def test_corrupt_snapshot_affects_only_its_partition(hanging: Path) -> None:
    shutil.copytree(golden("kafka") / "final" / "txn-0", hanging / "txn-0")
    for snapshot in (hanging / str(HANGING)).glob("*.snapshot"):
        snapshot.write_bytes(b"corrupt")
    assert _ends(hanging).keys() == {TopicPartition("txn", 0)}


def test_new_leaders_offsets_do_not_apply_to_a_replica_in_an_older_epoch(hanging: Path) -> None:
    """Its records above its own high watermark may be unacknowledged ones from the old leader."""
    replicas, own = _replicas(hanging), _ends(hanging)[HANGING]
    further = replace(own, high_watermark=own.high_watermark + 1)
    assert applicable_ends(replicas, {HANGING: further})
    assert applicable_ends(replicas, {HANGING: replace(own, leader_epoch=own.leader_epoch + 1)})
    assert not applicable_ends(replicas, {HANGING: replace(further, leader_epoch=own.leader_epoch + 1)})


@pytest.mark.parametrize("is_created_again", [False, True])
def test_offsets_do_not_apply_to_a_deleted_topic_of_the_same_name(hanging: Path, is_created_again: bool) -> None:
    replicas, empty = _replicas(hanging), replace(_ends(hanging)[HANGING], high_watermark=0, last_stable=0)
    assert applicable_ends(replicas, {HANGING: empty})
    if is_created_again:
        (hanging / str(HANGING) / file_names.PARTITION_METADATA).write_bytes(encode_partition_metadata(Uuid(b"n" * 16)))
    else:
        shutil.rmtree(hanging / str(HANGING))
    assert not applicable_ends(replicas, {HANGING: empty})
