"""Waits for the write-ahead log of a mirror with a `file:` bucket, and restores it."""

import json
import time
from contextlib import closing
from pathlib import Path

from kit.harnesses.bucket import in_folder
from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import until
from tierd.base.clock import SystemClock
from tierd.reader.catalog.catalog import IN_MEMORY, Catalog
from tierd.reader.inventory.recovery_point import RecoveryReader
from tierd.reader.wal.mirror_section_reader import find_sections
from tierd.reader.wal.tail import read_wal_tail
from tierd.remote.format.group_offsets import parse_groups, read_kafka_group_offsets
from tierd.remote.format.node_reports import MAX_CLOCK_SKEW_MS

WAL = ("--set=remote.wal.interval.ms=1s", "--set=remote.head.interval.ms=10s")
_POLL_S = 0.3
_BEFORE_NEXT_REPORT_S = 50


def await_recovery_point(mirror):
    """Wait until a consistent cut is after this call. In an idle mirror, that takes until the next node report."""
    after_ms = time.time() * 1000 + MAX_CLOCK_SKEW_MS
    bucket = in_folder(Path(mirror.remote.removeprefix("file:"))).bucket

    def has_passed():
        time.sleep(_POLL_S)
        return (reader.read(()).time_ms or 0) > after_ms

    with closing(Catalog.open(IN_MEMORY)) as catalog:
        reader = RecoveryReader(bucket, catalog, SystemClock())
        until("the recovery point", has_passed, timeout_s=100)


def await_logged_offset(mirror, offset):
    """Wait until a group has *offset* in the newest snapshot, which may be in the WAL."""
    bucket = in_folder(Path(mirror.remote.removeprefix("file:"))).bucket

    def has_offset():
        logged = find_sections(read_wal_tail(bucket, ())).snapshots[-1:]
        files = [read_kafka_group_offsets(bucket.store, bucket.keys), *(parse_groups(raw, "") for raw in logged)]
        return any(entry.offset == offset for file in files for group in file.groups for entry in group.offsets)

    until("the snapshot", has_offset)


def restore_ends(capsys, mirror, to):
    """Run a consistent restore. Return the end of each topic's only partition, and the description of the cut."""
    result = tierd(capsys, "restore", "--remote", mirror.remote, "--to", to, "--json")
    assert result.code == 0, result
    document = json.loads(result.out)
    return {row["topic"]: row["log_end"] for row in document["partitions"]}, document["consistent"]


def await_restorable(capsys, mirror, ends):
    """Wait until a consistent restore reaches these *ends*. Its cut may be at a snapshot before the recovery point."""
    words = "--remote", mirror.remote, "--to", mirror.data.parent / "preview", "--dry-run", "--json"

    def is_restorable():
        time.sleep(_POLL_S)
        rows = json.loads(tierd(capsys, "restore", *words).out).get("partitions", ())
        return ends.items() <= {(row["topic"], row["log_end"]) for row in rows}

    until(f"{ends} can be restored", is_restorable, timeout_s=_BEFORE_NEXT_REPORT_S)
