"""Turns client properties into the settings of a `BrokerConnection`."""

import asyncio
import hashlib
import hmac
import re
import secrets
from base64 import b64decode, b64encode
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import ClassVar, Final

from tierd.base.errors import UsageError
from tierd.base.text import printable
from tierd.kafka_client.client_properties import normalize_properties, redact
from tierd.kafka_client.java_login import JAAS, require_client_credentials
from tierd.kafka_client.source_cluster import AuthenticationFailed
from tierd.kafka_client.tls import TlsReloader, is_tls_property, load_broker_tls
from tierd.kafka_client.tokens import TokenCache, create_token_cache, is_oidc_property
from tierd.protocol.codes import BadFrame

# --- The client's side of PLAIN (RFC 4616), SCRAM (RFC 5802) and OAUTHBEARER (RFC 7628).
_HASHES: Final = {"SCRAM-SHA-256": "sha256", "SCRAM-SHA-512": "sha512"}
_CHALLENGE: Final = re.compile(rb"r=(?P<nonce>[^,]+),s=(?P<salt>[^,]+),i=(?P<iterations>\d{1,9})(,.*)?")
_MAX_ITERATIONS: Final = 1_000_000

Exchange = Callable[[bytes], Awaitable[bytes]]
"""Sends a message, and returns the broker's. It raises LoginRefused."""


class LoginRefused(AuthenticationFailed):
    """The broker has responded to the credentials with an error."""


@dataclass(frozen=True, slots=True)
class PasswordLogin:
    mechanism: str
    user: str
    password: str = field(repr=False)
    is_iam: ClassVar[bool] = False

    async def authenticate(self, exchange: Exchange) -> None:
        """Raises AuthenticationFailed, and BadFrame or ValueError for a malformed challenge."""
        if self.mechanism == "PLAIN":
            await exchange(f"\0{self.user}\0{self.password}".encode())
        else:
            await self._run_scram(exchange, _HASHES[self.mechanism])

    async def _run_scram(self, exchange: Exchange, hash_name: str) -> None:
        """Like Kafka, it does not normalize the password."""
        nonce = secrets.token_hex(16).encode()
        user = self.user.replace("=", "=3D").replace(",", "=2C").encode()
        first = b"n=%b,r=%b" % (user, nonce)
        challenge = _CHALLENGE.fullmatch(await exchange(b"n,," + first))
        if challenge is None or not challenge["nonce"].startswith(nonce):
            raise BadFrame("the SCRAM challenge is malformed, or lacks the client's nonce")
        iterations = int(challenge["iterations"])
        if not 0 < iterations <= _MAX_ITERATIONS:
            raise BadFrame(f"the SCRAM challenge has {iterations} iterations, limit {_MAX_ITERATIONS}")

        salt = b64decode(challenge["salt"])
        salted = await asyncio.to_thread(hashlib.pbkdf2_hmac, hash_name, self.password.encode(), salt, iterations)
        final = b"c=biws,r=" + challenge["nonce"]  # "biws" is "n,," in base64
        transcript = b",".join([first, challenge[0], final])
        client_key = hmac.digest(salted, b"Client Key", hash_name)
        signature = hmac.digest(hashlib.new(hash_name, client_key).digest(), transcript, hash_name)
        proof = bytes(left ^ right for left, right in zip(client_key, signature, strict=True))
        verifier = await exchange(final + b",p=" + b64encode(proof))

        server_key = hmac.digest(salted, b"Server Key", hash_name)
        expected = b"v=" + b64encode(hmac.digest(server_key, transcript, hash_name))
        if not hmac.compare_digest(verifier.partition(b",")[0], expected):
            raise AuthenticationFailed(
                f"the broker's {self.mechanism} signature does not match the password; check the broker's address"
            )


@dataclass(frozen=True, slots=True)
class TokenLogin:
    tokens: TokenCache
    is_iam: bool
    """Whether the tokens are those of MSK's IAM access control."""
    mechanism: ClassVar[str] = "OAUTHBEARER"

    async def authenticate(self, exchange: Exchange) -> None:
        """Raises LoginRefused or TokenUnavailable. It never waits for the token service."""
        token = self.tokens.get().value
        pairs = [("auth", f"Bearer {token}"), *self.tokens.extensions.items()]
        message = "n,,\x01" + "".join(f"{key}={value}\x01" for key, value in pairs) + "\x01"
        try:
            if rejection := await exchange(message.encode()):
                await exchange(b"\x01")  # Kafka sends its error code after this acknowledgement.
                raise LoginRefused(rejection.decode(errors="replace"))
        except LoginRefused as refusal:
            raise LoginRefused(str(refusal).replace(token, "(token)")) from None


Login = PasswordLogin | TokenLogin


