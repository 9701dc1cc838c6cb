"""Which records and batches compaction retains."""

import shutil
from collections.abc import Buffer, Iterator
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from kit.builders.logs import T0, TP, DataDirectory
from kit.harnesses.compaction import COMPACTED, batches, clean, markers, plan, records
from kit.workloads.keyed_records import KeyedWorkload
from tierd.base.errors import CorruptFile, DiskFull
from tierd.storage.compaction.cleaner import Cleaner, CleaningStopped
from tierd.storage.compaction.offset_map import ENTRY_BYTES
from tierd.storage.format.batch import ControlType, encode_batch, encode_control_batch
from tierd.storage.format.batch_header import TRANSACTIONAL
from tierd.storage.format.compression import Codec
from tierd.storage.format.file_names import MAX_OFFSET
from tierd.storage.format.records import Record
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.storage.log.log import Log
from tierd.storage.logdir.log_directory import LogDirectory
from tierd.storage.state.quarantine import TXN_INVENTORY_DIRECTORY

DAY_MS = 86_400_000
Row = tuple[str | None, str | None]
"""Key and value."""


class Writer:
    """A compacted log with a clock and shortcuts for writing to it."""

    def __init__(self, root: Path, **settings: object) -> None:
        self.data_dir = DataDirectory(root, replace(COMPACTED, **settings))  # type: ignore[arg-type]
        self.directory: LogDirectory = self.data_dir.open()
        self.log: Log = self.data_dir.new_log(self.directory)
        self.now_ms = T0

    def put(
        self, *rows: Row, codec: Codec = Codec.NONE, producer: tuple[int, int, int] = (-1, -1, -1), txn: bool = False
    ) -> int:
        """Append one batch with records a millisecond apart, and return the offset after it."""
        made = [
            Record(i, self.now_ms + i, None if key is None else key.encode(), None if value is None else value.encode())
            for i, (key, value) in enumerate(rows)
        ]
        self.now_ms += len(made)
        raw = encode_batch(
            made,
            codec=codec,
            producer_id=producer[0],
            producer_epoch=producer[1],
            base_sequence=producer[2],
            attributes=TRANSACTIONAL if txn else 0,
        )
        return self.log.append(memoryview(bytearray(raw)), now_ms=self.now_ms, internal=True).next_offset

    def end(self, producer_id: int, epoch: int, kind: ControlType) -> None:
        self.now_ms += 1
        raw = encode_control_batch(
            0, kind, producer_id=producer_id, producer_epoch=epoch, timestamp_ms=self.now_ms, coordinator_epoch=0
        )
        self.log.append(memoryview(bytearray(raw)), now_ms=self.now_ms, internal=True)

    def clean(self, after_ms: int = 0, **how: object) -> bool:
        """Roll, append to the new segment, and compact *after_ms* later."""
        self.log.roll()
        self.put(("other", "x"))
        self.now_ms += after_ms
        return clean(self.log, self.now_ms, **how) is not None  # type: ignore[arg-type]

    def left(self) -> list[tuple[int, str | None, str | None]]:
        """Return the offset, key and value of the records in closed segments."""
        stop = self.log.view().active_base
        rows = [record for record in records(self.log.directory) if record.offset < stop]
        return [
            (row.offset, row.key.decode() if row.key else None, row.value.decode() if row.value else None)
            for row in rows
        ]


@pytest.fixture
def writer(tmp_path: Path) -> Iterator[Writer]:
    made = Writer(tmp_path)
    yield made
    made.directory.close(clean=True)


def test_latest_record_of_each_key_keeps_its_offset(writer: Writer) -> None:
    writer.put(("a", "1"), ("b", "1"), ("a", "2"))
    writer.put(("b", "2"), ("c", "1"))
    assert writer.clean()
    assert writer.left() == [(2, "a", "2"), (3, "b", "2"), (4, "c", "1")]
    assert writer.log.read(0, 1 << 20, committed=False).length


