"""Pinned segments remain until they are unpinned, whatever happens to the broker's own files."""

import os
import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from kit.builders.watched_log_dir import PART, WatchedLogDir, bases_of, pinned_segments, stable_to
from tierd.base.ids import Uuid
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.file_names import index_file, log_file, snapshot_file, txn_index_file
from tierd.storage.format.metadata_files import encode_partition_metadata
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.storage.state.segment_inventory import INVENTORY_FILE
from tierd.watch.partition_updates import describe_replica
from tierd.watch.pins.pin_directory import DescriptorHolder, HardLinkHolder, PinHolder
from tierd.watch.pins.pin_store import oldest


@pytest.fixture
def watched(tmp_path: Path) -> WatchedLogDir:
    created = WatchedLogDir(tmp_path)
    created.write(60)
    return created


@pytest.fixture(params=[HardLinkHolder, DescriptorHolder])
def holder(request: pytest.FixtureRequest) -> Iterator[PinHolder]:
    created: PinHolder = request.param(PosixDisk())
    yield created
    if isinstance(created, DescriptorHolder):
        created.close()


def contents(folder: Path, *bases: int) -> list[bytes]:
    return [(folder / log_file(base)).read_bytes() for base in bases]


def test_pins_preserve_segments_that_kafka_deletes(watched: WatchedLogDir, holder: PinHolder) -> None:
    pins, replica = watched.pins(holder=holder), watched.scan()
    *closed, active = replica.bases
    assert len(closed) > 3
    pins.pin(replica)
    pinned = pinned_segments(pins)
    assert [(item.base, item.next_base) for item in pinned.closed] == list(
        zip(closed, [*closed[1:], active], strict=True)
    )
    before = contents(replica.directory, *closed)
    assert [item.size_bytes for item in pinned.closed] == list(map(len, before))
    assert pins.sole_copies() == []
    watched.delete(*closed[:3])
    pins.pin(watched.scan())
    assert contents(pinned.directory, *closed) == before
    assert (pinned.directory / snapshot_file(closed[3])).exists()
    held = pins.sole_copies()
    assert [item.view.base for item in held] == closed[:3]
    assert sum(item.disk_bytes for item in held) >= sum(map(len, before[:3]))


def test_durable_segments_are_not_pinned_and_unpinning_removes_files(watched: WatchedLogDir, holder: PinHolder) -> None:
    pins, replica = watched.pins(holder=holder), watched.scan()
    closed = replica.bases[:-1]
    pins.pin(replica, [(0, closed[2])])
    assert bases_of(pins) == list(closed[2:])
    pins.unpin(PART, [(0, closed[3] + 1)])
    assert bases_of(pins) == list(closed[3:])
    assert not pinned_segments(pins).directory.joinpath(index_file(closed[2])).exists()
    pins.unpin(PART, [(0, replica.bases[-1])])
    assert pins.parts == ()
    assert list(watched.pin_dir.iterdir()) == []
    assert len(contents(replica.directory, *closed)) == len(closed)


def test_pins_are_loaded_after_a_restart(watched: WatchedLogDir) -> None:
    pins, replica = watched.pins(), watched.scan()
    pins.pin(replica)
    before = pins.segments(PART)
    watched.delete(*replica.bases[:-1])
    after = watched.pins().segments(PART)
    assert after == before


def test_descriptor_pins_do_not_survive_a_restart(watched: WatchedLogDir) -> None:
    holder = DescriptorHolder(PosixDisk())
    pins, replica = watched.pins(holder=holder), watched.scan()
    pins.pin(replica)
    holder.close()
    again = watched.pins()
    assert again.parts == ()
    assert list(watched.pin_dir.iterdir()) == []
    again.pin(replica)
    assert bases_of(again) == list(replica.bases[:-1])


def test_segment_already_renamed_by_retention_is_pinned(watched: WatchedLogDir) -> None:
    bases = watched.scan().bases
    watched.rename(*bases[:2])
    pins, replica = watched.pins(), watched.scan()
    assert replica.expired == bases[:2]
    pins.pin(replica)
    assert bases_of(pins) == list(bases[:-1])


