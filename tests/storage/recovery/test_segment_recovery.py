"""Recovery after an unclean shutdown, compared with recordings of a killed and of a corrupted Kafka broker."""

from pathlib import Path

import pytest

from kit.builders.logs import (
    SMALL,
    T0,
    TOPIC_ID,
    TP,
    DataDirectory,
    batch,
    by_time,
    copy_recording,
    log_bytes,
    slice_bytes,
)
from kit.golden import golden, partitions
from tierd.base.ids import TopicPartition
from tierd.storage.errors import ProducerFenced, ReadOnly
from tierd.storage.format.file_names import Suffix, segment_file
from tierd.storage.format.metadata_files import parse_epochs
from tierd.storage.format.snapshot_file import parse_snapshot
from tierd.storage.log.log import Log
from tierd.storage.state.offset_gaps import GAP_COPY_PREFIX
from tierd.storage.state.segment_inventory import INVENTORY_FILE

RECOVERED = ["codec-none", "compacted", "hanging", "idempotent", "txn"]


def kafkas(recording: str, topic: str) -> Path:
    return golden("kafka") / recording / f"{topic}-0"


def differing(ours: Path, want: Path) -> set[str]:
    """Names of files that only one side has, or whose bytes differ."""
    names = {path.name for folder in (ours, want) for path in folder.iterdir() if path.suffix != ".deleted"}
    only_ours = {INVENTORY_FILE, *(name for name in names if name.startswith(GAP_COPY_PREFIX))}
    return {name for name in names - only_ours if read(ours / name) != read(want / name)}


def read(path: Path) -> bytes | None:
    return path.read_bytes() if path.exists() else None


def test_a_killed_broker_recovers_to_kafkas_files(tmp_path: Path) -> None:
    data_dir = DataDirectory(tmp_path)
    directory = data_dir.adopt("killed")
    for topic in RECOVERED:
        log = directory.logs[TopicPartition(topic, 0)]
        assert log.integrity.cuts == []
        log.begin(parse_epochs((kafkas("recovered", topic) / "leader-epoch-checkpoint").read_bytes())[-1].epoch, 0)
    directory.close(clean=True)
    for topic in RECOVERED:
        ours, want = data_dir.data / f"{topic}-0", kafkas("recovered", topic)
        for name in differing(ours, want):
            # Kafka forgets producers whose records are old; we remember them.
            assert name.endswith(".snapshot"), (topic, name)
            mine = {entry.producer_id: entry for entry in parse_snapshot((ours / name).read_bytes())}
            assert set(parse_snapshot((want / name).read_bytes())) <= set(mine.values())
        names = {path.name for path in want.iterdir()}
        assert {path.name for path in ours.iterdir()} - {INVENTORY_FILE} == names


CUT = {
    "torn-tail", "garbage-tail", "flip-last", "flip-mid", "batch-longer-than-file", "undecided-txn-torn",
}  # fmt: skip
"""The kinds whose bytes are truncated and quarantined. A tail of zeros is truncated too, but not kept."""
OURS, KAFKAS = "only we have it", "only Kafka has it"
NOT_LIKE_KAFKA = {
    "no-index": (
        "Kafka rescans the segment without an index and deletes the later snapshots; we keep them",
        {"00000000000000000105.snapshot": OURS, "00000000000000000135.snapshot": OURS},
    ),
    "leftover-deleted": (
        "Kafka deletes the snapshot at the log start offset; we keep it for the producers of deleted segments",
        {"00000000000000000035.snapshot": OURS},
    ),
    "no-timeindex": (
        "Kafka creates an empty file, so that time lookups return -1; we rebuild it",
        {"00000000000000000035.timeindex": "48 bytes, Kafka 0"},
    ),
    "flip-mid": (
        "Kafka deletes every segment after the corrupt batch; we truncate one segment and keep the others",
        {
            "00000000000000000035.index": "8 bytes, Kafka 2048",
            "00000000000000000035.timeindex": "12 bytes, Kafka 2040",
            "00000000000000000045.snapshot": KAFKAS,
            **{
                f"{base:020d}.{suffix}": OURS
                for base in (70, 105, 135, 165, 195)
                for suffix in ("log", "index", "timeindex", "snapshot")
            },
            "00000000000000000200.snapshot": OURS,
            "leader-epoch-checkpoint": "14 bytes, Kafka 13",
        },
    ),
}
"""The files that differ from Kafka's after startup, with the reason. All others are identical."""
KINDS = sorted(path.name[len("rd-") : -len("-0")] for path in partitions("kafka", "damaged"))


