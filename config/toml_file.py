"""Reads tierd.toml and the TIERD_* environment variables into a `SettingsDraft`."""

import re
import tomllib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import accumulate
from pathlib import Path
from typing import Any

from tierd.base.bounded_input import MAX_NESTING
from tierd.config.input_files import MAX_TOML_BYTES, read_input_file
from tierd.config.location_types import BucketUrl, FilePath, FilePaths
from tierd.config.problems import ENVIRONMENT, SettingsDraft, without_credentials
from tierd.config.source_cluster import Properties
from tierd.config.topic_definitions import BY_NAME, REMOVED, describe_removed, find_forgotten_unit
from tierd.config.topic_names import find_table_name_error
from tierd.config.unknown_names import (
    CLIENT_TABLES,
    DATA_DIRS,
    FIELDS,
    LISTENER_FIELDS,
    LISTENER_NAME,
    UNKNOWN,
    describe_unknown,
    describe_unknown_topic_setting,
    describes_installation,
    find_field,
    find_intended,
    find_kafka_advice,
    find_typing_error,
)
from tierd.config.urls import advise_on_azure_url

# --- Reads tierd.toml into a `SettingsDraft`. Values are taken literally: `${NAME}` is not expanded.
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


# --- Parses TOML text within the nesting limit.
_TOO_DEEP = f"nested deeper than the limit of {MAX_NESTING} levels"
_MAX_TABLES = 200_000
"""The parser needs about 1 KiB for each table, and a dotted key creates one with two characters."""
_STRING_OR_COMMENT = re.compile(
    r'''"""(?>[^"\\]++|\\.|"(?!""))*+"{0,5}|"(?>[^"\\\n]++|\\.)*+"?'''
    r"""|'''(?>[^']++|'(?!''))*+'{0,5}|'[^'\n]*+'?|#[^\n]*+""",
    re.DOTALL,
)
_LONG_KEY = re.compile(rf"(?:\.[^.=,\[\]{{}}\n]*+){{{MAX_NESTING}}}")


def parse_toml(text: str) -> dict[str, Any]:
    """Raise ValueError with a reason of one line, which never contains a secret."""
    _check_structure(_STRING_OR_COMMENT.sub("", text))
    try:
        tables = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ValueError(f"invalid TOML: {error}") from error
    except ValueError:  # Python's limit on the digits of an integer
        raise ValueError("invalid TOML: a number is too large") from None
    _check_value(tables, 0)
    return tables


def _check_structure(bare: str) -> None:
    """Refuse what would exhaust the parser's stack, time or memory. *bare* has no strings or comments."""
    steps = (1 if bracket[0] in "[{" else -1 for bracket in re.finditer(r"[\[\]{}]", bare))
    if MAX_NESTING + 1 in accumulate(steps) or _LONG_KEY.search(bare):
        raise ValueError(_TOO_DEEP)
    if sum(map(bare.count, ".[{")) > _MAX_TABLES:
        raise ValueError(f"has more than the limit of {_MAX_TABLES} tables, arrays and parts of dotted keys")


def _check_value(value: object, depth: int) -> None:
    if isinstance(value, dict | list):
        if depth > MAX_NESTING:
            raise ValueError(_TOO_DEEP)
        for item in value.values() if isinstance(value, dict) else value:
            _check_value(item, depth + 1)
    elif isinstance(value, int) and value.bit_length() > 1024:
        raise ValueError("invalid TOML: a number is too large")


# --- Writes the values of one source, such as the file or the environment, into a `SettingsDraft`.
_CREDENTIALS_IN_URL = (
    "the URL must not contain credentials; set remote.s3.access.key.id and remote.s3.secret.access.key in tierd.toml,"
    " or AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY in the environment"
)


