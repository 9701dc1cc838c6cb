"""The loop that the backups of committed offsets and of ACLs and quotas share."""

import asyncio
import logging
from abc import ABC, abstractmethod
from typing import Protocol

from tierd.base.errors import TierdError
from tierd.remote.status.failures import Failure
from tierd.remote.status.views import Claim, ClaimState

log = logging.getLogger(__name__)


class ClaimedStore(Protocol):
    @property
    def claim(self) -> Claim: ...


class PeriodicBackup(ABC):
    """Uploads one backup at a time, and only while the claim is held.

    Event loop thread only; cancel `run` to stop it.
    """

    def __init__(self, subject: str, store: ClaimedStore, every_ms: int) -> None:
        """*subject* names the backed-up state in the log."""
        self._subject = subject
        self._store = store
        self._every_ms = every_ms
        self._exporting = asyncio.Lock()
        self.failure: Failure | None = None
        """Set while a condition that a retry does not resolve prevents the backup."""

    async def run(self) -> None:
        while True:
            await asyncio.sleep(self._every_ms / 1000)
            await self.step()

    async def step(self) -> TierdError | None:
        """Upload the state if it has changed. Return the error if that fails; the next call retries."""
        if self._store.claim.state is not ClaimState.HELD:
            return None
        try:
            async with self._exporting:
                await self._export()
        except TierdError as error:
            log.warning("cannot back up %s to the bucket, will retry: %s", self._subject, error)
            if (failure := self._to_failure(error)) is not None:
                self.failure = failure
            return error
        return None

    @abstractmethod
    async def _export(self) -> None:
        """Upload the state if it has changed, and update `failure`. May raise TierdError."""

    @abstractmethod
    def _to_failure(self, error: TierdError) -> Failure | None:
        """Return what the status reports for *error*, or None if a retry may succeed."""
