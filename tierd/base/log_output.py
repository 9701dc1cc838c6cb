"""Log output on stderr: time, level, logger and message, followed by the `extra={...}` fields as key=value.

Each process calls `configure_logging` once. Other code only calls `logging.getLogger(__name__)`.
"""

import json
import logging
import sys
from collections.abc import Hashable
from datetime import UTC, datetime

_STANDARD = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "taskName"}


class KeyValueFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        when = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds").removesuffix("+00:00")
        fields = "".join(
            f" {name}={_format_value(value)}" for name, value in vars(record).items() if name not in _STANDARD
        )
        text = (
            f"{when}Z {record.levelname.lower():7} {record.name.removeprefix('tierd.')}: {record.getMessage()}{fields}"
        )
        if record.exc_info:
            text += "\n" + self.formatException(record.exc_info)
        return text


def configure_logging(level: str) -> None:
    """Log to stderr: tierd's messages from *level* (debug, info, warning, error) up, and libraries' from warning up."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(KeyValueFormatter())
    logging.basicConfig(handlers=[handler], level=logging.WARNING, force=True)
    logging.getLogger("tierd").setLevel(level.upper())
    # APScheduler warns when a job is due while it is still running. That is expected: the next run catches up.
    logging.getLogger("apscheduler").setLevel(logging.ERROR)


def _format_value(value: object) -> str:
    text = str(value)
    return json.dumps(text) if not text.isprintable() or not text or any(c in ' ="' for c in text) else text


_MAX_KEYS = 10_000


class FailureLogThrottle:
    """Selects which repeats of a failure to log: the 1st, 2nd, 4th, 8th and so on."""

    def __init__(self, most: int = _MAX_KEYS) -> None:
        """Track up to *most* keys. Beyond that, all counts are reset."""
        self._max_keys = most
        self._counts: dict[int, int] = {}
        """Counts by the key's hash, because a key may contain arbitrarily long text from an untrusted client."""

    def failed(self, key: Hashable) -> int | None:
        """Count a failure of *key*. Return the count if it should be logged, otherwise None. Thread-safe."""
        if len(self._counts) >= self._max_keys:
            self._counts.clear()
        key_hash = hash(key)
        count = self._counts[key_hash] = self._counts.get(key_hash, 0) + 1
        return count if count & (count - 1) == 0 else None

    def well(self, key: Hashable) -> None:
        """Reset the count of *key* after a success."""
        self._counts.pop(hash(key), None)