def test_all_recorded_kinds_of_corruption_are_covered() -> None:
    assert len(KINDS) == 24  # 23 kinds and a control
    assert set(NOT_LIKE_KAFKA) | CUT < set(KINDS)


@pytest.mark.parametrize("kind", sorted(set(KINDS) - {"no-partition-metadata"}))
def test_damage_is_repaired_as_kafka_does(kind: str, tmp_path: Path) -> None:
    topic = f"rd-{kind}"
    data_dir = DataDirectory(tmp_path)
    directory = data_dir.adopt("damaged", topic)
    log = directory.logs[TopicPartition(topic, 0)]
    log.begin(2, 0)
    assert bool(log.integrity.cuts) == (kind in CUT)
    assert len(list(data_dir.set_aside.rglob("*.log.*"))) == len(log.integrity.cuts)
    _, different = NOT_LIKE_KAFKA.get(kind, ("", {}))
    assert compared(log.directory, kafkas("repaired", topic)) == different
    directory.close(clean=False)


def compared(ours: Path, want: Path) -> dict[str, str]:
    """Describe each file that differs."""
    found = {}
    for name in differing(ours, want):
        mine, theirs = read(ours / name), read(want / name)
        if mine is None:
            found[name] = KAFKAS
        else:
            found[name] = OURS if theirs is None else f"{len(mine)} bytes, Kafka {len(theirs)}"
    return found


def test_corruption_in_the_middle_keeps_later_segments(tmp_path: Path) -> None:
    """Kafka deletes every later segment. tierd truncates only the corrupt one and quarantines the bytes."""
    data_dir = DataDirectory(tmp_path)
    directory = data_dir.adopt("damaged", "rd-flip-mid")
    log = directory.logs[TopicPartition("rd-flip-mid", 0)]
    assert (log.log_start, log.log_end) == (0, 200)
    assert [(cut.base, cut.next_offset) for cut in log.integrity.cuts] == [(35, 45)]
    assert log.gaps == ((45, 70),)
    assert "00000000000000000035.log.587-1987" in data_dir.set_aside_files()
    source = golden("kafka") / "damaged" / "rd-flip-mid-0"
    whole = {path.name: path.read_bytes() for path in sorted(source.glob("*.log"))}
    whole["00000000000000000035.log"] = whole["00000000000000000035.log"][:587]
    assert log_bytes(log) == b"".join(whole[name] for name in sorted(whole))
    directory.close(clean=True)
    again = data_dir.open()
    assert again.logs[log.name].gaps == ((45, 70),), "the gap survives a restart"
    again.logs[log.name].move_log_start(70)
    again.close(clean=True)
    assert data_dir.open().logs[log.name].gaps == ()


@pytest.mark.parametrize("kind", ["bad-index", "bad-index-size", "no-timeindex"])
def test_wrong_indexes_below_the_recovery_point_are_rebuilt(kind: str, tmp_path: Path) -> None:
    topic = f"rd-{kind}"
    log = DataDirectory(tmp_path).adopt("damaged", topic).logs[TopicPartition(topic, 0)]
    control = golden("kafka") / "damaged" / "rd-control-0"
    assert b"".join(path.read_bytes() for path in sorted(control.glob("*.log")))[:4] == bytes(4)
    for offset in range(log.log_end):
        raw = slice_bytes(log, offset, 1)
        assert int.from_bytes(raw[:8], "big") <= offset
    found = by_time(log, 0)
    assert found is not None
    assert found.offset == 0
    late = by_time(log, found.timestamp_ms + 40_000)
    assert late is not None
    assert late.timestamp_ms == found.timestamp_ms + 40_000


