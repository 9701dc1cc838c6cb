"""Fake SCRAM credentials for unknown user names. They resemble real ones and are the same on every attempt.

Without them, the iteration count, the salt or the response time would reveal which users exist.
"""

import hashlib
import hmac
import os
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from tierd.broker.network.sasl.scram import MIN_ITERATIONS, SALT_BYTES, Credential, Mechanism, derive_credential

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
