"""Selects and normalizes the properties for connecting to a cluster, in librdkafka's names or those of Java's client.

No message contains a property's value, or a name that could be a misplaced secret.
"""

import logging
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Final

from tierd.base.errors import UsageError
from tierd.base.java_properties import parse_properties, trim
from tierd.base.text import printable
from tierd.config.input_files import MAX_PROPERTIES_BYTES, read_input_file, read_properties_text
from tierd.config.kafka_properties import PROVIDERS, KafkaProperties, UnresolvedVariable
from tierd.config.source_cluster import is_confidential
from tierd.kafka_client.java_login import JAAS, OAUTH, convert_login, is_complete_jaas

if TYPE_CHECKING:
    from tierd.config.modes import KafkaSource

log = logging.getLogger(__name__)

_RENAMED = {
    "ssl.truststore.certificates": "ssl.ca.pem",
    "ssl.keystore.certificate.chain": "ssl.certificate.pem",
    "ssl.keystore.key": "ssl.key.pem",
    "sasl.mechanisms": "sasl.mechanism",
    "sasl.oauthbearer.client.credentials.client.id": "sasl.oauthbearer.client.id",
    "sasl.oauthbearer.client.credentials.client.secret": "sasl.oauthbearer.client.secret",
}
_SECURITY = re.compile(r"(security|ssl|sasl|enable\.(ssl|sasl))\.[a-z0-9_.]+|https\.ca\.\w+|plugin\.library\.paths")
_WITHOUT_EFFECT = re.compile(
    # Choices among Java's implementations, and its tuning.
    r"ssl\.(protocol|provider|(key|trust)(manager\.algorithm|store\.type)|secure\.random\.implementation)"
    r"|sasl\.login\.(refresh|retry|connect|read)\..*|sasl\.kerberos\.ticket\..*|sasl\.oauthbearer\.scope\.claim\.name"
    # Settings of brokers, which are often copied into the files of clients.
    r"|ssl\.(client\.auth|principal\.mapping\.rules|allow\.(dn|san)\.changes)|security\.inter\.broker\.protocol"
    r"|sasl\.(enabled\.mechanisms|mechanism\.(inter\.broker|controller)\.protocol|server\..*)"
    r"|sasl\.oauthbearer\.(expected|jwks|clock)\..*|sasl\.kerberos\.principal\.to\.local\.rules"
)
_HOST_CHECK = "ssl.endpoint.identification.algorithm"
_PEM_BOUNDARY = re.compile(r"(-----[A-Z0-9 ]++-----)")


def is_connection_property(name: str) -> bool:
    return bool(_SECURITY.fullmatch(name)) or name in ("client.id", "client.rack") or name.startswith(PROVIDERS)


def load_source_properties(source: KafkaSource) -> dict[str, str]:
    """Return the properties for connecting to the archived cluster. Raises UsageError."""
    return load_connection_properties(source.client_config, source.client_properties())


def has_login(properties: Mapping[str, str]) -> bool:
    """Whether a client with these normalized properties authenticates, with SASL or a certificate."""
    protocol = properties.get("security.protocol", "").upper()
    certificates = ("ssl.certificate.location", "ssl.certificate.pem", "ssl.keystore.location")
    return protocol.startswith("SASL_") or (protocol == "SSL" and any(map(properties.get, certificates)))


def load_connection_properties(file: Path | None, settings: Mapping[str, str]) -> dict[str, str]:
    """Return a daemon's properties from *file* and its *settings*, which win. Raises UsageError."""
    entries = {} if file is None else read_client_file(file)
    if ignored := {name for name in entries if not is_connection_property(name)}:
        _log_ignored_once(describe_entries(entries, ignored))
    properties = merge_properties(entries, settings)
    needs_login = properties.get("security.protocol", "").upper().startswith("SASL_")
    if needs_login and not any(name.startswith("sasl.") for name in properties):
        raise UsageError(
            "the cluster's listener needs a SASL login: pass --client-config FILE, with sasl.mechanism and the "
            "credentials as for Kafka's own tools"
        )
    return properties


@cache
def _log_ignored_once(names: str) -> None:
    log.info("ignoring client properties that do not concern the connection: %s", names)


def merge_properties(entries: Mapping[str, str], overrides: Mapping[str, str]) -> dict[str, str]:
    """Return the connection's properties among a file's *entries*, and all *overrides*. Raises UsageError."""
    merged = {name: value for name, value in entries.items() if is_connection_property(name) and name not in overrides}
    merged |= overrides  # last, so that they also win over a synonym
    return _resolve_variables(merged)


