"""The unvalidated settings collected from all sources during loading, and the problems found so far."""

from dataclasses import dataclass, field

from tierd.config.problem import SettingProblem, quote_value


@dataclass(slots=True)
class SettingsDraft:
    daemon: dict[str, object] = field(default_factory=dict)
    """Daemon settings by dotted path."""
    defaults: dict[str, str] = field(default_factory=dict)
    set_overrides: dict[str, str] = field(default_factory=dict)
    topics: dict[str, dict[str, str]] = field(default_factory=dict)
    problems: list[SettingProblem] = field(default_factory=list)

    def wrong(self, path: str, given: object, reason: str) -> None:
        self.problems.append(SettingProblem(path, None if given is None else quote_value(given), reason))
