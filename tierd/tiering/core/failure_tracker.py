"""Tracks the failing operations that `tierd status`, `/health` and the metrics report."""

from collections.abc import Callable, Container, Hashable, Iterable
from dataclasses import dataclass

from tierd.remote.status.failures import Failure, Operation, error_text, is_permanent, is_unavailability

REPORT_AFTER_ATTEMPTS = 2
"""A transient error is reported from this many consecutive failures on. Each includes the store's own retries."""

FailureSource = Callable[[], Iterable[Failure]]


@dataclass(frozen=True, slots=True)
class _Entry:
    failure: Failure
    reported: bool


class FailureTracker:
    """Tracks the operations that are currently failing. Event loop thread only.

    An operation that is retried calls `failed` and `succeeded`. A component that already keeps the state of its
    failures registers a source, which is polled.
    """

    def __init__(self) -> None:
        self._entries: dict[Operation, dict[Hashable, _Entry]] = {operation: {} for operation in Operation}
        self._sources: list[FailureSource] = []
        self.failed_uploads = 0
        """Failed attempts to upload a segment. A source of upload failures increments it itself."""

    def failed(
        self,
        operation: Operation,
        error: BaseException,
        key: Hashable = None,
        *,
        topic: str | None = None,
        partition: int | None = None,
    ) -> None:
        """Record a failed attempt. *key* distinguishes the subjects of one operation, such as partition ids."""
        if operation is Operation.UPLOAD:
            self.failed_uploads += 1
        previous = self._entries[operation].get(key)
        attempts = 1 if previous is None else (previous.failure.attempts or 0) + 1
        failure = Failure(
            operation=operation,
            error=error_text(error),
            topic=topic,
            partition=partition,
            attempts=attempts,
            awaits_bucket=is_unavailability(error),
        )
        self._entries[operation][key] = _Entry(failure, is_reportable(error, attempts))

    def succeeded(self, operation: Operation, key: Hashable = None) -> None:
        self._entries[operation].pop(key, None)

    def retain(self, operation: Operation, keys: Container[Hashable]) -> None:
        """Drop the failures of all other keys, whose work is no longer pending."""
        self._entries[operation] = {key: entry for key, entry in self._entries[operation].items() if key in keys}

    def add_source(self, source: FailureSource) -> None:
        """Register a function that returns a component's current failures.

        *source* is called on the event loop every few seconds. It must be quick and must not access the bucket.
        """
        self._sources.append(source)

    def current(self) -> list[Failure]:
        recorded = [entry.failure for by_key in self._entries.values() for entry in by_key.values() if entry.reported]
        return [*(failure for source in self._sources for failure in source()), *recorded]


def is_reportable(error: BaseException, attempts: int) -> bool:
    """Whether an operation counts as failing after *attempts* consecutive errors, of which *error* is the last."""
    return attempts >= REPORT_AFTER_ATTEMPTS or is_permanent(error)
