"""Text helpers for messages and settings."""

from collections.abc import Sequence

_MAX_INT64_DIGITS = 19


def counted(count: int, singular: str, plural: str | None = None) -> str:
    """Return the count and its noun: `1 segment`, `2 segments`. *plural* defaults to *singular* plus "s".

    Both forms may be phrases, so that a verb agrees: `counted(n, "segment is", "segments are")`.
    """
    return f"{count} {singular if count == 1 else plural or singular + 's'}"


def list_some(names: Sequence[str], limit: int = 5) -> str:
    """Return the first *limit* names, and the number of the others: `a, b and 3 more`."""
    return ", ".join(names[:limit]) + (f" and {len(names) - limit} more" if names[limit:] else "")


def printable(text: str, max_chars: int = 1_000) -> str:
    """Escape the control characters of *text* and limit its length."""
    escaped = "".join(char if char.isprintable() else repr(char)[1:-1] for char in text[:max_chars])
    return escaped if len(text) <= max_chars else f"{escaped}..."


def parse_unsigned(text: str | None) -> int | None:
    """Return the value of a Kafka setting of type long. Return None if it is missing, negative or not a number."""
    if text is None or not text.isdecimal() or len(text) > _MAX_INT64_DIGITS:
        return None
    return int(text)