@dataclass(frozen=True, slots=True)
class DraftWriter:
    """Each assignment replaces an earlier one, so sources are written from the lowest precedence to the highest."""

    draft: SettingsDraft
    source: str
    """The origin of the values, as `tierd config show` prints it."""
    base: Path
    """The directory against which relative paths are resolved."""
    skips_installation: bool = False
    """Whether to ignore the settings that `describes_installation` selects."""

    def set_daemon_value(self, path: str, value: object) -> None:
        path = "data" if path == DATA_DIRS else path
        draft, field = self.draft, find_field(path)
        if draft.is_full or self._refuse_removed(path, path):
            return
        if field is None:
            draft.wrong(path, None, describe_unknown(path))
            return
        if self.skips_installation and describes_installation(path):
            return
        draft.sources[path] = self.source
        if path == "remote.url" and without_credentials(str(value)) != str(value):
            draft.wrong(path, value, advise_on_azure_url(str(value)) or _CREDENTIALS_IN_URL)
        elif path == "remote.s3.endpoint" and isinstance(value, str):
            draft.daemon[path] = without_credentials(value)  # botocore ignores them, and messages show the endpoint
        elif isinstance(field.setting.kind, Properties):
            self._set_property(field.setting.path, path, value)
        elif isinstance(field.setting.kind, FilePath | FilePaths | BucketUrl):
            draft.daemon[path] = field.setting.kind.resolve(value, self.base)
        else:
            draft.daemon[path] = value

    def _refuse_removed(self, path: str, name: str) -> bool:
        """Return whether *name* is a removed setting, which is then left out."""
        if name in REMOVED:
            self.draft.refuse(path, None, describe_removed(name), source=self.source)
        return name in REMOVED

    def _set_property(self, table: str, path: str, value: object) -> None:
        """Set one entry of a table with free-form names, such as `watch.client`."""
        values = self.draft.daemon.setdefault(table, {})
        if path == table and value == "":
            return  # this is how an empty table is displayed
        if path == table or not isinstance(values, dict):
            self.draft.wrong(path, None, f"is a table: set {table}.NAME instead")
        else:
            values[path.removeprefix(f"{table}.")] = value

    def set_topic_value(self, path: str, name: str, value: object, into: dict[str, str]) -> None:
        """Validate the topic setting *name* and store it in *into*. Messages call it *path*."""
        rule = BY_NAME.get(name)
        if self.draft.is_full or self._refuse_removed(path, name):
            return
        if rule is None:
            reason = describe_unknown_topic_setting(name)
            tail = max((known for known in BY_NAME if name.endswith(f".{known}")), key=len, default=None)
            if path.startswith("topics.") and tail is not None and reason == UNKNOWN:
                reason += f"; did you mean {tail}?; a topic name with dots needs quotes"
            self.draft.wrong(path, None, reason)
            return
        self.draft.sources[path] = self.source
        try:
            into[name] = rule.kind.text(rule.kind.read(value))
        except ValueError as error:
            self.draft.wrong(path, value, with_allowed(error, rule.kind.allowed))
            return
        if (unit_error := find_forgotten_unit(name, value, into[name])) is not None:
            self.draft.refuse(path, value, unit_error, "this limit is off", source=self.source)
            into[name] = "-1"  # not left out, because a limit from a lower layer would then apply

    def check_topic_name(self, path: str, topic: str) -> bool:
        reason = find_table_name_error(topic)
        if reason is not None:
            self.draft.wrong(path, None, reason)
        return reason is None


# --- Adds a setting's allowed values to the reason why a value was refused.
def with_allowed(reason: object, allowed: str) -> str:
    """Return *reason* followed by *allowed*, unless it already lists the same choices."""
    is_repeated = allowed.startswith("one of ") and str(reason).endswith(allowed.removeprefix("one of "))
    return str(reason) if is_repeated else f"{reason} ({allowed})"


