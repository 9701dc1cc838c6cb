"""The regular expression of `--grep`. No I/O."""

import re
from collections.abc import Sequence

from tierd.base.errors import UsageError
from tierd.base.text import printable

_SPECIAL = re.compile(r"[][\\.+*?(){}|^$]")
_NEEDS_WHOLE_VALUE = re.compile(r"\\[Az]|\(\?[a-zA-Z]*-")
"""Anchors that do not match at a line break, and flags that may turn off multi-line mode."""
_GROUP_VALUES = 32
_SHOWN_CHARS = 200


class ValuePattern:
    """An RE2 expression that is searched in the bytes of values. Thread-safe."""

    def __init__(self, text: str) -> None:
        """Raises UsageError."""
        import re2

        options = re2.Options()
        options.log_errors, options.never_capture = False, True
        pattern = text.encode("utf-8", "surrogateescape")
        try:
            self._search = re2.compile(pattern, options).search
            self._search_lines = re2.compile(
                b"" if _NEEDS_WHOLE_VALUE.search(text) else b"(?m)" + pattern, options
            ).search
        except re2.error as error:
            reason = error.args[0].decode(errors="replace") if isinstance(error.args[0], bytes) else error.args[0]
            shown, reason = printable(text, _SHOWN_CHARS), printable(reason, _SHOWN_CHARS)
            raise UsageError(f"invalid regular expression '{shown}' (the syntax is RE2's): {reason}") from None
        self.substring = pattern if pattern and not _SPECIAL.search(text) else None
        """Set if the expression matches only these bytes."""

    def find(self, values: Sequence[bytes | None]) -> list[int]:
        """Return the indexes of the values that match. Null never matches.

        A call of RE2 costs more than searching a typical value. Groups of values are therefore searched first as lines
        of one text, which matches if any of them does.
        """
        found: list[int] = []
        for start in range(0, len(values), _GROUP_VALUES):
            group = values[start : start + _GROUP_VALUES]
            if self._search_lines(b"\n".join([value or b"" for value in group])):
                found += [at for at, value in enumerate(group, start) if value is not None and self._search(value)]
        return found
