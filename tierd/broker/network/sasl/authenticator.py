"""The SASL state machine of a connection. Until it succeeds, only ApiVersions and SASL requests are accepted.

Errors follow Kafka's SaslServerAuthenticator. If the session never expires, the authenticator then removes itself from
the request path. Otherwise it checks the expiry on every request and allows re-authentication (KIP-368).
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, Final

from tierd.base.clock import Clock
from tierd.base.errors import TierdError
from tierd.base.log_output import FailureLogThrottle
from tierd.base.session import USER, Principal
from tierd.broker.common.audit_log import Auditor, LogRateLimiter
from tierd.broker.common.counters import Counters
from tierd.broker.network.connection import CloseQuietly, Connection, FrameHandler, HandlerResult
from tierd.broker.network.sasl.scram import (
    AuthenticationFailed,
    CredentialStore,
    Mechanism,
    SaslExchange,
    ScramExchange,
    authorization_id_error,
)
from tierd.broker.network.sender import Reply
from tierd.config.listeners import MECHANISMS, Sasl
from tierd.config.topic_settings import DAY_MS
from tierd.protocol.codes import ApiKey, ErrorCode, is_served
from tierd.protocol.generic_codec import decode_control, encode_control, make_response
from tierd.protocol.primitives import RequestHeader, parse_request_header

if TYPE_CHECKING:
    from tierd.broker.network.sasl.oauthbearer import TokenValidator

log = logging.getLogger(__name__)

MIN_REAUTH_INTERVAL_MS: Final = 1_000  # as in Kafka
_VERSIONS, _HANDSHAKE, _AUTHENTICATE = map(int, (ApiKey.API_VERSIONS, ApiKey.SASL_HANDSHAKE, ApiKey.SASL_AUTHENTICATE))


class _State(Enum):
    INITIAL = auto()  # expects ApiVersions or SaslHandshake
    HANDSHAKE = auto()
    TOKENS = auto()  # expects SaslAuthenticate
    RAW_TOKENS = auto()  # expects tokens without a request header, after SaslHandshake version 0
    AUTHENTICATED = auto()


class SaslAuthenticator:
    """Authenticates one connection. Event loop thread only."""

    def __init__(self, serve: FrameHandler, config: SaslListenerConfig, max_frame_bytes: int) -> None:
        """*serve* and *max_frame_bytes* apply once the client is authenticated."""
        self._serve = serve
        self._config = config
        self._max_frame_bytes = max_frame_bytes
        self._state = _State.INITIAL
        self._mechanism = ""
        self._exchange: SaslExchange | None = None
        self._previous_principal: Principal | None = None  # set when re-authentication starts
        self._mechanism_changed = False  # re-authentication chose a different mechanism
        self._expires_ms: int | None = None  # monotonic
        self._reauth_ms = -MIN_REAUTH_INTERVAL_MS

    def __call__(self, frame: memoryview, connection: Connection) -> HandlerResult:
        if self._state is _State.AUTHENTICATED:
            key = frame[0] << 8 | frame[1] if len(frame) > 1 else -1
            if key != _HANDSHAKE or not self._start_reauthentication(connection):
                return self._serve_authenticated(frame, connection)
        elif self._state is _State.RAW_TOKENS:
            return self._raw_token(bytes(frame), connection)
        header, position = parse_request_header(frame, connection.session)
        if is_served(header.api_key, header.version):
            if header.api_key == _VERSIONS and self._state is _State.INITIAL:
                self._state = _State.HANDSHAKE
                return self._serve(frame, connection)
            if header.api_key == _HANDSHAKE and self._state in (_State.INITIAL, _State.HANDSHAKE):
                request: Any = decode_control(header.api_key, header.version, frame[position:])
                return self._handshake(header, request.mechanism, connection)
            if header.api_key == _AUTHENTICATE and self._state is _State.TOKENS and not self._mechanism_changed:
                request = decode_control(header.api_key, header.version, frame[position:])
                return self._token(header, bytes(request.auth_bytes), connection)
        elif header.api_key == _VERSIONS and self._state is _State.INITIAL:
            return self._serve(frame, connection)  # the response lists the supported versions
        return self._reject_unexpected(header, connection)

    def _reject_unexpected(self, header: RequestHeader, connection: Connection) -> HandlerResult:
        """Fail an unexpected request. In the token phase, a handshake or ApiVersions gets an error response first;
        Kafka sends one for every API."""
        response = None
        if self._state is _State.TOKENS and not self._mechanism_changed and is_served(header.api_key, header.version):
            if header.api_key == _HANDSHAKE:
                response = _encode_response(header, error_code=ErrorCode.ILLEGAL_SASL_STATE, mechanisms=())
            elif header.api_key == _VERSIONS:
                response = _encode_response(header, error_code=ErrorCode.ILLEGAL_SASL_STATE)
        reason = (
            "mechanism changed on re-authentication"
            if self._mechanism_changed
            else f"unexpected API key {header.api_key}"
        )
        return self._fail(AuthenticationFailed(reason), connection, response)

    def _serve_authenticated(self, frame: memoryview, connection: Connection) -> HandlerResult:
        if self._expires_ms is not None and self._config.clock.monotonic_ms() > self._expires_ms:
            self._config.counters.sessions_expired += 1
            fields = {"peer": connection.peer, "principal": str(connection.session.principal)}
            log.info("SASL session expired, connection closed", extra=fields)
            raise CloseQuietly
        return self._serve(frame, connection)

    def _start_reauthentication(self, connection: Connection) -> bool:
        """Start a re-authentication. Return False if the previous one was too recent."""
        now_ms = self._config.clock.monotonic_ms()
        if now_ms - self._reauth_ms < MIN_REAUTH_INTERVAL_MS:
            return False
        self._reauth_ms = now_ms
        self._previous_principal = connection.session.principal
        self._state = _State.HANDSHAKE
        return True

    def _handshake(self, header: RequestHeader, mechanism: str, connection: Connection) -> HandlerResult:
        exchange = self._config.begin(mechanism)
        code = ErrorCode.NONE if exchange is not None else ErrorCode.UNSUPPORTED_SASL_MECHANISM
        response = _encode_response(header, error_code=code, mechanisms=tuple(self._config.mechanisms))
        if exchange is None:
            error = AuthenticationFailed(f"mechanism {mechanism[:40]!r} is not enabled")
            return self._fail(error, connection, response)
        # Like Kafka, accept a handshake that changes the mechanism, and reject the next request.
        self._mechanism_changed = self._previous_principal is not None and mechanism != self._mechanism
        self._mechanism = mechanism
        self._exchange = exchange
        self._state = _State.RAW_TOKENS if header.version == 0 else _State.TOKENS
        return response

    async def _token(self, header: RequestHeader, token: bytes, connection: Connection) -> Reply | None:
        try:
            response, lifetime_ms = await self._step(token, connection)
        except AuthenticationFailed as error:
            code = ErrorCode.SASL_AUTHENTICATION_FAILED
            message = error.client_message or self._generic_message()
            reply = _encode_response(header, error_code=code, error_message=message, auth_bytes=b"")
            return await self._fail(error, connection, reply)
        lifetime = {} if header.version == 0 else {"session_lifetime": lifetime_ms or 0}
        return _encode_response(header, error_code=ErrorCode.NONE, error_message="", auth_bytes=response, **lifetime)

    async def _raw_token(self, token: bytes, connection: Connection) -> Reply | None:
        try:
            response, _ = await self._step(token, connection)
        except AuthenticationFailed as error:
            return await self._fail(error, connection, None)
        return len(response).to_bytes(4, "big") + response

    async def _step(self, token: bytes, connection: Connection) -> tuple[bytes, int | None]:
        """Return the response token and, on success, the session lifetime. May raise AuthenticationFailed."""
        exchange = self._exchange
        assert exchange is not None
        try:
            response = await exchange.step(token)
        except AuthenticationFailed:
            raise
        except (TierdError, OSError) as error:
            raise AuthenticationFailed(f"cannot read user credentials: {error}") from error
        return response, None if exchange.user is None else self._complete(exchange, exchange.user, connection)

    def _complete(self, exchange: SaslExchange, user: str, connection: Connection) -> int | None:
        principal = Principal(USER, user)
        if self._previous_principal is not None and principal != self._previous_principal:
            old, new = (str(name).replace(":", ".", 1) for name in (self._previous_principal, principal))
            message = f"Cannot change principals during re-authentication from {old}: {new}"  # Kafka's format
            raise AuthenticationFailed("user changed on re-authentication", client_message=message, user=user)
        lifetime_ms = self._config.lifetime_ms(exchange.expires_ms)
        connection.session = replace(connection.session, principal=principal)
        connection.authenticated = True
        connection.by_password = self._mechanism != "OAUTHBEARER"
        connection.incoming.frames.allow(self._max_frame_bytes)
        self._exchange = None
        self._state = _State.AUTHENTICATED
        if lifetime_ms is None:
            connection.serve = self._serve
        else:
            self._expires_ms = self._config.clock.monotonic_ms() + lifetime_ms
        return lifetime_ms

    async def _fail(self, error: AuthenticationFailed, connection: Connection, reply: Reply | None) -> Reply | None:
        """Send *reply* after a delay that slows down password guessing, then close the connection."""
        self._config.counters.authentications_failed += 1
        self._log_failure(error, connection)
        await asyncio.sleep(self._config.settings.failure_delay_ms / 1000)
        if reply is None:
            raise CloseQuietly
        connection.finish()
        return reply

    def _log_failure(self, error: AuthenticationFailed, connection: Connection) -> None:
        times = self._config.failures.failed((connection.session.host, error.user, str(error)))
        if times is None:
            return
        if self._config.audit is not None:
            self._config.audit.authentication_failed(connection.session, error.user, str(error), times)
        if not self._config.log_limiter.try_acquire():
            return
        left_out = self._config.log_limiter.take_suppressed()
        log.warning(
            "authentication failed, connection closed",
            extra={
                "peer": connection.peer,
                "listener": connection.session.listener,
                "mechanism": self._mechanism or None,
                "user": None if error.user is None else ascii(error.user[:100])[1:-1],  # the name is untrusted input
                "why": str(error),
                "times": times,
                **({"left_out": left_out} if left_out else {}),
            },
        )

    def _generic_message(self) -> str:
        kind = "authentication" if self._previous_principal is None else "re-authentication"
        return f"Authentication failed during {kind} due to invalid credentials with SASL mechanism {self._mechanism}"


def _encode_response(header: RequestHeader, **fields: object) -> bytes:
    response = make_response(header.api_key, header.version, **fields)
    return encode_control(header.correlation_id, header.version, response)


# --- The SASL configuration of a listener: its mechanisms, session lifetime and sources of credentials.
_MAX_LIFETIME_MS: Final = 3650 * DAY_MS
"""Upper limit on a session's lifetime, because a token can carry an arbitrarily large expiry time."""


