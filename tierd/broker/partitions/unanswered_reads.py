"""Decides whether the remote reads of a partition are failing or only slow. No I/O."""

from collections.abc import Callable

REMOTE_UNAVAILABLE_MS = 30_000
"""After remote reads have gone unanswered for this long, fetches return KAFKA_STORAGE_ERROR instead of no records."""


class UnansweredReads:
    """The remote reads of a partition since the last one that was answered. Times are monotonic."""

    __slots__ = ("_attempt_ms", "_has_failed", "_last_download_ms", "_since_ms")

    def __init__(self, now_ms: int, last_download_ms: Callable[[], int]) -> None:
        """*last_download_ms* returns when data last arrived from the bucket, for any partition."""
        self._since_ms = self._attempt_ms = now_ms
        self._last_download_ms = last_download_ms
        self._has_failed = False

    def record_attempt(self, now_ms: int) -> None:
        if now_ms - self._attempt_ms > REMOTE_UNAVAILABLE_MS:  # An old failure says nothing about the present.
            self._since_ms = now_ms
            self._has_failed = False
        self._attempt_ms = now_ms

    def record_failure(self) -> None:
        self._has_failed = True

    def is_unavailable(self, now_ms: int) -> bool:
        """Return whether reads have failed for 30 s or nothing has arrived for 30 s, with a recent attempt.

        A read that waits for its share of the bandwidth is not unanswered, however long that takes.
        """
        if now_ms - self._attempt_ms > REMOTE_UNAVAILABLE_MS or now_ms - self._since_ms <= REMOTE_UNAVAILABLE_MS:
            return False
        return self._has_failed or now_ms - self._last_download_ms() > REMOTE_UNAVAILABLE_MS
