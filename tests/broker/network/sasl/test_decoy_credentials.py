"""Decoy credentials make unknown users indistinguishable from real ones, also across restarts."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from tierd.broker.network.sasl.scram import (
    Credential,
    CredentialProfile,
    CredentialStore,
    DecoyCredentials,
    Mechanism,
    new_credential,
    write_credentials,
)
from tierd.broker.partitions.registry import Registry

SHA_256, SHA_512 = Mechanism
KAFKA_STYLE = Credential(b"1k3x0q9zq8v7h2m4n5b6c7d8e9", 8192, b"s", b"k")  # as kafka-configs creates them


@pytest.fixture
def registry(tmp_path: Path) -> Iterator[Registry]:
    opened = Registry.open(tmp_path / "registry.sqlite")
    write_credentials(opened, {("alice", SHA_256): new_credential(SHA_256, "x"), ("bob", SHA_512): KAFKA_STYLE}, ())
    yield opened
    opened.close()


async def look_up(registry: Registry, *names: str) -> list[tuple[Credential, bool]]:
    users = CredentialStore(registry)
    try:
        return [await users.credential_or_decoy(name, SHA_512) for name in names]
    finally:
        await users.close()


def test_decoy_resembles_real_credentials(registry: Registry) -> None:
    (bob, is_user), (eve, eve_is_user) = asyncio.run(look_up(registry, "bob", "eve"))
    assert (bob, is_user, eve_is_user) == (KAFKA_STYLE, True, False)
    assert CredentialProfile.of(SHA_512, bob) == CredentialProfile.of(SHA_512, eve)


def test_decoy_is_stable_across_restarts(registry: Registry) -> None:
    (before, _), (after, _) = (asyncio.run(look_up(registry, "eve"))[0] for _ in range(2))
    assert before.salt == after.salt


def test_decoys_use_the_iteration_counts_of_real_users(registry: Registry) -> None:
    kept = {("alice", SHA_256): new_credential(SHA_256, "x"), ("bob", SHA_512): KAFKA_STYLE}
    decoys = DecoyCredentials(kept, b"secret")
    found = {(mechanism, one.iterations) for mechanism, one in map(decoys.for_plain, map(str, range(100)))}
    assert found == {(SHA_256, 4096), (SHA_512, 8192)}


def test_decoys_exist_without_any_users() -> None:
    decoys = DecoyCredentials({}, b"secret")
    assert CredentialProfile.of(SHA_512, decoys.for_scram(SHA_512, "eve")) == CredentialProfile(SHA_512)
    assert decoys.for_plain("eve")[0] is SHA_256
