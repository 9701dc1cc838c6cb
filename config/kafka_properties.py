"""Reads the values of a broker's or a client's properties as Kafka's AbstractConfig does."""

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from tierd.base.bounded_input import describe_excess
from tierd.base.java_properties import parse_properties, trim
from tierd.base.text import printable
from tierd.config.input_files import MAX_PROPERTIES_BYTES, read_properties_text

_INTEGER = re.compile(r"[+-]?\d{1,100}")
_MAX_SHOWN_CHARS = 200


class KafkaProperties:
    """The entries of one file. A variable is resolved only when its property is read. Not thread-safe.

    The getters raise ValueError with a message that starts with the property's name. A property that is not set is
    the same as an empty one.
    """

    def __init__(self, entries: Mapping[str, str], *, is_broker_file: bool) -> None:
        self._entries = entries
        self._providers = ConfigProviders(entries, is_broker_file=is_broker_file)

    def get_string(self, name: str) -> str:
        try:
            return trim(self._providers.resolve(self._entries.get(name, "")))
        except UnresolvedVariable as error:
            raise UnresolvedVariable(f"{name}: {error}") from None

    def get_int(self, name: str) -> int | None:
        text = self.get_string(name)
        if text and not _INTEGER.fullmatch(text):
            raise self.explain_invalid(name, "a number")
        return int(text) if text else None

    def get_list(self, name: str) -> list[str]:
        """Return the distinct items that are not empty."""
        items = map(trim, self.get_string(name).split(","))
        return list(dict.fromkeys(filter(None, items)))

    def get_map(self, name: str) -> dict[str, str]:
        pairs = [item.rpartition(":") for item in self.get_list(name)]
        if not all(colon for _, colon, _ in pairs):
            raise self.explain_invalid(name, "a list of KEY:VALUE")
        return {trim(key): trim(value) for key, _, value in pairs}

    def explain_invalid(self, name: str, expected: str) -> ValueError:
        """Return the error for a property that is no secret. It shows the variables, because their values may be."""
        written = trim(self._entries.get(name, ""))
        shown = f"'{printable(written, _MAX_SHOWN_CHARS)}'"
        resolved = self.get_string(name)
        if not written:
            problem = f"it is not set, but must be {expected}"
        elif "${" in resolved:
            problem = f"{shown} has a variable, but {PROVIDERS} (a list without spaces) does not name its provider"
        elif resolved != written:
            problem = f"the value of {shown} is not {expected}"
        else:
            problem = f"{shown} is not {expected}"
        return ValueError(f"{name}: {problem}")


# --- Resolves variables such as `${file:PATH:KEY}`, like the three config providers that come with Kafka.
# Kafka keeps the text of a variable for which its provider has no value. Here that is an error, because the value may
# exist where Kafka runs. No message contains a provider's value.
PROVIDERS: Final = "config.providers"
MAX_VARIABLES: Final = 1000
_VARIABLE = re.compile(r"\$\{(?P<body>[^}]*+)(?P<end>\})?")
"""It also matches without the closing brace, so that no text is searched twice."""
_PACKAGE = "org.apache.kafka.common.config.provider."


class UnresolvedVariable(ValueError):
    """tierd cannot obtain the value of a variable. The message is the cause."""


