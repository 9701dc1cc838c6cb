"""The broker's client for a worker process. Event loop thread only.

The worker is started on first use and then reused. If it dies, the calls in progress fail and are not retried.
"""

import asyncio
import logging
import sys
from collections.abc import Callable, Sequence
from typing import Final

from tierd.base.clock import Clock
from tierd.base.errors import WorkerGone
from tierd.base.files import open_memory_file
from tierd.broker.worker.handlers import (
    begin_archive_compaction,
    clean_partition,
    map_archived_keys,
    ping,
    rewrite_archived_group,
    validate_batch,
)
from tierd.ipc.child_process import ChildProcess
from tierd.ipc.rpc import Request
from tierd.storage.compaction.archive_cleaner import ArchiveCompaction, GroupRewrite, RewrittenGroup, SourceGroup
from tierd.storage.compaction.job import CleanedGroup, CleanJob, CleanReport, EraseJob
from tierd.storage.log.batch_validation import RecordChecks, ValidationResult

log = logging.getLogger(__name__)

COMMAND = (sys.executable, "-P", "-m", "tierd.broker.worker")
LOW_PRIORITY_COMMAND = (*COMMAND, "--nice", "10")
"""Runs a low-priority worker, so that compaction uses only the CPU time that clients leave."""

PING_AFTER_S: Final = 10.0
"""The worker is pinged if a validation takes longer than this."""
PING_TIMEOUT_S: Final = 60.0
"""The worker is killed if a ping takes longer, because an unvalidated batch blocks all appends to its partition."""


class WorkerClient:
    """The broker's handle on a worker, the child process that runs compaction or validates large batches."""

    def __init__(self, clock: Clock, *, command: Sequence[str] = COMMAND) -> None:
        self.ping_after_s, self.ping_timeout_s = PING_AFTER_S, PING_TIMEOUT_S
        self._child = ChildProcess("the worker", command, clock, WorkerGone)
        self._start_lock = asyncio.Lock()
        self.starts = 0

    @property
    def pid(self) -> int | None:
        return self._child.pid

    async def clean(self, job: CleanJob | EraseJob, on_group: Callable[[CleanedGroup], bool]) -> CleanReport:
        """Run a compaction job in the worker. Cancelling the call stops the job shortly after.

        *on_group* receives each cleaned group of segments in offset order and swaps it into the log; it returns False
        to abandon the job. Raises CorruptFile, DiskFull, WorkerGone or CallFailed.
        """
        await self._ensure_started()
        return await self._child.rpc.stream(clean_partition(job), on_group)

    async def begin_compaction(self, compaction: ArchiveCompaction) -> None:
        """With the next two methods, this is the tierer's `CleanerHost`."""
        await self._ensure_started()
        await self._child.rpc.call(begin_archive_compaction(compaction))

    async def map_keys(self, group: SourceGroup) -> int:
        await self._ensure_started()
        return await self._child.rpc.call(map_archived_keys(group))

    async def rewrite_group(self, rewrite: GroupRewrite) -> RewrittenGroup:
        await self._ensure_started()
        return await self._child.rpc.call(rewrite_archived_group(rewrite))

    async def validate(self, batch: memoryview, checks: RecordChecks) -> ValidationResult:
        """Validate the records of *batch* in the worker. Raises WorkerGone or CallFailed."""
        await self._ensure_started()
        try:
            with open_memory_file() as shared:
                shared.write(batch)
                shared.seek(0)
                return await self._call_with_pings(validate_batch(checks), shared.fileno())
        except OSError as error:
            raise WorkerGone(f"cannot pass the batch to the worker in shared memory: {error}") from error

    async def _call_with_pings(self, request: Request[ValidationResult], fd: int) -> ValidationResult:
        task = asyncio.ensure_future(self._child.rpc.call(request, fds=[fd]))
        try:
            while not (await asyncio.wait({task}, timeout=self.ping_after_s))[0]:
                await self._kill_if_unresponsive()
            return task.result()
        finally:
            task.cancel()

    async def _kill_if_unresponsive(self) -> None:
        try:
            async with asyncio.timeout(self.ping_timeout_s):
                await self._child.rpc.call(ping())
        except TimeoutError:
            log.error("the worker is unresponsive; killing it", extra={"pid": self.pid})
            self._child.kill()
        except WorkerGone:
            return  # the pending call fails with the same error

    async def _ensure_started(self) -> None:
        async with self._start_lock:
            if self._child.exited.is_set():
                await self._child.reap()
                self.starts += 1
                try:
                    await self._child.start()
                except OSError as error:
                    raise WorkerGone(f"cannot start the worker process: {error}") from error

    async def close(self) -> None:
        """Stop the worker. The next startup removes any files that it was writing."""
        self._child.disconnect()
        await self._child.reap()