def _resolve_variables(given: Mapping[str, str]) -> dict[str, str]:
    """Leave out the providers, and the unused properties whose variables cannot be resolved."""
    reader = KafkaProperties(given, is_broker_file=False)
    resolved, failures = {}, {}
    for name, value in given.items():
        if name.startswith(PROVIDERS):
            continue
        try:
            resolved[name] = reader.get_string(name) if "${" in value else value  # settings are not trimmed
        except UnresolvedVariable as error:
            failures[name] = error
    known = _normalize_names(resolved)
    unused = _list_unused_by_protocol(known) + _list_unused_by_mechanism(known)
    for name, failure in failures.items():
        if not name.startswith(unused) and not _WITHOUT_EFFECT.fullmatch(name):
            raise UsageError(f"{failure}; correct that, or replace the variable with its value")
    return resolved


def redact(text: str, properties: Mapping[str, str]) -> str:
    """Remove the secrets of *properties* from a message of a client library."""
    for name, value in properties.items():
        if value and is_confidential(name):
            text = re.sub(rf"(?<!\w){re.escape(value)}(?!\w)", "(secret)", text)
    return text


def normalize_properties(given: Mapping[str, str]) -> dict[str, str]:
    """Return the form that every client is built from. This is idempotent, and reads no file. Raises UsageError.

    The names are librdkafka's where it has one. Otherwise they are Java's, as for truststores and MSK's IAM login.
    Security properties that Java would not use with this protocol and mechanism are removed.
    """
    properties = _normalize_names(given)
    properties = _omit(properties, _list_unused_by_protocol(properties))
    endpoint_tls = _normalize_names(convert_login(properties))
    properties |= {name.replace("ssl", "https", 1): value for name, value in endpoint_tls.items()}
    properties = {name: value for name, value in properties.items() if _has_effect(name, value)}
    return _omit(properties, _list_unused_by_mechanism(properties))


def _list_unused_by_protocol(properties: Mapping[str, str]) -> tuple[str, ...]:
    """Return the prefixes of the properties that `security.protocol` does not use."""
    protocol = properties.get("security.protocol", "").upper()
    tls = ("ssl.", "enable.ssl.") if protocol in ("PLAINTEXT", "SASL_PLAINTEXT") else ()
    sasl = ("sasl.", "enable.sasl.") if protocol in ("PLAINTEXT", "SSL") else ()
    return tls + sasl


def _list_unused_by_mechanism(properties: Mapping[str, str]) -> tuple[str, ...]:
    """Return the prefixes of the properties that the SASL mechanism does not use."""
    mechanism = properties.get("sasl.mechanism", "GSSAPI")
    kerberos = ("sasl.kerberos.",) if mechanism != "GSSAPI" else ()
    oauth = (OAUTH, "https.") if mechanism != "OAUTHBEARER" else ()
    return kerberos + oauth


def _normalize_names(given: Mapping[str, str]) -> dict[str, str]:
    properties = {_RENAMED.get(name, name): value for name, value in given.items()}
    for name, value in properties.items():
        if name.endswith(".pem"):  # continuation lines have joined the lines of the PEM text
            properties[name] = "\n".join(part.strip() for part in _PEM_BOUNDARY.split(value)).lstrip()
    if properties.get(_HOST_CHECK) == "":
        properties[_HOST_CHECK] = "none"
    return {name: value for name, value in properties.items() if _has_effect(name, value)}


def _has_effect(name: str, value: str) -> bool:
    # An empty protocol remains, to be refused. Its default would turn TLS off.
    is_unset = not value and name != "security.protocol" and _SECURITY.fullmatch(name)
    is_system_ca = name.endswith(".ca.location") and value == "probe"
    return not (is_unset or is_system_ca or _WITHOUT_EFFECT.fullmatch(name))


def _omit(properties: Mapping[str, str], prefixes: tuple[str, ...]) -> dict[str, str]:
    return {name: value for name, value in properties.items() if not name.startswith(prefixes)}


