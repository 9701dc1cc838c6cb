"""The interface that every SASL mechanism implements: an exchange of tokens that ends with a user name."""

from typing import Protocol

from tierd.base.errors import TierdError


class AuthenticationFailed(TierdError):
    """The credentials are wrong or the message is malformed. The text is logged and must not contain secrets."""

    def __init__(self, reason: str, *, client_message: str | None = None, user: str | None = None) -> None:
        """*client_message* replaces Kafka's generic error text in the response. *user* is the claimed name."""
        super().__init__(reason)
        self.client_message = client_message
        self.user = user


class SaslExchange(Protocol):
    """The server side of one authentication attempt."""

    @property
    def user(self) -> str | None:
        """The authenticated user, or None until the exchange has succeeded."""

    @property
    def expires_ms(self) -> int | None:
        """The wall-clock time at which the credential expires, or None if it does not."""

    async def step(self, token: bytes) -> bytes:
        """Return the response to a client token. Raise AuthenticationFailed if it is rejected."""


def authorization_id_error(user: str) -> AuthenticationFailed:
    text = "Authentication failed: Client requested an authorization id that is different from username"
    return AuthenticationFailed("authorization id differs from user name", client_message=text, user=user)
