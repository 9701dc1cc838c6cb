"""The client quota manager: persists quotas, tracks usage and computes throttle times."""

import asyncio
import json
import logging
import math
from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Final

from tierd.base.clock import Clock
from tierd.base.errors import DiskFull, TierdError
from tierd.base.session import Session
from tierd.broker.common.ports import ApiError, Fields, Handler
from tierd.broker.common.tasks import BackgroundTasks
from tierd.broker.partitions.registry import Registry
from tierd.protocol.codes import ApiKey, ErrorCode
from tierd.protocol.primitives import RequestHeader

log = logging.getLogger(__name__)

# --- Quota entities (users, client ids, pairs of both, and their defaults) and the precedence among them.
USER: Final = "user"
CLIENT_ID: Final = "client-id"


class QuotaType(StrEnum):
    """The quota types. The values are Kafka's names, and are stored in the registry."""

    PRODUCED = "producer_byte_rate"
    FETCHED = "consumer_byte_rate"
    REQUESTS = "request_percentage"
    """Percentage of one thread's time."""
    MUTATIONS = "controller_mutation_rate"
    """Partitions created or deleted per second."""


_INTEGER_KEYS: Final = frozenset({QuotaType.PRODUCED, QuotaType.FETCHED})

Entity = tuple[tuple[str, str | None], ...]
"""(entity type, name) pairs sorted by type. A name of None is the default entity of that type."""
Limits = Mapping[Entity, Mapping[str, float]]


def encode_entity(entity: Entity) -> str:
    return json.dumps(dict(entity), sort_keys=True, ensure_ascii=False)


def decode_entity(text: str) -> Entity:
    return tuple(sorted(json.loads(text).items()))


def validate_entity(entity: Entity) -> str | None:
    """Return Kafka's error message if the entity is invalid, otherwise None."""
    types = [kind for kind, _ in entity]
    if not types:
        return "Invalid empty client quota entity"
    for kind, name in entity:
        if kind not in (USER, CLIENT_ID):
            return f"Unhandled client quota entity type: {kind}"
        if name == "":
            return f"Empty {kind} not supported"
        if types.count(kind) > 1:
            return f"Invalid client quota entity, duplicate entity entry {kind}"
    return None


def validate_value(key: str, value: float) -> str | None:
    if key not in list(QuotaType):
        return f"Invalid configuration key {key}"
    if not value > 0:
        return f"Quota {key} must be greater than 0"
    if value > 2**63 - 1:
        return f"Proposed value for {key} is too large for a LONG."
    if key in _INTEGER_KEYS and value % 1.0 > 1e-6:
        return f"{key} cannot be a fractional value."
    return None


@dataclass(frozen=True, slots=True)
class ClientQuota:
    """The quota that applies to a client. Clients with the same *scope* share it."""

    per_s: float
    scope: tuple[str | None, str | None]
    """The (user, client id) whose usage is measured together. None matches any."""


def resolve_quota(limits: Limits, key: QuotaType, user: str, client_id: str) -> ClientQuota | None:
    """Return the most specific quota that applies to the client, in Kafka's order of precedence."""
    both = user, client_id
    order: tuple[tuple[Entity, tuple[str | None, str | None]], ...] = (
        (((CLIENT_ID, client_id), (USER, user)), both),
        (((CLIENT_ID, None), (USER, user)), both),
        (((USER, user),), (user, None)),
        (((CLIENT_ID, client_id), (USER, None)), both),
        (((CLIENT_ID, None), (USER, None)), both),
        (((USER, None),), (user, None)),
        (((CLIENT_ID, client_id),), (None, client_id)),
        (((CLIENT_ID, None),), (None, client_id)),
    )
    for entity, scope in order:
        per_s = limits.get(entity, {}).get(key)
        if per_s is not None:
            return ClientQuota(per_s, scope)
    return None


# --- The stored quotas and the throttle times.
MAX_ENTITIES: Final = 20_000
_MAX_CLIENTS: Final = 10_000
"""Maximum number of clients whose usage and resolved quotas are kept."""

_LookupKey = tuple[QuotaType, str, str]
"""(quota type, user, client id)"""
Change = tuple[Entity, Mapping[str, float | None]]
"""New quota values for an entity, by key. None removes a quota."""


class TooManyQuotas(TierdError):
    """The change would exceed `MAX_ENTITIES`."""