def load_token_validator(settings: Sasl) -> TokenValidator | None:
    """Return a token validator if OAUTHBEARER is enabled. Refuse to start if its key file is unusable."""
    if "OAUTHBEARER" not in settings.mechanisms:
        return None
    from tierd.broker.network.sasl.oauthbearer import TokenValidator  # slow to import and rarely needed

    return TokenValidator(settings.oauth)


@dataclass(frozen=True, slots=True)
class SaslListenerConfig:
    """The SASL state that all connections of one listener share."""

    settings: Sasl
    users: CredentialStore
    tokens: TokenValidator | None
    clock: Clock
    counters: Counters
    log_limiter: LogRateLimiter
    """Limits failure log lines, so that a client that tries many names cannot fill the disk."""
    audit: Auditor | None = None
    failures: FailureLogThrottle = field(default_factory=FailureLogThrottle)
    """Suppresses repeated log lines, because failing clients retry many times a second."""

    @property
    def mechanisms(self) -> list[str]:
        """The enabled mechanisms, as listed in the handshake response."""
        return [name for name in MECHANISMS if name in self.settings.mechanisms]

    @property
    def requires_password(self) -> bool:
        """Whether every enabled mechanism requires a user with a password."""
        return "OAUTHBEARER" not in self.settings.mechanisms

    def begin(self, mechanism: str) -> SaslExchange | None:
        """Start an exchange. Return None if *mechanism* is not enabled."""
        if mechanism not in self.settings.mechanisms:
            return None
        if mechanism == "PLAIN":
            return PlainExchange(self.users.check)
        if mechanism == "OAUTHBEARER":
            from tierd.broker.network.sasl.oauthbearer import OAuthBearerExchange

            assert self.tokens is not None
            return OAuthBearerExchange(self.tokens)
        return ScramExchange(Mechanism.named(mechanism), self.users.credential_or_decoy)

    def lifetime_ms(self, expires_ms: int | None) -> int | None:
        """Return the lifetime of a session that is authenticated now, or None if it is unlimited."""
        max_ms = self.settings.max_reauth_ms or None
        remaining_ms = None if expires_ms is None else min(max(expires_ms - self.clock.now_ms(), 0), _MAX_LIFETIME_MS)
        return min((limit for limit in (max_ms, remaining_ms) if limit is not None), default=None)


