"""`python -m bench.reading.generate DIRECTORY SHAPE`: writes the archive that a daemon would have left for a topic.

The objects are encoded by tierd's own code, with one process per partition. They go into a `file:` bucket, or into the
pack files that `bucket.go` serves, which are much faster to write and to delete.
"""

import json
import os
import random
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import click
from crc32c import crc32c

from bench.archive.workload import TOPIC, Shape
from bench.reading.topic import END_MS, RARE_KEY, RECORDS_PER_MS, Topic
from tierd.base.ids import Uuid
from tierd.remote.format.claims import Archive, ClaimHolder, OwnerClaim, TopicStart, create_archive, put_claim
from tierd.remote.format.head_pages import HeadEntry
from tierd.remote.format.heads import Head, update_head
from tierd.remote.format.segment.chunk_index import DEFAULT_CHUNK_BYTES, encrypted_chunks
from tierd.remote.format.segment.keyring import NO_KEYS, KeyRing
from tierd.remote.format.segment.manifest import (
    IndexFiles,
    Manifest,
    SegmentExtras,
    encode_manifest,
    join_indexes,
    to_metadata,
)
from tierd.remote.format.segment.transform import Transform
from tierd.remote.format.topic_files import TOPIC as TOPIC_FILE
from tierd.remote.format.topic_files import TopicFile
from tierd.remote.format.views import EpochStart
from tierd.remote.object_keys import Keys, ObjectKind, SegmentName
from tierd.remote.store import ObjectInfo
from tierd.remote.stores.file.bucket_directory import META_FOLDER, ObjectMeta, encode_meta
from tierd.storage.format.compression import Codec
from tierd.storage.format.metadata_files import EpochEntry, encode_epochs
from tierd.storage.format.snapshot_file import encode_snapshot
from tierd.storage.segment.sparse_index import IndexBuilder

CLAIMS = 300
"""The number of times that the daemon was started, unless the partitions have fewer segments."""
_INDEX_INTERVAL_BYTES = 4096
TOPIC_ID = Uuid(b"benchmark topic.")


class _Writer:
    """The `put` of an `ObjectStore`, without conditions or durability."""

    def __init__(self, write: Callable[[str, bytes, int, Mapping[str, str]], None]) -> None:
        self._write = write
        self.modified_ms: int | None = None
        """In a pack file, the modification time of the next objects. None: that of the file."""

    def put(
        self, key: str, data: bytes, *, crc32c: int, metadata: Mapping[str, str] | None = None, **_: object
    ) -> ObjectInfo:
        self._write(key, data, crc32c, metadata or {})
        return ObjectInfo(key=key, size=len(data), etag="", modified_ms=END_MS)


@contextmanager
def open_pack(directory: Path, name: str) -> Iterator[Any]:
    """Yield a store that appends the objects to `NAME.pack`, and describes each in a line of `NAME.jsonl`."""
    with (directory / f"{name}.pack").open("wb") as pack, (directory / f"{name}.jsonl").open("w") as table:

        def write(key: str, data: bytes, crc: int, metadata: Mapping[str, str]) -> None:
            row = {"key": key, "position": pack.tell(), "size": len(data), "crc": crc, "metadata": metadata}
            table.write(json.dumps(row | {"modified_ms": writer.modified_ms}) + "\n")
            pack.write(data)

        writer = _Writer(write)
        yield writer


def read_pack(directory: Path, name: str) -> Iterator[tuple[str, bytes]]:
    """Yield the key and the data of each object that `open_pack` has written."""
    with (directory / f"{name}.pack").open("rb") as pack, (directory / f"{name}.jsonl").open() as table:
        for row in map(json.loads, table):
            yield row["key"], pack.read(row["size"])


