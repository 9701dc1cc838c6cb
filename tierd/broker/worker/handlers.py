"""The requests that the broker sends to a worker process, and their handlers."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from tierd.base.files import Disk
from tierd.ipc.rpc import Call, Request, RpcPeer, StreamingRequest
from tierd.storage.compaction.cleaner import Cleaner
from tierd.storage.compaction.job import CleanedGroup, CleanJob, CleanReport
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
        rpc.register(
            Clean.handled_by(self._clean), ValidateBatch.handled_by(self._validate), Ping.handled_by(lambda *_: None)
        )

    async def _clean(self, request: Clean, call: Call) -> CleanReport:
        def send_group(group: CleanedGroup) -> None:
            # The reply also goes through the event loop, so it follows the last group.
            self._loop.call_soon_threadsafe(call.send_progress, group)

        def clean() -> CleanReport:
            return Cleaner(request.job, self._disk, send_group, lambda: call.cancelled).run()

        return await self._loop.run_in_executor(self._cleaner_thread, clean)

    async def _validate(self, request: ValidateBatch, call: Call) -> ValidationResult:
        def validate() -> ValidationResult:
            with open(call.fds[0], "rb", buffering=0) as shared:
                return validate_batch_bytes(memoryview(shared.readall()), request.checks)

        return await self._loop.run_in_executor(self._validation_threads, validate)


# --- The RPC requests that the broker sends to a worker process.
@dataclass(frozen=True)
class Clean(StreamingRequest[CleanReport, CleanedGroup]):
    """A request to compact a partition. The worker streams back the cleaned groups of segments in offset order.

    If cancelled, the request fails shortly after.
    """

    job: CleanJob


@dataclass(frozen=True)
class ValidateBatch(Request[ValidationResult]):
    """A request to validate the records of a batch, which is in the file whose descriptor accompanies the request."""

    checks: RecordChecks


@dataclass(frozen=True)
class Ping(Request[None]):
    """A liveness check. The worker replies at once, even while its threads are busy."""