def test_partition_without_metadata_is_read_only(tmp_path: Path) -> None:
    data_dir = DataDirectory(tmp_path)
    directory = data_dir.adopt("damaged", "rd-no-partition-metadata")
    tp = TopicPartition("rd-no-partition-metadata", 0)
    assert directory.logs == {}
    assert list(directory.unidentified) == [tp]
    log = directory.read_only[tp]
    source = golden("kafka") / "damaged" / "rd-no-partition-metadata-0"
    assert log_bytes(log) == b"".join(path.read_bytes() for path in sorted(source.glob("*.log")))
    with pytest.raises(ReadOnly, match="its topic id is unknown"):
        log.append(batch(), now_ms=T0)
    with pytest.raises(ReadOnly):
        log.end_transaction(7, 0, 0, commit=True, now_ms=T0)
    before = log_bytes(log)
    directory.close(clean=True)
    assert not (directory.unidentified[tp] / "partition.metadata").exists()
    kept = (directory.path / "recovery-point-offset-checkpoint").read_text()
    assert "rd-no-partition-metadata 0 0" in kept.splitlines()
    directory = data_dir.open(topic_id=TOPIC_ID)
    assert directory.read_only == {}
    assert log_bytes(directory.logs[tp]) == before
    directory.close(clean=True)


def fill(log: Log, batches: int = 40, producer: int | None = 5) -> bytes:
    out = b""
    for i in range(batches):
        raw = batch(3, size=100, producer=None if producer is None else (producer, 0, i * 3))
        log.append(raw, now_ms=T0 + i)
        out += bytes(raw)
    return out


def test_nothing_is_lost_when_the_process_dies(tmp_path: Path) -> None:
    data_dir = DataDirectory(tmp_path)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    written = fill(log)
    assert len(log.closed()) > 2
    directory.close(clean=False)  # nothing is flushed or trimmed, as after a kill
    again = data_dir.open().logs[TP]
    assert (again.log_end, again.integrity.cuts) == (120, [])
    assert log_bytes(again) == written
    again.begin(1, 0)
    duplicate = again.append(batch(3, size=100, producer=(5, 0, 117)), now_ms=T0)
    assert (duplicate.duplicate, duplicate.first_offset) == (True, 117)
    with pytest.raises(ProducerFenced):
        again.append(batch(3, producer=(5, -1, 0)), now_ms=T0)


def test_recovery_gives_the_same_files_as_a_clean_shutdown(tmp_path: Path) -> None:
    clean, killed = DataDirectory(tmp_path / "clean"), DataDirectory(tmp_path / "killed")
    for place, cleanly in ((clean, True), (killed, False)):
        directory = place.open()
        fill(place.new_log(directory))
        directory.close(clean=cleanly)
    directory = killed.open()
    directory.close(clean=True)
    assert differing(clean.data / f"{TP}", killed.data / f"{TP}") == set()


def test_only_segments_from_the_recovery_point_are_scanned(tmp_path: Path) -> None:
    data_dir = DataDirectory(tmp_path)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    fill(log)
    job = log.durability.unflushed()
    assert job is not None
    job.run()
    log.durability.flushed(job)
    directory.write_checkpoints()
    directory.close(clean=False)
    first = data_dir.data / f"{TP}" / segment_file(0, Suffix.LOG)
    broken = bytearray(first.read_bytes())
    broken[200] ^= 1
    first.write_bytes(broken)
    again = data_dir.open().logs[TP]
    assert again.integrity.cuts == []  # the corruption is below the recovery point, where only a scrub finds it
    assert again.log_end == 120


def test_a_missing_epoch_file_is_rebuilt_from_the_batches(tmp_path: Path) -> None:
    data_dir = DataDirectory(tmp_path)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    fill(log, 20)
    log.begin(4, 0)
    fill(log, 20, producer=6)
    epochs = log.epochs
    directory.close(clean=True)
    (data_dir.data / f"{TP}" / "leader-epoch-checkpoint").unlink()
    assert data_dir.open().logs[TP].epochs == epochs


def test_the_epoch_at_the_log_end_without_records_is_kept(tmp_path: Path) -> None:
    data_dir = DataDirectory(tmp_path)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    fill(log, 1)
    log.begin(7, 0)
    directory.close(clean=True)
    assert data_dir.open().logs[TP].leader_epoch == 7


