"""Reads tierd.toml into a `SettingsDraft`. Values are taken literally: `${NAME}` is not expanded."""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from tierd.config.assignments import DraftWriter
from tierd.config.input_files import MAX_TOML_BYTES, read_input_file
from tierd.config.problems import SettingsDraft
from tierd.config.toml_syntax import parse_toml

FILE = "file"


def parse_file(path: Path) -> dict[str, Any]:
    """Return the file's tables. Raise OSError, or ValueError with a reason that does not name the file."""
    try:
        return parse_toml(read_input_file(path, MAX_TOML_BYTES).decode("utf-8-sig"))
    except UnicodeDecodeError as error:
        raise ValueError(f"invalid TOML: byte {error.start} is not UTF-8; save the file as UTF-8") from None


def read_tables(draft: SettingsDraft, tables: Mapping[str, Any], base: Path, *, skips_installation: bool) -> None:
    """Apply the result of `parse_file`. Relative paths are resolved against *base*."""
    writer, raw = DraftWriter(draft, FILE, base, skips_installation), dict(tables)
    defaults, topics = raw.pop("defaults", {}), raw.pop("topics", {})
    for name, value in _flatten(raw):
        writer.set_daemon_value(name, value)
    _read_topic_table(writer, "defaults", defaults, draft.defaults)
    if not isinstance(topics, dict):
        draft.wrong("topics", topics, 'must be a table for each topic: [topics."NAME"]')
        return
    for topic, table in topics.items():
        if writer.check_topic_name(f'topics."{topic}"', topic):
            _read_topic_table(writer, f'topics."{topic}"', table, draft.topics.setdefault(topic, {}))


def _read_topic_table(writer: DraftWriter, table_path: str, table: object, into: dict[str, str]) -> None:
    if not isinstance(table, dict):
        writer.draft.wrong(table_path, table, "must be a table")
        return
    for name, value in _flatten(table):
        writer.set_topic_value(f"{table_path}.{name}", name, value, into)


def _flatten(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, object]]:
    """Yield (dotted path, value). In TOML, bare dotted keys create nested tables and quoted ones do not."""
    for key, value in table.items():
        path = f"{prefix}{key}"
        if isinstance(value, dict):
            yield from _flatten(value, f"{path}.")
        else:
            yield path, value
