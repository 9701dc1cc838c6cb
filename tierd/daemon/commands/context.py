"""What the control socket handlers share."""

from dataclasses import dataclass

from tierd.base.errors import RemoteUnavailable, UsageError
from tierd.broker.broker import Broker
from tierd.config.modes import Mode, mode_of
from tierd.ipc.rpc import Request as TiererRequest
from tierd.tierer.client import TiererClient


@dataclass(frozen=True, slots=True)
class CommandContext:
    """The broker and the tierer of a running daemon. Event loop thread only."""

    broker: Broker
    tierer: TiererClient | None

    @property
    def mode(self) -> Mode:
        return mode_of(self.broker.settings)

    def require_tierer(self) -> TiererClient:
        """Return the tierer that writes to the bucket, or raise the error with which the command fails."""
        if self.tierer is None:
            raise UsageError("tierd runs without a bucket; start it with --remote URL")
        if not self.mode.writes_bucket:
            raise UsageError("this command does not apply to archive mode, which only reads the bucket")
        if not self.tierer.ready:
            raise RemoteUnavailable("the tierer is restarting; try again")
        return self.tierer

    async def call_tierer[Reply](self, request: TiererRequest[Reply]) -> Reply:
        return await self.require_tierer().call_while_responsive(request)
