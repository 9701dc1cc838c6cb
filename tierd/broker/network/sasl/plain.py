"""SASL/PLAIN (RFC 4616). The password is sent in clear text, so this is meant for TLS connections."""

from collections.abc import Awaitable, Callable

from tierd.broker.network.sasl.exchange import AuthenticationFailed, authorization_id_error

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
