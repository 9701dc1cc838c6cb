"""The result of a check, and the runner that gives each check a deadline."""

import re
from collections.abc import Callable, Collection, Iterable, Mapping
from concurrent.futures import wait
from dataclasses import dataclass, replace
from enum import StrEnum

from tierd.base.clock import format_utc
from tierd.base.errors import TierdError
from tierd.base.text import list_some, printable
from tierd.config.topic_settings import DAY_MS
from tierd.remote.features.not_checked import NotChecked
from tierd.remote.transfer.scheduler import TransferScheduler

# --- The result of a check, and the rules for what it may print.
_MAX_TEXT_CHARS = 2000
_MIN_SECRET_CHARS = 8
"""Masking a shorter secret, such as `kafka`, would garble paths and reveal the secret by doing so."""
_URL_CREDENTIALS = re.compile(r"(?<=://)[^/\s]*@")
_LISTED_NAMES = 3
_EXPIRY_WARNING_MS = 7 * DAY_MS
BLOCKED_REMEDY = "fix that first"


class Status(StrEnum):
    PASS = "pass"  # noqa: S105 (not a password)
    WARN = "warn"
    FAIL = "fail"


@dataclass(frozen=True, slots=True)
class Result:
    status: Status
    detail: str
    remedy: str | None = None
    """None if, and only if, the check passed."""
    checked: bool = True
    """False if the check could not run, which is a warning."""

    def sanitized(self, secrets: Iterable[str]) -> Result:
        """Return the result without *secrets*, credentials in URLs and control characters."""
        masked = sorted((text for secret in secrets if len(text := secret.strip()) >= _MIN_SECRET_CHARS), key=len)

        def clean(text: str) -> str:
            for secret in reversed(masked):
                text = text.replace(secret, "(secret)")
            return printable(_URL_CREDENTIALS.sub("(secret)@", text), _MAX_TEXT_CHARS)

        return replace(self, detail=clean(self.detail), remedy=self.remedy and clean(self.remedy))


def passed(detail: str) -> Result:
    return Result(Status.PASS, detail)


def warned(detail: str, remedy: str) -> Result:
    return Result(Status.WARN, detail, remedy)


def failed(detail: str, remedy: str) -> Result:
    return Result(Status.FAIL, detail, remedy)


def not_checked(reason: str, remedy: str) -> Result:
    return Result(Status.WARN, f"not checked: {reason}", remedy, checked=False)


def add_not_checked(result: Result, notes: Iterable[NotChecked]) -> Result:
    """Add what the check did not understand. A result with such *notes* never passes, and they never make it fail."""
    notes = list(notes)
    if not notes:
        return result
    reasons = "; ".join(note.reason for note in notes)
    remedies = "; ".join(dict.fromkeys(note.remedy for note in notes))
    if result.status is Status.PASS:
        return not_checked(reasons, remedies)
    return replace(result, detail=f"{result.detail}; not checked: {reasons}", remedy=f"{result.remedy}; {remedies}")


NEEDS_WRITES = not_checked("this probe writes", "run without --dry-run")


def blocked_by(check: str) -> Result:
    """The result of a check that depends on *check*, which did not pass."""
    return not_checked(f"depends on the {check} check", BLOCKED_REMEDY)


def list_names(names: Iterable[object]) -> str:
    """Name the first few, and count the others."""
    return list_some(sorted(map(str, names)), _LISTED_NAMES)


def judge_expiry(what: str, expiry_ms: int, now_ms: int, remedy: str) -> Result:
    """Judge a credential that only an operator can renew."""
    if expiry_ms <= now_ms:
        return failed(f"{what} expired at {format_utc(expiry_ms)}", remedy)
    found = f"{what} expires at {format_utc(expiry_ms)}"
    return warned(found, remedy) if expiry_ms - now_ms < _EXPIRY_WARNING_MS else passed(found)


# --- Runs checks one at a time, each within a deadline, and reports their results as they become known.
REQUEST_TIMEOUT_S = 5
CHECK_TIMEOUT_S = 30
_CLEANUP_S = 3
"""After an interrupt, the running check has this long to remove its probes."""


class Runner:
    """A check that misses its deadline is abandoned in its thread, which does not keep the process alive."""

    def __init__(self, on_result: Callable[[str, Result], None], timeout_s: float = CHECK_TIMEOUT_S) -> None:
        self.secrets: Collection[str] = ()
        self._threads = TransferScheduler().group()
        self._on_result = on_result
        self._timeout_s = timeout_s

    def report(self, check: str, result: Result) -> bool:
        """Report a result, and return whether other checks can rely on it: the check ran and did not fail."""
        self._on_result(check, result.sanitized(self.secrets))
        return result.checked and result.status is not Status.FAIL

    def run(self, check: str, probe: Callable[[], Result], remedy: str) -> bool:
        """Run *probe* and `report` its result. An expected error or a timeout is a failure with *remedy*."""
        outcome = self.attempt(probe)
        return self.report(check, failed(outcome, remedy) if isinstance(outcome, str) else outcome)

    def run_in_turn(self, probes: Mapping[str, Callable[[], Result]], remedy: str, blocker: str | None) -> None:
        """Run the checks of one server, unless *blocker* names a failed check that they depend on.

        An error or a timeout blocks the remaining checks, so that an outage costs only one deadline.
        """
        for check, probe in probes.items():
            outcome = self.attempt(probe) if blocker is None else blocked_by(blocker)
            if isinstance(outcome, str):
                outcome, blocker = failed(outcome, remedy), check
            self.report(check, outcome)

    def attempt[T](self, probe: Callable[[], T]) -> T | str:
        """Return the result of *probe*, or the text of its error or timeout."""
        future = self._threads.submit(probe)
        try:
            is_done = bool(wait([future], self._timeout_s).done)
        except KeyboardInterrupt:
            wait([future], _CLEANUP_S)
            raise
        try:
            return future.result() if is_done else f"no response within {self._timeout_s:g} s"
        except (TierdError, OSError) as error:
            return str(error)