# --- SASL/PLAIN (RFC 4616). The password is sent in clear text, so this is meant for TLS connections.
PasswordCheck = Callable[[str, str], Awaitable[bool]]
"""Returns whether a (user, password) pair is valid."""


class PlainExchange:
    """The server side of a PLAIN exchange, which takes one client message. The error texts are Kafka's."""

    expires_ms = None

    def __init__(self, check: PasswordCheck) -> None:
        self._check = check
        self.user: str | None = None

    async def step(self, token: bytes) -> bytes:
        try:
            parts = token.decode().split("\0")
        except UnicodeDecodeError:
            raise AuthenticationFailed("token is not valid UTF-8") from None
        if len(parts) != 3:
            client_message = f"Invalid SASL/PLAIN response: expected 3 tokens, got {len(parts)}"
            raise AuthenticationFailed("malformed PLAIN message", client_message=client_message)
        authorization_id, name, password = parts
        if not name or not password:
            missing = "password" if name else "username"
            client_message = f"Authentication failed: {missing} not specified"
            raise AuthenticationFailed(f"missing {missing}", client_message=client_message)
        if authorization_id not in ("", name):
            raise authorization_id_error(name)
        if not await self._check(name, password):
            client_message = "Authentication failed: Invalid username or password"
            raise AuthenticationFailed("unknown user or wrong password", client_message=client_message, user=name)
        self.user = name
        return b""
