"""Resolves variables such as `${file:PATH:KEY}`, like the three config providers that come with Kafka."""

import os
import re
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Final

from tierd.base.errors import UsageError
from tierd.kafka_client.properties_file import read_named_text, read_properties

PROVIDERS: Final = "config.providers"
_VARIABLE = re.compile(r"\$\{(?P<provider>[^}:]*):(?:(?P<path>[^}:]*):)?(?P<key>[^}]*)\}")
_PACKAGE = "org.apache.kafka.common.config.provider."


def resolve_variables(properties: Mapping[str, str], declarations: Mapping[str, str]) -> dict[str, str]:
    """Return *properties* with the values of the providers in *declarations*. Raises UsageError."""
    providers = re.findall(r"[^\s,]+", declarations.get(PROVIDERS, ""))

    def resolve(name: str, variable: re.Match[str]) -> str:
        if variable["provider"] not in providers:
            return variable[0]
        value = _look_up(name, variable, declarations)
        if value is None:
            raise UsageError(f"{name}: its config provider has no value for the variable, or does not allow it")
        return value

    resolved = {name: _VARIABLE.sub(partial(resolve, name), value) for name, value in properties.items()}
    return {name: value if value == properties[name] else value.strip() for name, value in resolved.items()}


def _look_up(name: str, variable: re.Match[str], declarations: Mapping[str, str]) -> str | None:
    prefix, path, key = f"{PROVIDERS}.{variable['provider']}", Path(variable["path"] or ""), variable["key"]
    allowed_paths = declarations.get(f"{prefix}.param.allowed.paths")
    match declarations.get(f"{prefix}.class", "").removeprefix(_PACKAGE):
        case "FileConfigProvider":
            return read_properties(path, name).get(key) if _is_allowed(path, allowed_paths) else None
        case "DirectoryConfigProvider":
            return read_named_text(path / key, name) if _is_allowed(path / key, allowed_paths) else None
        case "EnvVarConfigProvider":
            try:
                is_allowed = re.fullmatch(declarations.get(f"{prefix}.param.allowlist.pattern", ".*"), key)
            except re.error:
                raise UsageError(f"{name}: the allowlist.pattern of its config provider is invalid") from None
            return os.environ.get(key) if is_allowed else None
    raise UsageError(
        f"{name}: tierd cannot load the class of its config provider; use Kafka's FileConfigProvider, "
        "DirectoryConfigProvider or EnvVarConfigProvider, or the value itself"
    )


def _is_allowed(path: Path, allowed_paths: str | None) -> bool:
    normalized = Path(os.path.normpath(path))
    return not allowed_paths or any(normalized.is_relative_to(root.strip()) for root in allowed_paths.split(","))
