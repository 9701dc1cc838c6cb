"""Regular expressions supplied by clients: topic subscriptions (KIP-848) and the ListTransactions filter.

Kafka uses RE2/J and matches the whole string. This module uses RE2, which has the same syntax and matches in linear
time; Python's `re` can take exponential time. Patterns run on the event loop, so their size is limited as well.
"""

import re
from typing import Final

from tierd.base.errors import TierdError

MAX_PATTERN_CHARS: Final = 8192
_MAX_UNICODE_CLASSES: Final = 64
"""These two limit the time and memory for parsing, which RE2's own memory limit does not cover."""
_UNICODE_CLASS: Final = re.compile(r"\\[pP]|-\\x\{|-[^\x00-\x7f]")
_MAX_INSTRUCTIONS: Final = 8000
"""Limits the matching time per character of input."""
_MAX_NAMED_GROUPS: Final = 16
"""Named groups capture in spite of `never_capture`, and each one makes matching slower."""
_MAX_MEMORY_BYTES: Final = 256 * 1024
"""Per compiled pattern, including its DFA cache. `re2.compile` keeps the 128 most recently used patterns."""


class InvalidPattern(TierdError):
    """The pattern is not valid RE2 syntax, or it is too large."""


class Pattern:
    """A compiled regular expression. The constructor raises InvalidPattern."""

    def __init__(self, pattern: str) -> None:
        import re2  # Imported on first use, because most clients never send a pattern.

        if len(pattern) > MAX_PATTERN_CHARS:
            raise InvalidPattern(f"the pattern has {len(pattern)} characters; the limit is {MAX_PATTERN_CHARS}")
        if len(_UNICODE_CLASS.findall(pattern)) > _MAX_UNICODE_CLASSES:
            raise InvalidPattern(f"pattern too large: it has more than {_MAX_UNICODE_CLASSES} Unicode classes")
        options = re2.Options()
        options.max_mem = _MAX_MEMORY_BYTES
        options.never_capture = True
        options.log_errors = False  # RE2 would write to stderr.
        try:
            self._regex = re2.compile(_encode(pattern), options)
        except re2.error as error:
            reason = error.args[0]
            if isinstance(reason, bytes):
                reason = reason.decode(errors="replace")
            raise InvalidPattern(f"cannot compile {pattern!r}: {reason}") from error
        if self._regex.programsize > _MAX_INSTRUCTIONS or self._regex.groups > _MAX_NAMED_GROUPS:
            raise InvalidPattern(f"cannot compile {pattern!r}: pattern too large")

    def matches(self, text: str) -> bool:
        """Return whether the pattern matches all of *text*."""
        return self._regex.fullmatch(_encode(text)) is not None


def _encode(text: str) -> bytes:
    """Encode *text* as UTF-8. Matching bytes is faster than matching `str`, for which re2 converts every offset back to
    characters."""
    return text.encode(errors="surrogatepass")
