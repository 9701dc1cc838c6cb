"""Handlers for DescribeAcls, CreateAcls and DeleteAcls."""

import asyncio
import logging
from collections.abc import Iterable
from itertools import groupby
from typing import Any

from tierd.base.errors import DiskFull
from tierd.broker.common.coordinator_ports import Fields
from tierd.broker.common.handler_types import ControlHandler
from tierd.broker.security.acl_binding import AclBinding, AclFilter
from tierd.broker.security.authorizer import Authorizer, TooManyAcls
from tierd.wire.acl_codes import Operation, PatternType, PermissionType, ResourceType
from tierd.wire.api_versions import ApiKey
from tierd.wire.errors import ErrorCode
from tierd.wire.header import RequestHeader

log = logging.getLogger(__name__)

_NO_AUTHORIZER = "No Authorizer is configured on the broker"


class AclHandlers:
    """Handles the ACL APIs. Without an authorizer, every request gets SECURITY_DISABLED, as in Kafka."""

    def __init__(self, authorizer: Authorizer | None) -> None:
        self._authorizer = authorizer

    def table(self) -> dict[ApiKey, ControlHandler]:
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
