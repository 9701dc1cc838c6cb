"""Finds ACLs and SCRAM users in the metadata log of a KRaft broker, and records in the bucket that there are some.

A daemon that serves the import then keeps its anonymous listeners closed (`config/safety.py`). The rows themselves are
not archived. A ZooKeeper broker's directories have no such evidence. Blocking.
"""

import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from tierd.archive.catalog.catalog import Catalog
from tierd.base.files import match_paths
from tierd.config.safety import Protection
from tierd.remote.metadata.kafka_access import AccessTable, KafkaAccessFile, encode_kafka_access, parse_kafka_access
from tierd.remote.metadata.kafka_read_state import ReadState
from tierd.remote.object_keys import KafkaSeries
from tierd.remote.store_factory import Bucket
from tierd.storage.format.records import iter_records
from tierd.storage.format.segment_scan import SegmentScan
from tierd.tiering.metadata.kafka_snapshot_series import SnapshotSeries
from tierd.tools.restore.formatted_directory import METADATA
from tierd.tools.restore.kraft_bootstrap import ACL, SCRAM_CREDENTIAL, find_record_type


def find_source_protection(log_dirs: Iterable[Path]) -> Protection:
    """An ACL or a user counts even if a later record removes it. Raises OSError."""
    types: set[int | None] = set()
    for log_dir in log_dirs:
        for path in (
            *match_paths(log_dir / METADATA, "[0-9]*.checkpoint"),
            *match_paths(log_dir / METADATA, "[0-9]*.log"),
        ):
            with suppress(FileNotFoundError):  # a running broker has replaced it with a snapshot
                types.update(_read_record_types(path))
    return Protection(source_has_acls=ACL in types, source_needs_login=SCRAM_CREDENTIAL in types)


def _read_record_types(path: Path) -> Iterator[int | None]:
    """Read a segment or a snapshot, whose offsets begin at 0, up to its first invalid batch."""
    base = int(path.stem) if path.stem.isdecimal() else 0
    with path.open("rb") as file:
        scan = SegmentScan(lambda at, size: os.pread(file.fileno(), size, at), path.stat().st_size, base, str(path))
        for _, header in scan:
            if not header.control:
                yield from map(find_record_type, iter_records(scan.batch(header), header))


def archive_protection(bucket: Bucket, catalog: Catalog, found: Protection, now_ms: int) -> None:
    """Add *found* to the newest access file. ACLs that a daemon has read stay. Raises the bucket's errors."""
    if not (found.source_has_acls or found.source_needs_login):
        return
    series = SnapshotSeries(bucket, catalog, KafkaSeries.ACCESS, parse_kafka_access, encode_kafka_access)
    loaded = series.load()
    unread = ReadState.UNSUPPORTED
    file = loaded.content or KafkaAccessFile(
        taken_ms=now_ms, acls=AccessTable(unread), quotas=AccessTable(unread), users=AccessTable(unread)
    )
    if found.source_has_acls and file.acls.read_ms is None:
        file = replace(file, acls=AccessTable(ReadState.NOT_IMPORTED))
    file = replace(file, needs_login=file.needs_login or found.source_needs_login)
    if file != loaded.content or loaded.is_damaged:
        series.write(loaded, file)
