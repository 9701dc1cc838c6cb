"""Selects and normalizes the properties for connecting to a cluster, in librdkafka's names or those of Java's client.

No message contains a property's value, or a name that could be a misplaced secret.
"""

import logging
import re
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from tierd.base.errors import UsageError
from tierd.config.config_providers import PROVIDERS, UnresolvedVariable
from tierd.config.kafka_properties import KafkaProperties
from tierd.kafka_client.java_login import OAUTH, convert_login
from tierd.kafka_client.properties_file import describe_entries, read_client_file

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
        if value and _is_confidential(name):
            text = re.sub(rf"(?<!\w){re.escape(value)}(?!\w)", "(secret)", text)
    return text


def _is_confidential(name: str) -> bool:
    from tierd.config.watch import is_confidential  # loads pydantic, which the offset reader process does without

    return is_confidential(name)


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
