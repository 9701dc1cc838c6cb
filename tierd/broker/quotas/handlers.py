"""Handlers for DescribeClientQuotas and AlterClientQuotas."""

import logging
from typing import Any, Final

from tierd.base.errors import DiskFull
from tierd.broker.common.coordinator_ports import ApiError, Fields
from tierd.broker.common.handler_types import ControlHandler
from tierd.broker.quotas.entities import CLIENT_ID, USER, Entity, validate_entity, validate_value
from tierd.broker.quotas.manager import Change, ClientQuotaManager, TooManyQuotas
from tierd.wire.api_versions import ApiKey
from tierd.wire.errors import ErrorCode
from tierd.wire.header import RequestHeader

log = logging.getLogger(__name__)

_EXACT, _DEFAULT, _ANY = range(3)
_TYPES: Final = (USER, CLIENT_ID, "ip")
"""tierd has no IP quotas, but accepts "ip" in filters because Kafka does."""


class QuotaHandlers:
    def __init__(self, quotas: ClientQuotaManager) -> None:
        self._quotas = quotas

    def table(self) -> dict[ApiKey, ControlHandler]:
        return {ApiKey.DESCRIBE_CLIENT_QUOTAS: self.describe, ApiKey.ALTER_CLIENT_QUOTAS: self.alter}

    async def describe(self, header: RequestHeader, request: Any) -> Fields:
        try:
            conditions = _parse_filter(request)
        except ApiError as error:
            return {"error_code": error.code, "error_message": str(error), "entries": None}
        entries = [
            {
                "entity": [{"entity_type": kind, "entity_name": name} for kind, name in entity],
                "values": [{"key": key, "value": value} for key, value in sorted(values.items())],
            }
            for entity, values in self._quotas.limits.items()
            if _matches(dict(entity), conditions, strict=request.strict)
        ]
        return {"error_code": ErrorCode.NONE, "error_message": None, "entries": entries}

    async def alter(self, header: RequestHeader, request: Any) -> Fields:
        """Apply the valid entries atomically, and report an error for each invalid one."""
        rows: list[tuple[Any, str | None]] = []
        changes: list[Change] = []
        seen: set[Entity] = set()
        for entry in request.entries:
            entity = _entity(entry)
            reason = "Ignoring duplicate entity" if entity in seen else _validate_entry(entity, entry)
            seen.add(entity)
            rows.append((entry, reason))
            if reason is None:
                changes.append((entity, {op.key: None if op.remove else op.value for op in entry.ops}))
        code, message = ErrorCode.NONE, None
        try:
            if not request.validate_only:
                await self._quotas.change(changes)
        except TooManyQuotas as error:
            code, message = ErrorCode.POLICY_VIOLATION, str(error)
        except (DiskFull, OSError) as error:
            log.error("cannot alter quotas", extra={"why": str(error)})
            code, message = ErrorCode.KAFKA_STORAGE_ERROR, str(error)
        results = [
            _entry_result(entry, code, message)
            if reason is None
            else _entry_result(entry, ErrorCode.INVALID_REQUEST, reason)
            for entry, reason in rows
        ]
        return {"entries": results}


def _parse_filter(request: Any) -> dict[str, tuple[int, str | None]]:
    """Return the (match type, name) of each entity type in the filter. Raise ApiError if it is invalid."""
    conditions: dict[str, tuple[int, str | None]] = {}
    for row in request.components:
        kind, mode, match = row.entity_type, row.match_type, row.match
        if kind not in _TYPES:
            code = ErrorCode.UNSUPPORTED_VERSION if kind else ErrorCode.INVALID_REQUEST
            raise ApiError(code, f"Unsupported entity type {kind}" if kind else "Invalid empty entity type.")
        if kind in conditions:
            reason = f"Entity type {kind} cannot appear more than once in the filter."
            raise ApiError(ErrorCode.INVALID_REQUEST, reason)
        if mode not in (_EXACT, _DEFAULT, _ANY):
            raise ApiError(ErrorCode.INVALID_REQUEST, f"Unknown match type {mode}")
        if (match is None) is (mode == _EXACT):
            raise ApiError(ErrorCode.INVALID_REQUEST, "An exact match needs a match string; others must not have one.")
        conditions[kind] = mode, match
    if "ip" in conditions and len(conditions) > 1:
        reason = "IP filter component should not be used with user or clientId filter component."
        raise ApiError(ErrorCode.INVALID_REQUEST, f"Invalid entity filter component combination. {reason}")
    return conditions


def _matches(entity: dict[str, str | None], conditions: dict[str, tuple[int, str | None]], *, strict: bool) -> bool:
    if strict and len(entity) != len(conditions):
        return False
    return all(kind in entity and (mode == _ANY or entity[kind] == match) for kind, (mode, match) in conditions.items())


def _entity(entry: Any) -> Entity:
    rows = [(row.entity_type, row.entity_name) for row in entry.entity]
    return tuple(sorted(rows, key=lambda row: (row[0], row[1] or "")))


def _validate_entry(entity: Entity, entry: Any) -> str | None:
    keys = [op.key for op in entry.ops]
    if len(set(keys)) != len(keys):
        return "Duplicate quota key"
    value_errors = (validate_value(op.key, op.value) for op in entry.ops if not op.remove)
    return validate_entity(entity) or next(filter(None, value_errors), None)


def _entry_result(entry: Any, code: ErrorCode, message: str | None) -> Fields:
    entity = [{"entity_type": row.entity_type, "entity_name": row.entity_name} for row in entry.entity]
    return {"error_code": code, "error_message": message, "entity": entity}
