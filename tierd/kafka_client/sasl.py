"""The client's side of PLAIN (RFC 4616), SCRAM (RFC 5802) and OAUTHBEARER (RFC 7628)."""

import asyncio
import hashlib
import hmac
import re
import secrets
from base64 import b64decode, b64encode
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import ClassVar, Final

from tierd.kafka_client.source_cluster import AuthenticationFailed
from tierd.kafka_client.token_cache import TokenCache
from tierd.wire.errors import BadFrame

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
