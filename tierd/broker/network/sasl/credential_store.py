"""SCRAM credentials of SASL users. Every use reads them from the broker's database (the registry)."""

import asyncio
import os
from collections.abc import Callable, Collection, Mapping
from concurrent.futures import ThreadPoolExecutor

from tierd.broker.common.tasks import BackgroundTasks
from tierd.broker.network.sasl.decoy_credentials import DecoyCredentials
from tierd.broker.network.sasl.scram import Credential, Mechanism, verify_password
from tierd.broker.partitions.registry import Registry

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
