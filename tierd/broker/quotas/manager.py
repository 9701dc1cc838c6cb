"""The client quota manager: persists quotas, tracks usage and computes throttle times."""

import asyncio
from collections.abc import Iterable, Mapping
from typing import Final

from tierd.base.clock import Clock
from tierd.base.errors import TierdError
from tierd.base.session import Session
from tierd.broker.common.tasks import BackgroundTasks
from tierd.broker.partitions.registry import Registry
from tierd.broker.quotas.entities import (
    ClientQuota,
    Entity,
    Limits,
    QuotaType,
    decode_entity,
    encode_entity,
    resolve_quota,
)
from tierd.broker.quotas.rates import SampledRate, TokenBucket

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