def test_clean_log_is_not_compacted_again(writer: Writer) -> None:
    writer.put(("a", "1"), ("a", "2"))
    assert writer.clean()
    assert writer.log.compaction.cleaned_to == 2
    assert writer.log.compaction.plan(0, writer.now_ms) is None


def test_records_of_the_active_segment_supersede_nothing(writer: Writer) -> None:
    writer.put(("a", "1"))
    writer.log.roll()
    writer.put(("a", "2"))
    assert clean(writer.log, writer.now_ms) is not None
    assert writer.left() == [(0, "a", "1")]


def test_tombstone_is_removed_only_after_its_delete_horizon(writer: Writer) -> None:
    writer.put(("a", "1"), ("a", None), ("b", "1"))
    assert writer.clean()
    assert writer.left() == [(1, "a", None), (2, "b", "1")]
    [header] = [header for header, _ in batches(writer.log.directory) if header.base_offset == 0]
    assert header.delete_horizon
    assert header.base_timestamp_ms == writer.now_ms + DAY_MS
    assert writer.clean(after_ms=DAY_MS - 1000)
    assert (1, "a", None) in writer.left()
    assert writer.clean(after_ms=2000)
    assert [row for row in writer.left() if row[1] == "a"] == []


def test_delete_horizon_preserves_record_timestamps(writer: Writer) -> None:
    writer.put(("a", None), ("b", "1"), ("c", "1"))
    before = records(writer.log.directory)
    assert writer.clean()
    assert records(writer.log.directory)[:3] == before


def test_largest_delete_retention_keeps_tombstones_and_markers(tmp_path: Path) -> None:
    writer = Writer(tmp_path, delete_retention_ms=2**63 - 1)
    writer.put(("a", "1"), ("a", None))
    writer.end(8, 0, ControlType.COMMIT)
    tombstone = records(writer.log.directory)[1]
    for _ in range(2):
        assert writer.clean(after_ms=1000 * DAY_MS)
    assert records(writer.log.directory)[0] == tombstone
    assert markers(writer.log.directory) == [2]
    writer.directory.close(clean=True)


@pytest.mark.parametrize("value", [b"1", None])
def test_rewritten_batch_keeps_timestamps_whose_delta_wraps_around(writer: Writer, value: bytes | None) -> None:
    kept = [Record(1, 1 - 2**63, b"b", value), Record(2, T0, b"a", b"2")]
    raw = encode_batch([Record(0, T0, b"a", b"1"), *kept])
    writer.log.append(memoryview(bytearray(raw)), now_ms=T0, internal=True)
    assert writer.clean()
    assert records(writer.log.directory)[:2] == kept
    assert next(batches(writer.log.directory))[0].max_timestamp_ms == T0


@pytest.mark.parametrize("codec", list(Codec))
def test_rewritten_batch_keeps_its_codec(codec: Codec, writer: Writer) -> None:
    writer.put(("a", "1" * 500), ("b", "1" * 500), codec=codec)
    writer.put(("a", "2"), codec=codec)
    assert writer.clean()
    assert [header.codec for header, _ in batches(writer.log.directory)][:2] == [codec, codec]
    assert writer.left() == [(1, "b", "1" * 500), (2, "a", "2")]


def test_rewritten_batch_keeps_its_log_append_time(tmp_path: Path) -> None:
    writer = Writer(tmp_path, message_timestamp_type="LogAppendTime")
    writer.put(("a", "1"), ("b", None), ("c", "1"))
    stamped_ms = writer.now_ms
    writer.put(("a", "2"))
    assert writer.clean()
    assert [record.timestamp_ms for record in records(writer.log.directory)][:2] == [stamped_ms, stamped_ms]
    assert writer.clean(after_ms=2 * DAY_MS)
    assert [record.timestamp_ms for record in records(writer.log.directory)][:1] == [stamped_ms]
    assert (1, "b", None) not in writer.left()
    writer.directory.close(clean=True)


