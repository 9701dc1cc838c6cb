"""The audit log: one JSON line per event, written to a file, to the daemon's log, or to both.

Lines never contain secrets: only the names of settings and users are recorded. Event loop thread only.
"""

import json
import logging
import os
from collections.abc import Coroutine, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import Enum
from pathlib import Path
from typing import Any, Final, TextIO

from tierd.base.clock import Clock
from tierd.base.log_output import FailureLogThrottle
from tierd.base.session import Session
from tierd.broker.common.tasks import BackgroundTasks
from tierd.protocol.codes import ApiKey, ErrorCode, Operation
from tierd.protocol.primitives import RequestHeader
from tierd.storage.fs.posix_disk import choose_file_mode

log = logging.getLogger(__name__)

OK: Final = "OK"
_MAX_LINES, _WINDOW_MS = 600, 60_000
"""At most 600 lines per minute record failures, so that a client cannot fill the disk with rejected requests."""
_MAX_FIELD_CHARS: Final = 1000
"""Fields of failed requests are truncated to this length."""

_CLOSE_TIMEOUT_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class Denial:
    """An operation that the authorizer denied. *acl* is the DENY ACL, or None if no ACL allowed the operation."""

    header: RequestHeader
    operation: Operation
    kind: Enum
    name: str
    acl: object | None


class AuditFileSink:
    """Appends audit lines to a file. If log rotation renames or removes it, the next write re-creates it."""

    def __init__(self, path: Path) -> None:
        """Raise OSError if the file cannot be opened for writing."""
        self._path = path
        self._file = self._open()
        self._failures = FailureLogThrottle()

    def write(self, line: str) -> None:
        try:
            if self._is_rotated():
                self.close()
                self._file = self._open()
            self._file.write(line + "\n")
            self._file.flush()
        except (OSError, ValueError) as error:  # ValueError: the file is closed after a failed reopen
            if (times := self._failures.failed(self._path)) is not None:
                log.error("cannot write audit line", extra={"file": str(self._path), "why": str(error), "times": times})

    def close(self) -> None:
        with suppress(OSError):  # failed writes have already been logged
            self._file.close()

    def _open(self) -> TextIO:
        descriptor = os.open(
            self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, choose_file_mode(self._path)
        )
        return os.fdopen(descriptor, "a", encoding="utf-8")

    def _is_rotated(self) -> bool:
        if self._file.closed:
            return True
        opened = os.fstat(self._file.fileno())
        try:
            current = self._path.stat()
        except FileNotFoundError:
            return True
        return (opened.st_dev, opened.st_ino) != (current.st_dev, current.st_ino)


class AuditLogSink:
    """Writes audit lines to the daemon's log."""

    def write(self, line: str) -> None:
        log.info("audit", extra={"line": line})


class LogRateLimiter:
    """Limits the log lines that rejected clients can cause per minute, and counts the suppressed ones."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._window_start_ms: int | None = None
        self._spent = 0
        self._suppressed = 0

    def try_acquire(self) -> bool:
        now_ms = self._clock.monotonic_ms()
        if self._window_start_ms is None or now_ms - self._window_start_ms >= _WINDOW_MS:
            self._window_start_ms, self._spent = now_ms, 0
        self._spent += 1
        self._suppressed += self._spent > _MAX_LINES
        return self._spent <= _MAX_LINES

    def take_suppressed(self) -> int:
        """Return the number of lines suppressed since the last call."""
        count, self._suppressed = self._suppressed, 0
        return count


class Auditor:
    """Formats audit events and writes them to every sink."""

    def __init__(self, sinks: list[AuditFileSink | AuditLogSink], clock: Clock) -> None:
        self._sinks = sinks
        self._clock = clock
        self._denials = FailureLogThrottle()
        self._limiter = LogRateLimiter(clock)
        self._tasks = BackgroundTasks()

    async def run_shielded[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run an audited request to completion, so that it is recorded even if the client disconnects."""
        return await self._tasks.run_shielded(work)

    def admin_request(
        self, header: RequestHeader, event: str, details: Mapping[str, object], code: int, message: object
    ) -> None:
        """Record an administrative request and its outcome."""
        if code and not self._limiter.try_acquire():
            return
        fields = {"event": event, **_session_fields(header.session), "client_id": header.client_id, **details}
        if not code:
            self._write({**fields, "outcome": OK})
            return
        reason = {"why": str(message)} if message else {}
        self._write({**_truncate(fields), "outcome": ErrorCode(code).name, **_truncate(reason)})

    def control_command(self, event: str, details: Mapping[str, object], outcome: str = OK) -> None:
        """Record an action taken on the control socket, which is open to any user who can write the state directory."""
        self._write({"event": event, "principal": None, "address": "control socket", **details, "outcome": outcome})

    def denied(self, denial: Denial) -> None:
        """Record a denied operation. Repeats are recorded each time their count doubles."""
        session = denial.header.session
        key = session.principal, session.host, denial.operation, denial.kind, denial.name
        times = self._denials.failed(key)
        if times is None or not self._limiter.try_acquire():
            return
        fields = {
            "event": "denied",
            **_session_fields(session),
            "client_id": denial.header.client_id,
            "api": ApiKey(denial.header.api_key).name,
            "operation": denial.operation.name,
            "resource": f"{denial.kind.name}:{denial.name}",
            "rule": None if denial.acl is None else str(denial.acl),
            "times": times,
        }
        self._write({**_truncate(fields), "outcome": "DENIED"})

    def authentication_failed(self, session: Session, user: str | None, reason: str, times: int) -> None:
        """Record a failed authentication. *user* is the name that the client claimed."""
        if not self._limiter.try_acquire():
            return
        fields = {"event": "authentication", **_session_fields(session)}
        fields |= {"principal": None, "user": user, "times": times}
        self._write({**_truncate(fields), "outcome": ErrorCode.SASL_AUTHENTICATION_FAILED.name, "why": reason})

    async def close(self) -> None:
        """Wait briefly for audited requests in progress, then close the files."""
        await self._tasks.drain(_CLOSE_TIMEOUT_S)
        for sink in self._sinks:
            if isinstance(sink, AuditFileSink):
                sink.close()

    def _write(self, fields: Mapping[str, object]) -> None:
        if left_out := self._limiter.take_suppressed():
            fields = {**fields, "left_out": left_out}
        now = datetime.fromtimestamp(self._clock.now_ms() / 1000, UTC).isoformat(timespec="milliseconds")
        line = json.dumps({"time": now.replace("+00:00", "Z"), **fields})
        for sink in self._sinks:
            sink.write(line)


def _session_fields(session: Session) -> dict[str, object]:
    return {"principal": str(session.principal), "address": session.host, "listener": session.listener}


def _truncate(fields: Mapping[str, object]) -> dict[str, object]:
    """Truncate long values, which a rejected client controls."""
    return {
        name: value if len(text := json.dumps(value)) <= _MAX_FIELD_CHARS else text[:_MAX_FIELD_CHARS] + "..."
        for name, value in fields.items()
    }
