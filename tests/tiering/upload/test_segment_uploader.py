"""Uploading one segment: the objects written, index rebuilds, corrupt input, and failures at each request."""

import itertools
import json
import os
import shutil
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from kit.builders.logs import T0, DataDirectory, batch
from kit.fakes.clock import FakeClock
from kit.fakes.local_tier import view_of
from kit.fakes.memory_store import MemoryStore
from kit.golden import golden, partitions
from kit.harnesses import compaction
from tierd.base.errors import CorruptFile, RemoteUnavailable
from tierd.base.ids import PartitionId, Uuid
from tierd.config.model import RemoteSettings
from tierd.config.topic_settings import TopicSettings
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.schema import CopyState
from tierd.reader.catalog.segment_loader import resolve_interrupted_upload as settle
from tierd.reader.catalog.status_queries import RefusedDeletes
from tierd.reader.segments.transactions import read_producers
from tierd.remote.crc import crc32c
from tierd.remote.errors import AccessRefused
from tierd.remote.format.segment.manifest import parse_manifest, split_indexes
from tierd.remote.object_keys import Keys
from tierd.remote.stores.factory import Bucket
from tierd.storage.format import file_names
from tierd.storage.format.batch import encode_batch, iter_batches
from tierd.storage.format.batch_header import CONTROL, CRC_START, HEADER_BYTES, TRANSACTIONAL
from tierd.storage.format.records import Record, iter_records
from tierd.storage.format.snapshot_file import open_transactions, parse_snapshot
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.interface.options import TiererOptions
from tierd.tiering.retention import remote_deleter
from tierd.tiering.upload import index_files
from tierd.tiering.upload.archive_history import ArchiveHistory
from tierd.tiering.upload.index_files import snapshot_at
from tierd.tiering.upload.log_object import UploadWindow
from tierd.tiering.upload.segment_slicer import SegmentSlicer
from tierd.tiering.upload.segment_uploader import SegmentUploader, UploadCancelled, UploadResources, WriterIdentity

SETTINGS = TopicSettings(index_interval_bytes=512)
OWNER = WriterIdentity(epoch=5, incarnation=Uuid(b"i" * 16))


class Harness:
    """A memory store, a catalog and the other resources of an upload."""

    def __init__(self, root: Path, part_bytes: int = 16 * 1024 * 1024) -> None:
        self.clock = FakeClock()
        self.store = MemoryStore(self.clock)
        self.catalog = Catalog.open(root / "catalog.sqlite")
        self.bucket = Bucket(self.store, Keys("p/"), "memory:")
        remote = RemoteSettings().model_copy(
            update={"part_bytes": part_bytes, "request_timeout_ms": 100, "compression": "none"}
        )
        options = TiererOptions(remote=remote, state_dir=Path(), age_guard_ms=200_000)
        window = UploadWindow(self.bucket.transfers, RemoteSettings)
        self.parts = UploadResources(self.bucket, self.catalog, self.clock, options, window)

    def copier(
        self, view: PartitionView, segment: SegmentView, stopping: Callable[[], bool] = lambda: False
    ) -> SegmentUploader:
        return SegmentUploader(self.parts, OWNER, view, segment, stopping=stopping)

    def objects(self) -> set[str]:
        return {info.key for info in self.store.list("")}

    def close(self) -> None:
        self.catalog.close()


@pytest.fixture
def harness(tmp_path: Path):
    created = Harness(tmp_path)
    yield created
    created.close()


@pytest.fixture
def small_parts(tmp_path: Path):
    """Use parts so small that batches and their headers span part boundaries."""
    created = Harness(tmp_path, part_bytes=1000)
    yield created
    created.close()


def copy_partition(tmp_path: Path, name: str) -> PartitionView:
    """Copy a recorded partition so that the test can corrupt it."""
    shutil.copytree(golden("kafka") / "clean" / name, tmp_path / "data" / name)
    return view_of(tmp_path / "data" / name, SETTINGS)