class ClientQuotaManager:
    """Stores the client quotas, tracks each client's usage and computes throttle times. Event loop thread only.

    A quota change is durable before it takes effect, and in effect before the call returns.
    """

    def __init__(self, registry: Registry, clock: Clock, *, windows: int, window_s: int) -> None:
        self._registry = registry
        self._clock = clock
        self._window_count, self._window_ms = windows, window_s * 1000
        self._changing = asyncio.Lock()
        self._tasks = BackgroundTasks()
        self._resolved: dict[_LookupKey, tuple[ClientQuota | None, SampledRate | None]] = {}
        self._rates: dict[tuple[QuotaType, str | None, str | None], SampledRate] = {}
        self._buckets: dict[tuple[str | None, str | None], TokenBucket] = {}
        limits: dict[Entity, dict[str, float]] = {}
        for text, key, value in registry.quotas():
            limits.setdefault(decode_entity(text), {})[key] = value
        self._install(limits)

    async def change(self, changes: Iterable[Change]) -> None:
        """Apply the changes atomically. May raise TooManyQuotas, DiskFull or OSError."""
        await self._tasks.run_shielded(self._change(list(changes)))

    async def _change(self, changes: list[Change]) -> None:
        async with self._changing:
            limits = {entity: dict(values) for entity, values in self.limits.items()}
            added, removed = [], []
            for entity, values in changes:
                entity_limits = limits.setdefault(entity, {})
                for key, value in values.items():
                    if value is None:
                        entity_limits.pop(key, None)
                        removed.append((encode_entity(entity), key))
                    else:
                        entity_limits[key] = value
                        added.append((encode_entity(entity), key, value))
            limits = {entity: values for entity, values in limits.items() if values}
            if len(limits) > MAX_ENTITIES:
                raise TooManyQuotas(f"the limit of {MAX_ENTITIES} quota entities is reached; delete unused ones")
            await asyncio.to_thread(self._registry.change_quotas, added, removed)
            self._install(limits)

    def _install(self, limits: Limits) -> None:
        self.limits = limits
        self.any = bool(limits)
        """Whether any quota is set. If not, requests are not measured."""
        self._active_keys = frozenset(key for values in limits.values() for key in values)
        self._resolved.clear()

    async def close(self) -> None:
        """Wait for changes in progress."""
        await self._tasks.drain()

    def record(self, key: QuotaType, amount: float, session: Session, client_id: str | None) -> int:
        """Record that a client used *amount*, and return its throttle time in milliseconds."""
        tracked = self._limit_and_rate(key, session, client_id)
        if tracked is None:
            return 0
        limit, windows = tracked
        throttle_ms = windows.add(amount, limit.per_s, self._clock.monotonic_ms())
        return min(throttle_ms, self._window_ms) if key is QuotaType.REQUESTS else throttle_ms

    def owed_ms(self, key: QuotaType, session: Session, client_id: str | None) -> int:
        """Return the client's remaining throttle time for past usage, capped at the length of the quota windows."""
        tracked = self._limit_and_rate(key, session, client_id)
        if tracked is None:
            return 0
        limit, windows = tracked
        max_ms = self._window_ms if key is QuotaType.REQUESTS else round(self._span_s * 1000)
        return min(windows.owed_ms(limit.per_s, self._clock.monotonic_ms()), max_ms)

    def max_burst(self, key: QuotaType, session: Session, client_id: str | None) -> int | None:
        """Return the largest amount that fits in the quota windows at once, or None if there is no quota."""
        limit = self._limit(key, session, client_id)
        return None if limit is None else max(int(limit.per_s * self._span_s), 1)

    def record_mutations(self, amount: float, session: Session, client_id: str | None, *, strict: bool) -> bool:
        """Charge partition mutations to the token bucket. If *strict* and it is in debt, return False instead."""
        limit = self._limit(QuotaType.MUTATIONS, session, client_id)
        if limit is None:
            return True
        now_ms = self._clock.monotonic_ms()
        capacity = limit.per_s * self._window_count * self._window_ms / 1000
        bucket = self._buckets.get(limit.scope)
        if bucket is None:
            if len(self._buckets) >= _MAX_CLIENTS:
                self._buckets.pop(next(iter(self._buckets)))
            bucket = self._buckets[limit.scope] = TokenBucket(capacity, now_ms)
        return bucket.take(amount, limit.per_s, capacity, now_ms, strict=strict)

    def debt_ms(self, session: Session, client_id: str | None) -> int:
        """Return how long the client's mutation token bucket remains in debt."""
        limit = self._limit(QuotaType.MUTATIONS, session, client_id)
        bucket = None if limit is None else self._buckets.get(limit.scope)
        return 0 if limit is None or bucket is None else bucket.debt_ms(limit.per_s, self._clock.monotonic_ms())

    @property
    def _span_s(self) -> float:
        return max(self._window_count - 1, 1) * self._window_ms / 1000

    def _limit(self, key: QuotaType, session: Session, client_id: str | None) -> ClientQuota | None:
        lookup = key, session.principal.name, client_id or ""
        return (self._resolved.get(lookup) or self._resolve(lookup))[0]

    def _limit_and_rate(
        self, key: QuotaType, session: Session, client_id: str | None
    ) -> tuple[ClientQuota, SampledRate] | None:
        """Return the client's quota and its measured rate, or None if there is no quota."""
        if key not in self._active_keys:
            return None
        lookup = key, session.principal.name, client_id or ""
        limit, windows = self._resolved.get(lookup) or self._resolve(lookup)
        return None if limit is None or windows is None else (limit, windows)

    def _resolve(self, lookup: _LookupKey) -> tuple[ClientQuota | None, SampledRate | None]:
        if len(self._resolved) >= _MAX_CLIENTS:
            self._resolved.clear()
        limit = resolve_quota(self.limits, *lookup)
        entry = self._resolved[lookup] = limit, None if limit is None else self._rate_of(lookup[0], limit)
        return entry

    def _rate_of(self, key: QuotaType, limit: ClientQuota) -> SampledRate:
        scope = key, *limit.scope
        rate = self._rates.pop(scope, None) or SampledRate(self._window_count, self._window_ms)
        self._rates[scope] = rate  # reinsert to keep the dict in least recently used order
        if len(self._rates) > _MAX_CLIENTS:
            self._rates.pop(next(iter(self._rates)))
        return rate


