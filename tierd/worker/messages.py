"""The RPC requests that the broker sends to a worker process."""

from dataclasses import dataclass

from tierd.ipc.rpc import Request, StreamingRequest
from tierd.storage.compaction.job import CleanedGroup, CleanJob, CleanReport
from tierd.storage.log.record_validation import RecordChecks, ValidationResult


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