@pytest.mark.parametrize("name", ["codec-none-0", "txn-0", "codec-zstd-0", "timestamps-0", "logappend-0"])
def test_uploaded_objects_equal_the_local_files(harness: Harness, name: str) -> None:
    view = view_of(golden("kafka") / "clean" / name, SETTINGS)
    for segment in view.closed:
        row = harness.copier(view, segment).run()
        remote, directory, base = row.remote, view.directory, segment.base
        log = (directory / file_names.log_file(base)).read_bytes()
        assert harness.store.get(remote.log_key) == log
        assert (remote.log_crc, remote.size_bytes) == (crc32c(log), len(log))
        manifest = parse_manifest(harness.store.get(remote.manifest_key), "m")
        assert (manifest.base, manifest.next_base) == (base, segment.next_base)
        assert manifest.epochs == remote.epochs
        files = split_indexes(harness.store.get(remote.indexes_key), manifest.layout, "i")
        assert files.offset == (directory / file_names.index_file(base)).read_bytes()
        assert files.timestamp == (directory / file_names.time_index_file(base)).read_bytes()
        assert files.producer_snapshot == (directory / file_names.snapshot_file(segment.next_base)).read_bytes()
        transactions = directory / file_names.txn_index_file(base)
        assert files.transaction == (transactions.read_bytes() if transactions.exists() else None)
        assert harness.catalog.covering(view.id, base) == remote
    assert harness.catalog.remote_partition(view.id).copied_to == view.active_base
    assert len(harness.objects()) == 3 * len(view.closed)


def test_multipart_upload_equals_a_single_put(small_parts: Harness) -> None:
    for directory in partitions("kafka", "clean"):
        if directory.name.startswith("__"):
            continue
        view = view_of(directory, SETTINGS)
        for segment in view.closed:
            row = small_parts.copier(view, segment).run()
            if segment.size_bytes:
                log = (directory / file_names.log_file(segment.base)).read_bytes()
                assert small_parts.store.get(row.remote.log_key) == log
                assert row.remote.log_crc == crc32c(log)


def test_empty_segment_has_a_row_and_no_objects(harness: Harness) -> None:
    view = view_of(golden("kafka") / "clean" / "compacted-0", SETTINGS)
    empty = view.closed[0]
    assert empty.size_bytes == 0
    row = harness.copier(view, empty).run()
    assert row.state is CopyState.COPY_FINISHED
    assert harness.objects() == set()
    assert harness.catalog.remote_partition(view.id).copied_to == empty.next_base


def test_records_the_first_offset_with_the_largest_timestamp(harness: Harness) -> None:
    view = view_of(golden("kafka") / "clean" / "timestamps-0", SETTINGS)
    row = harness.copier(view, view.closed[0]).run()
    raw = (view.directory / file_names.log_file(0)).read_bytes()
    records = [
        record
        for position, header in iter_batches(raw)
        for record in iter_records(raw[position : position + header.size_bytes], header)
    ]
    largest = max(records, key=lambda record: (record.timestamp_ms, -record.offset))
    assert row.remote.largest_timestamp_ms == largest.timestamp_ms
    assert row.remote.largest_timestamp_offset == largest.offset
    assert row.records == len(records)


# --- missing or corrupt local files ---
@pytest.mark.parametrize("name", ["codec-none-0", "txn-0", "idempotent-0", "timestamps-0"])
def test_rebuilt_indexes_match_kafkas(tmp_path: Path, name: str) -> None:
    source = view_of(golden("kafka") / "clean" / name, SETTINGS)
    topics = json.loads((golden("kafka") / "topics.json").read_text())
    for segment in source.closed:
        interval = topics.get(name[:-2], {}).get("index.interval.bytes", 512)
        offsets, times = index_files.rebuild_indexes(source.directory, segment, interval)
        assert offsets == (source.directory / file_names.index_file(segment.base)).read_bytes()
        assert times == (source.directory / file_names.time_index_file(segment.base)).read_bytes()


