"""Reads settings from TIERD_* environment variables: `num.partitions` is TIERD_NUM_PARTITIONS.

Other variables with that prefix are never an error, because orchestrators and scripts define their own.
"""

import re
from collections.abc import Mapping
from pathlib import Path

from tierd.config.assignments import DraftWriter
from tierd.config.kafka_names import find_kafka_advice
from tierd.config.problems import ENVIRONMENT, SettingsDraft
from tierd.config.removed_settings import REMOVED
from tierd.config.setting_names import CLIENT_TABLES, FIELDS, LISTENER_FIELDS, LISTENER_NAME
from tierd.config.topic_definitions import BY_NAME
from tierd.config.unknown_names import find_intended, find_typing_error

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
