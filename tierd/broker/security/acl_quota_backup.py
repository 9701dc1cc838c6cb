"""Periodic backup of ACLs and quotas to the bucket, so that they survive the loss of the local disks."""

import asyncio
from typing import Final, Protocol

from tierd.base.clock import Clock
from tierd.base.errors import CorruptFile, TierdError
from tierd.broker.common.periodic_backup import ClaimedStore, PeriodicBackup
from tierd.broker.partitions.registry import Registry
from tierd.remote.metadata.acl_quota_files import AccessFile, encode_access
from tierd.remote.status.failures import Failure, Operation

RESTORE_PENDING_KEY: Final = "access.owed"
"""Registry key that is set while the bucket may hold ACLs that have not been loaded. It suspends the backup."""
_NOT_LOADED = "the bucket was unavailable at startup, so its ACLs and quotas have not been loaded; restart tierd"


class AccessBackupStore(ClaimedStore, Protocol):
    """Stores and reads backups of ACLs and quotas in the bucket."""

    async def save_access(self, raw: bytes) -> None: ...

    async def newest_access(self) -> AccessFile | None: ...


class AccessBackup(PeriodicBackup):
    """Uploads ACLs and quotas every *every_ms* if they changed.

    It fails while the bucket's current file is unreadable or has not been loaded.
    """

    def __init__(
        self, registry: Registry, tier: AccessBackupStore, clock: Clock, every_ms: int, *, enforced: bool
    ) -> None:
        """*enforced* records whether the authorizer is enabled."""
        super().__init__("ACLs and quotas", tier, every_ms)
        self._registry = registry
        self._tier = tier
        self._clock = clock
        self._enforced = enforced
        self._exported_changes: int | None = None
        """The registry's change counter at the last backup, or None if there was none in this run."""

    def _to_failure(self, error: TierdError) -> Failure | None:
        if isinstance(error, CorruptFile):
            return Failure(operation=Operation.ACCESS_FILE, error=str(error))
        return None

    async def _export(self) -> None:
        changes = self._registry.access_changes
        if changes == self._exported_changes:
            return
        file = await asyncio.to_thread(self._snapshot)
        if await asyncio.to_thread(self._registry.get, RESTORE_PENDING_KEY):
            self.failure = None if file.is_empty else Failure(operation=Operation.ACCESS_FILE, error=_NOT_LOADED)
            return
        if self._exported_changes is not None or not file.is_empty or await self._tier.newest_access() is not None:
            await self._tier.save_access(await asyncio.to_thread(encode_access, file))
        self._exported_changes = changes
        self.failure = None

    def _snapshot(self) -> AccessFile:
        registry = self._registry
        return AccessFile(
            revision=registry.access_revision(),  # first, so that it is never later than the rows
            taken_ms=self._clock.now_ms(),
            enforced=self._enforced,
            users=len({row[0] for row in registry.passwords()}),
            acls=tuple(registry.acls()),
            quotas=tuple(registry.quotas()),
        )