def test_record_without_key_is_removed(writer: Writer) -> None:
    writer.log.settings = replace(writer.log.settings, cleanup_policy=frozenset({"delete"}))
    writer.put((None, "1"), ("a", "1"))
    writer.log.settings = replace(writer.log.settings, cleanup_policy=frozenset({"compact"}))
    assert writer.clean()
    assert writer.left() == [(1, "a", "1")]


def test_last_batch_of_a_producer_is_kept_empty(writer: Writer) -> None:
    writer.put(("a", "1"), ("b", "1"), producer=(7, 0, 0))
    writer.put(("a", "2"), ("b", "2"))
    assert writer.clean()
    headers = [header for header, _ in batches(writer.log.directory)]
    assert [(one.base_offset, one.last_offset, one.count) for one in headers[:2]] == [(0, 1, 0), (2, 3, 2)]
    assert (headers[0].producer_id, headers[0].base_sequence) == (7, 0)
    writer.put(("b", "3"), producer=(7, 0, 2))
    assert writer.clean()
    assert next(batches(writer.log.directory))[0].base_offset == 2


def test_last_batch_of_the_range_is_kept_empty(writer: Writer) -> None:
    writer.put(("a", "1"))
    writer.log.settings = replace(writer.log.settings, cleanup_policy=frozenset({"delete"}))
    writer.put((None, "1"), (None, "2"))
    writer.log.settings = replace(writer.log.settings, cleanup_policy=frozenset({"compact"}))
    assert writer.clean()
    assert writer.left() == [(0, "a", "1")]
    headers = [header for header, _ in batches(writer.log.directory)]
    assert [(one.base_offset, one.last_offset, one.count) for one in headers[:2]] == [(0, 0, 1), (1, 2, 0)]


def test_aborted_records_are_removed_before_their_marker(writer: Writer) -> None:
    writer.put(("a", "1"))
    writer.put(("a", "2"), ("b", "2"), producer=(8, 0, 0), txn=True)
    writer.end(8, 1, ControlType.ABORT)
    writer.put(("c", "1"), producer=(8, 1, 0), txn=True)
    writer.end(8, 2, ControlType.COMMIT)
    assert writer.clean()
    assert writer.left() == [(0, "a", "1"), (4, "c", "1")]
    assert markers(writer.log.directory) == [3, 5]
    assert [one.first_offset for one in writer.log.aborted(0, 100)] == [1]
    assert writer.clean()  # no batch of the transaction is left: the marker gets a horizon and loses its entry
    assert markers(writer.log.directory) == [3, 5]
    assert writer.log.aborted(0, 100) == ()
    assert writer.clean(after_ms=2 * DAY_MS)
    assert markers(writer.log.directory) == [5]


def lose_the_index_of_an_abort(writer: Writer, *, listed: bool) -> None:
    """Shut down cleanly and delete the `.txnindex`. With *listed*, the inventory reveals the loss."""
    writer.put(("a", "1"))
    writer.put(("a", "2"), producer=(8, 0, 0), txn=True)
    writer.end(8, 1, ControlType.ABORT)
    writer.log.roll()
    writer.put(("other", "x"))
    writer.directory.close(clean=True)
    (index,) = writer.log.directory.glob("*.txnindex")
    index.unlink()
    if not listed:
        shutil.rmtree(writer.data_dir.set_aside.parent / TXN_INVENTORY_DIRECTORY)
    writer.directory = writer.data_dir.open()
    writer.log = writer.directory.logs[TP]
    writer.log.begin(1, 0)


def test_unindexed_abort_stops_compaction(writer: Writer) -> None:
    """Otherwise the aborted records would supersede committed ones."""
    lose_the_index_of_an_abort(writer, listed=False)
    with pytest.raises(CorruptFile, match="abort marker has no entry"):
        writer.clean()
    assert writer.left()[:2] == [(0, "a", "1"), (1, "a", "2")]


