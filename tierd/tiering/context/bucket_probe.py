"""Reports the object store's capabilities at startup, and harmful bucket configuration at startup and once a day."""

import asyncio
import logging
from typing import TYPE_CHECKING

from tierd.base.clock import SystemClock
from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.base.retry import Backoff
from tierd.remote.features.bucket_config import bucket_warnings, read_bucket_config
from tierd.remote.features.server import backend_of
from tierd.remote.format.failures import is_unavailability
from tierd.remote.stores.factory import Bucket
from tierd.tiering.context.tierer_context import TiererContext

if TYPE_CHECKING:
    from tierd.remote.stores.s3.capability_probe import Prober

log = logging.getLogger(__name__)

_STOP_POLL_S = 0.1
_MAX_BACKOFF_FACTOR = 300


async def report_capabilities(context: TiererContext) -> None:
    """Complete the capability probe and report its results. Retries with backoff until the tierer stops."""
    prober = await context.blocking(lambda: _prober_of(context.bucket))
    delays_s = Backoff(context.options.retry_ms, _MAX_BACKOFF_FACTOR * context.options.retry_ms).delays_s()
    is_complete = await _complete_probe(context, prober)
    await check_bucket_config(context)
    while not is_complete:
        for _ in range(max(1, round(next(delays_s) / _STOP_POLL_S))):
            if context.stopping or not context.held:
                return
            await asyncio.sleep(_STOP_POLL_S)
        is_complete = await _complete_probe(context, prober)


async def has_conditional_writes(context: TiererContext) -> bool:
    begun_ms = context.clock.monotonic_ms()
    try:
        return await context.blocking(lambda: _prober_of(context.bucket).has_conditional_writes())
    except RemoteUnavailable as error:  # the prober bypasses the monitored store
        context.outages.failed(error, begun_ms, is_listing=False)
        raise


async def require_ranged_reads(context: TiererContext) -> None:
    """Raise RemoteUnavailable unless the server is known to support ranged reads. Call this before evicting."""
    prober = _own_prober(context.bucket)
    if prober is not None and not prober.result("ranges") and not await context.blocking(prober.has_ranged_reads):
        raise RemoteUnavailable(
            "cannot evict: the bucket's server does not support ranged reads, so consumers could not read evicted"
            " segments; fix the server or its proxy, then restart tierd"
        )


async def _complete_probe(context: TiererContext, prober: Prober) -> bool:
    """Run the remaining capability checks, and publish the results so far in the log and in `status`.

    Return False if a check has to be repeated.
    """
    previous_error = context.probe_error
    try:
        await context.blocking(prober.report)
    except TierdError as error:
        context.probe_error = error
        if str(error) != str(previous_error):
            log.warning("bucket: %s", _describe_incomplete(error))
    else:
        context.probe_error = None
    is_complete = context.probe_error is None
    table = prober.table()
    notes = tuple(f"{name}: no: {consequence}" for name, supported, consequence in table if not supported)
    for note in notes:
        if note not in context.probe_warnings:
            log.warning("bucket: %s", note)
    for name, supported, _ in table:
        if supported and is_complete:
            log.info("bucket: %s: yes", name)
    context.probe_warnings = notes
    return is_complete


def list_probe_notes(context: TiererContext) -> tuple[str, ...]:
    """Return the missing features, and why the probe is incomplete unless an outage says so."""
    error = context.probe_error
    if error is None or (context.outages.is_active and is_unavailability(error)):
        return context.probe_warnings
    return (*context.probe_warnings, _describe_incomplete(error))


def _describe_incomplete(error: TierdError) -> str:
    return f"the capability probe is incomplete and will be retried: {error}"


async def check_bucket_config(context: TiererContext) -> None:
    """Read the lifecycle, versioning and lock configuration, which may change at any time, and log new warnings."""
    bucket = context.bucket
    try:
        config = await context.blocking(lambda: read_bucket_config(bucket.store))
    except TierdError as error:
        log.warning("cannot read the bucket configuration: %s", error)
        return
    if config is not None:
        found = tuple(bucket_warnings(config, bucket.keys.prefix))
        for line in found:
            if line not in context.config_warnings:
                log.warning("bucket: %s", line)
        context.config_warnings = found


def _own_prober(bucket: Bucket) -> Prober | None:
    """The prober of an S3 store from `open_store`, below any wrappers; None for other stores."""
    return getattr(backend_of(bucket.store), "prober", None)


def _prober_of(bucket: Bucket) -> Prober:
    """Return the store's capability prober, or a new one if it has none. Blocks, because it may import boto3."""
    from tierd.remote.stores.s3.capability_probe import Prober

    store = backend_of(bucket.store, for_writing=True)
    return _own_prober(bucket) or Prober(store, bucket.keys.own_folder, SystemClock())
