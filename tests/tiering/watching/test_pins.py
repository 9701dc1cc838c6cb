"""Closed segments of a broker stay until they are let go, whatever happens to the broker's own files."""

import os
import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from kit.watched import PART, Watched, bases_of, stock_of
from tierd.base.ids import Uuid
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.file_names import index_file, log_file, snapshot_file
from tierd.storage.format.metadata_files import encode_partition_metadata
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.tiering.watch.pin_directory import DescriptorHolder, HardLinkHolder, PinHolder
from tierd.tiering.watch.pin_store import oldest


@pytest.fixture
def watched(tmp_path: Path) -> Watched:
    made = Watched(tmp_path)
    made.write(60)
    return made


@pytest.fixture(params=[HardLinkHolder, DescriptorHolder])
def holder(request: pytest.FixtureRequest) -> Iterator[PinHolder]:
    made: PinHolder = request.param(PosixDisk())
    yield made
    if isinstance(made, DescriptorHolder):
        made.close()


def contents(folder: Path, *bases: int) -> list[bytes]:
    return [(folder / log_file(base)).read_bytes() for base in bases]


def test_what_kafka_deletes_is_still_there(watched: Watched, holder: PinHolder) -> None:
    pins, replica = watched.pins(holder=holder), watched.look()
    *closed, active = replica.bases
    assert len(closed) > 3
    pins.pin(replica)
    stock = stock_of(pins)
    assert [(one.base, one.next_base) for one in stock.closed] == list(zip(closed, [*closed[1:], active], strict=True))
    before = contents(replica.directory, *closed)
    assert [one.size_bytes for one in stock.closed] == list(map(len, before))
    assert pins.sole_copies() == []
    watched.delete(*closed[:3])
    pins.pin(watched.look())
    assert contents(stock.directory, *closed) == before
    assert (stock.directory / snapshot_file(closed[3])).exists()
    held = pins.sole_copies()
    assert [one.view.base for one in held] == closed[:3]
    assert sum(one.disk_bytes for one in held) >= sum(map(len, before[:3]))


def test_what_is_let_go_is_gone_and_what_is_not_wanted_never_came(watched: Watched, holder: PinHolder) -> None:
    pins, replica = watched.pins(holder=holder), watched.look()
    closed = replica.bases[:-1]
    pins.pin(replica, [(0, closed[2])])
    assert bases_of(pins) == list(closed[2:])
    pins.unpin(PART, [(0, closed[3] + 1)])
    assert bases_of(pins) == list(closed[3:])
    assert not stock_of(pins).directory.joinpath(index_file(closed[2])).exists()
    pins.unpin(PART, [(0, replica.bases[-1])])
    assert pins.parts == ()
    assert list(watched.pin_dir.iterdir()) == []
    assert len(contents(replica.directory, *closed)) == len(closed)


def test_a_restart_knows_what_is_pinned(watched: Watched) -> None:
    pins, replica = watched.pins(), watched.look()
    pins.pin(replica)
    before = pins.segments(PART)
    watched.delete(*replica.bases[:-1])
    after = watched.pins().segments(PART)
    assert after == before


def test_descriptors_end_with_the_process(watched: Watched) -> None:
    holder = DescriptorHolder(PosixDisk())
    pins, replica = watched.pins(holder=holder), watched.look()
    pins.pin(replica)
    holder.close()
    again = watched.pins()
    assert again.parts == ()
    assert list(watched.pin_dir.iterdir()) == []
    again.pin(replica)
    assert bases_of(again) == list(replica.bases[:-1])


def test_a_segment_that_is_on_its_way_out_is_caught(watched: Watched) -> None:
    """Retention has renamed it before it was seen."""
    bases = watched.look().bases
    watched.rename(*bases[:2])
    pins, replica = watched.pins(), watched.look()
    assert replica.expired == bases[:2]
    pins.pin(replica)
    assert bases_of(pins) == list(bases[:-1])


