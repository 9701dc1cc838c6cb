"""Writes, prunes and reads the backups of committed group offsets and of ACLs and quotas. Blocking.

Each series keeps its newest files, plus one file for each recent hour by the bucket's clock.
"""

import logging
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from tierd.base.clock_guard import ClockGuard
from tierd.base.errors import CorruptFile, TierdError
from tierd.remote import crc
from tierd.remote.errors import NotFound, ObjectArchived
from tierd.remote.format.acl_quota_files import parse_access, to_follows_metadata
from tierd.remote.format.claims import list_claimed_epochs, read_claim
from tierd.remote.format.documents import NewerFormat
from tierd.remote.format.failures import BUCKET_ERRORS
from tierd.remote.format.group_offsets import parse_groups, read_group_files
from tierd.remote.format.kafka_snapshots import KEEP_HOURS, KEEP_NEWEST
from tierd.remote.object_keys import NumberedKey, Series
from tierd.remote.stores.factory import Bucket
from tierd.tiering.startup.witnesses import StoredAccessBackup, StoredGroupBackup

log = logging.getLogger(__name__)

_KEEP_NEEDED = 300
"""How many of the files that a consistent restore may need are all kept. Of older ones, one per minute is."""
_MINUTE_MS, _HOUR_MS = 60_000, 3_600_000
_PRUNE_BATCH = 20
"""Obsolete files are deleted once there are this many."""


@dataclass(frozen=True, slots=True, order=True)
class BackupFile:
    """Identifies one backup object in the bucket. Instances sort from oldest to newest."""

    epoch: int
    sequence: int
    written_ms: int


