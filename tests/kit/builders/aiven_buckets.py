"""The recorded buckets of Aiven's plugin (tests/golden/PROVENANCE.md), as files, in memory and as catalog rows."""

import shutil
import tempfile
from functools import cache
from pathlib import Path

from kit.builders.remote_log import Rows, list_segments
from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.golden import golden
from tierd.reader.catalog.segment_loader import load_row
from tierd.remote import crc
from tierd.remote.format.segment.keyring import KeyRing, load_key_ring
from tierd.remote.object_keys import Keys, SegmentName

VARIANTS = ("plain", "plain-chunks", "txn", "zstd", "enc", "enc-nocomp", "txn-enc")
TRANSFORMED = ("zstd", "enc", "enc-nocomp", "txn-enc")
KEYS = Keys("tier/")


@cache
def recorded_ring() -> KeyRing:
    """Return a key ring with the key of the encrypted recordings, under its original id."""
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "key1.pem"
        shutil.copy(golden("aiven") / "keys" / "private.pem", file)
        return load_key_ring([file])


def manifests(variant: str) -> list[Path]:
    found = sorted((golden("aiven") / f"bucket-{variant}").rglob("*.rsm-manifest"))
    assert found
    return found


def local_segment(variant: str, name: SegmentName, suffix: str) -> Path:
    """Return the broker's original local file of a recorded segment."""
    return golden("aiven") / f"local-{variant}" / f"{name.topic}-{name.partition}" / f"{name.base:020d}{suffix}"


def recorded_bucket(variant: str) -> tuple[MemoryStore, Rows]:
    """Return a recorded bucket in memory, and its segments as tierd loads them."""
    store, rows, root = MemoryStore(FakeClock()), Rows(), golden("aiven") / f"bucket-{variant}"
    for path in root.rglob("*.*"):
        data = path.read_bytes()
        store.put(path.relative_to(root).as_posix(), data, crc32c=crc.crc32c(data))
    for found in list_segments(store, KEYS, "tier/"):
        row = load_row(store, KEYS, found, {})
        assert row is not None
        rows.segments.append(row.remote)
    return store, rows
