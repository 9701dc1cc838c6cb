"""Writes the pack files of an aged archive with tierd's format code, and keeps them for later runs.

Only partition 0 gets segment objects, from which `bench/reading/copies.go` derives those of the others.
"""

import hashlib
import os
import random
import shutil
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from functools import partial
from multiprocessing import get_context
from pathlib import Path

from crc32c import crc32c
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from bench.aged.archive import KEYS, AgedArchive
from bench.aged.documents import write_documents
from bench.archive.workload import TOPIC
from bench.reading.generate import TOPIC_ID, open_pack, to_incarnation, write_segment
from bench.reading.topic import HOUR_MS
from kit.servers.kafka import NODE_ID
from tierd.base.ids import Uuid
from tierd.remote.format.head_pages import MAX_HEAD_ENTRIES, HeadEntry, paginate
from tierd.remote.format.heads import HEAD, Head, page_key
from tierd.remote.format.segment.keyring import NO_KEYS, KeyRing, load_key_ring
from tierd.remote.format.version_links import start_chain
from tierd.remote.object_keys import SegmentName
from tierd.storage.format.metadata_files import EpochEntry, encode_epochs

DEFAULT_CACHE = Path.home() / ".cache" / "tierd-tests" / "aged-archives"
KEY_FILE = "old.pem"
"""In the directory of an encrypted archive."""
_KEY_BITS = 2048
"""With a key of `tierd keys add`, the rotation of the larger archive would exceed the time limit."""
_MAX_AGE_MS = 6 * HOUR_MS
_BENCH = Path(__file__).parents[1]
_SOURCES = ("aged/archive.py", "aged/documents.py", "aged/generate.py", "reading/generate.py", "reading/topic.py")


def find_or_generate(
    cache: Path, mode: str, partitions: int, segments: int, *, has_totals: bool = True, is_encrypted: bool = False
) -> tuple[AgedArchive, Path]:
    """Return an archive and the directory of its pack files. One that ended some hours ago is replaced."""
    now_ms = time.time_ns() // 10**6
    archive = AgedArchive(
        mode=mode,
        partitions=partitions,
        hours=segments // partitions,
        end_ms=now_ms,
        has_totals=has_totals,
        is_encrypted=is_encrypted,
    )
    writer = f"encrypted-{mode}" if is_encrypted else mode
    shape = f"{writer}-{partitions}x{archive.hours}-{'totals' if has_totals else 'plain'}"
    digest = hashlib.sha256(b"".join((_BENCH / name).read_bytes() for name in _SOURCES)).hexdigest()[:8]
    for packs in cache.glob(f"{shape}-*"):
        end_ms = int(packs.name.rpartition("-")[2])
        if now_ms - end_ms > _MAX_AGE_MS:
            shutil.rmtree(packs, ignore_errors=True)
        elif digest in packs.name:
            return replace(archive, end_ms=end_ms), packs
    cache.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=cache) as name:
        _generate(archive, Path(name, "packs"))
        return archive, Path(name, "packs").rename(cache / f"{shape}-{digest}-{now_ms}")


def encode_epochs_until(archive: AgedArchive, hour: int) -> bytes:
    """Return the leader epoch file of a log whose last segment is that of *hour*."""
    return encode_epochs(EpochEntry(item.epoch, item.start) for item in archive.epochs[: archive.epoch_at(hour) + 1])


def _generate(archive: AgedArchive, packs: Path) -> None:
    (packs / "template").mkdir(parents=True)
    ring = _create_key(packs / KEY_FILE) if archive.is_encrypted else NO_KEYS
    entries = _write_template(archive, packs / "template", ring)
    with open_pack(packs, "documents") as store:
        write_documents(store, archive)
    workers = min(archive.partitions, os.cpu_count() or 1)
    shares = [range(first, archive.partitions, workers) for first in range(workers)]
    with ProcessPoolExecutor(workers, get_context("spawn")) as processes:
        list(processes.map(partial(_write_heads, archive, packs, entries), shares))


def _create_key(file: Path) -> KeyRing:
    key = rsa.generate_private_key(public_exponent=65537, key_size=_KEY_BITS)
    file.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    file.chmod(0o600)
    return load_key_ring([file], file.stem)


def _write_template(archive: AgedArchive, directory: Path, ring: KeyRing) -> list[HeadEntry]:
    rng, entries = random.Random(0), []
    with open_pack(directory, "segments") as store:
        for hour in range(archive.hours):
            store.modified_ms = archive.time_at(hour + 1)
            name = SegmentName(TOPIC, TOPIC_ID, 0, archive.offset_at(hour), _with_partition(Uuid(rng.randbytes(16)), 0))
            checkpoint = encode_epochs_until(archive, hour)
            entries.append(write_segment(store, KEYS, archive.topic, name, archive.epoch_at(hour), checkpoint, ring))
    return entries


def _with_partition(segment_id: Uuid, partition: int) -> Uuid:
    """Return the id that `copies.go` gives the segment in *partition*."""
    text = str(segment_id)
    return Uuid.parse(f"{text[:16]}{partition:04d}{text[20:]}")


def _write_heads(archive: AgedArchive, packs: Path, template: Sequence[HeadEntry], partitions: range) -> None:
    """A head is half full, as it is on average."""
    is_watch, epoch = archive.mode == "watch", archive.epochs[-1].epoch
    with open_pack(packs, f"heads-{partitions.start}") as store:
        store.modified_ms = archive.end_ms
        for partition in partitions:
            entries = tuple(
                replace(entry, segment_id=_with_partition(entry.segment_id, partition)) for entry in template
            )
            pages = list(paginate(entries[: -MAX_HEAD_ENTRIES // 2], (), lambda: Uuid(os.urandom(16))))
            head = Head(
                topic=TOPIC,
                topic_id=TOPIC_ID,
                partition=partition,
                epoch=epoch,
                incarnation=to_incarnation(epoch),
                updated_ms=archive.end_ms,
                lineage=archive.epochs,
                copied_to=archive.end_offset,
                node=NODE_ID if is_watch else None,
                begun_at=0 if is_watch else None,
                compacted_below=0,
                pages=tuple(page if archive.has_totals else replace(page, totals=None) for page, _ in pages),
                link=start_chain(None) if archive.has_totals else None,
                entries=entries[sum(page.entries for page, _ in pages) :],
            )
            for page, raw in pages:
                store.put(page_key(KEYS, head, page), raw, crc32c=crc32c(raw))
            HEAD.put(store, KEYS.head(TOPIC, TOPIC_ID, partition), head)
