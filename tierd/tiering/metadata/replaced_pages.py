"""Deletes the head pages that this run has replaced, because every listing of the heads also lists their pages."""

import logging
from collections import deque
from functools import partial

from tierd.base.errors import TierdError
from tierd.remote.metadata.heads import Head, list_replaced_pages
from tierd.remote.transfer.priority import Priority
from tierd.tiering.core.context import TiererContext
from tierd.tiering.model.options import COMMIT_WITHIN_MS

log = logging.getLogger(__name__)

REPLACED_PAGE_DELAY_MS = 15 * 60_000
"""A reader of the old head has this long to load a page. After that, it has to list the partition."""


class ReplacedPages:
    """The keys of replaced pages. No later head refers to them, because a new page always gets a new id.

    The sweep deletes those that a restart or a failed request leaves behind.
    """

    def __init__(self, context: TiererContext) -> None:
        self._context = context
        self._queue: deque[tuple[int, str]] = deque()
        """Each key with the monotonic time at which it is due, earliest first."""

    def add(self, old: Head, new: Head) -> None:
        """Call this once *new* has replaced *old* in the bucket. Thread-safe.

        A copy or an earlier version of a head is unreadable without its pages. They are therefore left to the sweep
        if it records deletions or losses, which the manifests do not show.
        """
        if old.released_to or old.gaps or old.lost:
            return
        keys = list_replaced_pages(self._context.bucket.keys, old.pages, new)
        delay_ms = max(REPLACED_PAGE_DELAY_MS, self._context.options.settle_ms)
        due_ms = self._context.clock.monotonic_ms() + delay_ms
        self._queue.extend([(due_ms, key) for key in keys])

    async def delete_due(self) -> None:
        """Event loop thread only."""
        context, keys = self._context, []
        while self._queue and self._queue[0][0] <= context.clock.monotonic_ms():
            keys.append(self._queue.popleft()[1])
        if not keys or not await context.ownership.verify(COMMIT_WITHIN_MS):
            return
        try:
            await context.blocking(partial(context.bucket.store.delete, keys), Priority.BACKGROUND)
        except TierdError as error:
            log.info("replaced head pages are left to the sweep: %s", error)