# --- The settings, and the properties from which they come.
_PROTOCOLS = ("PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL")
_MECHANISMS = ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512", "OAUTHBEARER")
_SECURITY = re.compile(r"(security|ssl|sasl|https|enable\.(ssl|sasl)|plugin)\..*")
_HONORED = re.compile(
    r"security\.protocol|sasl\.(mechanism|username|password|jaas\.config)"
    r"|sasl\.kerberos\..*|enable\.sasl\.oauthbearer\.unsecure\.jwt"  # without effect, because their logins are refused
)
_NEEDS_PROTOCOL = re.compile(r"ssl\..*\.(location|pem)|sasl\.(username|password|oauthbearer\..*)")


class UnsupportedProperty(UsageError):
    """Only librdkafka honors this value of the client property `name`."""

    def __init__(self, name: str, message: str) -> None:
        super().__init__(message)
        self.name = name


@dataclass(slots=True, repr=False)
class ConnectionSettings:
    client_id: str
    rack: str
    protocol: str
    tls: TlsReloader | None
    login: Login | None
    _properties: Mapping[str, str]
    has_worked: bool = False
    """Whether a broker has answered a request. A closed connection then says nothing about these settings."""

    def prepare(self) -> None:
        """Block until the first OAUTHBEARER token has been obtained, if one is needed. Raises TokenUnavailable."""
        if isinstance(self.login, TokenLogin):
            from tierd.kafka_client.tokens import TIMEOUT_S

            self.login.tokens.get(TIMEOUT_S + 1)

    def redact(self, text: str) -> str:
        return printable(redact(text, self._properties), 600)

    def explain(self, error: BaseException) -> str:
        """Return the cause of a failed connection and what to check, without secrets."""
        text = re.sub(r" \(_ssl\.c:\d+\)", "", str(error))
        text = self.redact(text).rstrip(".") or "the connection was closed"
        if not isinstance(error, OSError):
            return text
        if "CERTIFICATE_VERIFY_FAILED" in text:
            truststore = "ssl.ca.location or ssl.truststore.location, which needs the CA that issued it"
            remedy = "the broker's address" if "mismatch" in text else truststore
            return f"cannot trust the broker's certificate: {text.partition('failed: ')[2]}; check {remedy}"
        if re.search("ALERT_.*(CERTIFICATE|UNKNOWN_CA)", text):
            return f"the broker requires a client certificate that it trusts and that has not expired: {text}"
        if re.search("SSL|closed|disconnected|reset", text) and not self.has_worked:
            certificate = " and the client certificate" if self.tls else ""
            return f"{text}; if this persists, check security.protocol={self.protocol}{certificate}"
        return text


def connection_settings(given: Mapping[str, str]) -> ConnectionSettings:
    """Reads the certificates, and connects nowhere. Raises UsageError, also for a security property that only
    librdkafka honors."""
    properties = normalize_properties(given)
    for name, value in properties.items():
        is_honored = _HONORED.fullmatch(name) or is_tls_property(name) or is_oidc_property(name, value)
        if value and _SECURITY.fullmatch(name) and not is_honored:
            raise UnsupportedProperty(
                name, f"the client property {name} is not supported in mirror mode; see docs/setup/kafka-connections.md"
            )
    if "security.protocol" not in properties and any(map(_NEEDS_PROTOCOL.fullmatch, properties)):
        raise UsageError(
            "the client property security.protocol is missing, so the TLS and SASL properties have no effect"
        )
    protocol = properties.get("security.protocol", "PLAINTEXT").upper()
    if protocol not in _PROTOCOLS:
        raise UsageError(f"the client property security.protocol must be one of {', '.join(_PROTOCOLS)}")
    return ConnectionSettings(
        client_id=properties.get("client.id", "tierd"),
        rack=properties.get("client.rack", ""),
        protocol=protocol,
        tls=load_broker_tls(properties),
        login=_create_login(properties) if protocol.startswith("SASL") else None,
        _properties=properties,
    )


def find_librdkafka_property(properties: Mapping[str, str]) -> str | None:
    """Return the name of a property that only librdkafka's producer honors. librdkafka must have accepted them all.

    Properties that only tune a client, such as `linger.ms`, do not count.
    """
    try:
        connection_settings(properties)
    except UsageError as error:
        return error.name if isinstance(error, UnsupportedProperty) else "security.protocol"
    return next((name for name in ("compression.type", "compression.codec") if name in properties), None)


def _create_login(properties: Mapping[str, str]) -> Login:
    mechanism = properties.get("sasl.mechanism", "GSSAPI")
    if mechanism not in _MECHANISMS:
        raise UnsupportedProperty(
            "sasl.mechanism",
            f"mirror mode requires sasl.mechanism={', '.join(_MECHANISMS)} or AWS_MSK_IAM; it does not support "
            "GSSAPI (Kerberos), which is the default",
        )
    if (tokens := create_token_cache(properties)) is not None:
        return TokenLogin(tokens, is_iam=JAAS in properties)
    if mechanism == "OAUTHBEARER":
        require_client_credentials(properties)
    user, password = properties.get("sasl.username"), properties.get("sasl.password")
    if not user or not password:
        raise UsageError(f"sasl.mechanism={mechanism} requires sasl.username and sasl.password, or {JAAS}")
    return PasswordLogin(mechanism, user, password)
