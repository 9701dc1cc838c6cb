"""Stores a mirror's sections of the write-ahead log as ordinary objects, so that the WAL object is not needed for them.

Blocking and idempotent. The functions raise the bucket's errors and CorruptFile.
"""

from tierd.archive.wal.mirror_section_reader import add_coverage, build_source_files, find_coverage, find_sections
from tierd.archive.wal.tail import WalTail
from tierd.remote.crc import crc32c
from tierd.remote.metadata.node_reports import amend_node
from tierd.remote.store_factory import Bucket
from tierd.remote.wal.mirror_sections import MirrorSections


def store_mirror_documents(bucket: Bucket, tail: WalTail) -> None:
    """Store what the previous run has left, if it was a mirror. Call this before the first node report."""
    if (sections := find_sections(tail)) is None:
        return
    store_source_files(bucket, sections)
    coverage = find_coverage(sections, tail.stored_ms)
    amend_node(bucket.store, bucket.keys, sections.coverage.node, lambda report: add_coverage(report, coverage))


def store_source_files(bucket: Bucket, sections: MirrorSections) -> None:
    for key, raw in build_source_files(bucket, sections).items():
        bucket.store.put(key, raw, crc32c=crc32c(raw), if_none_match=True)
