"""SASL/SCRAM (RFC 5802): the stored credentials of users, and the server's side of the exchange."""

import asyncio
import base64
import hashlib
import hmac
import os
import re
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final, Protocol

from tierd.base.errors import TierdError
from tierd.broker.common.tasks import BackgroundTasks
from tierd.broker.partitions.registry import Registry

# --- SASL/SCRAM (RFC 5802): stored credentials and the server side of the exchange.
# As in Kafka, names and passwords are used as UTF-8 without SASLprep normalization.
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


# --- SCRAM credentials of SASL users. Every use reads them from the broker's database (the registry).
CredentialKey = tuple[str, Mechanism]
_DECOY_SEED_KEY = "decoys"
"""Registry key of the secret from which decoys are derived. It is stored so that they survive a restart."""


class CredentialStore:
    """Reads, checks and changes the users' SCRAM credentials, which are stored in the registry.

    Call from the event loop only. Registry access and password hashing run in two dedicated threads.
    """

    def __init__(self, registry: Registry, on_removed: Callable[[Collection[str]], None] = lambda _: None) -> None:
        """*on_removed* is called with the users whose last credential was deleted."""
        self._registry = registry
        self.on_removed = on_removed
        self._tasks = BackgroundTasks()
        self._decoys: DecoyCredentials | None = None  # reset when users change; registry thread only
        self._secret = os.urandom(32)
        self._registry_thread = ThreadPoolExecutor(1, "users")
        self._hashing = ThreadPoolExecutor(1, "passwords")

    def is_empty(self) -> bool:
        """Return whether there are no users. This reads the registry synchronously."""
        return not self._registry.passwords()

    async def credential(self, user: str, mechanism: Mechanism) -> Credential | None:
        """Return the user's credential, if any. May raise OSError or TierdError."""
        return (await self._in_registry_thread(lambda: read_credentials(self._registry, user))).get((user, mechanism))

    async def credential_or_decoy(self, user: str, mechanism: Mechanism) -> tuple[Credential, bool]:
        """Return (credential, True), or (decoy, False) for an unknown user. May raise OSError or TierdError."""

        def read() -> tuple[Credential, bool]:
            decoy = self._get_decoys().for_scram(mechanism, user)
            stored = read_credentials(self._registry, user).get((user, mechanism))
            return stored or decoy, stored is not None

        return await self._in_registry_thread(read)

    async def check(self, user: str, password: str) -> bool:
        """Return whether the password is valid and was not changed meanwhile. An unknown user takes as long."""

        def read() -> tuple[Mechanism, Credential, bool]:
            decoy = self._get_decoys().for_plain(user)
            stored = read_credentials(self._registry, user)
            mechanism = min((candidate for _, candidate in stored), default=None)
            return (*decoy, False) if mechanism is None else (mechanism, stored[user, mechanism], True)

        mechanism, credential, known = await self._in_registry_thread(read)
        is_match = await self._run_in(self._hashing, lambda: verify_password(mechanism, credential, password))
        return is_match and known and await self.credential(user, mechanism) == credential

    async def all(self) -> dict[CredentialKey, Credential]:
        """Return all credentials. May raise OSError or TierdError."""
        return await self._in_registry_thread(lambda: read_credentials(self._registry))

    async def change(self, upserts: Mapping[CredentialKey, Credential], deletes: Collection[CredentialKey]) -> None:
        """Apply the changes atomically and durably. May raise DiskFull, OSError or TierdError."""
        await self._tasks.run_shielded(self._change(upserts, deletes))

    async def _change(self, upserts: Mapping[CredentialKey, Credential], deletes: Collection[CredentialKey]) -> None:
        def work() -> None:
            self._decoys = None
            write_credentials(self._registry, upserts, deletes)

        await self._in_registry_thread(work)
        remaining = {user for user, _ in await self.all()}
        self.on_removed({user for user, _ in deletes} - remaining)

    async def close(self) -> None:
        """Wait for changes in progress, then stop the threads."""
        await self._tasks.drain()
        self._registry_thread.shutdown(wait=False)
        self._hashing.shutdown(wait=False, cancel_futures=True)

    def _get_decoys(self) -> DecoyCredentials:
        if self._decoys is None:
            secret = bytes.fromhex(self._registry.get(_DECOY_SEED_KEY) or "") or self._secret
            self._decoys = DecoyCredentials(read_credentials(self._registry), secret)
        return self._decoys

    async def _in_registry_thread[T](self, work: Callable[[], T]) -> T:
        return await self._run_in(self._registry_thread, work)

    async def _run_in[T](self, threads: ThreadPoolExecutor, work: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(threads, work)


def read_credentials(registry: Registry, user: str | None = None) -> dict[CredentialKey, Credential]:
    """Read the credentials of *user*, or of all users."""
    return {
        (name, Mechanism(mechanism)): Credential(salt, iterations, stored_key, server_key)
        for name, mechanism, salt, iterations, stored_key, server_key in registry.passwords(user)
    }


def write_credentials(
    registry: Registry, upserts: Mapping[CredentialKey, Credential], deletes: Collection[CredentialKey]
) -> None:
    """Apply the upserts and deletions in one transaction."""
    if registry.get(_DECOY_SEED_KEY) is None:
        registry.put(_DECOY_SEED_KEY, os.urandom(32).hex())
    registry.change_passwords(
        [
            (user, int(mechanism), credential.salt, credential.iterations, credential.stored_key, credential.server_key)
            for (user, mechanism), credential in upserts.items()
        ],
        [(user, int(mechanism)) for user, mechanism in deletes],
    )


# --- Fake SCRAM credentials for unknown user names. They resemble real ones and are the same on every attempt.
# Without them, the iteration count, the salt or the response time would reveal which users exist.
_SALT_ALPHABET: Final = b"0123456789abcdefghijklmnopqrstuvwxyz"
"""The characters of the salts that Kafka's tools generate."""


@dataclass(frozen=True, slots=True, order=True)
class CredentialProfile:
    """The properties of a credential that a client can observe without knowing the password."""

    mechanism: Mechanism
    iterations: int = MIN_ITERATIONS
    salt_bytes: int = SALT_BYTES
    text: bool = False
    """Whether the salt consists of `_SALT_ALPHABET` characters only."""

    @classmethod
    def of(cls, mechanism: Mechanism, credential: Credential) -> CredentialProfile:
        return cls(mechanism, credential.iterations, len(credential.salt), set(credential.salt) <= set(_SALT_ALPHABET))


class DecoyCredentials:
    """Generates fake SCRAM credentials for unknown users, modeled on one snapshot of the real credentials."""

    def __init__(self, credentials: Mapping[tuple[str, Mechanism], Credential], secret: bytes) -> None:
        """The decoys stay the same as long as *secret* and the set of credential profiles do."""
        self._secret = secret
        by_mechanism: defaultdict[Mechanism, set[CredentialProfile]] = defaultdict(set)
        first: dict[str, CredentialProfile] = {}
        for (user, mechanism), credential in sorted(credentials.items(), key=lambda item: item[0]):
            profile = CredentialProfile.of(mechanism, credential)
            by_mechanism[mechanism].add(profile)
            first.setdefault(user, profile)
        self._by_mechanism = {key: sorted(by_mechanism[key]) or [CredentialProfile(key)] for key in Mechanism}
        self._first = sorted(set(first.values())) or [CredentialProfile(Mechanism.SCRAM_SHA_256)]

    def for_scram(self, mechanism: Mechanism, user: str) -> Credential:
        return self._generate(self._choose(self._by_mechanism[mechanism], user), user)

    def for_plain(self, user: str) -> tuple[Mechanism, Credential]:
        """Return the decoy for PLAIN, which checks the password against the user's first mechanism."""
        profile = self._choose(self._first, user)
        return profile.mechanism, self._generate(profile, user)

    def _choose(self, profiles: Sequence[CredentialProfile], user: str) -> CredentialProfile:
        number = int.from_bytes(hmac.digest(self._secret, b"looks" + user.encode(), "sha256"), "big")
        return profiles[number % len(profiles)]

    def _generate(self, profile: CredentialProfile, user: str) -> Credential:
        seed = hmac.digest(self._secret, bytes([profile.mechanism]) + user.encode(), "sha256")
        salt = hashlib.shake_256(seed).digest(profile.salt_bytes)
        if profile.text:
            salt = bytes(_SALT_ALPHABET[byte % len(_SALT_ALPHABET)] for byte in salt)
        return derive_credential(profile.mechanism, os.urandom(32), salt, profile.iterations)


# --- The interface that every SASL mechanism implements: an exchange of tokens that ends with a user name.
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
