"""Uploads the planned segments of an import. Several are sent at once, but each partition's are committed in order."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Protocol

from tierd.archive.catalog.schema import CatalogSegment
from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.base.ids import Uuid
from tierd.storage.view import PartitionView
from tierd.tiering.core.size_gate import SCRATCH_BYTES, SizeGate
from tierd.tiering.engine.own_tierer import OwnTierer
from tierd.tiering.upload.runner import StagedUpload
from tierd.tiering.upload.scheduler import MAX_UPLOADS_PER_PARTITION
from tierd.tools.importing.report import ImportReport
from tierd.tools.importing.staging import Upload, Workspace

_MIN_SENDING = 2


class ThreadRunner(Protocol):
    def __call__[Result](self, work: Callable[[], Result], /) -> Awaitable[Result]: ...


class SegmentUploads:
    """Sends the segments of all partitions within the upload window, and counts them in *report*. Event loop only.

    *blocking* runs a function in a thread once, and *retried* repeats it after transient errors.
    """

    def __init__(self, tierer: OwnTierer, report: ImportReport, blocking: ThreadRunner, retried: ThreadRunner) -> None:
        self._context = tierer.context
        self._publisher = tierer.publisher
        self._runner = tierer.scheduler.runner
        self._report = report
        self._blocking = blocking
        self._retried = retried
        remote = self._context.options.remote
        self._scratch = SizeGate(lambda: SCRATCH_BYTES, always=remote.copy_threads)
        at_most = min(filter(None, (remote.copy_limit, remote.requests_per_second)), default=None)
        self._sending = SizeGate(lambda: self._runner.window.size_bytes, always=_MIN_SENDING, at_most=at_most)

    async def upload(self, view: PartitionView, pending: deque[Upload], workspace: Workspace) -> None:
        """Upload one partition's *pending* segments, removing each when it is committed. Raises TierdError, OSError."""
        while pending:
            async with self._scratch.admit(pending[0].scratch_bytes):
                try:
                    await self._upload_alone(view, pending[0], workspace)
                finally:
                    if not pending[0].is_unchanged:
                        await asyncio.to_thread(workspace.discard_staged)
            pending.popleft()
            with suppress(TierdError, OSError):  # the failed segment is next, with retries and error reporting
                await self._upload_overlapped(view, pending, workspace)

    async def _upload_alone(self, view: PartitionView, upload: Upload, workspace: Workspace) -> None:
        staged = await self._retried(partial(workspace.stage, upload, self._context.bucket))
        if staged is None:
            return
        directory, segment = staged
        copy = partial(self._runner.run, replace(view, directory=directory), segment, _replaced_ids(upload))
        async with self._sending.admit(segment.size_bytes):
            self._count(view, upload, segment.size_bytes, await self._retried(copy))
        # Only the head records a range without records, so it is written before any later segment.
        if not segment.size_bytes and not await self._publisher.ensure_head_current(view.id):
            raise self._publisher.last_error or RemoteUnavailable(self._context.claim_status.why_not_owned)

    async def _upload_overlapped(self, view: PartitionView, pending: deque[Upload], workspace: Workspace) -> None:
        """Upload the leading segments that are non-empty source files, sending each ahead of the earlier commits."""
        sent: deque[asyncio.Task[StagedUpload]] = deque()
        try:
            while True:
                while len(sent) < min(MAX_UPLOADS_PER_PARTITION, len(pending)):
                    if not (upload := pending[len(sent)]).is_unchanged or not upload.size_bytes:
                        break
                    sent.append(asyncio.create_task(self._send(view, upload, workspace)))
                if not sent:
                    return
                replaced = await self._blocking((await sent.popleft()).commit)
                upload = pending.popleft()
                self._count(view, upload, upload.size_bytes, replaced)
        except TierdError, OSError:
            for staged in await asyncio.gather(*sent, return_exceptions=True):
                if isinstance(staged, StagedUpload):
                    await self._blocking(staged.discard)
            raise
        finally:
            for task in sent:
                task.cancel()
            await asyncio.gather(*sent, return_exceptions=True)

    async def _send(self, view: PartitionView, upload: Upload, workspace: Workspace) -> StagedUpload:
        def send() -> StagedUpload:
            directory, segment = workspace.locate(upload)
            return self._runner.stage(replace(view, directory=directory), segment, _replaced_ids(upload), resolve=False)

        async with self._sending.admit(upload.size_bytes):
            return await self._blocking(send)

    def _count(self, view: PartitionView, upload: Upload, size_bytes: int, replaced: list[CatalogSegment]) -> None:
        self._context.losses.clear(view.id, replaced)
        self._report.segments += 1
        self._report.size_bytes += size_bytes
        self._report.replaced += upload.replaces is not None


def _replaced_ids(upload: Upload) -> set[Uuid]:
    return set() if upload.replaces is None else {upload.replaces.remote.segment_id}
