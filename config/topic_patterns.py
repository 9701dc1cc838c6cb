"""Table names such as `[topics."logs-*"]`, in which `*` stands for any number of characters."""

from collections.abc import Iterable

from tierd.config.topic_names import find_name_error


def is_pattern(table: str) -> bool:
    return "*" in table


def find_table_name_error(table: str) -> str | None:
    """Return why *table* is neither a topic name nor a pattern, or None."""
    reason = find_name_error(table.replace("*", "x"))
    if reason is not None and (is_pattern(table) or "?" in table or "[" in table):
        return "not a valid pattern: it must be a topic name in which * stands for any characters, such as logs-*"
    return reason


def sort_patterns(tables: Iterable[str]) -> tuple[str, ...]:
    """Return the patterns among *tables*, the most specific first.

    That is the one with the most characters other than `*`, then with the fewest `*`, then the first in ASCII order.
    """
    patterns = filter(is_pattern, tables)
    return tuple(sorted(patterns, key=lambda text: (-len(text.replace("*", "")), text.count("*"), text)))
