"""Handlers for the ACL APIs, and the backup of ACLs and quotas to the bucket."""

import asyncio
import logging
from collections.abc import Iterable
from itertools import groupby
from typing import Any, Final, Protocol

from tierd.base.clock import Clock
from tierd.base.errors import CorruptFile, DiskFull, TierdError
from tierd.broker.common.ports import Fields, Handler
from tierd.broker.common.tasks import ClaimedStore, PeriodicBackup
from tierd.broker.partitions.registry import Registry
from tierd.broker.security.acl_binding import AclBinding, AclFilter
from tierd.broker.security.authorizer import Authorizer, TooManyAcls
from tierd.protocol.codes import ApiKey, ErrorCode, Operation, PatternType, PermissionType, ResourceType
from tierd.protocol.primitives import RequestHeader
from tierd.remote.format.acl_quota_files import AccessFile, encode_access
from tierd.remote.format.failures import Failure
from tierd.remote.format.failures import Operation as ArchivingOperation

log = logging.getLogger(__name__)

# --- Handlers for DescribeAcls, CreateAcls and DeleteAcls.
_NO_AUTHORIZER = "No Authorizer is configured on the broker"


class AclHandlers:
    """Handles the ACL APIs. Without an authorizer, every request gets SECURITY_DISABLED, as in Kafka."""

    def __init__(self, authorizer: Authorizer | None) -> None:
        self._authorizer = authorizer

    def table(self) -> dict[ApiKey, Handler]:
        return {ApiKey.DESCRIBE_ACLS: self.describe, ApiKey.CREATE_ACLS: self.create, ApiKey.DELETE_ACLS: self.delete}

    async def describe(self, header: RequestHeader, request: Any) -> Fields:
        if self._authorizer is None:
            return {"error_code": ErrorCode.SECURITY_DISABLED, "error_message": _NO_AUTHORIZER}
        acl_filter = _filter(request)
        if acl_filter.unknown:
            return {"error_code": ErrorCode.INVALID_REQUEST, "error_message": f"Unknown {acl_filter.unknown}."}
        matches = await asyncio.to_thread(self._authorizer.matching, acl_filter)
        resources = [
            {
                "resource_type": kind,
                "resource_name": name,
                "pattern_type": pattern,
                "acls": [_entry_fields(acl) for acl in acls],
            }
            for (kind, pattern, name), acls in groupby(matches, lambda acl: (acl.kind, acl.pattern, acl.name))
        ]
        return {"error_code": ErrorCode.NONE, "resources": resources}

    async def create(self, header: RequestHeader, request: Any) -> Fields:
        if self._authorizer is None:
            return {"results": [_result(ErrorCode.SECURITY_DISABLED, _NO_AUTHORIZER)] * len(request.creations)}
        acls = [_acl(row) for row in request.creations]
        problems = [acl.validate() for acl in acls]
        valid = [acl for acl, reason in zip(acls, problems, strict=True) if reason is None]
        code, message = ErrorCode.NONE, None
        try:
            await self._authorizer.add(valid)
        except TooManyAcls as error:
            code, message = ErrorCode.POLICY_VIOLATION, str(error)
        except (DiskFull, OSError) as error:
            log.error("cannot create ACLs", extra={"why": str(error)})
            code, message = ErrorCode.KAFKA_STORAGE_ERROR, str(error)
        rows = [_result(ErrorCode.INVALID_REQUEST, reason) if reason else _result(code, message) for reason in problems]
        return {"results": rows}

    async def delete(self, header: RequestHeader, request: Any) -> Fields:
        if self._authorizer is None:
            return {"filter_results": [_result(ErrorCode.SECURITY_DISABLED, _NO_AUTHORIZER)] * len(request.filters)}
        filters = [_filter(row) for row in request.filters]
        try:
            deleted = iter(await self._authorizer.remove([item for item in filters if not item.unknown]))
        except (DiskFull, OSError) as error:
            log.error("cannot delete ACLs", extra={"why": str(error)})
            return {"filter_results": [_result(ErrorCode.KAFKA_STORAGE_ERROR, str(error))] * len(filters)}
        rows = [
            _result(ErrorCode.INVALID_REQUEST, f"Unknown {acl_filter.unknown}.")
            if acl_filter.unknown
            else {**_result(ErrorCode.NONE, None), "matching_acls": _binding_rows(next(deleted))}
            for acl_filter in filters
        ]
        return {"filter_results": rows}


def _to_enum[Enum: (ResourceType, PatternType, PermissionType, Operation)](enum: type[Enum], value: int) -> Enum:
    """Convert a wire value to *enum*, mapping undefined values to UNKNOWN."""
    return enum(value) if value in enum._value2member_map_ else enum(0)


def _acl(row: Any) -> AclBinding:
    return AclBinding(
        _to_enum(ResourceType, row.resource_type),
        _to_enum(PatternType, row.resource_pattern_type),
        row.resource_name,
        row.principal,
        row.host,
        _to_enum(Operation, row.operation),
        _to_enum(PermissionType, row.permission_type),
    )


def _filter(row: Any) -> AclFilter:
    """Build a filter from a DescribeAcls request or from one entry of DeleteAcls."""
    return AclFilter(
        _to_enum(ResourceType, row.resource_type_filter),
        _to_enum(PatternType, row.pattern_type_filter),
        row.resource_name_filter,
        row.principal_filter,
        row.host_filter,
        _to_enum(Operation, row.operation),
        _to_enum(PermissionType, row.permission_type),
    )


def _binding_rows(acls: Iterable[AclBinding]) -> list[Fields]:
    return [
        {"resource_type": acl.kind, "resource_name": acl.name, "pattern_type": acl.pattern, **_entry_fields(acl)}
        for acl in acls
    ]


def _entry_fields(acl: AclBinding) -> Fields:
    """Return the access control entry of a binding: its fields without the resource pattern."""
    return {"principal": acl.principal, "host": acl.host, "operation": acl.operation, "permission_type": acl.permission}


def _result(code: ErrorCode, message: str | None) -> Fields:
    return {"error_code": code, "error_message": message}


# --- Periodic backup of ACLs and quotas to the bucket, so that they survive the loss of the local disks.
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
            return Failure(operation=ArchivingOperation.ACCESS_FILE, error=str(error))
        return None

    async def _export(self) -> None:
        changes = self._registry.access_changes
        if changes == self._exported_changes:
            return
        file = await asyncio.to_thread(self._snapshot)
        if await asyncio.to_thread(self._registry.get, RESTORE_PENDING_KEY):
            self.failure = (
                None if file.is_empty else Failure(operation=ArchivingOperation.ACCESS_FILE, error=_NOT_LOADED)
            )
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
