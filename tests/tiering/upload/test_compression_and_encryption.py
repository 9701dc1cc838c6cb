"""Compressed and encrypted uploads: the objects written, and reading them back."""

import os
from dataclasses import replace
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa

from kit.builders.aiven_buckets import TRANSFORMED, VARIANTS, manifests
from kit.builders.remote_log import FAR, content, list_segments
from kit.checkers import aiven_decoder
from kit.fakes.clock import FakeClock
from kit.fakes.local_tier import view_of
from kit.golden import golden
from kit.harnesses.own_tierer import KEYS, REMOTE, SETTINGS, TiererHarness, run_identity, run_with_tierer
from tierd.base.errors import CorruptFile
from tierd.config.model import RemoteSettings
from tierd.config.topic_settings import KIB, MIB
from tierd.reader.catalog.lost_segments import find_faults
from tierd.reader.catalog.segment_loader import load_row, to_head_entry
from tierd.reader.listing.folders import list_objects
from tierd.remote.crc import crc32c
from tierd.remote.format.segment.keyring import KeyRing
from tierd.remote.format.segment.manifest import from_metadata, parse_manifest
from tierd.storage.format import file_names
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.compression import Codec
from tierd.storage.format.indexes import IndexEntry, encode_index
from tierd.storage.format.records import Record
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.fetch.extents import ReaderOptions
from tierd.tiering.fetch.remote_reader import RemoteReader
from tierd.tiering.upload.log_object import is_worth_compressing
from tierd.tiering.upload.segment_uploader import SegmentUploader, WriterIdentity

ZSTD = RemoteSettings(url="file:/memory", compression="zstd", chunk_bytes=64 * KIB, part_bytes=5 * MIB)
KEY = rsa.generate_private_key(public_exponent=65537, key_size=2048)
OWNER = WriterIdentity(epoch=5, incarnation=None)
OPTIONS = ReaderOptions(first_bytes=1024, stretch_bytes=2048, range_bytes=8192, read_ahead=3)


def decoded(harness: TiererHarness, stem: str) -> aiven_decoder.Decoded:
    store = harness.store
    return aiven_decoder.decode(
        store.get(stem + ".rsm-manifest"), store.get(stem + ".log"), store.get(stem + ".indexes"), {}
    )


async def read_back(harness: TiererHarness, view: PartitionView, directory: Path) -> bytes:
    """Read all committed data through the remote reader."""
    reader = RemoteReader(
        harness.store, harness.catalog, directory, FakeClock(), OPTIONS, harness.tierer.context.bucket.ring
    )
    data, offset = b"", view.closed[0].base
    try:
        while (slice := await reader.read(view.id, offset, max_bytes=20_000, stop=FAR, committed=True)).length:
            data += content(slice)
            offset = slice.stop or 0
    finally:
        await reader.close()
    return data


def logs(view: PartitionView) -> list[bytes]:
    return [(view.directory / file_names.log_file(segment.base)).read_bytes() for segment in view.closed]


@pytest.mark.parametrize("variant", VARIANTS)
def test_reference_decoder_reads_aivens_recordings(variant: str) -> None:
    keys = {"key1": aiven_decoder.private_key(golden("aiven") / "keys" / "private.pem")}
    for path in manifests(variant):
        stem = path.with_suffix("")
        raw = path.read_bytes(), stem.with_suffix(".log").read_bytes(), stem.with_suffix(".indexes").read_bytes()
        found = aiven_decoder.decode(*raw, keys)
        topic = found.manifest["remoteLogSegmentMetadata"]["remoteLogSegmentId"]["topicIdPartition"]["topicPartition"]
        local = golden("aiven") / f"local-{variant}" / f"{topic['topic']}-{topic['partition']}"
        assert found.log == (local / f"{stem.name[:20]}.log").read_bytes()
        assert ("encryption" in found.manifest or found.manifest["compression"]) == (variant in TRANSFORMED)