def select_obsolete(files: Iterable[BackupFile], now_ms: int, needed_from_ms: int | None = None) -> list[BackupFile]:
    """Return the backups that can be deleted.

    *needed_from_ms* is the earliest time at which a restore is expected to cut.
    """
    newest_first = sorted(files, reverse=True)
    kept, hours = set(newest_first[:KEEP_NEWEST]), set[int]()
    if needed_from_ms is not None:
        needed = [file for file in newest_first if file.written_ms >= needed_from_ms]
        kept.update(needed[:_KEEP_NEEDED], newest_first[len(needed) : len(needed) + 1])
        kept.update({file.written_ms // _MINUTE_MS: file for file in needed}.values())
    for file in newest_first:
        hour = file.written_ms // _HOUR_MS
        if hour not in hours and now_ms - file.written_ms <= KEEP_HOURS * _HOUR_MS:
            hours.add(hour)
            kept.add(file)
    return [file for file in newest_first if file not in kept]


class BackupWriter:
    """Writes one series of backups. Not thread-safe."""

    def __init__(self, bucket: Bucket, series: Series, now_ms: Callable[[], int], clock_guard: ClockGuard) -> None:
        self._bucket = bucket
        self._series = series
        self._now_ms = now_ms
        self._clock_guard = clock_guard
        self._known: list[BackupFile] | None = None
        self.delete_error: TierdError | None = None
        """Why the last attempt to delete old files failed; None if it succeeded."""

    def write(self, raw: bytes, epoch: int) -> None:
        """Write the next file of *epoch* and prune old ones. The caller must have just verified ownership.

        Raises PreconditionFailed, RemoteUnavailable.
        """
        if self._known is None:
            self._known = list_files(self._bucket, self._series)
        known = self._known
        sequence = max((file.sequence for file in known if file.epoch == epoch), default=-1) + 1
        key = self._bucket.keys.numbered(self._series, epoch, sequence)
        metadata = to_follows_metadata(max(((file.epoch, file.sequence) for file in known), default=None))
        try:
            self._bucket.store.put(key, raw, crc32c=crc.crc32c(raw), metadata=metadata, if_none_match=True)
        except BUCKET_ERRORS:
            self._known = None  # the write may have taken effect, so list again before reusing this sequence number
            raise
        known.append(BackupFile(epoch, sequence, self._now_ms()))
        obsolete = select_obsolete(known, self._now_ms())
        if len(obsolete) >= _PRUNE_BATCH and self._clock_guard.check().is_trusted:
            try:
                self._delete(obsolete)
            except BUCKET_ERRORS as error:  # the new file is stored; the next write retries the delete
                log.warning("cannot delete old backups: %s", error, extra={"of": self._series})
                self.delete_error = error
            else:
                self.delete_error = None

    def _delete(self, obsolete: Sequence[BackupFile]) -> None:
        keys = [self._bucket.keys.numbered(self._series, file.epoch, file.sequence) for file in obsolete]
        refused = [outcome for outcome in self._bucket.store.delete(keys) if outcome.refused is not None]
        if refused:
            fields = {"of": self._series, "files": len(refused)}
            log.warning("the bucket refused to delete old backups: %s", refused[0].refused, extra=fields)
        self._known = [file for file in self._known or () if file not in obsolete]


def list_files(bucket: Bucket, series: Series) -> list[BackupFile]:
    """List the files of a series, oldest first."""
    listed = ((bucket.keys.parse(info.key), info) for info in bucket.store.list(bucket.keys.numbered_folder(series)))
    return sorted(
        BackupFile(key.epoch, key.sequence, info.modified_ms) for key, info in listed if type(key) is NumberedKey
    )


def has_promotion_backup(bucket: Bucket) -> bool:
    """Return whether a promotion has replaced Kafka's snapshots. Its last write is a group offset backup."""
    if not list_files(bucket, Series.GROUPS):
        return False
    if any(bucket.store.list(bucket.keys.cut_record)):
        return True
    first = (read_claim(bucket.store, bucket.keys, n) for n in list_claimed_epochs(bucket.store, bucket.keys)[:1])
    with suppress(CorruptFile):
        return any(claim is not None and claim.mirror for claim in first)
    return False


def describe_groups_backup(bucket: Bucket) -> StoredGroupBackup | None:
    """Describe the newest readable backup of group offsets, without parsing all of it. Raises RemoteUnavailable."""
    for file in reversed(list_files(bucket, Series.GROUPS)):
        key = bucket.keys.numbered(Series.GROUPS, file.epoch, file.sequence)
        try:
            parsed = parse_groups(bucket.store.get(key), key, max_groups=1)
        except NewerFormat, ObjectArchived:
            return None
        except NotFound, CorruptFile:
            continue
        return StoredGroupBackup(
            file.epoch,
            parsed.log_ends,
            has_offsets=bool(parsed.groups),
            log_starts=parsed.log_starts,
            revision=parsed.revision,
        )
    return None


def describe_access_backup(bucket: Bucket) -> StoredAccessBackup | None:
    """Describe the newest backup of ACLs and quotas, unless it is unreadable. Raises RemoteUnavailable."""
    for file in list_files(bucket, Series.ACCESS)[-1:]:
        key = bucket.keys.numbered(Series.ACCESS, file.epoch, file.sequence)
        try:
            return StoredAccessBackup(file.epoch, parse_access(bucket.store.get(key), key).revision)
        except (NotFound, CorruptFile, ObjectArchived) as error:
            log.error("cannot compare the ACLs and quotas with their newest backup: %s", error)
    return None


def read_groups_backup(bucket: Bucket) -> bytes | None:
    """Return the newest valid backup of group offsets, or None. Raises NewerFormat, RemoteUnavailable."""
    return next((stored.raw for stored in read_group_files(bucket.store, bucket.keys)), None)


def read_access_backup(bucket: Bucket) -> bytes | None:
    """Return the newest backup of ACLs and quotas, or None. Raises CorruptFile, NewerFormat, RemoteUnavailable.

    There is no fallback to an older backup, which could grant access that has since been revoked.
    """
    files = list_files(bucket, Series.ACCESS)
    if not files:
        return None
    key = bucket.keys.numbered(Series.ACCESS, files[-1].epoch, files[-1].sequence)
    raw = bucket.store.get(key)
    parse_access(raw, key)
    return raw