def test_deleted_between_look_and_pin(watched: Watched) -> None:
    pins, replica = watched.pins(), watched.look()
    watched.delete(*replica.bases[:2])
    pins.pin(replica)
    assert bases_of(pins) == list(replica.bases[2:-1])
    folder = stock_of(pins).directory
    assert not (folder / snapshot_file(replica.bases[1])).exists()


def test_made_again_between_look_and_pin(watched: Watched) -> None:
    """The segments are another topic's of the same name."""
    pins, replica = watched.pins(), watched.look()
    (watched.directory / "partition.metadata").write_bytes(encode_partition_metadata(Uuid(b"x" * 16)))
    pins.pin(replica)
    assert pins.parts == ()
    assert list(watched.pin_dir.iterdir()) == []


def test_a_listing_that_missed_a_file_hides_no_offsets(watched: Watched) -> None:
    """Retention renames one by one while the directory is listed."""
    pins, replica = watched.pins(), watched.look()
    first, missed, *_ = replica.bases
    watched.delete(missed)
    pins.pin(watched.look())
    view = stock_of(pins).closed[0]
    assert (view.base, view.next_base) == (first, missed)


def cut_off(watched: Watched, base: int) -> None:
    """As a follower does whose leader has another history: the log ends with half of the segment at *base*."""
    later = [one for one in watched.look().bases if one > base]
    watched.delete(*later)
    path = watched.directory / log_file(base)
    with path.open("r+b") as file:
        file.truncate(path.stat().st_size // 2)
    (watched.log_dir / "recovery-point-offset-checkpoint").unlink(missing_ok=True)
    (watched.log_dir / ".kafka_cleanshutdown").unlink(missing_ok=True)


def test_a_history_that_was_cut_off_gives_way_to_the_new_one(watched: Watched) -> None:
    pins, replica = watched.pins(), watched.look()
    pins.pin(replica)
    cut = replica.bases[2]
    cut_off(watched, cut)
    watched.write(0)
    pins.pin(watched.look())
    assert bases_of(pins) == list(replica.bases[:2])
    watched.write(60, size=170)
    now = watched.look()
    pins.pin(now)
    stock = stock_of(pins)
    assert [one.base for one in stock.closed] == list(now.bases[:-1])
    assert [one.next_base for one in stock.closed] == list(now.bases[1:])
    assert contents(stock.directory, *now.bases[:-1]) == contents(now.directory, *now.bases[:-1])


def test_compaction_takes_nothing_from_what_is_pinned(watched: Watched) -> None:
    pins, replica = watched.pins(), watched.look()
    pins.pin(replica, stable_to=replica.bases[-1])
    before = contents(replica.directory, *replica.bases[:-1])
    shutil.copy2(replica.directory / log_file(replica.bases[1]), watched.root / "clean")
    os.replace(watched.root / "clean", replica.directory / log_file(replica.bases[0]))
    watched.delete(replica.bases[1])
    pins.pin(watched.look())
    stock = stock_of(pins)
    assert contents(stock.directory, *replica.bases[:-1]) == before


def test_moved_to_another_log_directory(watched: Watched) -> None:
    pins, replica = watched.pins(), watched.look()
    other = watched.root / "other"
    pins.pin_dirs = {**pins.pin_dirs, other: watched.root / "other.tierd-pins"}
    pins.pin(replica, stable_to=replica.bases[1])
    before = contents(replica.directory, *replica.bases[:-1])
    watched.delete(replica.bases[0])
    other.mkdir()
    shutil.move(watched.directory, other)
    moved = replace(replica, directory=other / replica.directory.name, bases=replica.bases[1:])
    pins.pin(moved)
    stock = stock_of(pins)
    assert stock.directory.is_relative_to(watched.root / "other.tierd-pins")
    assert contents(stock.directory, *bases_of(pins)) == before
    assert [one.base for one in stock.stable.closed] == [replica.bases[0]]
    assert list(watched.pin_dir.iterdir()) == []


def test_the_oldest_go_when_there_is_a_limit(watched: Watched) -> None:
    pins, replica = watched.pins(), watched.look()
    pins.pin(replica)
    watched.delete(*replica.bases[:4])
    pins.pin(watched.look())
    held = pins.sole_copies()
    assert [one.view.base for one in held] == list(replica.bases[:4])
    assert oldest(held, 0) == []
    assert oldest(held, held[0].disk_bytes + 1) == held[:2]


def test_what_is_stable_stays_so_when_kafka_has_nothing_of_it_any_more(watched: Watched) -> None:
    pins, replica = watched.pins(), watched.look()
    pins.pin(replica, stable_to=replica.bases[2] + 1)
    assert pins.unconfirmed_ends == {PART: replica.bases[3]}
    shutil.rmtree(watched.directory)
    assert [one.base for one in stock_of(watched.pins()).stable.closed] == list(replica.bases[:2])


def test_the_end_of_a_log_that_a_replica_has_dropped_never_becomes_stable(watched: Watched) -> None:
    """It was so far behind that it began anew: nobody can tell whether its last records were acknowledged."""
    pins, replica = watched.pins(), watched.look()
    bases = replica.bases
    pins.pin(replace(replica, bases=bases[:3]), stable_to=bases[1])
    watched.delete(*bases[:3])
    pins.pin(watched.look(), stable_to=bases[-1])
    assert stock_of(pins).unconfirmed == {bases[1]}
    assert pins.unconfirmed_ends == {}
    pins.unpin(PART, [(bases[3], bases[-1])])
    assert bases_of(pins) == list(bases[:2])


def test_the_empty_segment_with_which_a_new_replica_began_stands_for_no_offsets(watched: Watched) -> None:
    bases = watched.look().bases
    watched.delete(*bases[:2])
    (watched.directory / f"{log_file(0)}.deleted").touch()
    pins = watched.pins()
    pins.pin(watched.look())
    assert bases_of(pins) == list(bases[2:-1])


def test_stable_pins_stay_where_a_move_has_made_one_active_segment_of_them(watched: Watched) -> None:
    pins, replica, other = watched.pins(), watched.look(), watched.root / "other"
    pins.pin_dirs = {**pins.pin_dirs, other: watched.root / "other.tierd-pins"}
    pins.pin(replica, stable_to=replica.bases[-1])
    before = stock_of(pins).closed
    moved = shutil.copytree(watched.directory, other / watched.directory.name)
    pins.pin(replace(replica, directory=moved, bases=replica.bases[:1]))
    assert stock_of(pins).stable.closed == before


def test_a_segment_that_was_once_compacted_reaches_to_the_next_one(watched: Watched) -> None:
    bases = watched.look().bases
    watched.delete(bases[1])
    watched.pins().pin(watched.look(), stable_to=bases[-1])
    assert stock_of(watched.pins()).stable.spans[0] == (bases[0], bases[2])


def test_stable_pins_go_when_an_election_has_dropped_their_records(watched: Watched) -> None:
    pins, replica = watched.pins(), watched.look()
    pins.pin(replica, stable_to=replica.bases[-1])
    (watched.directory / "leader-epoch-checkpoint").write_text(f"0\n1\n99 {replica.bases[2]}\n")
    pins.pin(replace(replica, bases=replica.bases[:3]))
    assert bases_of(pins) == list(replica.bases[:2])


def test_a_pin_inside_which_the_replica_began_anew_keeps_what_the_election_has_left(watched: Watched) -> None:
    pins, replica = watched.pins(), watched.look()
    pins.pin(replica, stable_to=replica.bases[-1])
    torn = replica.bases[1]
    (whole,) = contents(replica.directory, torn)
    position, first_dead = list(iter_batches(whole))[2]
    watched.delete(*replica.bases)
    (watched.directory / log_file(first_dead.base_offset)).touch()
    (watched.directory / "leader-epoch-checkpoint").write_text(f"0\n1\n99 {first_dead.base_offset}\n")
    pins.pin(watched.look())
    for stock in (stock_of(pins), stock_of(watched.pins())):
        assert stock.stable.spans == [(0, torn), (torn, first_dead.base_offset)]
        assert contents(stock.directory, torn) == [whole[:position]]
