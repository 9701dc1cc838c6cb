"""Reads and writes the snapshots of a Kafka cluster's metadata (remote/LAYOUT.md, "Kafka snapshots").

Blocking.
"""

import logging
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field

from tierd.base.clock_guard import ClockGuard
from tierd.base.errors import CorruptFile, DiskFull
from tierd.config.topic_settings import HOUR_MS
from tierd.config.validation import Protection
from tierd.reader.catalog.catalog import Catalog
from tierd.remote.errors import AccessRefused, RequestRefused
from tierd.remote.format.acl_quota_files import parse_access
from tierd.remote.format.documents import retry_if_corrupt
from tierd.remote.format.failures import BUCKET_ERRORS
from tierd.remote.format.group_offsets import parse_kafka_groups
from tierd.remote.format.kafka_snapshots import (
    KEEP_HOURS,
    ListedSnapshot,
    ReadState,
    list_snapshots,
    parse_kafka_access,
    parse_kafka_topics,
    put_snapshot,
    read_snapshots,
)
from tierd.remote.format.node_reports import read_recovery_points
from tierd.remote.object_keys import KafkaSeries
from tierd.remote.stores.factory import Bucket
from tierd.tiering.snapshots.backups import BackupFile, read_access_backup, select_obsolete

log = logging.getLogger(__name__)

PRUNE_EVERY = 20
"""The writer of each file whose sequence is a multiple of this deletes the obsolete ones."""
_CUT_MARGIN_MS = 20 * 60_000
"""How far transactions and clock differences are assumed to move a consistent cut back from the recovery point."""
_PARSERS: dict[KafkaSeries, Callable[[bytes, str], object]] = {
    KafkaSeries.GROUPS: parse_kafka_groups,
    KafkaSeries.TOPICS: parse_kafka_topics,
    KafkaSeries.ACCESS: parse_kafka_access,
}


@dataclass(frozen=True, slots=True)
class Loaded[T]:
    """The state of a series at one moment."""

    next_sequence: int = 0
    content: T | None = None
    """Of the newest readable file."""
    is_damaged: bool = False
    """Whether the newest file is unreadable, so that it needs a successor even without a change."""


@dataclass(eq=False)
class SnapshotSeries[T]:
    """Reads the current file of a series and writes its successor.

    Call `load` before querying Kafka and `write` afterwards, so that a successful write is never stale. The fields are
    only a cache, so this holds even if an abandoned call is still running. All methods raise the bucket's errors.
    """

    bucket: Bucket
    catalog: Catalog
    series: KafkaSeries
    parse: Callable[[bytes, str], T]
    encode: Callable[[T], bytes]
    clock_guard: ClockGuard | None = None
    """Without one, no files are deleted."""
    _listed: int | None = None
    """The highest sequence seen so far."""
    _loaded: Loaded[T] = field(default_factory=Loaded)

    def poll(self) -> bool:
        """Return whether another writer has added a file since the last call of any method."""
        before = self._listed
        self._find_newest()
        return self._listed != before

    def load(self, *, reread: bool = False) -> Loaded[T]:
        """An unchanged series costs one LIST, unless *reread* is set. Raises NewerFormat."""
        newest, store, loaded = self._find_newest(), self.bucket.store, self._loaded
        if newest is None:
            loaded = Loaded()
        elif reread or newest.sequence + 1 != loaded.next_sequence:
            loaded = Loaded(newest.sequence + 1, next(read_snapshots(store, [newest], self.parse), None))
            if loaded.content is None:
                older = [file for file in list_snapshots(store, self.bucket.keys, self.series) if file < newest]
                loaded = Loaded(loaded.next_sequence, next(read_snapshots(store, older, self.parse), None), True)
        self._loaded = loaded
        return loaded

    def write(self, previous: Loaded[T], content: T) -> None:
        """Write the successor of *previous*. Raises PreconditionFailed if another writer was first."""
        sequence = previous.next_sequence
        put_snapshot(self.bucket.store, self.bucket.keys, self.series, sequence, self.encode(content))
        self._listed, self._loaded = sequence, Loaded(sequence + 1, content)
        with suppress(DiskFull):  # only `find_missing_snapshots` needs it
            self.catalog.put(_written_key(self.series), str(sequence))
        is_clock_trusted = self.clock_guard is not None and self.clock_guard.check().is_trusted
        if sequence and sequence % PRUNE_EVERY == 0 and is_clock_trusted:
            try:
                self._prune()
            except BUCKET_ERRORS as error:  # costs only space, and the next pruning includes these files
                log.warning("cannot delete old snapshots of Kafka's metadata: %s", error, extra={"of": self.series})

    def _find_newest(self) -> ListedSnapshot | None:
        store, keys = self.bucket.store, self.bucket.keys
        listed = list_snapshots(store, keys, self.series, self._listed or 0)
        if self._listed and not listed:  # files were removed by another client
            listed = list_snapshots(store, keys, self.series)
        self._listed = listed[-1].sequence if listed else None
        return listed[-1] if listed else None

    def _prune(self) -> None:
        listed = list_snapshots(self.bucket.store, self.bucket.keys, self.series)
        keys = {BackupFile(0, file.sequence, file.modified_ms): file.key for file in listed}
        now_ms = listed[-1].modified_ms if listed else 0  # a wrong clock may have given an earlier file a later time
        needed_from_ms = _find_earliest_cut(self.bucket, now_ms) if self.series is KafkaSeries.GROUPS else None
        obsolete = select_obsolete(keys, now_ms, needed_from_ms)
        outcomes = self.bucket.store.delete([keys[file] for file in obsolete]) if obsolete else ()
        if refused := [outcome.refused for outcome in outcomes if outcome.refused is not None]:
            fields = {"of": self.series, "files": len(refused)}
            log.warning("the bucket refused to delete old snapshots of Kafka's metadata: %s", refused[0], extra=fields)


