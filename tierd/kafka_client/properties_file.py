"""Reads a file of client properties, and the files that it names. All functions raise UsageError.

No message contains a property's value, other than a path, or a name that could be a misplaced secret.
"""

import logging
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import Final

from tierd.base.errors import UsageError
from tierd.base.java_properties import parse_properties, trim
from tierd.base.text import printable
from tierd.config.input_files import MAX_PROPERTIES_BYTES, read_input_file, read_properties_text
from tierd.kafka_client.jaas import JAAS, is_complete_jaas

log = logging.getLogger(__name__)

CLIENT_NAME: Final = re.compile(r"[a-z][a-z0-9_]*(?>\.[a-z0-9_]+)++|acks|retries|debug|log_level|partitioner")
"""The form of the names of Kafka's clients."""
_APPLICATION_NAME = re.compile(r"[a-z][a-z0-9_-]*(?>\.[A-Za-z0-9_-]+)++")
_SECURITY_NAME = re.compile(r"\W*(security|ssl|sasl)\..*", re.IGNORECASE)
_PROTOCOL_NAME = re.compile(r"security[._-]?protocol", re.IGNORECASE)
_LOGIN_NAME = re.compile(r"(sasl|ssl)\.([a-z.]+\.)?(username|password|secret|jaas\.config)")


def read_client_file(file: Path) -> dict[str, str]:
    """Return all entries, including those of an application. Refuse those that would lose a security setting."""
    properties = _read_entries(file)
    shown = printable(str(file))
    for number, (previous, name) in enumerate(pairwise(["", *properties]), 1):
        if CLIENT_NAME.fullmatch(name):
            continue
        if _is_unfinished(previous, properties.get(previous, ""), properties[name]):
            raise UsageError(
                f"{shown}: entry {number} is not a client property; a value that continues on the next line needs a "
                "backslash at the end of the line"
            )
        replaces_protocol = _PROTOCOL_NAME.search(name) and "security.protocol" not in properties
        if _SECURITY_NAME.fullmatch(name) or replaces_protocol:
            raise UsageError(
                f"{shown}: entry {number} is a misspelled security property; names have only lowercase words and "
                "dots, as in security.protocol=SSL"
            )
    if properties and not any(CLIENT_NAME.fullmatch(name) or _APPLICATION_NAME.fullmatch(name) for name in properties):
        raise UsageError(f"{shown} has no client property; it should have lines such as security.protocol=SSL")
    if "security.protocol" not in properties and (prefixed := next(filter(_PROTOCOL_NAME.search, properties), None)):
        _warn_of_prefix_once(shown, prefixed)
    return properties


def _read_entries(file: Path) -> dict[str, str]:
    """Unlike Java, read UTF-8 instead of Latin-1, because the file may be that of a librdkafka client."""
    with _explain_unreadable(file, "--client-config"), explain_invalid("--client-config", str(file)):
        try:
            text = read_properties_text(file, "utf-8-sig")
        except UnicodeDecodeError as error:  # its message quotes a byte, which may be part of a password
            raise ValueError(f"byte {error.start} is not UTF-8; save the file as UTF-8") from None
        entries = {name: trim(value) for name, value in parse_properties(text).items()}
    unescaped = {char for char in text if not char.isascii()}
    for name, value in entries.items():
        if _LOGIN_NAME.fullmatch(name) and not unescaped.isdisjoint(value):
            _warn_of_encoding_once(printable(str(file)), name)
    return entries


@cache
def _warn_of_encoding_once(file: str, name: str) -> None:
    log.warning(
        r"%s: %s is not ASCII; tierd prefers UTF-8, but Java reads Latin-1. Escapes such as \u00e4 work in both",
        file,
        name,
    )


@cache
def _warn_of_prefix_once(file: str, name: str) -> None:
    log.warning("%s: %s has no effect; remove the prefix from the TLS and SASL properties", file, name)


def _is_unfinished(name: str, value: str, next_value: str) -> bool:
    """Return whether the next entry is probably the rest of this one."""
    if name == JAAS:
        may_end_in_variable = "${" in value and value.endswith("}")
        return not (value.endswith(";") or may_end_in_variable or is_complete_jaas(value))
    is_on_next_line = not value and not next_value.strip("=")
    is_partial_pem = value.count("-----BEGIN") > value.count("-----END")
    return bool(_SECURITY_NAME.fullmatch(name)) and (is_on_next_line or is_partial_pem)


def describe_entries(properties: Mapping[str, str], names: Collection[str]) -> str:
    """List *names*. One that could be a stray secret is replaced by its position in *properties*."""
    described = []
    for number, (name, value) in enumerate(properties.items(), 1):
        if name in names:
            is_name = value and (CLIENT_NAME.fullmatch(name) or _APPLICATION_NAME.fullmatch(name))
            described.append(name if is_name else f"entry {number}")
    return ", ".join(sorted(described))


def read_named_file(file: Path, source: str) -> bytes:
    """Read the file that the option or property *source* names."""
    with _explain_unreadable(file, source):
        return read_input_file(file, MAX_PROPERTIES_BYTES)


@contextmanager
def _explain_unreadable(file: Path, source: str) -> Iterator[None]:
    if "-----BEGIN" in str(file) or "\0" in str(file):
        raise UsageError(f"{source} takes the path of a file, not its content")
    try:
        yield
    except OSError as error:
        raise UsageError(f"{source}: cannot read {printable(str(file))}: {error.strerror}") from None


@contextmanager
def explain_invalid(source: str, location: str | None = None) -> Iterator[None]:
    """Report a decoder's ValueError as a fault of the property *source*, or of the file that it names."""
    try:
        yield
    except ValueError as error:
        where = source if location is None else f"{source}: cannot use {printable(location)}"
        raise UsageError(f"{where}: {error}") from None
