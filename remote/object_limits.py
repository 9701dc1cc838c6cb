"""The size limits of metadata objects (docs/reference/limits.md).

Every store checks the size of a response before it reads the body, and every writer checks what it is about to store.
A limit may be raised but never lowered, because stored objects must stay readable.
"""

from tierd.base.bounded_input import LimitExceeded, describe_excess
from tierd.remote.object_keys import OWN_FOLDER, ObjectKind

_MIB = 1024 * 1024

MAX_MANIFEST_BYTES = 16 * _MIB
"""The chunk index takes at most 5.4 MiB (`chunk_index.MAX_CHUNKS`), and a leader epoch about 25 bytes."""
MAX_INDEXES_BYTES = 1024 * _MIB
"""A 2 GiB segment with index entries for each of the smallest possible batches has about 620 MiB."""
MAX_DOCUMENT_BYTES = 64 * _MIB
"""Also applies to a head page after decompression. The largest real document is a claim, at up to 350 bytes a topic."""
MAX_COMPRESSED_BYTES = 256 * _MIB
MAX_DECOMPRESSED_BYTES = 512 * _MIB
"""For files of JSON lines. A committed offset takes about 80 bytes."""
MAX_PROGRESS_BYTES = 256 * _MIB
"""For the local files from which commands resume. They take up to about 500 bytes a partition."""


def size_limit_bytes(key: str) -> int | None:
    """Return the limit for the object *key* under any prefix, or None if it is not a metadata object."""
    if key.endswith(ObjectKind.MANIFEST):
        return MAX_MANIFEST_BYTES
    if key.endswith(ObjectKind.INDEXES):
        return MAX_INDEXES_BYTES
    if key.endswith(".json") and OWN_FOLDER in key:
        return MAX_DOCUMENT_BYTES
    if key.endswith(".zst") and OWN_FOLDER in key:
        return MAX_COMPRESSED_BYTES
    return None


def check_object_size(key: str, size_bytes: int) -> None:
    """Raise LimitExceeded if *size_bytes* of the object *key* are too many to read or write."""
    if (max_bytes := size_limit_bytes(key)) is not None and size_bytes > max_bytes:
        raise LimitExceeded(key, describe_excess(max_bytes, size_bytes))