def _find_earliest_cut(bucket: Bucket, now_ms: int) -> int | None:
    """Return a time before any at which `restore --consistent` would cut, or None if there is no recovery point.

    A partition that is no longer archived must not keep files forever, so points older than `KEEP_HOURS` are ignored.
    """
    latest = read_recovery_points(bucket.store, bucket.keys)
    recent = (time_ms for time_ms in latest.values() if now_ms - time_ms <= KEEP_HOURS * HOUR_MS)
    return min((time_ms - _CUT_MARGIN_MS for time_ms in recent), default=None)


def read_newest_snapshot(bucket: Bucket, series: KafkaSeries) -> bytes | None:
    """Return the newest file that can be parsed, or None. Raises NewerFormat, RemoteUnavailable.

    An older file of ACLs may have revoked ones, so this raises CorruptFile if the newest is corrupt.
    """

    def validate(raw: bytes, where: str) -> bytes:
        _PARSERS[series](raw, where)
        return raw

    listed = list_snapshots(bucket.store, bucket.keys, series)
    if listed and series is KafkaSeries.ACCESS:
        key = listed[-1].key
        return retry_if_corrupt(lambda: validate(bucket.store.get(key), key))
    return next(read_snapshots(bucket.store, listed, validate), None)


def find_missing_snapshots(bucket: Bucket, catalog: Catalog) -> Iterator[str]:
    """Yield the key of each last file that *catalog*'s owner wrote, if *bucket* has neither it nor a later one."""
    for series in KafkaSeries:
        written = catalog.get(_written_key(series))
        if written is not None and not list_snapshots(bucket.store, bucket.keys, series, int(written)):
            yield bucket.keys.kafka_snapshot(series, int(written))


def _written_key(series: KafkaSeries) -> str:
    return f"kafka_{series}_written"


# --- Reads from the bucket how the source of its records restricts access to them. Blocking.
_STATES_WITH_ACLS = (ReadState.DENIED, ReadState.NOT_IMPORTED)
"""Only an authorizer denies a request."""


def read_protection(bucket: Bucket, *, includes_owner: bool, must_decide: bool = False) -> Protection:
    """Raises CorruptFile, NewerFormat and the store's errors.

    With *includes_owner*, the daemon that writes the bucket counts as a source too. With *must_decide*, a file that a
    retry would not make readable counts as one with ACLs.
    """
    try:
        return _read_files(bucket, includes_owner)
    except (AccessRefused, CorruptFile, RequestRefused) as error:
        if not must_decide:
            raise
        log.warning("cannot read whether the source of the archive has ACLs, so that is assumed: %s", error)
        return Protection(source_has_acls=True)


def _read_files(bucket: Bucket, includes_owner: bool) -> Protection:
    found = Protection()
    if (raw := read_newest_snapshot(bucket, KafkaSeries.ACCESS)) is not None:
        kafka = parse_kafka_access(raw, "Kafka's newest ACLs")
        has_acls = bool(kafka.acls.rows) or kafka.acls.state in _STATES_WITH_ACLS
        found |= Protection(source_has_acls=has_acls, source_needs_login=kafka.needs_login or bool(kafka.users.rows))
    if includes_owner and (raw := read_access_backup(bucket)) is not None:
        own = parse_access(raw, "the newest backup of the ACLs")
        found |= Protection(source_has_acls=own.enforced or bool(own.acls), source_needs_login=own.users > 0)
    return found
