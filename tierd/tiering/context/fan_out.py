"""Runs independent pieces of bucket work in parallel, and tells the failure of one from an outage of the bucket."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from itertools import takewhile

from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.interface.options import COMMIT_WITHIN_MS


class FanOut:
    """One pass over many partitions or segments that needs the claim. Event loop thread only.

    A failure does not stop the other work. After RemoteUnavailable, one probe precedes any further work, and the pass
    is aborted if that fails too. An outage thus costs two timeouts, however much work remains.
    """

    def __init__(self, context: TiererContext) -> None:
        self._context = context
        self._probing = asyncio.Lock()
        self._unprobed: RemoteUnavailable | None = None
        self.aborted: RemoteUnavailable | None = None
        """Why work was skipped: the bucket is unreachable, the claim is not held, or the tierer is stopping."""

    async def for_each[Item](
        self,
        items: Iterable[Item],
        work: Callable[[Item], Awaitable[object]],
        on_error: Callable[[Item, TierdError], None],
    ) -> None:
        """Call `attempt` for each of *items*, which are read lazily, as many at once as the scheduler allows."""
        remaining = takewhile(lambda _: self.aborted is None, items)
        await self._context.bucket.transfers.for_each(
            remaining, lambda item: self.attempt(partial(work, item), partial(on_error, item))
        )

    async def attempt(self, work: Callable[[], Awaitable[object]], on_error: Callable[[TierdError], None]) -> None:
        """Await *work* unless the pass is aborted, and pass its error to *on_error*."""
        await self._check_can_continue()
        if self.aborted is not None:
            return
        try:
            await work()
        except TierdError as error:
            if isinstance(error, RemoteUnavailable):
                self._unprobed = error
            on_error(error)

    async def _check_can_continue(self) -> None:
        context = self._context
        async with self._probing:
            if self.aborted is not None:
                return
            error, self._unprobed = self._unprobed, None
            if context.stopping:
                self.aborted = RemoteUnavailable("the tierer is stopping")
            elif not context.held:
                self.aborted = RemoteUnavailable(context.claim_status.why_not_owned)
            elif error is not None and not await context.blocking(self._is_reachable):
                self.aborted = error

    def _is_reachable(self) -> bool:
        bucket = self._context.bucket
        try:
            next(bucket.store.list(bucket.keys.archive), None)
        except TierdError:
            return False
        return True


async def require_ownership(context: TiererContext) -> None:
    """Raise RemoteUnavailable unless a recent check, which concurrent callers share, confirms ownership."""
    if not await context.ownership.verify(COMMIT_WITHIN_MS):
        raise RemoteUnavailable(context.claim_status.why_not_owned)
