"""Guarantee 27: at the instant of a promise, and after each later deletion, the bucket has the promised records.

Otherwise a record that is acknowledged, released or evicted too early would be missed only if its host were lost just
then. The monitor decodes the objects itself, so it takes no virtual time and sends no request.
"""

import struct
from contextlib import suppress
from dataclasses import replace
from functools import cache

import zstandard

from kit.checkers.compressed_objects import decompress_log
from simulation.kafka.formats import decode_batches
from simulation.kernel import kernel
from simulation.wal import objects
from tierd.storage.log.log import Log

_MANIFEST = ".rsm-manifest"


class PromiseMonitor:
    """It observes *ledger*, *bucket* and all evictions for the rest of the seed."""

    def __init__(self, ledger, bucket):
        self._ledger = ledger
        self._bucket = bucket
        self._in_segments = {}
        """The entries that a segment must have, each with the reason."""
        self._anywhere = {}
        """Those that the WAL may have instead."""
        self._is_wal_damaged = False
        ledger.monitor = self
        bucket.observers.append(self._check_request)
        evict = Log.evict
        Log.evict = lambda log, local_start: self._check_eviction(evict, log, local_start)

    def note_wal_damage(self):
        """One damaged object can make the later ones unusable. Segments must still keep their promises."""
        self._is_wal_damaged = True

    def note_deleted_segments(self):
        """Call this after deleting or corrupting segments without a note in the ledger."""
        stored = self._list_in_segments()
        self._in_segments = {
            entry: why for entry, why in self._in_segments.items() if _to_record_value(entry) in stored
        }

    def require(self, entries, reason, *, may_be_in_wal=False):
        promised = {entry: f"{reason} at {kernel.format_time()}" for entry in entries if entry.value is not None}
        if promised:
            kernel.count("promise checked")
            self._check(promised, "that promise", may_be_in_wal=may_be_in_wal)
            (self._anywhere if may_be_in_wal else self._in_segments).update(promised)

    def _check_request(self, operation, key):
        """The WAL record releases objects, and a claim can make them void."""
        if operation == "delete" or (operation == "put" and key.startswith((objects.RECORD, "tierd/owner/"))):
            self._check(self._in_segments, f"{operation} {key}", may_be_in_wal=False)
            self._check(self._anywhere, f"{operation} {key}", may_be_in_wal=True)

    def _check_eviction(self, evict, log, local_start):
        before = {path: path.read_bytes() for path in sorted(log.directory.glob("*.log"))}
        result = evict(log, local_start)
        offsets = {value: at for path, raw in before.items() if not path.exists() for at, value in _decode(raw)}
        if lacking := offsets.keys() - self._list_in_segments() - _list_quarantined(log):
            self._ledger.refresh()
            entries = (entry for entry in self._ledger.entries.values() if _to_record_value(entry) in lacking)
            evicted = (replace(entry, offset=offsets[_to_record_value(entry)]) for entry in entries)
            self._check(dict.fromkeys(evicted, f"which was in {log.directory}"), "its eviction", may_be_in_wal=False)
        kernel.count("eviction checked")
        return result

    def _check(self, promised, event, *, may_be_in_wal):
        """Remove the entries from *promised* that no longer need to be there."""
        if not promised or (may_be_in_wal and self._is_wal_damaged):
            return
        stored = self._list_in_segments()
        if may_be_in_wal:
            needed = objects.list_needed_keys(self._bucket)
            stored.update(record.value for record in objects.read_records(self._bucket, needed))
        for entry in [entry for entry in promised if _to_record_value(entry) not in stored]:
            reason = promised.pop(entry)
            if not self._ledger.is_removable(entry):
                kernel.fail(f"27: after {event}, the bucket lacks {entry}, {reason}")

    def _list_in_segments(self):
        store, keys = self._bucket.store, set(self._bucket.keys())
        stems = (key.removesuffix(_MANIFEST) for key in keys if key.endswith(_MANIFEST))
        complete = (stem for stem in stems if {f"{stem}.log", f"{stem}.indexes"} <= keys)
        return {value for stem in complete for _, value in _decode(store.get(f"{stem}.log"))}


def _list_quarantined(log):
    """Return the values that the log's host has copied to its quarantine, as it does if another host has lost them."""
    copies = (log.directory.parents[1] / "state" / "set-aside").glob(f"{log.directory.name}/*.log.*")
    return {value for path in copies for _, value in _decode(path.read_bytes())}


def _to_record_value(entry):
    """A mirror's ledger appends the name of the history."""
    return entry.value and entry.value.partition(b"@")[0]


@cache
def _decode(raw):
    """Return the offsets and values of a log, up to any damage."""
    records = []
    with suppress(AssertionError, struct.error, zstandard.ZstdError):
        for batch in decode_batches(decompress_log(raw)):
            records += ((one.offset, one.value) for one in batch.records if one.value and not batch.is_control)
    return records