@contextmanager
def open_directory(directory: Path, name: str) -> Iterator[Any]:
    """Yield a store that writes a `file:` bucket."""

    def write(key: str, data: bytes, crc: int, metadata: Mapping[str, str]) -> None:
        path, meta_path = directory / key, directory / META_FOLDER / "objects" / f"{key}.json"
        for folder in (path.parent, meta_path.parent):
            folder.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)
        meta = ObjectMeta(crc32c=crc, size=len(data), mtime_ns=path.stat().st_mtime_ns, metadata=metadata)
        meta_path.write_bytes(encode_meta(meta))

    yield _Writer(write)


def generate(topic: Topic, open_store: Callable[[str], Any], keys: Keys) -> None:
    """Write the archive. *open_store* is `open_pack` or `open_directory` with its first argument."""
    partitions, starts = range(topic.shape.partitions), _list_epoch_starts(topic)
    created_ms, config = topic.timestamp_ms(0), {"retention.ms": "-1"}
    with open_store("metadata") as store:
        create_archive(store, keys, Archive(archive_id=Uuid(b"benchmark bucket"), created_ms=created_ms))
        topic_file = TopicFile(
            topic=TOPIC, topic_id=TOPIC_ID, partitions=len(partitions), config=config, created_ms=created_ms, epoch=0
        )
        TOPIC_FILE.put(store, keys.topic_file(TOPIC, TOPIC_ID), topic_file)
        for start in starts:
            first_append = dict.fromkeys(partitions, start.start)
            claim = OwnerClaim(
                epoch=start.epoch,
                incarnation=to_incarnation(start.epoch),
                holder=ClaimHolder(directory_id=str(TOPIC_ID), machine_id="0" * 32, inode=1),
                host="bench",
                claimed_ms=topic.timestamp_ms(start.start // topic.batch_records),
                topics=(TopicStart(topic=TOPIC, topic_id=TOPIC_ID, first_append=first_append),),
            )
            put_claim(store, keys, claim)
    with ProcessPoolExecutor(min(len(partitions), os.cpu_count() or 1), get_context("spawn")) as processes:
        list(processes.map(partial(_write_partition, topic, open_store, keys), partitions))


def _list_epoch_starts(topic: Topic) -> list[EpochStart]:
    claims = min(CLAIMS, topic.shape.segments)
    return [EpochStart(n, n * topic.shape.segments // claims * topic.segment_records) for n in range(claims)]


def to_incarnation(epoch: int) -> Uuid:
    return Uuid(b"daemon run %05d" % epoch)


def _write_partition(topic: Topic, open_store: Callable[[str], Any], keys: Keys, partition: int) -> None:
    starts, rng, entries = _list_epoch_starts(topic), random.Random(partition), []
    end = topic.shape.segments * topic.segment_records
    with open_store(str(partition)) as store:
        for start, stop in zip(starts, [*(later.start for later in starts[1:]), end], strict=True):
            checkpoint = encode_epochs(EpochEntry(item.epoch, item.start) for item in starts[: start.epoch + 1])
            for base in range(start.start, stop, topic.segment_records):
                name = SegmentName(TOPIC, TOPIC_ID, partition, base, Uuid(rng.randbytes(16)))
                entries.append(write_segment(store, keys, topic, name, start.epoch, checkpoint))
        head = Head(
            topic=TOPIC,
            topic_id=TOPIC_ID,
            partition=partition,
            epoch=starts[-1].epoch,
            incarnation=to_incarnation(starts[-1].epoch),
            updated_ms=END_MS,
            lineage=tuple(starts),
            copied_to=end,
            compacted_below=0,
            entries=tuple(entries),
        )
        update_head(store, keys, lambda _: head, topic=TOPIC, topic_id=TOPIC_ID, partition=partition, is_absent=True)


def write_segment(
    store: Any, keys: Keys, topic: Topic, name: SegmentName, epoch: int, checkpoint: bytes, ring: KeyRing = NO_KEYS
) -> HeadEntry:
    """Write the three objects of a segment. *checkpoint* is its leader epoch file.

    If *ring* has an active key, the segment is encrypted, and must fit into one chunk.
    """
    log, builder = bytearray(), IndexBuilder(name.base)
    for header, batch in topic.encode_segment(name.partition, name.base // topic.segment_records, epoch):
        builder.note(len(log), len(batch), header.last_offset, header.max_timestamp_ms, _INDEX_INTERVAL_BYTES)
        log += batch
    builder.note_time()
    largest_ms, epochs = builder.max_timestamp_ms, (EpochStart(epoch, name.base),)
    files = IndexFiles(
        offset=builder.offsets.to_bytes(),
        timestamp=builder.times.to_bytes(),
        producer_snapshot=encode_snapshot(()),
        leader_epoch=checkpoint,
    )
    secret, encryption = ring.new_secret() or (None, None)
    indexes, layout = join_indexes(files, Transform(secret=secret).store_index)
    stored = log if secret is None else secret.seal(log)
    manifest = Manifest(
        topic=TOPIC,
        topic_id=TOPIC_ID,
        partition=name.partition,
        segment_id=name.segment_id,
        base=name.base,
        next_base=header.next_offset,
        largest_timestamp_ms=largest_ms,
        node_id=1,
        written_ms=largest_ms,
        epochs=epochs,
        chunks=encrypted_chunks(len(log), DEFAULT_CHUNK_BYTES, len(stored) - len(log)),
        layout=layout,
        encryption=encryption,
        transactions_empty=True,
    )
    extras: dict[str, Any] = {
        "log_crc": crc32c(stored),
        "indexes_crc": crc32c(indexes),
        "append_ms": largest_ms,
        "largest_timestamp_offset": header.last_offset - header.last_offset_delta % RECORDS_PER_MS,
        "smallest_timestamp_ms": topic.timestamp_ms(name.base // topic.batch_records),
        "records": topic.segment_records,
    }
    metadata = to_metadata(SegmentExtras(**extras, epoch=epoch, incarnation=to_incarnation(epoch)))
    stem, raw = keys.stem(name), encode_manifest(manifest)
    store.put(stem + ObjectKind.LOG, stored, crc32c=extras["log_crc"])
    store.put(stem + ObjectKind.INDEXES, indexes, crc32c=extras["indexes_crc"], metadata=metadata)
    store.put(stem + ObjectKind.MANIFEST, raw, crc32c=crc32c(raw), metadata=metadata)
    return HeadEntry(
        base=name.base,
        next_base=header.next_offset,
        segment_id=name.segment_id,
        size_bytes=len(log),
        index_sizes=tuple(part.length for part in layout.parts()),
        largest_timestamp_ms=largest_ms,
        epochs=epochs,
        stored_bytes=manifest.stored_bytes,
        key_id=ring.active,
        **extras,
    )


def record_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options that are the arguments of `Topic` after its shape."""
    count = click.IntRange(1)
    for option in (
        click.option("--value-bytes", default=Topic.value_bytes, type=count, help="Average size of a JSON value."),
        click.option("--batch-records", default=Topic.max_batch_records, type=count, help="Records per batch."),
        click.option("--codec", default="zstd", type=click.Choice(Codec, case_sensitive=False), help="Of the batches."),
    ):
        command = option(command)
    return command


@click.command(context_settings={"show_default": True})
@click.argument("directory", type=click.Path(file_okay=False, path_type=Path))
@click.argument("shape", type=Shape.parse)
@record_options
def main(directory: Path, shape: Shape, codec: Codec, batch_records: int, value_bytes: int) -> None:
    """Write a `file:` bucket into the new DIRECTORY. SHAPE is PARTITIONSxSEGMENTSxSIZE, such as 2x5000x16KiB."""
    if directory.exists():
        raise click.UsageError(f"{directory} exists; name a new directory")
    topic = Topic(shape, codec, batch_records, value_bytes)
    generate(topic, partial(open_directory, directory), Keys())
    click.echo(f"{topic.total_records:,} records: tierd cat {TOPIC} --remote file:{directory} --key {RARE_KEY}")


if __name__ == "__main__":
    main()