class ConfigProviders:
    """The providers that one file declares. The limits apply to all calls together. Not thread-safe."""

    def __init__(self, entries: Mapping[str, str], *, is_broker_file: bool) -> None:
        """A broker's file must give the values that the broker has. A client's file is read only by tierd."""
        names = entries.get(PROVIDERS, "")
        # Kafka does not trim these names, so it ignores a provider after a comma and a space.
        self._names = set(names.split(",") if is_broker_file else names.replace(",", " ").split()) - {""}
        self._entries = entries
        self._is_broker_file = is_broker_file
        self._variable_count = 0
        self._read_chars = 0

    def resolve(self, text: str) -> str:
        """Replace the variables of declared providers. Raises UnresolvedVariable."""
        return _VARIABLE.sub(self._resolve_variable, text)

    def _resolve_variable(self, variable: re.Match[str]) -> str:
        provider, colon, reference = variable["body"].partition(":")
        if not (colon and variable["end"] and provider in self._names):
            return variable[0]
        self._variable_count += 1
        if self._variable_count > MAX_VARIABLES:
            raise UnresolvedVariable(f"the file has more than the limit of {MAX_VARIABLES} variables")
        path, key = reference.split(":", 1) if ":" in reference else ("", reference)
        return self._look_up(provider, path, key)

    def _look_up(self, provider: str, path: str, key: str) -> str:
        java_class = trim(self._entries.get(f"{PROVIDERS}.{provider}.class", ""))
        match java_class.removeprefix(_PACKAGE):
            case "EnvVarConfigProvider":
                return self._look_up_in_environment(provider, path, key)
            case "FileConfigProvider":
                return self._look_up_in_file(self._check_path(provider, path), key)
            case "DirectoryConfigProvider":
                return self._look_up_in_directory(self._check_path(provider, path), key)
        raise UnresolvedVariable(
            f"tierd cannot load the class of its config provider ({printable(java_class) or 'not set'}), only Kafka's "
            "FileConfigProvider, DirectoryConfigProvider and EnvVarConfigProvider"
        )

    def _look_up_in_environment(self, provider: str, path: str, name: str) -> str:
        if path:
            raise UnresolvedVariable("a variable of EnvVarConfigProvider takes neither a path nor a default value")
        if name not in os.environ:
            raise UnresolvedVariable(f"the variable {printable(name)} is not set in tierd's environment")
        pattern = self._entries.get(f"{PROVIDERS}.{provider}.param.allowlist.pattern", ".*")
        try:
            is_allowed = re.fullmatch(pattern, name)
        except re.error, OverflowError, RecursionError:
            raise UnresolvedVariable("tierd cannot read the allowlist.pattern of its config provider") from None
        if not is_allowed:
            raise UnresolvedVariable(
                f"it needs {printable(name)}, but the provider's allowlist.pattern does not allow it"
            )
        return self._count_chars(os.environ[name])

    def _look_up_in_file(self, file: Path, key: str) -> str:
        text = self._read_file(file)
        try:
            entries = parse_properties(text)
        except ValueError as error:
            raise UnresolvedVariable(f"{printable(str(file))}: {error}") from None
        if key not in entries:
            raise UnresolvedVariable(f"{printable(str(file))} has no property {printable(key)}")
        return entries[key]

    def _look_up_in_directory(self, directory: Path, name: str) -> str:
        if "/" in name:
            raise UnresolvedVariable("the key of a DirectoryConfigProvider must be a file name without a slash")
        return self._read_file(directory / name)

    def _check_path(self, provider: str, path: str) -> Path:
        if not path:
            raise UnresolvedVariable("its variable needs the form ${PROVIDER:PATH:KEY}")
        if self._is_broker_file and not os.path.isabs(path):
            raise UnresolvedVariable(f"the relative path {printable(path)} depends on the broker's working directory")
        roots = self._entries.get(f"{PROVIDERS}.{provider}.param.allowed.paths")
        if not roots:
            return Path(path)
        normalized = Path(os.path.normpath(path))
        if not any(normalized.is_relative_to(os.path.normpath(trim(root))) for root in roots.split(",")):
            raise UnresolvedVariable(f"it needs {printable(path)}, but the provider's allowed.paths does not allow it")
        return normalized

    def _read_file(self, file: Path) -> str:
        try:
            text = read_properties_text(file, "utf-8-sig")
        except (OSError, ValueError) as error:
            reason = error.strerror if isinstance(error, OSError) else "its name or encoding is invalid"
            raise UnresolvedVariable(f"cannot read {printable(str(file))}: {reason}") from None
        return self._count_chars(text)

    def _count_chars(self, text: str) -> str:
        self._read_chars += len(text)
        if self._read_chars > MAX_PROPERTIES_BYTES:
            raise UnresolvedVariable(f"what the config providers read is {describe_excess(MAX_PROPERTIES_BYTES)}")
        return text
