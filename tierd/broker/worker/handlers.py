"""The requests that the broker sends to a worker process, and their handlers."""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from tierd.base.files import Disk
from tierd.ipc.rpc import Call, Procedure, RpcPeer, with_progress
from tierd.storage.compaction.archive_cleaner import (
    ArchiveCleaner,
    ArchiveCompaction,
    GroupRewrite,
    RewrittenGroup,
    SourceGroup,
)
from tierd.storage.compaction.cleaner import Cleaner
from tierd.storage.compaction.job import CleanedGroup, CleanJob, CleanReport, EraseJob
from tierd.storage.log.batch_validation import RecordChecks, ValidationResult, validate_batch_bytes

# --- The worker's request handlers. They run compaction and batch validation in threads, so that pings are answered.
# The worker may exit at any moment. The broker's next startup removes the temporary files of an unfinished compaction.
_VALIDATION_THREADS = 4
"""More than one, so that a small batch does not wait for a large one."""


class WorkerHandlers:
    def __init__(self, rpc: RpcPeer, disk: Disk) -> None:
        self._disk = disk
        self._loop = asyncio.get_running_loop()
        self._cleaner_thread = ThreadPoolExecutor(1, "clean")
        self._validation_threads = ThreadPoolExecutor(_VALIDATION_THREADS, "validate")
        archive = ArchiveCleaner(disk, lambda: False)  # the tierer ends a run by ending this process
        rpc.register(
            begin_archive_compaction.handled_by(lambda job: self._run_cleaner(archive.begin_compaction, job)),
            map_archived_keys.handled_by(lambda group: self._run_cleaner(archive.map_keys, group)),
            rewrite_archived_group.handled_by(lambda rewrite: self._run_cleaner(archive.rewrite_group, rewrite)),
            clean_partition.handled_with_call(self._clean),
            validate_batch.handled_with_call(self._validate),
            ping.handled_by(lambda: None),
        )

    async def _clean(self, call: Call, job: CleanJob | EraseJob) -> CleanReport:
        def send_group(group: CleanedGroup) -> None:
            self._loop.call_soon_threadsafe(call.send_progress, group)

        def clean() -> CleanReport:
            return Cleaner(job, self._disk, send_group, lambda: call.cancelled).run()

        try:
            return await self._loop.run_in_executor(self._cleaner_thread, clean)
        finally:
            await asyncio.sleep(0)  # The groups must precede the reply, but awaiting a finished thread does not yield.

    async def _run_cleaner[Input, Result](self, step: Callable[[Input], Result], argument: Input) -> Result:
        return await self._loop.run_in_executor(self._cleaner_thread, step, argument)

    async def _validate(self, call: Call, checks: RecordChecks) -> ValidationResult:
        def validate() -> ValidationResult:
            with open(call.fds[0], "rb", buffering=0) as shared:
                return validate_batch_bytes(memoryview(shared.readall()), checks)

        return await self._loop.run_in_executor(self._validation_threads, validate)


# --- The RPC requests that the broker sends to a worker process.
@with_progress(CleanedGroup)
def clean_partition(job: CleanJob | EraseJob, /) -> CleanReport:
    """Compact a partition. The worker streams back the cleaned groups of segments in offset order.

    If cancelled, the request fails shortly after.
    """


@Procedure
def begin_archive_compaction(compaction: ArchiveCompaction, /) -> None:
    """See `ArchiveCleaner`, also for the next two requests. The tierer sends them to a worker of its own."""


@Procedure
def map_archived_keys(group: SourceGroup, /) -> int: ...


@Procedure
def rewrite_archived_group(rewrite: GroupRewrite, /) -> RewrittenGroup: ...


@Procedure
def validate_batch(checks: RecordChecks, /) -> ValidationResult:
    """Validate the records of a batch, which is in the file whose descriptor accompanies the request."""


@Procedure
def ping() -> None:
    """A liveness check. The worker replies at once, even while its threads are busy."""