@pytest.mark.parametrize("name", ["codec-none-0", "txn-0", "idempotent-0"])
def test_missing_snapshot_is_rebuilt(tmp_path: Path, name: str) -> None:
    view = copy_partition(tmp_path, name)
    for segment in view.closed:
        original = (golden("kafka") / "clean" / name / file_names.snapshot_file(segment.next_base)).read_bytes()
        for path in view.directory.glob("*.snapshot"):
            path.unlink()
        created = parse_snapshot(snapshot_at(view.directory, view.closed, segment.next_base))
        assert {entry.producer_id: entry for entry in parse_snapshot(original)}.items() <= {
            entry.producer_id: entry for entry in created
        }.items()


def test_snapshot_is_rebuilt_from_the_bucket_if_the_earlier_segments_are_evicted(harness: Harness, tmp_path: Path):
    """Without the open transaction, readers of the bucket would take its records for committed."""
    data_dir = DataDirectory(tmp_path / "data")
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    log.append(batch(producer=(7, 0, 0), attributes=TRANSACTIONAL), now_ms=T0, in_transaction=True)
    log.roll()
    log.append(batch(), now_ms=T0)
    log.roll()
    log.end_transaction(7, 0, 0, commit=False, now_ms=T0)
    compaction.flush(log)
    view = log.view()
    directory.close(clean=False)
    evicted, segment = view.closed
    harness.copier(view, evicted).run()
    for path in (*view.directory.glob(f"{0:020d}.*"), *view.directory.glob("*.snapshot")):
        path.unlink(missing_ok=True)

    view = replace(view, closed=(segment,))
    history = ArchiveHistory(harness.bucket, harness.clock, view, segment, partial(harness.catalog.covering, view.id))
    row = SegmentUploader(harness.parts, OWNER, view, segment, history=history).run()
    assert open_transactions(read_producers(harness.bucket, row.remote)) == [(0, 7)]


@pytest.mark.parametrize(
    "records",
    [
        pytest.param([], id="emptied by compaction"),
        pytest.param([Record(1, 1000, b"", b"")], id="short key"),
        pytest.param([Record(1, 1000, b"\0\0\0\7", bytes(6))], id="unknown type"),
    ],
)
def test_rebuilt_snapshot_ignores_a_control_batch_that_is_no_marker(
    harness: Harness, tmp_path: Path, records: list[Record]
) -> None:
    """Log recovery and slices ignore it too, so the snapshot does not depend on which of them has made it."""
    view = copy_partition(tmp_path, "txn-0")
    for path in view.directory.glob("0*"):
        path.unlink()
    producer = {"producer_id": 7, "producer_epoch": 0}
    data = encode_batch([Record(0, 1000, None, b"v")], attributes=TRANSACTIONAL, base_sequence=0, **producer)
    control = bytearray(
        encode_batch(records or [Record(1, 1000, None, None)], attributes=TRANSACTIONAL | CONTROL, **producer)
    )
    if not records:
        control[HEADER_BYTES - 4 :] = bytes(4)  # the record count
        control[8:12] = (HEADER_BYTES - 12).to_bytes(4, "big")
        control[CRC_START - 4 : CRC_START] = crc32c(control[CRC_START:]).to_bytes(4, "big")
    size_bytes = (view.directory / file_names.log_file(0)).write_bytes(data + control)
    segment = replace(view.closed[0], next_base=2, size_bytes=size_bytes)
    row = harness.copier(replace(view, closed=(segment,)), segment).run()
    snapshot = split_indexes(harness.store.get(row.remote.indexes_key), row.remote.layout, "").producer_snapshot
    assert open_transactions(parse_snapshot(snapshot)) == [(0, 7)]
    assert snapshot == SegmentSlicer(view.directory, segment).slice(0, 2).snapshot


def test_corrupt_index_is_rebuilt(harness: Harness, tmp_path: Path) -> None:
    view = copy_partition(tmp_path, "codec-none-0")
    index = view.directory / file_names.index_file(75)
    good = index.read_bytes()
    for damage in (good + b"abc", os.urandom(len(good)), b""):
        index.write_bytes(damage)
        row = harness.copier(view, view.closed[1]).run()
        files = split_indexes(harness.store.get(row.remote.indexes_key), row.remote.layout, "")
        assert files.offset in (good, b"")  # an empty index is sparse, not wrong
        assert bool(files.offset) == bool(damage)


