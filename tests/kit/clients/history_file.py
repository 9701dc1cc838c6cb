"""The history of one client as a file of JSON lines. `checkers/client_histories.py` describes the events."""

import json
import threading
import time
from pathlib import Path

from kit.checkers.client_histories import Event


def now_ms() -> int:
    """The monotonic clock, which all processes share. Java reads it with `System.nanoTime`."""
    return time.monotonic_ns() // 1_000_000


class HistoryFile:
    def __init__(self, folder: Path, client: str) -> None:
        self.client = client
        self._path = folder / f"{client}.jsonl"
        self._path.touch()
        self._lock = threading.Lock()
        self._events: list[Event] = []
        self._read_bytes = 0

    def record(self, event_type: str, **fields: object) -> None:
        with self._path.open("a") as file:
            file.write(json.dumps({"type": event_type, "time_ms": now_ms(), **fields}) + "\n")

    def read(self) -> list[Event]:
        """Return the events so far, which another process may be writing. Thread-safe."""
        with self._lock, self._path.open("rb") as file:
            file.seek(self._read_bytes)
            *lines, _incomplete = file.read().split(b"\n")
            self._read_bytes += sum(len(line) + 1 for line in lines)
            self._events += (Event(**json.loads(line)) for line in lines)
            return list(self._events)