@pytest.mark.parametrize("clean", [True, False])
def test_producers_survive_without_any_snapshot(clean: bool, tmp_path: Path) -> None:
    data_dir = DataDirectory(tmp_path)
    directory = data_dir.open()
    fill(data_dir.new_log(directory))
    directory.close(clean=clean)
    for path in (data_dir.data / f"{TP}").glob("*.snapshot"):
        path.unlink()
    directory = data_dir.open()
    log = directory.logs[TP]
    log.begin(1, 0)
    assert log.append(batch(3, size=100, producer=(5, 0, 117)), now_ms=T0).duplicate
    snapshots = {path.name for path in log.directory.glob("*.snapshot")}
    bases = {segment_file(view.next_base, Suffix.SNAPSHOT) for view in log.closed()}
    assert bases <= snapshots


def test_interrupted_eviction_leaves_no_hole(tmp_path: Path) -> None:
    """The renames were issued oldest first, but only a later one reached the disk."""
    data_dir = DataDirectory(tmp_path)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    written = fill(log)
    views = log.closed()
    directory.close(clean=False)
    second = views[1].base
    for suffix in (Suffix.LOG, Suffix.INDEX, Suffix.TIME_INDEX):
        path = data_dir.data / f"{TP}" / segment_file(second, suffix)
        path.rename(path.with_name(path.name + ".deleted"))
    again = data_dir.open().logs[TP]
    assert (again.local_start, again.gaps) == (0, ())
    assert log_bytes(again) == written
    assert data_dir.set_aside_files() == []


@pytest.mark.parametrize("marked", [(0,), (0, 1)])
def test_interrupted_deletion_of_the_oldest_segments_is_finished(marked: tuple[int, ...], tmp_path: Path) -> None:
    data_dir = DataDirectory(tmp_path)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    fill(log)
    views = log.closed()
    directory.close(clean=True)
    (log.directory / INVENTORY_FILE).unlink()  # a deletion changes it first
    for number in marked:
        for path in (data_dir.data / f"{TP}").glob(f"{views[number].base:020d}.*"):
            path.rename(path.with_name(path.name + ".deleted"))
    assert data_dir.open().logs[TP].local_start == views[len(marked)].base
    assert not list((data_dir.data / f"{TP}").glob("*.deleted"))


def test_segments_replaced_by_compaction_are_not_restored(tmp_path: Path) -> None:
    """Kafka marks all source segments of a compacted one as deleted. The topic's policy may be unknown here."""
    data_dir = DataDirectory(tmp_path)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    fill(log)
    views = log.closed()
    directory.close(clean=True)
    folder = data_dir.data / f"{TP}"
    (folder / INVENTORY_FILE).unlink()
    for suffix in (Suffix.LOG, Suffix.INDEX, Suffix.TIME_INDEX):
        old = folder / segment_file(0, suffix)
        (folder / f"{old.name}.deleted").write_bytes(old.read_bytes())
        second = folder / segment_file(views[1].base, suffix)
        second.rename(folder / f"{second.name}.deleted")
    again = data_dir.open().logs[TP]
    assert (again.local_start, again.gaps) == (0, ())
    assert [view.base for view in again.closed()] == [0, *(view.base for view in views[2:])]


@pytest.mark.parametrize("recording", ["killed", "final"])
def test_compaction_holes_are_not_gaps_even_if_the_policy_is_unknown(recording: str, tmp_path: Path) -> None:
    data_dir = DataDirectory(tmp_path)
    copy_recording(recording, data_dir.data, "compacted")
    directory = data_dir.open(settings=SMALL)
    log = directory.logs[TopicPartition("compacted", 0)]
    assert log.gaps == ()
    last = max((data_dir.data / "compacted-0").glob("*.log"))
    assert log.log_end >= int(last.stem) > 0
    directory.close(clean=False)


def test_gap_recorded_without_a_topic_id_is_kept_once_the_id_is_known(tmp_path: Path) -> None:
    data_dir, tp = DataDirectory(tmp_path), TopicPartition("rd-flip-mid", 0)
    copy_recording("damaged", data_dir.data, tp.topic)
    metadata = data_dir.data / str(tp) / "partition.metadata"
    kept = metadata.read_bytes()
    metadata.unlink()
    directory = data_dir.open()
    assert directory.read_only[tp].gaps == ((45, 70),)
    directory.close(clean=True)
    metadata.write_bytes(kept)
    for _ in range(2):
        directory = data_dir.open()
        assert directory.logs[tp].gaps == ((45, 70),)
        directory.close(clean=True)
    notes = [name for name in data_dir.set_aside_files() if name.startswith("gaps-")]
    assert len(notes) == 1