# --- Rate measurement for quotas: Kafka's sampled sliding windows, and a token bucket.
_MAX_THROTTLE_MS: Final = 2**31 - 1
"""The largest throttle time that a response can carry. A tiny quota could produce a larger one."""


class SampledRate:
    """A rate over the last *number* windows of *window_ms* each. A window starts with its first sample."""

    __slots__ = ("_kept_ms", "_min_span_ms", "_samples", "_total", "_window_ms")

    def __init__(self, number: int, window_ms: int) -> None:
        self._window_ms = window_ms
        self._kept_ms = number * window_ms
        self._min_span_ms = max(number - 1, 1) * window_ms
        self._samples: deque[list[float]] = deque()
        """The start time and total amount of each window."""
        self._total = 0.0

    def add(self, amount: float, max_per_s: float, now_ms: int) -> int:
        """Record *amount*, and return the milliseconds until the rate falls to *max_per_s*, or 0 if it is within it."""
        samples = self._samples
        self._expire(now_ms - self._kept_ms)
        if samples and now_ms - samples[-1][0] < self._window_ms:
            samples[-1][1] += amount
        else:
            samples.append([now_ms, amount])
        self._total += amount
        return self._throttle_ms(max_per_s, now_ms)

    def owed_ms(self, max_per_s: float, now_ms: int) -> int:
        """Return the remaining throttle time without recording anything."""
        self._expire(now_ms - self._kept_ms)
        return self._throttle_ms(max_per_s, now_ms)

    def _throttle_ms(self, max_per_s: float, now_ms: int) -> int:
        if self._total * 1000 <= max_per_s * self._min_span_ms:
            return 0
        span_ms = max(now_ms - self._samples[0][0], self._min_span_ms)
        rate = self._total * 1000 / span_ms
        return math.ceil(min((rate - max_per_s) / max_per_s * span_ms, _MAX_THROTTLE_MS)) if rate > max_per_s else 0

    def _expire(self, expired_ms: int) -> None:
        samples = self._samples
        while samples and samples[0][0] <= expired_ms:
            self._total -= samples.popleft()[1]
            if not samples:
                self._total = 0.0  # discard accumulated rounding errors


class TokenBucket:
    """A token bucket that can go into debt: any amount may be taken while the balance is not negative."""

    __slots__ = ("_tokens", "_updated_ms")

    def __init__(self, capacity: float, now_ms: int) -> None:
        self._tokens = capacity
        self._updated_ms = now_ms

    def take(self, amount: float, max_per_s: float, capacity: float, now_ms: int, *, strict: bool) -> bool:
        """Take *amount* and return True. If *strict* and the bucket is in debt, take nothing and return False."""
        gained = (now_ms - self._updated_ms) * max_per_s / 1000
        self._tokens, self._updated_ms = min(self._tokens + gained, capacity), now_ms
        if strict and self._tokens < 0:
            return False
        self._tokens -= amount
        return True

    def debt_ms(self, max_per_s: float, now_ms: int) -> int:
        """Return the time until the bucket is out of debt."""
        owed = -self._tokens * 1000 / max_per_s - (now_ms - self._updated_ms)
        return max(math.ceil(min(owed, _MAX_THROTTLE_MS)), 0)


# --- Handlers for DescribeClientQuotas and AlterClientQuotas.
_EXACT, _DEFAULT, _ANY = range(3)
_TYPES: Final = (USER, CLIENT_ID, "ip")
"""tierd has no IP quotas, but accepts "ip" in filters because Kafka does."""


class QuotaHandlers:
    def __init__(self, quotas: ClientQuotaManager) -> None:
        self._quotas = quotas

    def table(self) -> dict[ApiKey, Handler]:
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