def test_missing_txn_index_is_rebuilt_before_compaction(writer: Writer) -> None:
    lose_the_index_of_an_abort(writer, listed=True)
    assert writer.clean()
    assert writer.left()[0] == (0, "a", "1")


def test_an_aborted_transaction_ends_at_its_marker(writer: Writer) -> None:
    """This also holds for the first pass, which starts after the marker."""
    writer.put(("a", "0"), producer=(8, 0, 0), txn=True)
    writer.end(8, 1, ControlType.ABORT)
    assert writer.clean()
    writer.put(("b", "1"))
    writer.put(("b", "2"), producer=(8, 1, 0), txn=True)
    writer.end(8, 2, ControlType.COMMIT)
    assert writer.clean()
    assert [row[2] for row in writer.left() if row[1] == "b"] == ["2"]


def test_open_transaction_blocks_compaction_of_later_offsets(writer: Writer) -> None:
    writer.put(("a", "1"), ("a", "2"))
    writer.log.roll()
    writer.put(("b", "1"), producer=(8, 0, 0), txn=True)
    writer.put(("a", "3"))
    assert writer.clean()
    assert writer.left()[:2] == [(1, "a", "2"), (2, "b", "1")]
    writer.end(8, 1, ControlType.COMMIT)
    assert writer.clean()
    assert writer.left()[:2] == [(2, "b", "1"), (3, "a", "3")]


def test_tombstones_and_markers_are_kept_if_the_bucket_has_older_data(writer: Writer) -> None:
    copied_to = writer.put(("a", "1"), ("b", "1"))
    writer.log.roll()
    writer.put(("a", None), ("b", None), ("b", "2"))
    writer.put(("c", "1"), producer=(8, 0, 0), txn=True)
    writer.end(8, 1, ControlType.ABORT)
    for _ in range(3):
        assert writer.clean(after_ms=2 * DAY_MS, earlier_end=copied_to, keep_deletes_from=0)
    assert writer.left()[:4] == [(0, "a", "1"), (1, "b", "1"), (2, "a", None), (4, "b", "2")]
    assert markers(writer.log.directory) == [6]
    assert [one.first_offset for one in writer.log.aborted(0, 100)] == [5]


def test_full_offset_map_compacts_a_prefix(writer: Writer) -> None:
    for number in range(6):
        writer.put((f"k{number}", "1"), ("same", str(number)))
        writer.log.roll()
    assert writer.clean(memory_bytes=4 * ENTRY_BYTES)
    assert writer.log.compaction.cleaned_to == 5
    assert writer.clean(memory_bytes=4 * ENTRY_BYTES)
    assert writer.clean(memory_bytes=100 * ENTRY_BYTES)
    assert writer.log.compaction.cleaned_to == writer.log.view().active_base
    assert [row[1:] for row in writer.left() if row[1] == "same"] == [("same", "5")]


def test_corrupt_segment_is_not_compacted(writer: Writer) -> None:
    writer.put(("a", "1"), ("a", "2"))
    path = next(writer.log.directory.glob("*.log"))
    raw = bytearray(path.read_bytes())
    raw[-3] ^= 1
    path.write_bytes(raw)
    with pytest.raises(CorruptFile, match="CRC"):
        writer.clean()
    assert not list(writer.log.directory.glob("*.cleaned"))


def test_cancellation_and_full_disk_leave_no_cleaned_files(writer: Writer) -> None:
    writer.put(("a", "1"), ("a", "2"))
    writer.log.roll()
    planned = plan(writer.log, writer.now_ms)
    assert planned is not None
    facts = {"now_ms": T0, "keep_deletes_from": MAX_OFFSET, "memory_bytes": 1 << 20}
    job = writer.log.compaction.job(planned, reserve_bytes=1 << 60, **facts)  # type: ignore[arg-type]
    with pytest.raises(DiskFull, match="reserve"):
        Cleaner(job, PosixDisk(), lambda _: None, lambda: False).run()
    with pytest.raises(CleaningStopped):
        Cleaner(job, PosixDisk(), lambda _: None, lambda: True).run()
    assert not list(writer.log.directory.glob("*.cleaned"))