def test_deleted_transaction_index_is_not_pinned_with_the_compacted_log(watched: WatchedLogDir) -> None:
    """The cleaner may have removed the markers that the old index names."""
    expired, compacted = watched.scan().bases[:2]
    for base in (expired, compacted):
        (watched.scan().directory / f"{txn_index_file(base)}.deleted").touch()
    watched.rename(expired)
    pins = watched.pins()
    pins.pin(watched.scan())
    assert [path.name for path in pinned_segments(pins).directory.glob("*.txnindex")] == [txn_index_file(expired)]


def test_segment_deleted_between_scan_and_pin_is_skipped(watched: WatchedLogDir) -> None:
    pins, replica = watched.pins(), watched.scan()
    watched.delete(*replica.bases[:2])
    pins.pin(replica)
    assert bases_of(pins) == list(replica.bases[2:-1])
    folder = pinned_segments(pins).directory
    assert not (folder / snapshot_file(replica.bases[1])).exists()


def test_topic_recreated_between_scan_and_pin_is_not_pinned(watched: WatchedLogDir) -> None:
    pins, replica = watched.pins(), watched.scan()
    (watched.directory / "partition.metadata").write_bytes(encode_partition_metadata(Uuid(b"x" * 16)))
    pins.pin(replica)
    assert pins.parts == ()
    assert list(watched.pin_dir.iterdir()) == []


def test_segment_missed_by_a_listing_is_not_covered_by_its_predecessor(watched: WatchedLogDir) -> None:
    """Retention renames files one by one while the directory is being listed."""
    pins, replica = watched.pins(), watched.scan()
    first, missed, *_ = replica.bases
    watched.delete(missed)
    pins.pin(watched.scan())
    view = pinned_segments(pins).closed[0]
    assert (view.base, view.next_base) == (first, missed)


