"""Progress reporting and cancellation for loading the logs of a data directory."""

import threading
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from tierd.base.errors import TierdError
from tierd.storage.format.segment_scan import Read


class LoadCancelled(TierdError):
    """Loading was cancelled. The next startup continues from the current state of the files."""


REPORT_BYTES = 8 * 1024 * 1024
"""Progress within a large segment is reported at this interval."""


@dataclass(frozen=True, slots=True)
class LoadProgress:
    """The remaining work in one data directory."""

    directory: Path
    logs: int
    logs_left: int
    segments_left: int
    """The segments that still have to be scanned for recovery."""
    bytes_left: int


OnProgress = Callable[[LoadProgress], None]
"""Called by the loading threads, one call at a time. It may raise LoadCancelled to stop them."""


def no_progress(_: LoadProgress) -> None:
    return


class LoadProgressMeter:
    """Counts the recovery work of one data directory. Thread-safe."""

    def __init__(self, directory: Path, logs: int, on_progress: OnProgress = no_progress) -> None:
        self._directory = directory
        self._on_progress = on_progress
        self._lock = threading.Lock()
        self._logs = self._logs_left = logs
        self._segments_left = 0
        self._bytes_left = 0
        self._unreported_bytes = 0
        self._stopped = False
        self.segments_read = 0
        self.bytes_read = 0

    def stop(self) -> None:
        """Make the next counted read raise LoadCancelled."""
        self._stopped = True

    def expect(self, segments: int, size_bytes: int) -> None:
        """Add to the remaining work."""
        with self._lock:
            self._segments_left += segments
            self._bytes_left += size_bytes

    def counted(self, read: Read) -> Read:
        """Wrap *read* so that it counts the bytes read, and raises LoadCancelled after `stop`."""

        def counted_read(position: int, length: int) -> memoryview:
            data = memoryview(read(position, length))
            self._read(data.nbytes)
            return data

        return counted_read

    def _read(self, size_bytes: int) -> None:
        with self._lock:
            if self._stopped:
                raise LoadCancelled
            self._bytes_left = max(0, self._bytes_left - size_bytes)
            self.bytes_read += size_bytes
            self._unreported_bytes += size_bytes
            if self._unreported_bytes >= REPORT_BYTES:
                self._report()

    def begin(self) -> None:
        """Report the initial estimate."""
        with self._lock:
            self._report()

    def segment_done(self) -> None:
        with self._lock:
            self.segments_read += 1
            self._segments_left = max(0, self._segments_left - 1)
            self._report()

    def log_done(self) -> None:
        with self._lock:
            self._logs_left -= 1
            self._report()

    def _report(self) -> None:
        self._unreported_bytes = 0
        self._on_progress(
            LoadProgress(self._directory, self._logs, self._logs_left, self._segments_left, self._bytes_left)
        )
