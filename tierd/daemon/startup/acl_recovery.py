"""Restores ACLs and quotas from the bucket if the local database that stores them, the registry, is new or older.

Losing them must never grant more access.
"""

import asyncio
import json
import logging
from dataclasses import dataclass
from typing import Final

from tierd.base.clock import format_utc
from tierd.base.errors import ArchiveNotFound, CorruptFile, RemoteUnavailable, StartRefused
from tierd.broker.partitions.registry import Registry
from tierd.broker.security.acl_quota_backup import RESTORE_PENDING_KEY, AccessBackupStore
from tierd.config.authorization import AccessSettings
from tierd.daemon import registry_state
from tierd.remote.metadata.acl_quota_files import AccessFile, AclRow, QuotaRow
from tierd.remote.status.views import ClaimState
from tierd.tiering.model.host_state import AccessBaseline

log = logging.getLogger(__name__)

_EARLIER_RUN, _POSSIBLE_EARLIER_RUN, _RESTORED = "an earlier run", "perhaps an earlier run", ""
_REMEDY: Final = "start with allow.everyone.if.no.acl.found=false; it can be enabled again afterwards"


_BASELINE = "access.baseline"


@dataclass(frozen=True, slots=True)
class SavedAccess:
    """The ACLs and quotas before the changes that have not been compared with the bucket."""

    baseline: AccessBaseline
    acls: frozenset[AclRow] = frozenset()
    quotas: frozenset[QuotaRow] = frozenset()


def find_baseline(registry: Registry) -> SavedAccess:
    """Return the saved ACLs and quotas, or else the current ones. Call this before the run's epoch is recorded."""
    if registry.get(RESTORE_PENDING_KEY) or (epoch := registry_state.last_epoch(registry)) is None:
        return SavedAccess(AccessBaseline(epoch=None))
    if not (text := registry.get(_BASELINE)):
        baseline = AccessBaseline(epoch=epoch, revision=registry.access_revision())
        return SavedAccess(baseline, frozenset(registry.acls()), frozenset(registry.quotas()))
    saved = json.loads(text)
    baseline = AccessBaseline(epoch=saved["epoch"], revision=saved["revision"])
    return SavedAccess(baseline, frozenset(map(tuple, saved["acls"])), frozenset(map(tuple, saved["quotas"])))


def save_baseline(registry: Registry, saved: SavedAccess) -> None:
    """Call this before the run's epoch is recorded, unless the bucket is known to have nothing later."""
    if saved.baseline.epoch is not None:
        rows = {"acls": sorted(saved.acls), "quotas": sorted(saved.quotas)}
        text = json.dumps({"epoch": saved.baseline.epoch, "revision": saved.baseline.revision, **rows})
        registry.put(_BASELINE, text)


def release_baseline(registry: Registry) -> None:
    if registry.get(_BASELINE):
        registry.put(_BASELINE, "")


async def restore_later(registry: Registry, tier: AccessBackupStore, saved: SavedAccess) -> str | None:
    """Apply a backup that is later than *saved*. Describe that if it changes anything. Raise TierdError or OSError."""
    file = await tier.newest_access()
    if file is None or not await asyncio.to_thread(_merge_backup, registry, file, saved):
        return None
    return f"the registry had outdated ACLs or quotas: restored them from the bucket, as of {format_utc(file.taken_ms)}"


def _merge_backup(registry: Registry, file: AccessFile, saved: SavedAccess) -> bool:
    """Store the backup with the changes that clients have made since *saved*. Return whether any row differs."""
    acls, quotas = set(registry.acls()), set(registry.quotas())
    merged_acls = (set(file.acls) - (saved.acls - acls)) | (acls - saved.acls)
    changed_keys = {row[:2] for row in quotas ^ saved.quotas}
    merged_quotas = {row for row in file.quotas if row[:2] not in changed_keys} | (quotas - saved.quotas)
    registry.replace_access(merged_acls, merged_quotas, after_revision=file.revision)
    return merged_acls != acls or merged_quotas != quotas


def mark_pending(registry: Registry, *, was_used: bool) -> None:
    """Record that a new registry still needs the bucket's ACLs. *was_used*: an earlier run claimed the bucket."""
    registry.put(RESTORE_PENDING_KEY, _EARLIER_RUN if was_used else _POSSIBLE_EARLIER_RUN)


def refusal_reason(file: AccessFile | None, access: AccessSettings, *, was_used: bool) -> str | None:
    """Return why starting would admit clients that the lost ACLs denied, or None. *file* is the bucket's backup."""
    if file is None:
        if was_used and access.authorizer and access.allow_without_acl:
            return f"the ACLs of this archive are lost, so protected resources would be open to everyone: {_REMEDY}"
        return None
    if file.enforced and access.authorizer is None:
        return (
            "this archive was protected by ACLs, but these settings would allow every operation: start with "
            "authorizer.enable=true, or with false if that is meant"
        )
    return None


async def restore_pending(registry: Registry, tier: AccessBackupStore, access: AccessSettings) -> None:
    """Restore pending ACLs and quotas before clients connect. If the bucket is unreachable, they stay pending.

    Raise StartRefused, RemoteUnavailable or DiskFull.
    """
    pending = registry.get(RESTORE_PENDING_KEY)
    if not pending:
        return
    if tier.claim.state is not ClaimState.HELD:
        if access.authorizer and access.allow_without_acl:
            raise RemoteUnavailable(f"cannot load ACLs because the bucket is unreachable: wait for it, or {_REMEDY}")
        log.warning("ACLs and quotas were not loaded; restart when the bucket is reachable")
        return
    try:
        file = await tier.newest_access()
    except CorruptFile as error:
        raise ArchiveNotFound(f"cannot restore ACLs: {error}; remove that object to use the previous backup") from error
    if (reason := refusal_reason(file, access, was_used=pending == _EARLIER_RUN)) is not None:
        raise StartRefused(reason)
    await asyncio.to_thread(_apply_backup, registry, file)


def _apply_backup(registry: Registry, file: AccessFile | None) -> None:
    """Merge the backup into the registry. Quotas that were set locally in the meantime take precedence."""
    if file is not None:
        _merge_backup(registry, file, SavedAccess(AccessBaseline(epoch=None)))
        fields = {"rules": len(file.acls), "quotas": len(file.quotas), "as_of": format_utc(file.taken_ms)}
        log.info("restored ACLs and quotas from the bucket", extra=fields)
        if file.users and not registry.passwords():
            fields = {"users": file.users}
            log.warning(
                "passwords are not stored in the bucket: recreate the users with `tierd users add`", extra=fields
            )
    registry.put(RESTORE_PENDING_KEY, _RESTORED)
