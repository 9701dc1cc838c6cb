"""The checks of the WAL's objects that own and mirror mode share."""

import struct
from base64 import urlsafe_b64encode
from collections import Counter
from contextlib import suppress

from kit.checkers.compressed_objects import expand
from simulation import power_cuts, readers
from simulation.hosts import SKIPPED_S
from simulation.kafka.formats import decode_batches
from simulation.kernel import Violation, kernel
from simulation.wal import objects

ALLOWANCE_S = 5
"""A healthy host may lose the records of one interval and this time."""
_CLEANUP_STEPS = 5
"""The upload of segments, the delete delay, the grace period and the age guard can each wait for the one before."""
_DELETED_OFFSETS_STEPS = 7
"""The snapshots keep the group offsets of a deleted topic for a week."""
_FAST_CLOCK_WAIT_S = 10_000


def read_disk(node):
    """Return the host's records, in the form of `objects.read_records`."""
    found = {}
    for metadata in sorted(node.data.glob("[a-z]*-[0-9]/partition.metadata")):
        place = metadata.read_text().strip()[-22:], int(metadata.parent.name[-1])
        for path in sorted(metadata.parent.glob("*.log")):
            found |= {objects.Logged(*place, *record): path for record in read_intact(path.read_bytes())}
    return found


def _read_journal(node):
    for topic_id, partition, raw in power_cuts.read_journal(node.data):
        name = urlsafe_b64encode(topic_id).decode().rstrip("=")
        yield from (objects.Logged(name, partition, *record) for record in read_intact(raw))


def read_intact(raw):
    """Yield the offsets and values up to the first batch that a power failure or a full disk has torn."""
    with suppress(AssertionError, struct.error):
        for batch in decode_batches(raw):
            yield from ((one.offset, one.value) for one in batch.records if one.value and not batch.is_control)


def require_true_recovery_point(node, topic):
    """Stop a host whose clock is ahead, and read its bucket once that time has passed."""
    node.crash()
    stopped_ms = kernel.now_ms
    kernel.sleep(_FAST_CLOCK_WAIT_S)
    point_ms = readers.read(node.bucket.snapshot(), [topic]).find_pending_ms(topic, 0)
    if point_ms > stopped_ms:
        raise Violation(f"5: {topic} is said to be archived through {point_ms}, but its host stopped at {stopped_ms}")


def require_same_as_disk(node):
    """*node* owns the bucket."""
    values = {record[:3]: record.value for record in read_disk(node)}
    for record, key in objects.read_records(node.bucket, objects.list_needed_keys(node.bucket)).items():
        if values.get(record[:3], record.value) != record.value:
            raise Violation(f"21: {key} has {record}, but {node.name} has {values[record[:3]]} there")


def require_flushed(node, cut_power):
    """Call *cut_power*, which must not take a record from the host that the WAL has."""
    before = read_disk(node)
    cut_power()
    after = {*read_disk(node), *_read_journal(node)}
    for record, key in objects.read_records(node.bucket, objects.list_needed_keys(node.bucket)).items():
        if record in before and record not in after:
            raise Violation(f"21: {key} has {record}, which {node.name} has lost in a power failure")


def require_replayed(node, acknowledged):
    """*acknowledged* is a part of what `read_disk` returned before a power failure. Segments may have been deleted."""
    found = read_disk(node)
    for record, path in acknowledged.items():
        if record not in found and path.exists():
            raise Violation(f"1: {node.name} has acknowledged {record}, but lost it in a power failure")


def require_absent(bucket, is_forbidden, reason):
    for record, key in objects.read_records(bucket, objects.list_keys(bucket)).items():
        if is_forbidden(record):
            raise Violation(f"22: {key} has {record}, although {reason}")


def require_absent_from_parts(bucket, values):
    """An incomplete upload cannot be decoded. In a batch, a value is between its length and its header count."""
    for upload in bucket.store.uploads.values():
        raw = expand(b"".join(part for _, part in sorted(upload.parts.items())))
        if found := [value for value in values if bytes([2 * len(value)]) + value + b"\0" in raw]:
            raise Violation(f"22: the multipart upload of {upload.key} has the erased values {found}")


def require_cleanup(node):
    """Nothing may be written to *node*, and its losses must be accepted.

    Each object has its own time limit, because a mirror writes further ones as the offsets of deleted topics expire.
    """
    steps = Counter()
    for _ in range(_CLEANUP_STEPS + _DELETED_OFFSETS_STEPS):
        node.bucket.drain()
        kernel.skip(SKIPPED_S)
        kernel.sleep(12)
        if not (left := [*objects.list_keys(node.bucket), *node.bucket.store.list_uploads(objects.FOLDER)]):
            return
        steps.update(getattr(item, "key", item) for item in left)
        if max(steps.values()) >= _CLEANUP_STEPS:
            break
    raise Violation(f"23: {node.name} is idle, but keeps {left}. It reports {node.command('status')[1]['problems']}")


def reports_lost_commits(node):
    """The log has the kind of each repair, and `status` must repeat its note."""
    records = (record for record in node.list_log_records("repair") if record.repair == "report_group_changes_lost")
    notes = tuple(record.getMessage() for record in records)
    return any(warning.startswith(notes) for warning in node.command("status")[1]["warnings"] or ())