def test_index_of_another_file_is_rebuilt(harness: Harness, tmp_path: Path) -> None:
    """Kafka's cleaner replaces a log and its indexes one by one, so a pin can have files from both versions."""
    view = copy_partition(tmp_path, "codec-none-0")
    index = view.directory / file_names.index_file(75)
    good = index.read_bytes()
    index.write_bytes(good[:-4] + (int.from_bytes(good[-4:]) + 9).to_bytes(4))
    row = harness.copier(view, view.closed[1]).run()
    assert split_indexes(harness.store.get(row.remote.indexes_key), row.remote.layout, "").offset == good


def without_last_entry(raw: bytes) -> bytes:
    return raw[:-34]


@pytest.mark.parametrize("part_bytes", [1000, 16 * 1024 * 1024])
@pytest.mark.parametrize(
    "damage", [without_last_entry, lambda raw: raw[:-1], lambda raw: os.urandom(len(raw)), lambda _: b"", None]
)
def test_uploaded_transaction_index_has_every_abort(
    tmp_path: Path, part_bytes: int, damage: Callable[[bytes], bytes] | None
) -> None:
    harness = Harness(tmp_path, part_bytes)
    view = copy_partition(tmp_path, "txn-0")
    found = 0
    for segment in view.closed:
        index = view.directory / file_names.txn_index_file(segment.base)
        good = index.read_bytes() if index.exists() else None
        if damage is None:
            index.unlink(missing_ok=True)
        elif good is not None:
            index.write_bytes(damage(good))
        row = harness.copier(view, segment).run()
        files = split_indexes(harness.store.get(row.remote.indexes_key), row.remote.layout, "")
        assert files.transaction == good
        found += good is not None
    assert found > 2
    harness.close()


def flip(path: Path, at: int) -> None:
    raw = bytearray(path.read_bytes())
    raw[at] ^= 1
    path.write_bytes(raw)


@pytest.mark.parametrize("part_bytes", [1000, 16 * 1024 * 1024])
def test_corrupt_segment_is_never_committed(tmp_path: Path, part_bytes: int) -> None:
    harness = Harness(tmp_path, part_bytes)
    view = copy_partition(tmp_path, "codec-none-0")
    segment = view.closed[1]
    path = view.directory / file_names.log_file(segment.base)
    good = path.read_bytes()
    damages: list[Callable[[], object]] = [
        lambda: flip(path, 3000),
        lambda: flip(path, 16),
        lambda: flip(path, 7),
        lambda: path.write_bytes(good[:-1]),
        lambda: path.write_bytes(good + bytes(9) + b"\x01"),
        lambda: path.write_bytes(good[:-1] + b"\xff"),
    ]
    for damage in damages:
        path.write_bytes(good)
        damage()
        with pytest.raises(CorruptFile, match=file_names.log_file(segment.base)):
            harness.copier(view, segment).run()
        assert not [key for key in harness.objects() if key.endswith("manifest")]
    path.write_bytes(good)
    assert harness.catalog.remote_partition(view.id).copied_to is None
    rows = harness.catalog.in_state(CopyState.DELETE_STARTED)
    assert len(rows) == len(damages)
    now_ms = harness.clock.now_ms()
    assert remote_deleter.due_deletes(harness.catalog, now_ms) == []  # a PUT may still take effect
    remote_deleter.delete_segments(
        harness.bucket,
        harness.catalog,
        RefusedDeletes(harness.catalog),
        remote_deleter.due_deletes(harness.catalog, now_ms + 1000),
        now_ms=now_ms,
    )
    assert harness.objects() == set()
    assert list(harness.store.list_uploads("")) == []
    assert harness.catalog.segments(view.id) == []
    harness.close()