# --- Reads settings from TIERD_* environment variables: `num.partitions` is TIERD_NUM_PARTITIONS.
# Other variables with that prefix are never an error, because orchestrators and scripts define their own.
PREFIX = "TIERD_"
CONFIG_VARIABLE = "TIERD_CONFIG"
_SERVICE_LINK = re.compile(r".*_(SERVICE_HOST|SERVICE_PORT_\w+|PORT|PORT_\d+_(TCP|UDP|SCTP)(_PROTO|_ADDR)?)")
"""The variables that Kubernetes defines for each service whose name starts with tierd."""


def variable_name(path: str) -> str:
    """Return the variable of a setting. A leading `tierd.` is not repeated."""
    return PREFIX + _to_upper(path.removeprefix("tierd."))


def _to_upper(path: str) -> str:
    return path.upper().replace(".", "_")


def _list_spellings(path: str) -> list[str]:
    may_be_default = path not in FIELDS
    return [variable_name(path), PREFIX + _to_upper(path), *[PREFIX + _to_upper(f"defaults.{path}")] * may_be_default]


_PATHS = {name: path for path in (*FIELDS, *BY_NAME) for name in _list_spellings(path)}
_LISTENER_SUFFIXES = sorted((path.removeprefix("listener") for path in LISTENER_FIELDS), key=len, reverse=True)


def read_environment(
    draft: SettingsDraft, variables: Mapping[str, str], cwd: Path, *, skips_installation: bool = False
) -> None:
    """Apply the variables that name a setting. An empty variable counts as unset."""
    for name, value in sorted(variables.items()):
        if not value.strip() or name == CONFIG_VARIABLE or _SERVICE_LINK.fullmatch(name):
            continue
        path = _find_path(name)
        writer = DraftWriter(draft, f"{ENVIRONMENT} {name}", cwd, skips_installation)
        if path is None:
            if (hint := _explain_near_miss(name)) is not None:
                draft.warnings.append(f"the environment variable {name} is ignored: {hint}")
        elif path in BY_NAME:
            writer.set_topic_value(f"defaults.{path}", path, value, draft.environment_defaults)
        else:
            writer.set_daemon_value(path, value)


def list_setting_variables(variables: Mapping[str, str]) -> list[str]:
    """Return the names of the variables that `read_environment` would apply."""
    names = (name for name, value in variables.items() if value.strip() and not _SERVICE_LINK.fullmatch(name))
    return sorted(name for name in names if _find_path(name) is not None)


def _find_path(name: str) -> str | None:
    if name in _PATHS:
        return _PATHS[name]
    if removed := [path for path in REMOVED if name in _list_spellings(path)]:
        return removed[0]
    for table in CLIENT_TABLES:
        if (key := name.removeprefix(f"{variable_name(table)}_")) != name:
            return f"{table}." + "_".join(part.replace("_", ".") for part in key.lower().split("__"))
    if (rest := name.removeprefix(f"{PREFIX}LISTENERS_")) != name:
        for suffix in _LISTENER_SUFFIXES:
            if (listener := rest.removesuffix(_to_upper(suffix))) != rest and LISTENER_NAME.fullmatch(listener):
                return f"listeners.{listener}{suffix}"
    return None


def _explain_near_miss(name: str) -> str | None:
    """Return a hint if the variable was probably meant as a setting. It never contains the value."""
    upper = name.upper()
    if upper.startswith(f"{CONFIG_VARIABLE}_") or find_typing_error(upper, [CONFIG_VARIABLE]):
        return f"did you mean {CONFIG_VARIABLE}?" if upper.count("_") < 3 else None
    dotted = name[len(PREFIX) :].lower().replace("_", ".")
    if (path := find_intended(dotted)) is not None:
        unit = ' It takes a unit, such as "7d".' if path.endswith(".ms") and not upper.endswith("_MS") else ""
        return f"did you mean {variable_name(path)}?{unit}"
    if dotted.startswith("topics."):
        return "settings of single topics belong in tierd.toml, or use `tierd topics alter`"
    advice = find_kafka_advice(dotted)
    return None if advice is None else f"Kafka's setting of this kind {advice}"