@pytest.mark.parametrize("name", ["codec-none-0", "txn-0", "idempotent-0", "timestamps-0"])
def test_compressed_segments_are_smaller_and_round_trip(tmp_path: Path, name: str) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt(name)
        await harness.open(run_identity())
        await harness.copy()
        rows = [row for row in harness.catalog.segments(view.id) if row.remote.size_bytes]
        assert len(rows) == len(view.closed)
        for row, segment in zip(rows, view.closed, strict=True):
            remote, base = row.remote, segment.base
            found = decoded(harness, remote.stem)
            assert found.manifest["compression"] is True
            assert found.log == (view.directory / file_names.log_file(base)).read_bytes()
            assert found.indexes["offset"] == (view.directory / file_names.index_file(base)).read_bytes()
            assert remote.size_bytes == segment.size_bytes
            assert remote.stored_bytes is not None
            assert remote.stored_bytes < remote.size_bytes
            info = harness.store.head(remote.manifest_key)
            assert from_metadata(info.metadata).log_crc == remote.log_crc == crc32c(harness.store.get(remote.log_key))
        assert find_faults(rows, list_objects(harness.store, KEYS, rows)) == {}
        assert await read_back(harness, view, tmp_path / "cache") == b"".join(logs(view))
        assert harness.catalog.remote_partition(view.id).size_bytes == sum(map(len, logs(view)))
        listed = list_segments(harness.store, KEYS, "p/")
        for named in ({}, {row.remote.segment_id: to_head_entry(row) for row in rows}):
            loaded = [load_row(harness.store, KEYS, found, named) for found in listed]
            assert [item.remote.stored_bytes for item in loaded if item] == [row.remote.stored_bytes for row in rows]

    run_with_tierer(tmp_path, work, ZSTD)


@pytest.mark.parametrize("name", ["codec-gzip-0", "codec-zstd-0"])
def test_segments_that_shrink_little_are_stored_unchanged(tmp_path: Path, name: str) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt(name)
        await harness.open(run_identity())
        await harness.copy()
        for row in harness.catalog.segments(view.id):
            assert row.remote.stored_bytes is None
            assert (
                harness.store.get(row.remote.log_key)
                == (view.directory / file_names.log_file(row.remote.base)).read_bytes()
            )
            assert decoded(harness, row.remote.stem).manifest["compression"] is False

    run_with_tierer(tmp_path, work, ZSTD)


@pytest.mark.slow
@pytest.mark.parametrize("remote", [REMOTE, ZSTD], ids=["plain", "compressed"])
@pytest.mark.parametrize("name", ["txn-0", "codec-zstd-0"])
def test_encrypted_segments_round_trip_with_the_key(tmp_path: Path, name: str, remote: RemoteSettings) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt(name)
        await harness.open(run_identity())
        await harness.copy()
        seen = []
        for row in harness.catalog.segments(view.id):
            stem = row.remote.stem
            raw = (
                harness.store.get(stem + ".rsm-manifest"),
                harness.store.get(stem + ".log"),
                harness.store.get(stem + ".indexes"),
            )
            found = aiven_decoder.decode(*raw, {"k": KEY})
            assert found.log == (view.directory / file_names.log_file(row.remote.base)).read_bytes()
            assert found.manifest["compression"] is (remote is ZSTD and name == "txn-0")
            snapshot = view.directory / file_names.snapshot_file(row.remote.next_base)
            assert found.indexes["producerSnapshot"] == snapshot.read_bytes()
            assert (row.remote.key_id, row.remote.stored_bytes) == ("k", len(raw[1]))
            assert from_metadata(harness.store.head(row.remote.manifest_key).metadata).log_crc == crc32c(raw[1])
            seen.append((found.manifest["encryption"]["dataKey"], found.manifest["encryption"]["aad"], raw[1][:12]))
        assert all(len(set(column)) == len(view.closed) for column in zip(*seen, strict=True))
        assert await read_back(harness, view, tmp_path / "cache") == b"".join(logs(view))
        seed = await harness.tierer.seed(view.id)
        assert seed.snapshot == (view.directory / file_names.snapshot_file(view.active_base)).read_bytes()

    run_with_tierer(tmp_path, work, remote, KeyRing({"k": KEY}, "k"))


