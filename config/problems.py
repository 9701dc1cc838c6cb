"""Problems found in the settings, and the draft that collects them together with the raw values during loading."""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Protocol

from pydantic import BaseModel, ConfigDict, GetCoreSchemaHandler

from tierd.base.text import printable

if TYPE_CHECKING:
    from pydantic_core import CoreSchema

_MAX_CHARS = 500
_MAX_PROBLEMS = 100
ENVIRONMENT = "environment"
"""The source of a value from the environment is this word and the name of the variable."""
_CREDENTIALS = re.compile(r"^(?!file:)(?>(\s*[A-Za-z][\w+.-]*://))?+(?:[^/:@]*:.*|[^/]*)@", re.DOTALL)
"""`USER@` or `USER:PASSWORD@` before the host of a URL. An AWS secret key may contain slashes."""
_SECRET_QUERY = re.compile(
    r"(?is)^(?!file:)((?>[^?]*?://)[^?]*+)\?"
    r"(?=.*(?:(?:secret|passw|signature|credential|s\w{6,7}.?token)[\w.-]{0,30}|(?<=[?&])sig)=).*"
)
"""The query of a URL, if it has a parameter such as `secret_key`, `X-Amz-Signature` or Azure's `sig`."""
_AZURE_SECRET = re.compile(r"(?i)\b(AccountKey|sig)=[^;&]+")
"""In a connection string or a SAS token that was given in place of a URL."""


@dataclass(frozen=True, slots=True)
class SettingProblem:
    """A setting's dotted path, the value given (None omits it from the message), and why it is invalid."""

    path: str
    given: str | None
    reason: str
    variable: str | None = None
    """The environment variable that gave the value."""

    def __str__(self) -> str:
        setting = self.path if self.given is None else f"{self.path} = {self.given}"
        origin = f" (from {self.variable})" if self.variable else ""
        return f"{printable(setting, _MAX_CHARS)}{origin}: {printable(self.reason, 2 * _MAX_CHARS)}"


@dataclass(frozen=True, slots=True)
class Refusal:
    """A setting that is well formed, but unsafe or removed. This is the only way in which tierd refuses one.

    `config check`, `doctor` and `init` fail on it as on any `SettingProblem`. A daemon must not stop archiving because
    of it: it turns off only what is unsafe, and reports a problem of the kind `setting`. A refused limit or key
    setting is already replaced in the `Settings`. The daemon restricts a refused listener when it would open it.
    """

    problem: SettingProblem
    effect: str | None = None
    """What a daemon turns off until its next start, or None if it only ignores the setting."""

    @property
    def detail(self) -> str:
        """The text of the daemon's problem."""
        return f"{self.problem}; until then, {self.effect}" if self.effect else str(self.problem)


def with_variable(problem: SettingProblem, sources: Mapping[str, str]) -> SettingProblem:
    """Name the environment variables that gave the setting or, for a table, the settings that the reason mentions."""
    paths = [problem.path]
    if problem.path not in sources:
        table = "defaults" if problem.path.startswith("topics.") else problem.path
        paths = [f"{table}.{word}" for word in dict.fromkeys(re.findall(r"\w+(?:\.\w+)+", problem.reason))]
    return replace(problem, variable=", ".join(list_variables(sources.get(path, "") for path in paths)) or None)


def list_variables(sources: Iterable[str]) -> list[str]:
    """Return the names of the environment variables among the sources of some values."""
    return [name for kind, _, name in (source.partition(" ") for source in sources) if kind == ENVIRONMENT]


def quote_value(given: object) -> str:
    """Format a value for a message, with the credentials of a URL redacted."""
    if isinstance(given, bool):
        return str(given).lower()
    if isinstance(given, list | tuple):
        return "[" + ", ".join(map(quote_value, given)) + "]"
    return str(given) if isinstance(given, int | float) else f'"{_redacted(str(given))}"'


def without_credentials(url: str) -> str:
    return _CREDENTIALS.sub(r"\1", _SECRET_QUERY.sub(r"\1", url))


def _redacted(text: str) -> str:
    text = _AZURE_SECRET.sub(r"\1=(secret)", _SECRET_QUERY.sub(r"\1?(secret)", text))
    return _CREDENTIALS.sub(r"\1(secret)@", text)


@dataclass(slots=True)
class SettingsDraft:
    daemon: dict[str, object] = field(default_factory=dict)
    """Daemon settings by dotted path."""
    defaults: dict[str, str] = field(default_factory=dict)
    set_overrides: dict[str, str] = field(default_factory=dict)
    topics: dict[str, dict[str, str]] = field(default_factory=dict)
    problems: list[SettingProblem] = field(default_factory=list)
    environment_defaults: dict[str, str] = field(default_factory=dict)
    sources: dict[str, str] = field(default_factory=dict)
    """The origin of each value that was given, by path."""
    refusals: list[Refusal] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    is_incomplete: bool = False
    """Whether the file could not be read to its end."""

    def wrong(self, path: str, given: object, reason: str) -> None:
        """Record that the setting at *path* is invalid. If *given* is None, the message omits the value."""
        self.add_problem(SettingProblem(path, None if given is None else quote_value(given), reason))

    def refuse(self, path: str, given: object, reason: str, effect: str | None = None, *, source: str) -> None:
        """Like `wrong`, for a setting with which a daemon still starts. The caller turns off what is unsafe."""
        if len(self.refusals) < _MAX_PROBLEMS:
            problem = SettingProblem(path, None if given is None else quote_value(given), reason)
            self.refusals.append(Refusal(with_variable(problem, {path: source}), effect))

    def add_problem(self, problem: SettingProblem) -> None:
        if not self.is_full:
            self.problems.append(with_variable(problem, self.sources))
            if self.is_full:
                self.problems.append(SettingProblem("settings", None, f"stopped after {_MAX_PROBLEMS} problems"))
                self.is_incomplete = True

    @property
    def is_full(self) -> bool:
        """Whether further problems are dropped, so that reading more of a file is pointless."""
        return len(self.problems) >= _MAX_PROBLEMS

    def is_from_environment(self, path: str) -> bool:
        return self.sources.get(path, "").startswith(ENVIRONMENT)


# --- The building blocks of the settings model: the `Section` base class and the `Setting` field annotation.
class SettingType(Protocol):
    """The interface of a daemon setting's value type. Topic settings need the larger `value_types.ValueType`."""

    @property
    def allowed(self) -> str: ...

    def read(self, raw: object) -> Any: ...

    def show(self, value: Any) -> str: ...


@dataclass(frozen=True, slots=True)
class Setting:
    """A field annotation with the setting's path in tierd.toml, value type and description. None means not set."""

    path: str
    kind: SettingType
    doc: str

    def __get_pydantic_core_schema__(self, source: Any, handler: GetCoreSchemaHandler) -> CoreSchema:
        from pydantic_core import core_schema

        return core_schema.no_info_plain_validator_function(self._read)

    def _read(self, raw: object) -> object:
        return None if raw is None else self.kind.read(raw)


class Section(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid", arbitrary_types_allowed=True)
