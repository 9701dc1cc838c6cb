"""Looks up the definition of a daemon setting by its dotted path."""

import re
from collections.abc import Mapping

from tierd.config.listeners import Endpoint
from tierd.config.location_types import Secret
from tierd.config.model import SettingField, daemon_settings
from tierd.config.watch import Properties, is_secret

LISTENER_NAME = re.compile("[A-Z][A-Z0-9_-]*")
DATA_DIRS = "data.dirs"
"""The name under which `config show --json` prints `data` as an array. Like every name there, it can be set."""
FIELDS: Mapping[str, SettingField] = {field.setting.path: field for field in daemon_settings()}
CLIENT_TABLES = tuple(path for path, field in FIELDS.items() if isinstance(field.setting.kind, Properties))
FILE_TABLES = ("watch", "watch.client", "mirror", "listener", "http", "remote", "remote.s3", "remote.azure", "defaults")
"""The tables for which the sample file and `tierd init` write a header, in that order."""
_ENDPOINT = {field.setting for field in daemon_settings(Endpoint)}
LISTENER_FIELDS: Mapping[str, SettingField] = {
    path: field for path, field in FIELDS.items() if field.setting in _ENDPOINT
}
"""The settings of `[listener]` that each named listener also has."""


def find_field(path: str) -> SettingField | None:
    """Return the field for *path*. `listeners.NAME.x` has the same definition as `listener.x`."""
    for table in CLIENT_TABLES:
        if path.startswith(f"{table}."):
            return FIELDS.get(path, FIELDS[table])
    section, _, rest = path.partition(".")
    name, _, setting = rest.partition(".")
    if section == "listeners" and LISTENER_NAME.fullmatch(name):
        return LISTENER_FIELDS.get(f"listener.{setting}")
    return FIELDS.get(path)


def holds_secret(field: SettingField, path: str) -> bool:
    kind = field.setting.kind
    return isinstance(kind, Secret) or (isinstance(kind, Properties) and is_secret(path))


def describes_installation(path: str) -> bool:
    """Whether the setting is a directory, an address or the identity of one daemon."""
    tables = {"data", "state", "mode", "node", "watch", "mirror", "listener", "listeners", "http"}
    return path.partition(".")[0] in tables


def find_table(path: str) -> str:
    """Return the table under which the sample file and `tierd init` write a setting, or "" for the top of the file."""
    return max((table for table in FILE_TABLES if path.startswith(f"{table}.")), key=len, default="")
