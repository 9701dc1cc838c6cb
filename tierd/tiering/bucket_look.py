"""Reports the server's capabilities at startup, and harmful bucket configuration at startup and once a day."""

import asyncio
import logging
from typing import TYPE_CHECKING

from tierd.base.backoff import Backoff
from tierd.base.clock import SystemClock
from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.remote.facts import facts_of, warnings
from tierd.remote.open import Bucket
from tierd.remote.watched import WatchedStore
from tierd.tiering.state import TierState

if TYPE_CHECKING:
    from tierd.remote.probe import Prober

log = logging.getLogger(__name__)

_STOP_POLL_S = 0.1
_MAX_BACKOFF_FACTOR = 300


async def look_at_bucket(state: TierState) -> None:
    """Complete the capability probe and report its results. Retries with backoff until the tierer stops."""
    prober = await state.blocking(lambda: _prober_of(state.bucket))
    delays_s = Backoff(state.options.retry_ms, _MAX_BACKOFF_FACTOR * state.options.retry_ms).delays_s()
    is_complete = await _complete_probe(state, prober)
    await look_at_settings(state)
    while not is_complete:
        for _ in range(max(1, round(next(delays_s) / _STOP_POLL_S))):
            if state.stopping or not state.held:
                return
            await asyncio.sleep(_STOP_POLL_S)
        is_complete = await _complete_probe(state, prober)


async def probe_bucket(state: TierState) -> bool:
    """Whether the server enforces conditional writes. Raises TierdError."""
    return await state.blocking(lambda: _prober_of(state.bucket).has_conditional_writes())


async def require_ranged_reads(state: TierState) -> None:
    """Call before evicting. Raises RemoteUnavailable unless the server is known to support ranged reads."""
    prober = _own_prober(state.bucket)
    if prober is not None and not prober.result("ranges") and not await state.blocking(prober.has_ranged_reads):
        raise RemoteUnavailable(
            "cannot evict: the bucket's server does not support ranged reads, so consumers could not read evicted"
            " segments; fix the server or its proxy, then restart tierd"
        )


async def _complete_probe(state: TierState, prober: "Prober") -> bool:
    """Publish the results so far in the log and in `status`. False if a check has to be repeated."""
    failures = []
    try:
        await state.blocking(prober.report)
    except TierdError as error:
        failures.append(f"the capability probe is incomplete and will be retried: {error}")
    table = prober.table()
    notes = (*(f"{name}: no: {consequence}" for name, supported, consequence in table if not supported), *failures)
    for note in notes:
        if note not in state.notes:
            log.warning("bucket: %s", note)
    for name, supported, _ in table:
        if supported and not failures:
            log.info("bucket: %s: yes", name)
    state.notes = notes
    return not failures


async def look_at_settings(state: TierState) -> None:
    """Lifecycle rules, versions, locks: an operator may set them at any time. Only new findings are logged."""
    bucket = state.bucket
    try:
        facts = await state.blocking(lambda: facts_of(bucket.store))
    except TierdError as error:
        log.warning("what is set on the bucket could not be read: %s", error)
        return
    if facts is not None:
        found = tuple(warnings(facts, bucket.keys.prefix))
        for line in found:
            if line not in state.set_there:
                log.warning("bucket: %s", line)
        state.set_there = found


def _own_prober(bucket: Bucket) -> "Prober | None":
    """The prober of an S3 store from `open_store`, below any wrappers; None for other stores."""
    store: object = bucket.store
    while hasattr(store, "plain"):
        store = store.plain
    return getattr(store, "prober", None)


def _prober_of(bucket: Bucket) -> "Prober":
    """Blocks, because it may import boto3."""
    from tierd.remote.probe import Prober

    store = bucket.store.plain if isinstance(bucket.store, WatchedStore) else bucket.store
    return _own_prober(bucket) or Prober(store, bucket.keys.own_folder, SystemClock())
