"""The result of a check, and the rules for what it may print."""

import re
from collections.abc import Iterable
from dataclasses import dataclass, replace
from enum import StrEnum

from tierd.base.clock import format_utc
from tierd.base.text import list_some, printable
from tierd.config.topic_settings import DAY_MS
from tierd.remote.features.not_checked import NotChecked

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
