"""Kafka's `ssl.principal.mapping.rules`, which map a client certificate's subject to a user name."""

import re
from collections.abc import Sequence
from dataclasses import dataclass

_RULE = re.compile(
    r"\s*(?:(?P<default>DEFAULT)|RULE:(?P<pattern>(?:\\.|[^\\/])*)/(?P<into>(?:\\.|[^\\/])*)/(?P<case>[LU]?))\s*(?:,|$)"
)
_GROUP_REFERENCE = re.compile(r"\\(.)|\$\{(\w+)\}|\$(\d+)")


@dataclass(frozen=True, slots=True)
class MappingRule:
    """One principal mapping rule.

    It replaces a name that fully matches *pattern* with *into*. Without a pattern (DEFAULT), the name is kept.
    """

    pattern: re.Pattern[str] | None = None
    into: str = ""
    case: str = ""
    """L or U converts the result to lowercase or uppercase."""

    def apply(self, name: str) -> str | None:
        """Return the user name for the certificate subject *name*, or None if the rule does not match it."""
        if self.pattern is None:
            return name
        if self.pattern.fullmatch(name) is None:
            return None
        result = self.pattern.sub(lambda match: _expand_replacement(self.into, match), name)
        return {"L": str.lower, "U": str.upper}.get(self.case, str)(result)


def parse_rules(text: str) -> tuple[MappingRule, ...]:
    """Parse `ssl.principal.mapping.rules`. Raise ValueError for an invalid rule or regular expression."""
    rules = []
    position = 0
    while position < len(text):
        match = _RULE.match(text, position)
        if match is None:
            raise ValueError(f"invalid rule: {text[position:].strip()}")
        position = match.end()
        if match["default"]:
            rules.append(MappingRule())
            continue
        try:
            pattern = re.compile(
                match["pattern"].replace("(?<", "(?P<").replace("(?P<=", "(?<=").replace("(?P<!", "(?<!")
            )
        except re.error as error:
            raise ValueError(f"{match['pattern']} is not a regular expression: {error}") from error
        rules.append(MappingRule(pattern, match["into"], match["case"]))
    return tuple(rules)


def map_principal(rules: Sequence[MappingRule], name: str) -> str | None:
    """Apply the first rule that matches *name*. Return None if none does."""
    return next((result for rule in rules if (result := rule.apply(name)) is not None), None)


def _expand_replacement(into: str, match: re.Match[str]) -> str:
    r"""Expand `$1`, `${name}` and `\\x` as Java does. A reference to a nonexistent group is left unchanged."""

    def expand(reference: re.Match[str]) -> str:
        literal, name, digits = reference.groups()
        if literal is not None:
            return str(literal)
        if name is not None:
            return match[name] or "" if name in match.re.groupindex else str(reference[0])
        count = next((n for n in range(len(digits), 0, -1) if int(digits[:n]) <= match.re.groups), 0)
        return (match[int(digits[:count])] or "") + digits[count:] if count else str(reference[0])

    return _GROUP_REFERENCE.sub(expand, into)
