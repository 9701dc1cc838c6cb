"""Turns client properties into the settings of kafka-python's connections."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from kafka.errors import SaslAuthenticationFailedError, UnsupportedSaslMechanismError
from kafka.net.sasl.oauth import AbstractTokenProvider

from tierd.base.errors import UsageError
from tierd.kafka_client.client_properties import redact, to_librdkafka
from tierd.kafka_client.java_login import JAAS, require_client_credentials
from tierd.kafka_client.tls import create_context
from tierd.kafka_client.token_cache import TokenCache, TokenUnavailable
from tierd.kafka_client.token_login import create_token_cache, is_oidc_property
from tierd.remote.status.failures import printable

_PROTOCOLS = ("PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL")
_MECHANISMS = ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512", "OAUTHBEARER")
_SECURITY = re.compile(r"(security|ssl|sasl|https|enable\.ssl|plugin)\..*")
_HONORED = re.compile(
    r"security\.protocol|(ssl|https)\.ca\.(location|pem)|ssl\.(certificate|key)\.(location|pem)|ssl\.key\.password"
    r"|ssl\.keystore\.(location|password)|ssl\.(crl\.location|cipher\.suites|endpoint\.identification\.algorithm)"
    r"|enable\.ssl\.certificate\.verification|sasl\.(mechanism|username|password|jaas\.config)"
    r"|sasl\.kerberos\..*"  # without effect, because GSSAPI is refused
)


class UnsupportedProperty(UsageError):
    """Only librdkafka honors this value of the client property `name`."""

    def __init__(self, name: str, message: str) -> None:
        super().__init__(message)
        self.name = name


@dataclass(frozen=True, slots=True, repr=False)
class ConnectionSettings:
    options: Mapping[str, Any]
    """Keyword arguments of kafka-python."""
    rack: str
    _properties: Mapping[str, str]
    _tokens: TokenCache | None

    def prepare(self) -> None:
        """Block until the first OAUTHBEARER token has been obtained, if one is needed. Raises TokenUnavailable."""
        if self._tokens is not None:
            from tierd.kafka_client.oidc import TIMEOUT_S  # slow to import

            self._tokens.get(TIMEOUT_S + 1)

    def redact(self, text: str) -> str:
        return printable(redact(text, self._properties), 600)

    def explain(self, error: BaseException) -> str:
        """Return the cause of a failed connection and what to check, without secrets."""
        text = re.sub(r"^(\[Error \d+\] )?(\w+Error:? ?)+| \(_ssl\.c:\d+\)", "", str(error))
        text = self.redact(text).rstrip(".") or "the connection was closed"
        mechanism, protocol = self.options.get("sasl_mechanism"), self.options["security_protocol"]
        if isinstance(error, TokenUnavailable):
            return text
        if isinstance(error, UnsupportedSaslMechanismError):
            return f"the broker does not accept sasl.mechanism={mechanism}"
        if isinstance(error, SaslAuthenticationFailedError):
            return f"the broker refused the {'IAM' if JAAS in self._properties else mechanism} login: {text}"
        if "CERTIFICATE_VERIFY_FAILED" in text:
            remedy = "the broker's address" if "mismatch" in text else "ssl.ca.location or ssl.truststore.location"
            return f"cannot trust the broker's certificate: {text.partition('failed: ')[2]}; check {remedy}"
        if re.search("ALERT_.*(CERTIFICATE|UNKNOWN_CA)", text):
            return f"the broker requires a client certificate that it trusts: {text}"
        if re.search("SSL|closed|disconnected|reset", text):
            certificate = " and the client certificate" if protocol.endswith("SSL") else ""
            return f"{text}; if this persists, check security.protocol={protocol}{certificate}"
        return text


class _TokenProvider(AbstractTokenProvider):  # type: ignore[misc]
    """Never blocks, because kafka-python calls it on the event loop."""

    def __init__(self, tokens: TokenCache) -> None:
        self._tokens = tokens

    def token(self) -> str:
        return self._tokens.get().value

    def extensions(self) -> Mapping[str, str]:
        return self._tokens.extensions


def connection_settings(given: Mapping[str, str]) -> ConnectionSettings:
    """Reads the certificates, and connects nowhere. Raises UsageError, also for a security property that kafka-python
    would not honor."""
    properties, tokens = to_librdkafka(given), None
    for name, value in properties.items():
        if value and _SECURITY.fullmatch(name) and not _HONORED.fullmatch(name) and not is_oidc_property(name, value):
            raise UnsupportedProperty(
                name, f"the client property {name} is not supported in mirror mode; see docs/setup/kafka-connections.md"
            )
    if "security.protocol" not in properties and any(map(_SECURITY.fullmatch, properties)):
        raise UsageError(
            "the client property security.protocol is missing, so the TLS and SASL properties have no effect"
        )
    protocol = properties.get("security.protocol", "PLAINTEXT").upper()
    if protocol not in _PROTOCOLS:
        raise UsageError(f"the client property security.protocol must be one of {', '.join(_PROTOCOLS)}")
    options: dict[str, Any] = {
        "client_id": properties.get("client.id", "tierd"),
        "security_protocol": protocol,
    }
    if protocol.endswith("SSL"):
        options["ssl_context"] = create_context(properties, given.get("ssl.enabled.protocols"))
    if protocol.startswith("SASL"):
        mechanism = options["sasl_mechanism"] = properties.get("sasl.mechanism", "GSSAPI")
        if mechanism not in _MECHANISMS:
            raise UnsupportedProperty(
                "sasl.mechanism",
                f"mirror mode requires sasl.mechanism={', '.join(_MECHANISMS)} or AWS_MSK_IAM; it does not support "
                "GSSAPI (Kerberos), which is the default",
            )
        if (tokens := create_token_cache(properties)) is not None:
            options["sasl_oauth_token_provider"] = _TokenProvider(tokens)
        elif mechanism == "OAUTHBEARER":
            require_client_credentials(properties)
        else:
            options |= _password_options(properties, mechanism)
    return ConnectionSettings(options, properties.get("client.rack", ""), properties, tokens)


def find_librdkafka_property(properties: Mapping[str, str]) -> str | None:
    """Return the name of a property that only librdkafka's producer honors. librdkafka must have accepted them all.

    Properties that only tune a client, such as `linger.ms`, do not count.
    """
    try:
        connection_settings(properties)
    except UsageError as error:
        return error.name if isinstance(error, UnsupportedProperty) else "security.protocol"
    return next((name for name in ("compression.type", "compression.codec") if name in properties), None)


def _password_options(properties: Mapping[str, str], mechanism: str) -> dict[str, str]:
    user, password = properties.get("sasl.username"), properties.get("sasl.password")
    if not user or not password:
        raise UsageError(f"sasl.mechanism={mechanism} requires sasl.username and sasl.password, or {JAAS}")
    if mechanism != "PLAIN":  # kafka-python omits the escaping of RFC 5802
        user = user.replace("=", "=3D").replace(",", "=2C")
    return {"sasl_plain_username": user, "sasl_plain_password": password}
