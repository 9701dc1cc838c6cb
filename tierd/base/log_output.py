"""Log output on stderr: time, level, logger and message, followed by the `extra={...}` fields as key=value, or JSON.

Each process calls `configure_logging` once. Other code only calls `logging.getLogger(__name__)`.
"""

import json
import logging
import math
import sys
import threading
from collections.abc import Callable, Hashable
from datetime import UTC, datetime

from tierd.base.errors import RemoteUnavailable

log = logging.getLogger(__name__)

TEXT, JSON = "text", "json"
_STANDARD = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "taskName"}


class KeyValueFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        fields = "".join(f" {name}={_format_value(value)}" for name, value in _extra_fields(record).items())
        source = f"{record.levelname.lower():7} {record.name.removeprefix('tierd.')}"
        text = f"{_format_time(record)} {source}: {record.getMessage()}{fields}"
        if record.exc_info:
            text += "\n" + self.formatException(record.exc_info)
        return text


class JsonFormatter(logging.Formatter):
    """Formats a record as one line of ASCII JSON with fixed keys (docs/operate/monitoring.md, "Logs")."""

    def __init__(self, process: str) -> None:
        super().__init__()
        self._process = process

    def format(self, record: logging.LogRecord) -> str:
        try:
            message = record.getMessage()
        except TypeError, ValueError:  # the logging module would print a report of several lines instead
            message = str(record.msg)
        document = {
            "time": _format_time(record),
            "level": record.levelname.lower(),
            "process": self._process,
            "pid": record.process,
            "logger": record.name.removeprefix("tierd."),
            "message": message,
            "fields": {name: _to_json_value(value) for name, value in _extra_fields(record).items()},
            "exception": self.formatException(record.exc_info) if record.exc_info else None,
        }
        return json.dumps(document, separators=(",", ":"))


def configure_logging(level: str, log_format: str = TEXT, process: str = "broker") -> None:
    """Log to stderr: tierd's messages from *level* (debug, info, warning, error) up, and libraries' from warning up.

    In JSON format, warnings and uncaught exceptions are logged too, so that Python prints nothing else to stderr.
    """
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(JsonFormatter(process) if log_format == JSON else KeyValueFormatter())
    handler.addFilter(OUTAGE_LOG_FILTER)
    logging.basicConfig(handlers=[handler], level=logging.WARNING, force=True)
    logging.getLogger("tierd").setLevel(level.upper())
    # APScheduler warns when a job is due while it is still running. That is expected: the next run catches up.
    logging.getLogger("apscheduler").setLevel(logging.ERROR)
    if log_format == JSON:
        logging.captureWarnings(capture=True)
        sys.excepthook = lambda kind, error, trace: _log_uncaught("uncaught exception", error)
        threading.excepthook = lambda event: _log_uncaught("uncaught exception in a thread", event.exc_value)
        sys.unraisablehook = lambda event: _log_uncaught("exception ignored in a finalizer", event.exc_value)


def current_format() -> str:
    """Return the format that this process logs in."""
    return JSON if any(isinstance(item.formatter, JsonFormatter) for item in logging.getLogger().handlers) else TEXT


def _log_uncaught(message: str, error: BaseException | None) -> None:
    if not isinstance(error, SystemExit):
        log.critical("%s", message, exc_info=error)


def _format_time(record: logging.LogRecord) -> str:
    return datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds").removesuffix("+00:00") + "Z"


def _extra_fields(record: logging.LogRecord) -> dict[str, object]:
    return {name: value for name, value in vars(record).items() if name not in _STANDARD}


def _to_json_value(value: object) -> object:
    is_native = value is None or type(value) in (bool, int) or (type(value) is float and math.isfinite(value))
    return value if is_native else str(value)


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


# --- Keeps the retries of every partition and job out of the log during an outage of the bucket, which is logged once.
class OutageLogFilter(logging.Filter):
    """Drops the records that have a RemoteUnavailable as an argument or field, except at `log.level=debug`."""

    def __init__(self) -> None:
        super().__init__()
        self.is_outage: Callable[[], bool] = lambda: False
        """Called in any thread."""

    def filter(self, record: logging.LogRecord) -> bool:
        if not self.is_outage() or logging.getLogger("tierd").isEnabledFor(logging.DEBUG):
            return True
        return not any(isinstance(value, RemoteUnavailable) for value in (*(record.args or ()), *vars(record).values()))


OUTAGE_LOG_FILTER = OutageLogFilter()
"""The filter of this process's log."""
