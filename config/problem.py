"""A problem with one setting, and the formatting of values in its message."""

import re
from dataclasses import dataclass

_CREDENTIALS = re.compile(r"^(?!file:)(\s*[A-Za-z][\w+.-]*://)?+(?:[^/:@]*:.*|[^/]*)@", re.DOTALL)
"""`USER@` or `USER:PASSWORD@` before the host of a URL. An AWS secret key may contain slashes."""


@dataclass(frozen=True, slots=True)
class SettingProblem:
    """A setting's dotted path, the value given (None omits it from the message), and why it is invalid."""

    path: str
    given: str | None
    reason: str

    def __str__(self) -> str:
        return f"{self.path}: {self.reason}" if self.given is None else f"{self.path} = {self.given}: {self.reason}"


def quote_value(given: object) -> str:
    """Format a value for a message, with the credentials of a URL redacted."""
    if isinstance(given, bool):
        return str(given).lower()
    if isinstance(given, list | tuple):
        return "[" + ", ".join(map(quote_value, given)) + "]"
    return str(given) if isinstance(given, int | float) else f'"{_redacted(str(given))}"'


def without_credentials(url: str) -> str:
    return _CREDENTIALS.sub(r"\1", url)


def _redacted(text: str) -> str:
    return _CREDENTIALS.sub(r"\1(secret)@", text)
