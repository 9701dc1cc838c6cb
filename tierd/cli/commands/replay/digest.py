"""Keeps the messages about many topics readable, by counting those that differ only in names and numbers. No I/O."""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from textwrap import shorten

from tierd.base.text import printable

_MAX_SHOWN, _MAX_QUOTED_CHARS, _MAX_NAMES_CHARS = 3, 70, 120
_WORD = re.compile(r"(?P<settings>(?:\S+=\S+ ?)+)|(?P<name>(?<=^group )[^:]+|(?<=')[\w.-]+(?='))|[\w.-]*\w")


class Digest:
    def __init__(self, topics: Collection[str] | None) -> None:
        """*topics* are the names that messages may contain. With None, every message is shown."""
        self._topics = topics
        self._similar: dict[str, dict[str, str]] = defaultdict(dict)
        """By their common text, the messages and the first name in each."""
        self.messages: list[str] = []

    def add(self, text: str) -> bool:
        """Return whether to show the message."""
        names: list[str] = []

        def mask(match: re.Match[str]) -> str:
            if match["name"] or not {match[0], match[0].rpartition("-")[0]}.isdisjoint(self._topics or ()):
                names.append(match[0])
                return ""
            return "" if match["settings"] or match[0][0].isdigit() else match[0].removesuffix("s")

        similar = self._similar[_WORD.sub(mask, text)]
        if text in similar:
            return False
        similar[text] = names[0] if names else ""
        self.messages.append(text)
        return self._topics is None or len(similar) <= _MAX_SHOWN

    def summarize(self) -> Iterator[str]:
        """Yield a line for each kind of message of which some were not shown."""
        for similar in () if self._topics is None else self._similar.values():
            if hidden := list(similar.values())[_MAX_SHOWN:]:
                names = ", ".join(dict.fromkeys(filter(None, hidden)))
                listed = shorten(names, _MAX_NAMES_CHARS, placeholder=" ...", break_on_hyphens=False)
                example = printable(next(iter(similar)), _MAX_QUOTED_CHARS)
                yield f'{len(hidden)} more like "{example}"{listed and f", for {listed}"} (--json lists all)'

    def condense(self, lines: Iterable[str]) -> list[str]:
        return [*filter(self.add, lines), *self.summarize()]
