"""Keeps a daemon's listeners from serving records more openly than their ACLs or their source would.

The guard runs before the listeners open. It then polls the bucket, because a first start has not archived the source's
ACLs yet, and the source may get some later. It reads the bucket as often as they are archived, and only while an open
listener depends on the result.
"""

import asyncio
import logging
from contextlib import suppress

from tierd.base.errors import DiskFull
from tierd.base.retry import Backoff
from tierd.broker.broker import Broker
from tierd.broker.topics.manager import replaces_kafka
from tierd.config.modes import mode_of
from tierd.config.validation import Protection, find_refused_listeners
from tierd.daemon.tierer import messages as m
from tierd.daemon.tierer.client import TiererClient
from tierd.ipc.rpc import Request
from tierd.recovery.protection import find_protection, record_protection
from tierd.remote.format.views import ClaimState

log = logging.getLogger(__name__)

_FIRST_POLL_MS = 1000
_SECURED_SOURCE = Protection(source_has_acls=True, source_needs_login=True)


class ListenerGuard:
    """Event loop thread only."""

    def __init__(self, broker: Broker, tierer: TiererClient | None) -> None:
        self._broker = broker
        self._tierer = tierer
        self._registry = broker.partitions.registry
        self._mode = mode_of(broker.settings)
        self._has_read_bucket = False

    async def start(self, *, is_recovery: bool) -> None:
        """Call this before the broker starts.

        A recovery and archive mode have just read the bucket and have nothing else, so they need its response, and
        raise RemoteUnavailable without one. Other starts must also work during an outage, and then go by the registry.
        """
        await self._apply(await asyncio.to_thread(find_protection, self._broker.settings, self._registry))
        if self._tierer is None:
            return
        is_recovery &= self._tierer.claim.state is not ClaimState.PENDING  # `--lost` also works without the bucket.
        if not (self._depends_on_bucket() or (is_recovery and self._has_listener_at_risk())):
            return
        if not is_recovery and self._mode.writes_bucket:
            await self._poll(self._tierer)
            return
        await self._apply(await self._tierer.call(self._build_request(must_decide=True)))
        self._has_read_bucket = True

    async def run(self) -> None:
        """Run until cancelled."""
        interval_ms = max(self._broker.settings.remote.groups_interval_ms, _FIRST_POLL_MS)
        for delay_s in Backoff(_FIRST_POLL_MS, interval_ms).delays_s():
            if self._tierer is None or not self._depends_on_bucket():
                break
            await asyncio.sleep(delay_s)
            await self._poll(self._tierer)
        await asyncio.Event().wait()

    def _build_request(self, *, must_decide: bool) -> Request[Protection]:
        return m.read_protection(includes_owner=not self._mode.writes_bucket, must_decide=must_decide)

    def _depends_on_bucket(self) -> bool:
        if self._mode.accepts_writes and (self._has_read_bucket or not replaces_kafka(self._registry)):
            return False  # own mode has no source, or one that is no longer archived
        return self._has_listener_at_risk()

    def _has_listener_at_risk(self) -> bool:
        at_risk = find_refused_listeners(self._broker.settings, _SECURED_SOURCE)
        return bool(at_risk.keys() - self._broker.listeners.refused.keys())

    async def _poll(self, tierer: TiererClient) -> None:
        if (found := await tierer.query(self._build_request(must_decide=False))) is not None:
            self._has_read_bucket = True
            await self._apply(found)

    async def _apply(self, protection: Protection) -> None:
        for refusal in self._broker.listeners.protect(self._broker.server, protection):
            log.error("%s", refusal.detail)
        with suppress(DiskFull):  # the next start finds it again
            await asyncio.to_thread(record_protection, self._registry, protection)