def test_segments_are_stored_unchanged_without_compression(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        await harness.open(run_identity())
        await harness.copy()
        assert [row.remote.stored_bytes for row in harness.catalog.segments(view.id)] == [None] * len(view.closed)

    run_with_tierer(tmp_path, work)


def create_partition(directory: Path, sizes: list[tuple[int, Codec]]) -> tuple[PartitionView, SegmentView]:
    """Create a partition whose closed segment has one batch for each (value size, codec)."""
    view = view_of(golden("kafka") / "clean" / "codec-none-0", SETTINGS)
    directory.mkdir()
    raw, entries = b"", []
    for offset, (value_bytes, codec) in enumerate(sizes):
        entries.append(IndexEntry(offset, len(raw)))
        text = (b"%d words " % offset) * (value_bytes // 8)
        raw += encode_batch([Record(offset, 1000 + offset, b"k", text + os.urandom(value_bytes // 4))], codec=codec)
    (directory / file_names.log_file(0)).write_bytes(raw)
    (directory / file_names.index_file(0)).write_bytes(encode_index(entries[1:], 0))
    (directory / "leader-epoch-checkpoint").write_text("0\n1\n0 0\n")
    segment = replace(view.closed[0], base=0, next_base=len(sizes), size_bytes=len(raw))
    return replace(view, directory=directory, closed=(segment,), active_base=len(sizes), log_end=len(sizes)), segment


@pytest.mark.parametrize(
    ("sizes", "is_worth"),
    [
        ([(20_000, Codec.NONE)] * 20, True),
        ([(20_000, Codec.ZSTD)] * 20, False),
        ([(20_000, Codec.LZ4)] * 20, False),
        ([(40, Codec.LZ4)] * 500, True),
        ([(10_000, Codec.NONE), *[(20_000, Codec.ZSTD)] * 40], False),
        ([(100_000, Codec.ZSTD), *[(2_000, Codec.NONE)] * 100], True),
    ],
    ids=["plain", "zstd", "lz4", "small lz4", "plain start", "compressed start"],
)
def test_compression_is_decided_by_a_sample_of_the_whole_segment(tmp_path: Path, sizes: list, is_worth: bool) -> None:
    view, segment = create_partition(tmp_path / "p", sizes)
    assert is_worth_compressing(view.directory, segment) is is_worth


def test_chunks_span_part_boundaries(tmp_path: Path) -> None:
    """A multipart object of initially unknown size gets the CRC-32C of its whole content."""
    view, segment = create_partition(tmp_path / "t-0", [(30 * KIB, Codec.NONE)] * 40)

    async def work(harness: TiererHarness) -> None:
        await harness.open(run_identity())
        for part_bytes in (100_000, 64 * MIB):
            resources = harness.tierer.scheduler.runner.resources()
            settings = resources.options.remote.model_copy(update={"part_bytes": part_bytes})
            resources = replace(resources, options=replace(resources.options, remote=settings))
            row = SegmentUploader(resources, OWNER, view, segment).run()
            remote = row.remote
            assert remote.stored_bytes is not None
            assert 3 * 100_000 < remote.stored_bytes < segment.size_bytes
            stored = harness.store.get(remote.log_key)
            assert (len(stored), crc32c(stored)) == (remote.stored_bytes, remote.log_crc)
            assert decoded(harness, remote.stem).log == (view.directory / file_names.log_file(0)).read_bytes()
            manifest = parse_manifest(harness.store.get(remote.manifest_key), "m")
            assert manifest.chunks.count == -(-segment.size_bytes // (64 * KIB))

    run_with_tierer(tmp_path, work, ZSTD)


def test_corrupt_segment_is_not_committed(tmp_path: Path) -> None:
    view, segment = create_partition(tmp_path / "t-0", [(10 * KIB, Codec.NONE)] * 30)
    path = view.directory / file_names.log_file(0)
    raw = bytearray(path.read_bytes())
    raw[-5] ^= 1
    path.write_bytes(raw)

    async def work(harness: TiererHarness) -> None:
        await harness.open(run_identity())
        with pytest.raises(CorruptFile):
            SegmentUploader(harness.tierer.scheduler.runner.resources(), OWNER, view, segment).run()
        assert not [key for key in harness.objects() if key.endswith(".rsm-manifest")]

    run_with_tierer(tmp_path, work, ZSTD)