# --- Selects the client properties of a replay: those of the connection, and the tuning that is safe for it.
_NUMBERS = ("batch.size", "transaction.timeout.ms")
"""The replay reads these too. librdkafka would ignore text after the digits."""
_IGNORED = re.compile(
    # What exactly-once delivery depends on, or a command line option sets.
    r"bootstrap\.servers|metadata\.broker\.list|transactional\.id|enable\.idempotence|(request\.required\.)?acks"
    r"|retries|message\.send\.max\.retries|max\.in\.flight.*|(delivery|message)\.timeout\.ms|delivery\.report\..*"
    r"|isolation\.level|group\..*|enable\.auto\..*|auto\.(offset|commit)\..*|enable\.partition\.eof"
    r"|allow\.auto\.create\.topics|message\.max\.bytes|queue\.buffering\.max\.(messages|kbytes)"
    r"|queuing\.strategy|topic\.blacklist"
    # Tuning of the Java client.
    r"|(key|value)\.(de)?serializer|buffer\.memory|max\.(block\.ms|request\.size|poll\.records)|partitioner\..*"
    r"|default\.api\.timeout\.ms|client\.dns\.lookup|(send|receive)\.buffer\.bytes|fetch\.max\.wait\.ms|metrics?\..*"
    r"|interceptor\.classes|partition\.assignment\.strategy|schema\.registry\..*"
    r"|(basic|bearer)\.auth\..*|exclude\.internal\.topics|socket\.connection\.setup\.timeout\.max\.ms"
    r"|metadata\.max\.idle\.ms|specific\.(avro|protobuf)\..*|spring\..*"
)
_SILENT = {"log_level": "0", "log.queue": "true"}
_TRIAL_PRODUCER = _SILENT | {"message.timeout.ms": "5000"}
_TRIAL_CONSUMER = _SILENT | {"group.id": "tierd", "fetch.max.bytes": "8388608", "fetch.wait.max.ms": "10"}
"""Like a replay's own clients, with whose settings a value such as a long `linger.ms` can conflict."""


def load_properties(file: Path | None, options: Iterable[str], warn: Callable[[str], None]) -> dict[str, str]:
    """Return the normalized properties from *file* and the NAME=VALUE *options*, which win. Raises UsageError.

    The file may be that of any application, so its unusable tuning is ignored. An unusable option is an error.
    """
    entries = {} if file is None else read_client_file(file)
    explicit = dict(map(_parse_option, options))
    overrides = {name: value for name, value in explicit.items() if not _IGNORED.fullmatch(name)}
    tuning = {name: value for name, value in entries.items() if name not in explicit and _is_tuning(name, value)}
    properties = _select_accepted(tuning) | merge_properties(entries, overrides)
    given = entries | explicit
    if ignored := {name for name in given if name not in properties and not is_connection_property(name)}:
        warn(f"ignoring client properties that do not apply to a replay: {describe_entries(given, ignored)}")
    return normalize_properties(properties)


def _parse_option(option: str) -> tuple[str, str]:
    name, equals, value = option.partition("=")
    if not equals or not CLIENT_NAME.fullmatch(name):
        raise UsageError("-X takes NAME=VALUE, such as -X security.protocol=SSL")
    if is_confidential(name):
        raise UsageError(f"-X {name}: other users can see a command line; put it in a --client-config file")
    if _is_invalid_number(name, value):
        raise UsageError(f"the client property {name} must be a number without a unit, and above 0")
    return name, value


def _is_invalid_number(name: str, value: str) -> bool:
    return name in _NUMBERS and not re.fullmatch("[1-9][0-9]{0,9}", value)


def _is_tuning(name: str, value: str) -> bool:
    is_excluded = is_connection_property(name) or _IGNORED.fullmatch(name) or _is_invalid_number(name, value)
    return bool(CLIENT_NAME.fullmatch(name)) and not is_excluded


def _select_accepted(tuning: dict[str, str]) -> dict[str, str]:
    if not tuning or _is_accepted(tuning):
        return tuning
    accepted: dict[str, str] = {}
    for name, value in tuning.items():
        if _is_accepted(accepted | {name: value}):
            accepted[name] = value
    return accepted


def _is_accepted(tuning: Mapping[str, str]) -> bool:
    """Try *tuning* on clients without brokers, because the names and ranges depend on librdkafka's version."""
    from confluent_kafka import Consumer, KafkaException, Producer

    try:
        Producer({**tuning, **_TRIAL_PRODUCER})
        Consumer({**tuning, **_TRIAL_CONSUMER}).close()
    except KafkaException, TypeError, ValueError, AttributeError:
        return False
    return True


# --- Reads a file of client properties, and the files that it names. All functions raise UsageError.
# No message contains a property's value, other than a path, or a name that could be a misplaced secret.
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