def truncate_log(watched: WatchedLogDir, base: int) -> None:
    """Truncate the log in the middle of the segment at *base*, as a diverged follower does."""
    later = [item for item in watched.scan().bases if item > base]
    watched.delete(*later)
    path = watched.directory / log_file(base)
    with path.open("r+b") as file:
        file.truncate(path.stat().st_size // 2)
    (watched.directory / INVENTORY_FILE).unlink()  # tierd's log plays Kafka's, which has no such file
    (watched.log_dir / "recovery-point-offset-checkpoint").unlink(missing_ok=True)
    (watched.log_dir / ".kafka_cleanshutdown").unlink(missing_ok=True)


def test_pins_of_a_truncated_log_are_replaced_by_the_new_segments(watched: WatchedLogDir) -> None:
    pins, replica = watched.pins(), watched.scan()
    pins.pin(replica)
    cut = replica.bases[2]
    truncate_log(watched, cut)
    watched.write(0)
    pins.pin(watched.scan())
    assert bases_of(pins) == list(replica.bases[:2])
    watched.write(60, size=170)
    now = watched.scan()
    pins.pin(now)
    pinned = pinned_segments(pins)
    assert [item.base for item in pinned.closed] == list(now.bases[:-1])
    assert [item.next_base for item in pinned.closed] == list(now.bases[1:])
    assert contents(pinned.directory, *now.bases[:-1]) == contents(now.directory, *now.bases[:-1])


def test_compaction_does_not_change_stable_pins(watched: WatchedLogDir) -> None:
    pins, replica = watched.pins(), watched.scan()
    pins.pin(replica, ends=stable_to(replica.bases[-1]))
    before = contents(replica.directory, *replica.bases[:-1])
    shutil.copy2(replica.directory / log_file(replica.bases[1]), watched.root / "clean")
    os.replace(watched.root / "clean", replica.directory / log_file(replica.bases[0]))
    watched.delete(replica.bases[1])
    pins.pin(watched.scan())
    pinned = pinned_segments(pins)
    assert contents(pinned.directory, *replica.bases[:-1]) == before


def test_pins_follow_a_move_to_another_log_directory(watched: WatchedLogDir) -> None:
    pins, replica = watched.pins(), watched.scan()
    other = watched.root / "other"
    pins.pin_dirs = {**pins.pin_dirs, other: watched.root / "other.tierd-pins"}
    pins.pin(replica, ends=stable_to(replica.bases[1]))
    before = contents(replica.directory, *replica.bases[:-1])
    watched.delete(replica.bases[0])
    other.mkdir()
    shutil.move(watched.directory, other)
    moved = replace(replica, directory=other / replica.directory.name, bases=replica.bases[1:])
    pins.pin(moved)
    pinned = pinned_segments(pins)
    assert pinned.directory.is_relative_to(watched.root / "other.tierd-pins")
    assert contents(pinned.directory, *bases_of(pins)) == before
    assert [item.base for item in pinned.stable.closed] == [replica.bases[0]]
    assert list(watched.pin_dir.iterdir()) == []


def test_oldest_sole_copies_are_selected_for_dropping(watched: WatchedLogDir) -> None:
    pins, replica = watched.pins(), watched.scan()
    pins.pin(replica)
    watched.delete(*replica.bases[:4])
    pins.pin(watched.scan())
    held = pins.sole_copies()
    assert [item.view.base for item in held] == list(replica.bases[:4])
    assert oldest(held, 0) == []
    assert oldest(held, held[0].disk_bytes + 1) == held[:2]


def test_pins_stay_stable_after_the_partition_is_removed(watched: WatchedLogDir) -> None:
    pins, replica = watched.pins(), watched.scan()
    pins.pin(replica, ends=stable_to(replica.bases[2] + 1))
    assert pins.unconfirmed_ends == {PART: replica.bases[3]}
    shutil.rmtree(watched.directory)
    assert [item.base for item in pinned_segments(watched.pins()).stable.closed] == list(replica.bases[:2])


def test_last_pin_of_a_discarded_log_never_becomes_stable(watched: WatchedLogDir) -> None:
    """The replica lagged so far that it restarted its log, so its last records may be unacknowledged."""
    pins, replica = watched.pins(), watched.scan()
    bases = replica.bases
    pins.pin(replace(replica, bases=bases[:3]), ends=stable_to(bases[1]))
    watched.delete(*bases[:4])
    pins.pin(watched.scan(), ends=stable_to(bases[-1]))
    assert pinned_segments(pins).unconfirmed == {bases[1], bases[2]}  # the second was its active segment
    assert pins.unconfirmed_ends == {}
    pins.unpin(PART, [(bases[3], bases[-1])])
    assert bases_of(pins) == list(bases[:3])


@pytest.mark.parametrize("evidence", [None, "confirmed record", "pinned successor", "same epoch"])
@pytest.mark.parametrize("is_successor_deleted", [False, True])
def test_deleted_segment_is_stranded_unless_the_log_has_continued_it(watched, evidence, is_successor_deleted):
    """A truncation may have removed it, and retention the segment that took its place."""
    replica = watched.scan()
    bases = replica.bases
    for base in bases[2:] if evidence != "same epoch" else ():
        path = watched.directory / log_file(base)
        raw = bytearray(path.read_bytes())
        for position, _ in list(iter_batches(bytes(raw))):
            raw[position + 12 : position + 16] = (99).to_bytes(4)  # the leader epoch, which no checksum covers
        path.write_bytes(raw)
    batches = [header for _, header in iter_batches((watched.directory / log_file(bases[1])).read_bytes())]
    earlier = replica if evidence == "pinned successor" else replace(replica, bases=bases[:2])
    watched.pins().pin(earlier, ends=stable_to(batches[evidence == "confirmed record"].base_offset))
    for deleted in (2, 2 + is_successor_deleted):  # the decision outlasts a restart
        watched.delete(*bases[:deleted])
        pins = watched.pins()
        pins.pin(replica := watched.scan(), ends=stable_to(bases[-1]))
        assert [(item.start, item.stop) for item in pins.stranded()] == ([] if evidence else [bases[1:3]])
        assert pinned_segments(pins).unconfirmed == (set() if evidence else {bases[1]})
        served = describe_replica(replica, pinned_segments(pins), stable_to(bases[-1]), 1)
        assert served.start == (0 if evidence else bases[2])


def test_deleted_segment_that_later_segments_overlap_is_unpinned(watched: WatchedLogDir) -> None:
    """The replica has truncated it, and has written those offsets again in other segments."""
    bases, raw = watched.scan().bases, (watched.directory / log_file(0)).read_bytes()
    watched.pins().pin(watched.scan())
    (start, header), (stop, _) = list(iter_batches(raw))[1:3]
    folder = pinned_segments(watched.pins()).directory
    (folder / log_file(header.base_offset)).write_bytes(raw[start:stop])
    watched.delete(*bases[:2])
    pins = watched.pins()
    pins.pin(watched.scan(), ends=stable_to(bases[-1]))
    assert bases_of(pins) == list(bases[:-1])
    assert not pinned_segments(pins).unconfirmed


def test_stable_pin_that_is_truncated_just_before_its_log_is_removed_is_stranded(watched: WatchedLogDir) -> None:
    pins, replica = watched.pins(), watched.scan()
    pins.pin(replica, ends=stable_to(replica.bases[2]))
    path = watched.directory / log_file(replica.bases[1])
    os.truncate(path, list(iter_batches(path.read_bytes()))[1][0])
    shutil.rmtree(watched.directory)
    pins.mark_log_removed(PART)
    assert [item.base for item in pinned_segments(pins).stable.closed] == [0]
    assert pins.stranded()[0].start == replica.bases[1]


def test_empty_initial_segment_of_a_new_replica_is_not_pinned(watched: WatchedLogDir) -> None:
    bases = watched.scan().bases
    watched.delete(*bases[:2])
    (watched.directory / f"{log_file(0)}.deleted").touch()
    pins = watched.pins()
    pins.pin(watched.scan())
    assert bases_of(pins) == list(bases[2:-1])


def test_stable_pins_survive_a_move_that_merges_them_into_the_active_segment(watched: WatchedLogDir) -> None:
    pins, replica, other = watched.pins(), watched.scan(), watched.root / "other"
    pins.pin_dirs = {**pins.pin_dirs, other: watched.root / "other.tierd-pins"}
    pins.pin(replica, ends=stable_to(replica.bases[-1]))
    before = pinned_segments(pins).closed
    moved = shutil.copytree(watched.directory, other / watched.directory.name)
    pins.pin(replace(replica, directory=moved, bases=replica.bases[:1]))
    assert pinned_segments(pins).stable.closed == before


def test_active_pin_drops_the_indexes_of_an_earlier_segment_with_its_name(watched: WatchedLogDir) -> None:
    """Otherwise a restart would take the pin for a closed segment, and upload it with those indexes."""
    pins, replica = watched.pins(), watched.scan()
    pins.pin(replica)
    folder, base = pinned_segments(pins).directory, replica.bases[-2]
    (records,) = contents(replica.directory, base)
    assert (folder / index_file(base)).exists()
    watched.delete(*replica.bases[-2:])
    (watched.directory / log_file(base)).write_bytes(records)
    pins.pin(watched.scan())
    assert [path.name for path in folder.glob(f"{base:020}.*") if path.suffix != ".snapshot"] == [log_file(base)]
    assert watched.pins().active_pins[PART].base == base


def test_compacted_segment_extends_to_the_next_one(watched: WatchedLogDir) -> None:
    bases = watched.scan().bases
    watched.delete(bases[1])
    watched.pins().pin(watched.scan(), ends=stable_to(bases[-1]))
    assert pinned_segments(watched.pins()).stable.spans[0] == (bases[0], bases[2])


def test_stable_pins_leave_the_partition_if_an_election_discarded_their_records(watched: WatchedLogDir) -> None:
    pins, replica = watched.pins(), watched.scan()
    pins.pin(replica, ends=stable_to(replica.bases[-1]))
    (watched.directory / "leader-epoch-checkpoint").write_text(f"0\n1\n99 {replica.bases[2]}\n")
    pins.pin(replace(replica, bases=replica.bases[:3]))
    assert bases_of(pins) == list(replica.bases[:2])


@pytest.mark.parametrize("is_rewritten", [False, True])
def test_segment_that_was_rewritten_to_the_same_size_is_not_kept_as_discarded(
    watched: WatchedLogDir, is_rewritten: bool
) -> None:
    """Kafka truncates the file that the pin shares. Its new records would mix two histories in the displaced topic."""
    pins, replica = watched.pins(), watched.scan()
    pins.pin(replica, ends=stable_to(replica.bases[-1]))
    path = watched.directory / log_file(replica.bases[1])
    raw = bytearray(path.read_bytes())
    for position, _ in iter_batches(bytes(raw)) if is_rewritten else ():
        raw[position + 12 : position + 16] = (99).to_bytes(4)
    path.write_bytes(raw)
    os.utime(path, ns=(1, 1))
    (watched.directory / "leader-epoch-checkpoint").write_text(f"0\n1\n99 {replica.bases[1]}\n")
    pins.pin(replace(replica, bases=replica.bases[:2]))
    (stranded,) = pins.stranded()
    assert stranded.start == replica.bases[2 if is_rewritten else 1]


@pytest.mark.parametrize("is_seen_empty", [False, True])
def test_confirmed_pins_are_stranded_if_the_replica_comes_back_empty(
    watched: WatchedLogDir, holder: PinHolder, is_seen_empty: bool
) -> None:
    pins, replica = watched.pins(holder=holder), watched.scan()
    pins.pin(replica, ends=stable_to(0))
    end = pins.active_pins[PART].view.next_base
    pins.pin(replica, ends=stable_to(end))
    written = contents(replica.directory, *replica.bases)
    watched.delete(*replica.bases)
    (watched.directory / log_file(0)).touch()
    if is_seen_empty:
        (watched.directory / "leader-epoch-checkpoint").write_text("0\n0\n")
        pins.pin(watched.scan())
    (watched.directory / "leader-epoch-checkpoint").write_text("0\n1\n99 0\n")
    pins.pin(watched.scan())
    restarted = watched.pins()
    for part in restarted.active_pins:
        restarted.mark_log_removed(part)
    for store in (pins, restarted):
        (stranded,) = store.stranded()
        assert (stranded.start, stranded.stop, store.has_pins(PART)) == (0, end, False)
        assert contents(stranded.folder, *replica.bases) == written
        assert store.of_topic(replica.name.topic) == {stranded.part}  # so that `tierd erase` finds them


@pytest.mark.parametrize("is_active", [False, True])
def test_pin_is_truncated_where_the_replica_restarted_its_log(watched: WatchedLogDir, is_active: bool) -> None:
    pins, replica = watched.pins(), watched.scan()
    seen = replace(replica, bases=replica.bases[:2]) if is_active else replica
    pins.pin(seen, ends=stable_to(replica.bases[2] if is_active else replica.bases[-1]))
    diverged = replica.bases[1]
    (whole,) = contents(replica.directory, diverged)
    position, first_discarded = list(iter_batches(whole))[2]
    watched.delete(*replica.bases)
    (watched.directory / log_file(first_discarded.base_offset)).touch()
    (watched.directory / "leader-epoch-checkpoint").write_text(f"0\n1\n99 {first_discarded.base_offset}\n")
    pins.pin(watched.scan())
    for pinned in (pinned_segments(pins), pinned_segments(watched.pins())):
        assert pinned.stable.spans == [(0, diverged), (diverged, first_discarded.base_offset)]
        assert contents(pinned.directory, diverged) == [whole[:position]]
    (stranded,) = pins.stranded()
    assert stranded.start == diverged
