"""SASL/SCRAM (RFC 5802): stored credentials and the server side of the exchange.

As in Kafka, names and passwords are used as UTF-8 without SASLprep normalization.
"""

import base64
import hashlib
import hmac
import os
import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final

from tierd.broker.network.sasl.exchange import AuthenticationFailed, authorization_id_error

MIN_ITERATIONS: Final = 4096
MAX_ITERATIONS: Final = 16384
"""The limits of Kafka's ScramMechanism."""
SALT_BYTES: Final = 20
_NONCE_BYTES: Final = 18
_MAX_NAME_LENGTH: Final = 1024
"""Longer user names are rejected without a lookup."""


class Mechanism(IntEnum):
    """The SCRAM mechanisms, with their wire protocol values."""

    SCRAM_SHA_256 = 1
    SCRAM_SHA_512 = 2

    @property
    def text(self) -> str:
        return self.name.replace("_", "-")

    @property
    def hash_name(self) -> str:
        return f"sha{self.text[-3:]}"

    @classmethod
    def named(cls, text: str) -> Mechanism:
        """Parse a name such as SCRAM-SHA-256. Raise KeyError if it is unknown."""
        return cls[text.replace("-", "_")]


@dataclass(frozen=True, slots=True)
class Credential:
    """A stored SCRAM credential: enough to verify a password and authenticate the server, but not to log in."""

    salt: bytes = field(repr=False)
    iterations: int
    stored_key: bytes = field(repr=False)
    server_key: bytes = field(repr=False)


def salt_password(mechanism: Mechanism, password: str, salt: bytes, iterations: int) -> bytes:
    """Compute the salted password. This takes milliseconds, so do not call it on the event loop."""
    return hashlib.pbkdf2_hmac(mechanism.hash_name, password.encode(), salt, iterations)


def derive_credential(mechanism: Mechanism, salted_password: bytes, salt: bytes, iterations: int) -> Credential:
    client_key = _hmac(mechanism, salted_password, b"Client Key")
    stored_key = hashlib.new(mechanism.hash_name, client_key).digest()
    return Credential(salt, iterations, stored_key, _hmac(mechanism, salted_password, b"Server Key"))


def new_credential(mechanism: Mechanism, password: str, iterations: int = MIN_ITERATIONS) -> Credential:
    """Create a credential with a random salt. This takes milliseconds."""
    salt = os.urandom(SALT_BYTES)
    return derive_credential(mechanism, salt_password(mechanism, password, salt, iterations), salt, iterations)


def verify_password(mechanism: Mechanism, credential: Credential, password: str) -> bool:
    """Return whether *password* matches *credential*. This takes milliseconds."""
    salted_password = salt_password(mechanism, password, credential.salt, credential.iterations)
    candidate = derive_credential(mechanism, salted_password, credential.salt, credential.iterations)
    return hmac.compare_digest(candidate.stored_key, credential.stored_key)


CredentialLookup = Callable[[str, Mechanism], Awaitable[tuple[Credential, bool]]]
"""Returns a user's credential and True, or a decoy and False if the user does not exist."""

_TEXT: Final = r"[^\x00,]*"
_NONCE: Final = r"[!-+\--~]+"
_BASE64: Final = "[A-Za-z0-9/+]+=*"
_CLIENT_FIRST: Final = re.compile(
    rf"(?P<gs2>[ny],(a=(?P<authzid>{_TEXT}))?,)(?P<bare>n=(?P<name>{_TEXT}),r=(?P<nonce>{_NONCE})(,.*)?)"
)
_CLIENT_FINAL: Final = re.compile(
    rf"(?P<without>c=(?P<binding>{_BASE64}),r=(?P<nonce>{_NONCE})(,.*?)?),p=(?P<proof>{_BASE64})"
)


class ScramExchange:
    """The server side of a SCRAM exchange, which takes two round trips."""

    expires_ms = None

    def __init__(self, mechanism: Mechanism, look_up: CredentialLookup) -> None:
        self._mechanism = mechanism
        self._look_up = look_up
        self.user: str | None = None
        self._challenge: _Challenge | None = None

    async def step(self, token: bytes) -> bytes:
        message = _decode_utf8(token)
        if self._challenge is None:
            return await self._first(message)
        challenge, self._challenge = self._challenge, None
        return await self._final(message, challenge)

    async def _first(self, message: str) -> bytes:
        match = _CLIENT_FIRST.fullmatch(message)
        if self.user is not None or match is None or len(match["name"]) > _MAX_NAME_LENGTH:
            raise AuthenticationFailed("malformed SCRAM client-first message")
        name = _unescape(match["name"])
        if match["authzid"] and _unescape(match["authzid"]) != name:
            raise authorization_id_error(name)
        credential, known = await self._look_up(name, self._mechanism)
        nonce = match["nonce"] + base64.b64encode(os.urandom(_NONCE_BYTES)).decode()
        response = f"r={nonce},s={base64.b64encode(credential.salt).decode()},i={credential.iterations}"
        self._challenge = _Challenge(name, credential, known, match["gs2"], f"{match['bare']},{response}", nonce)
        return response.encode()

    async def _final(self, message: str, challenge: _Challenge) -> bytes:
        match = _CLIENT_FINAL.fullmatch(message)
        if match is None:
            raise AuthenticationFailed("malformed SCRAM client-final message", user=challenge.name)
        if _decode_base64(match["binding"]) != challenge.gs2.encode() or match["nonce"] != challenge.nonce:
            raise AuthenticationFailed("SCRAM nonce or channel binding mismatch", user=challenge.name)
        signed = f"{challenge.signed},{match['without']}".encode()
        signature = _hmac(self._mechanism, challenge.credential.stored_key, signed)
        proof = _decode_base64(match["proof"])
        if len(proof) != len(signature):
            raise AuthenticationFailed("SCRAM proof has the wrong length", user=challenge.name)
        client_key = bytes(a ^ b for a, b in zip(proof, signature, strict=True))
        stored_key = hashlib.new(self._mechanism.hash_name, client_key).digest()
        if not hmac.compare_digest(stored_key, challenge.credential.stored_key) or not challenge.known:
            raise AuthenticationFailed("wrong password" if challenge.known else "unknown user", user=challenge.name)
        if await self._look_up(challenge.name, self._mechanism) != (challenge.credential, True):
            raise AuthenticationFailed("password was changed or removed during the exchange", user=challenge.name)
        self.user = challenge.name
        return b"v=" + base64.b64encode(_hmac(self._mechanism, challenge.credential.server_key, signed))


@dataclass(frozen=True, slots=True)
class _Challenge:
    """The state kept between the client-first and client-final messages."""

    name: str
    credential: Credential
    known: bool
    gs2: str
    signed: str
    nonce: str


def _decode_utf8(token: bytes) -> str:
    try:
        return token.decode()
    except UnicodeDecodeError:
        raise AuthenticationFailed("token is not valid UTF-8") from None


def _decode_base64(text: str) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except ValueError:
        raise AuthenticationFailed("token is not valid base64") from None


def _unescape(name: str) -> str:
    if re.search("=(?!2C|3D)", name):
        raise AuthenticationFailed("invalid '=' escape in user name")
    return name.replace("=2C", ",").replace("=3D", "=")


def _hmac(mechanism: Mechanism, key: bytes, message: bytes) -> bytes:
    return hmac.digest(key, message, mechanism.hash_name)