class _FullAt(PosixDisk):
    """Raises DiskFull for one file."""

    def __init__(self, name: str) -> None:
        self._name = name

    def write_new(self, path: Path, data: Buffer) -> None:
        if path.name == self._name:
            raise DiskFull("no space")
        super().write_new(path, data)


@pytest.mark.parametrize("suffix", ["log", "timeindex"])
def test_groups_finished_before_a_full_disk_are_reported(suffix: str, writer: Writer) -> None:
    for number in range(4):
        writer.put(("a" * 2000, "1"), (f"b{number}", "1" * 2000))
        writer.log.roll()
    planned = plan(writer.log, writer.now_ms)
    assert planned is not None
    job = writer.log.compaction.job(
        planned, now_ms=T0, keep_deletes_from=MAX_OFFSET, memory_bytes=1 << 20, reserve_bytes=0
    )
    bases = [source.base for source in job.sources]
    reported: list[int] = []
    disk = _FullAt(f"{bases[2]:020d}.{suffix}.cleaned")
    with pytest.raises(DiskFull, match="no space"):
        Cleaner(job, disk, lambda group: reported.append(group.base), lambda: False).run()
    assert reported == bases[:2]
    assert not list(writer.log.directory.glob(f"{bases[2]:020d}.*.cleaned"))


def test_adjacent_segments_are_merged_by_their_original_sizes(tmp_path: Path) -> None:
    data_dir = DataDirectory(tmp_path, replace(COMPACTED, internal_segment_bytes=3000))
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    history = KeyedWorkload(Random(3), keys=4, codecs=(Codec.NONE,))
    history.write(log, 60, roll=0.3)
    history.finish(log)
    sizes = {view.base: view.size_bytes for view in log.closed()}
    assert clean(log, history.clock_ms) is not None
    bases = [view.base for view in log.closed()]
    assert len(bases) < len(sizes)
    for base, after in zip(bases, [*bases[1:], log.log_end], strict=True):
        members = [sizes[one] for one in sizes if base <= one < after]
        assert sum(members) <= 3000
        following = [sizes[one] for one in sorted(sizes) if one >= after][:1]
        assert not following or sum(members) + following[0] > 3000
    snapshots = {int(path.stem) for path in log.directory.glob("*.snapshot")}
    assert snapshots == {*bases[1:], log.view().active_base}
    directory.close(clean=True)
    assert TP in data_dir.open().logs


@pytest.mark.parametrize("codec", [Codec.NONE, Codec.LZ4])
def test_large_uniform_batches_match_a_reference_model(writer: Writer, codec: Codec) -> None:
    rng, latest, offset = Random(5), dict[str, tuple[int, str | None]](), 0
    for _ in range(3):
        for _ in range(6):
            rows: list[Row] = [
                (f"key-{rng.randrange(300):03}", "value" if rng.random() < 0.97 else None) for _ in range(150)
            ]
            writer.put(*rows, codec=codec)
            latest |= {str(key): (offset + i, value) for i, (key, value) in enumerate(rows)}
            offset += len(rows)
        assert writer.clean()
        offset += 1
        left = [row for row in writer.left() if row[1] != "other"]
        assert left == sorted((at, key, value) for key, (at, value) in latest.items())
    assert writer.clean(after_ms=2 * DAY_MS)
    assert writer.clean(after_ms=2 * DAY_MS)
    left = [row for row in writer.left() if row[1] != "other"]
    assert left == sorted((at, key, value) for key, (at, value) in latest.items() if value is not None)