def test_cancelled_upload_leaves_a_row_for_cleanup(small_parts: Harness) -> None:
    view = view_of(golden("kafka") / "clean" / "codec-none-0", SETTINGS)
    polls = itertools.count()
    with pytest.raises(UploadCancelled):
        small_parts.copier(view, view.closed[0], stopping=lambda: next(polls) == 2).run()
    assert [row.state for row in small_parts.catalog.segments(view.id)] == [CopyState.DELETE_STARTED]
    assert small_parts.objects() == set()
    assert list(small_parts.store.list_uploads("")) == []


@pytest.mark.parametrize("part_bytes", [1000, 16 * 1024 * 1024])
def test_definite_refusal_leaves_no_row(tmp_path: Path, part_bytes: int) -> None:
    view = view_of(golden("kafka") / "clean" / "codec-none-0", SETTINGS)
    harness = Harness(tmp_path, part_bytes)

    def refuse(operation: str, key: str) -> None:
        raise AccessRefused("403: read only")

    harness.store.before = refuse
    with pytest.raises(AccessRefused):
        harness.copier(view, view.closed[0]).run()
    assert harness.catalog.segments(view.id) == []
    harness.close()


@pytest.mark.parametrize("taken", [".log", ".indexes"])
def test_partial_upload_keeps_its_row(tmp_path: Path, taken: str) -> None:
    view = view_of(golden("kafka") / "clean" / "codec-none-0", SETTINGS)
    harness = Harness(tmp_path, 16 * 1024 * 1024)

    def refuse(operation: str, key: str) -> None:
        if not key.endswith(taken):
            raise AccessRefused("403")

    harness.store.before = refuse
    with pytest.raises(AccessRefused):
        harness.copier(view, view.closed[0]).run()
    harness.store.before = lambda operation, key: None
    assert harness.objects() <= owned_keys(harness, view.id)
    harness.close()


def owned_keys(harness: Harness, part: PartitionId) -> set[str]:
    return {
        key
        for row in harness.catalog.segments(part)
        for key in (row.remote.log_key, row.remote.indexes_key, row.remote.manifest_key)
    }


@pytest.mark.parametrize("part_bytes", [1000, 16 * 1024 * 1024])
@pytest.mark.parametrize("when", ["before", "after"])
def test_failure_at_any_request_leaves_no_untracked_object(tmp_path: Path, part_bytes: int, when: str) -> None:
    """Each request in turn fails or loses its response. The row is then resolved and the upload repeated."""
    view = view_of(golden("kafka") / "clean" / "codec-none-0", SETTINGS)
    segment = view.closed[0]
    for fails_at in itertools.count(1):
        root = tmp_path / f"{when}-{fails_at}"
        root.mkdir()
        harness = Harness(root, part_bytes)
        seen = itertools.count(1)

        def fail(operation: str, key: str, seen: itertools.count[int] = seen, fails_at: int = fails_at) -> None:
            if next(seen) == fails_at:
                raise RemoteUnavailable(f"{operation} {key}")

        setattr(harness.store, when, fail)
        try:
            harness.copier(view, segment).run()
        except RemoteUnavailable:
            setattr(harness.store, when, lambda operation, key: None)
            assert harness.objects() <= owned_keys(harness, view.id)
            for row in harness.catalog.in_state(CopyState.COPY_STARTED):
                settle(harness.bucket, harness.catalog, harness.clock, row, settle_ms=1000)
            assert harness.catalog.in_state(CopyState.COPY_STARTED) == []
            if harness.catalog.remote_partition(view.id).copied_to is None:
                harness.copier(view, segment).run()
            rows = remote_deleter.due_deletes(harness.catalog, harness.clock.now_ms() + 1000)
            remote_deleter.delete_segments(
                harness.bucket, harness.catalog, RefusedDeletes(harness.catalog), rows, now_ms=0
            )
        setattr(harness.store, when, lambda operation, key: None)
        finished = harness.catalog.segments(view.id)
        assert [row.state for row in finished] == [CopyState.COPY_FINISHED]
        assert harness.objects() == owned_keys(harness, view.id)
        assert list(harness.store.list_uploads("")) == []
        harness.close()
        if next(seen) <= fails_at:
            break
    assert fails_at > 3
