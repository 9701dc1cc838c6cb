"""The identity of a client connection, as request handlers, ACLs, quotas and the audit log see it."""

from dataclasses import dataclass
from typing import Final

USER: Final = "User"


@dataclass(frozen=True, slots=True)
class Principal:
    """A Kafka principal, such as `User:alice`."""

    kind: str
    name: str

    def __str__(self) -> str:
        return f"{self.kind}:{self.name}"

    @classmethod
    def parse(cls, text: str) -> Principal:
        """Parse `TYPE:NAME`. Raise ValueError."""
        kind, colon, name = text.partition(":")
        if not colon or not kind or not name:
            raise ValueError("expected TYPE:NAME, such as User:alice")
        return cls(kind, name)


ANONYMOUS: Final = Principal(USER, "ANONYMOUS")
"""The principal of an unauthenticated client."""


@dataclass(frozen=True, slots=True)
class Session:
    """The identity shared by a connection's requests. It is replaced when the client authenticates."""

    principal: Principal = ANONYMOUS
    listener: str = ""
    """The name of the listener that accepted the connection."""
    host: str = ""
    """The client's address, without the port."""
    tls: bool = False


NO_SESSION: Final = Session()
"""The session of a request that did not come from a connection."""
