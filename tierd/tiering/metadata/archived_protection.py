"""Reads from the bucket how the source of its records restricts access to them. Blocking."""

import logging

from tierd.base.errors import CorruptFile
from tierd.config.safety import Protection
from tierd.remote.errors import AccessRefused, RequestRefused
from tierd.remote.metadata.acl_quota_files import parse_access
from tierd.remote.metadata.kafka_access import parse_kafka_access
from tierd.remote.metadata.kafka_read_state import ReadState
from tierd.remote.object_keys import KafkaSeries
from tierd.remote.store_factory import Bucket
from tierd.tiering.metadata.group_and_acl_backups import read_access_backup
from tierd.tiering.metadata.kafka_snapshot_series import read_newest_snapshot

log = logging.getLogger(__name__)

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
