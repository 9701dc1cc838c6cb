"""Problems found in the settings, and the draft that collects them together with the raw values during loading."""

import re
from dataclasses import dataclass, field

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


@dataclass(slots=True)
class SettingsDraft:
    daemon: dict[str, object] = field(default_factory=dict)
    """Daemon settings by dotted path."""
    defaults: dict[str, str] = field(default_factory=dict)
    set_overrides: dict[str, str] = field(default_factory=dict)
    topics: dict[str, dict[str, str]] = field(default_factory=dict)
    problems: list[SettingProblem] = field(default_factory=list)

    def wrong(self, path: str, given: object, reason: str) -> None:
        """Record that the setting at *path* is invalid. If *given* is None, the message omits the value."""
        self.problems.append(SettingProblem(path, None if given is None else quote_value(given), reason))
