"""Reads the ACLs, quotas and user names that a recovery can bring back. Blocking."""

from dataclasses import replace

from tierd.base.errors import CorruptFile
from tierd.remote.errors import AccessRefused, NotFound, ObjectArchived
from tierd.remote.metadata.acl_quota_files import parse_access
from tierd.remote.metadata.corrupt_read_retry import retry_if_corrupt
from tierd.remote.metadata.kafka_access import AccessTable, KafkaAccessFile, parse_kafka_access
from tierd.remote.metadata.kafka_read_state import ReadState
from tierd.remote.metadata.kafka_snapshots import list_snapshots
from tierd.remote.object_keys import KafkaSeries, Series
from tierd.remote.store_factory import Bucket
from tierd.tiering.metadata.group_and_acl_backups import list_files
from tierd.tools.restore.access_policy import ArchivedAccess


def read_archived_access(bucket: Bucket) -> ArchivedAccess:
    """Return the newest ACLs of whatever served the topics last: Kafka, or tierd in own mode.

    There is no time limit and no fallback to an older file, because either could bring back a revoked permission. An
    unreadable file is part of the result, so that it prevents no recovery of records. Raises RemoteUnavailable.
    """
    try:
        return retry_if_corrupt(lambda: _read(bucket))
    except (CorruptFile, NotFound, ObjectArchived, AccessRefused) as error:
        return ArchivedAccess(error=str(error))


def _read(bucket: Bucket) -> ArchivedAccess:
    backups = list_files(bucket, Series.ACCESS)
    if backups and _has_served_topics(bucket):
        return _read_backup(bucket, bucket.keys.numbered(Series.ACCESS, backups[-1].epoch, backups[-1].sequence))
    snapshots = list_snapshots(bucket.store, bucket.keys, KafkaSeries.ACCESS)
    if not snapshots:
        return ArchivedAccess()
    key = snapshots[-1].key
    return ArchivedAccess(file=parse_kafka_access(bucket.store.get(key), key))


def _has_served_topics(bucket: Bucket) -> bool:
    """A mirror's own ACLs govern only its listener. tierd writes group files once it has taken the topics over."""
    return bool(list_files(bucket, Series.GROUPS)) or not list_snapshots(bucket.store, bucket.keys, KafkaSeries.TOPICS)


def _read_backup(bucket: Bucket, key: str) -> ArchivedAccess:
    backup = parse_access(bucket.store.get(key), key)
    acls = AccessTable(ReadState.READ, backup.acls, backup.taken_ms)
    if not backup.enforced and not backup.acls:
        acls = replace(acls, state=ReadState.NO_AUTHORIZER)
    file = KafkaAccessFile(
        taken_ms=backup.taken_ms,
        acls=acls,
        quotas=AccessTable(ReadState.READ, backup.quotas, backup.taken_ms),
        users=AccessTable(ReadState.READ, (), backup.taken_ms),
    )
    return ArchivedAccess(file=file, unnamed_users=backup.users)
