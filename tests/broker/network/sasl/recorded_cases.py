"""SCRAM administration and SASL test cases. kafka-users.json records the responses of Kafka 4.3.1.

Kafka ran with sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256,SCRAM-SHA-512, connections.max.reauth.ms=60000 and the PLAIN
users alice (secret) and bob (secret2).
"""

import json
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from typing import Any

from broker.client import Client
from broker.network.sasl.harness import AUTHENTICATE, HANDSHAKE, Scram
from tierd.broker.network.sasl.scram import Mechanism, salt_password

RECORDING = Path(__file__).with_name("kafka-users.json")
DESCRIBE, ALTER, METADATA, VERSIONS = 50, 51, 3, 18
Address = tuple[str, int]


def _upsertion(user: str, mechanism: int = 1, iterations: int = 4096, password: str = "secret") -> dict[str, Any]:
    kind = Mechanism(mechanism) if mechanism in list(Mechanism) else Mechanism.SCRAM_SHA_256
    raw = salt_password(kind, password, b"a salt of the test", max(iterations, 1))
    common = {"name": user, "mechanism": mechanism, "iterations": iterations, "salt": b"a salt of the test"}
    return {**common, "salted_password": raw}


def _deletion(user: str, mechanism: int = 1) -> dict[str, Any]:
    return {"name": user, "mechanism": mechanism}


ALTERATIONS: dict[str, tuple[list[dict[str, Any]], list[dict[str, Any]]]] = {
    "add": ([], [_upsertion("alice"), _upsertion("bob", 2, password="secret2")]),
    "add another": ([], [_upsertion("alice", 2, 8192)]),
    "add again": ([], [_upsertion("alice")]),
    "twice the same": ([], [_upsertion("carl"), _upsertion("carl", iterations=5000)]),
    "delete and add": ([_deletion("alice")], [_upsertion("alice")]),
    "too few": ([], [_upsertion("carl", iterations=4095)]),
    "too many": ([], [_upsertion("carl", iterations=16385)]),
    "unknown mechanism": ([], [_upsertion("carl", 3)]),
    "mechanism 0": ([_deletion("alice", 0)], []),
    "no name": ([_deletion("")], [_upsertion("")]),
    "delete what is not there": ([_deletion("nobody"), _deletion("bob", 1)], []),
    "good and bad of two": ([_deletion("nobody")], [_upsertion("erik")]),
    "nothing": ([], []),
    "delete": ([_deletion("erik")], []),
}
DESCRIPTIONS: dict[str, list[str] | None] = {
    "all": None,
    "none named": [],
    "one": ["alice"],
    "unknown": ["nobody"],
    "some": ["bob", "nobody", "alice"],
    "twice": ["alice", "bob", "alice"],
    "no name": [""],
}


def run_cases(plain: Address, sasl: Address) -> dict[str, Any]:
    """Run the administration cases on *plain* and the conversations on *sasl*. Return the results by name."""
    found: dict[str, Any] = {}
    with Client(plain) as client:
        for name, (deletions, upsertions) in ALTERATIONS.items():
            answer = client.call(ALTER, 0, deletions=deletions, upsertions=upsertions)
            rows = [[row.user, int(row.error_code), row.error_message] for row in answer.results]
            found[f"alter: {name}"] = sorted(rows)
        for name, users in DESCRIPTIONS.items():
            asked = None if users is None else [{"name": user} for user in users]
            found[f"describe: {name}"] = _described(client.call(DESCRIBE, 0, users=asked))
        found["plaintext: handshake"] = _summary(client.call(HANDSHAKE, 1, mechanism="PLAIN"))
    for name, talk in CONVERSATIONS.items():
        with Client(sasl) as client:
            found[f"sasl: {name}"] = list(_converse(client, talk))
    return found


def _described(answer: Any) -> list[Any]:
    rows = [
        [
            row.user,
            int(row.error_code),
            row.error_message,
            sorted([info.mechanism, info.iterations] for info in row.credential_infos),
        ]
        for row in answer.results
    ]
    return [int(answer.error_code), answer.error_message, sorted(rows)]


def _summary(answer: Any) -> list[Any]:
    """Return the deterministic fields of a response, leaving out nonces."""
    fields = ("error_code", "error_message", "mechanisms", "auth_bytes", "session_lifetime")
    values = [getattr(answer, field, None) for field in fields]
    code, message, mechanisms, token, lifetime = values
    text = None if not token else bytes(token).decode().split(",")[-1][:2]
    return [int(code), message, sorted(mechanisms or ()), text, None if lifetime is None else lifetime.total_seconds()]


Step = tuple[int, int, dict[str, Any]]
Conversation = Callable[[], Generator[Step, Any]]
"""Yields each request and receives its response."""


def _converse(client: Client, talk: Conversation) -> Iterator[Any]:
    steps_ = talk()
    step = next(steps_, None)
    while step is not None:
        key, version, fields = step
        try:
            client.send(key, version, **fields)
            answer = client.receive(key, version)
        except ConnectionError:
            yield "closed"
            return
        yield _summary(answer) if key in (HANDSHAKE, AUTHENTICATE) else "answered"
        try:
            step = steps_.send(answer)
        except StopIteration:
            return


def _script(*steps: Step) -> Conversation:
    def talk() -> Generator[Step, Any]:
        for step in steps:  # noqa: UP028  (`yield from` would send the responses to a tuple)
            yield step

    return talk


def _handshake(mechanism: str, version: int = 1) -> Step:
    return HANDSHAKE, version, {"mechanism": mechanism}


def _token(token: bytes, version: int = 2) -> Step:
    return AUTHENTICATE, version, {"auth_bytes": token}


_METADATA: Step = (METADATA, 9, {"topics": (), "allow_auto_topic_creation": False})
_VERSIONS: Step = (VERSIONS, 3, {"client_software_name": "test", "client_software_version": "1"})


def _plain(token: bytes, *more: Step, version: int = 2) -> Conversation:
    return _script(_VERSIONS, _handshake("PLAIN"), _token(token, version), *more)


def _scram(user: str, password: str, mechanism: str) -> Conversation:
    def talk() -> Generator[Step, Any]:
        yield _handshake(mechanism)
        scram = Scram(user, password, f"sha{mechanism[-3:]}")
        answer = yield _token(scram.first())
        if answer.error_code:
            return
        yield _token(scram.final(answer.auth_bytes))
        yield _METADATA

    return talk


_GOOD = _token(b"\0alice\0secret")
_LOGIN = (_handshake("PLAIN"), _GOOD)
CONVERSATIONS: dict[str, Conversation] = {
    "plain": _plain(b"\0alice\0secret", _METADATA),
    "plain, oldest version": _plain(b"\0alice\0secret", _METADATA, version=0),
    "plain, authorization id": _plain(b"alice\0alice\0secret", _METADATA),
    "plain, another authorization id": _plain(b"bob\0alice\0secret", _METADATA),
    "plain, wrong password": _plain(b"\0alice\0guess", _METADATA),
    "plain, unknown user": _plain(b"\0nobody\0guess", _METADATA),
    "plain, no password": _plain(b"\0alice\0", _METADATA),
    "plain, no user": _plain(b"\0\0secret", _METADATA),
    "plain, two parts": _plain(b"alice\0secret", _METADATA),
    "plain, empty": _plain(b"", _METADATA),
    "scram 256": _scram("alice", "secret", "SCRAM-SHA-256"),
    "scram 512": _scram("alice", "secret", "SCRAM-SHA-512"),
    "scram, wrong password": _scram("alice", "guess", "SCRAM-SHA-256"),
    "scram, nonsense": _script(_handshake("SCRAM-SHA-256"), _token(b"nonsense"), _METADATA),
    "unknown mechanism": _script(_VERSIONS, _handshake("GSSAPI"), _GOOD),
    "metadata first": _script(_METADATA),
    "metadata after versions": _script(_VERSIONS, _METADATA),
    "versions twice": _script(_VERSIONS, _VERSIONS, _handshake("PLAIN")),
    "handshake twice": _script(_handshake("PLAIN"), _handshake("PLAIN"), _GOOD),
    "versions after the handshake": _script(_handshake("PLAIN"), _VERSIONS, _GOOD),
    "token first": _script(_GOOD, _METADATA),
    "token again": _script(_handshake("PLAIN"), _GOOD, _GOOD, _METADATA),
    "again at once": _script(_handshake("PLAIN"), _GOOD, _handshake("PLAIN"), _token(b"\0bob\0secret2"), _METADATA),
    "again at once by another mechanism": _script(
        *_LOGIN, _handshake("SCRAM-SHA-256"), _token(b"n,,n=alice,r=abc"), _METADATA
    ),
    "again and again": _script(_handshake("PLAIN"), _GOOD, _handshake("PLAIN"), _GOOD, _handshake("PLAIN"), _METADATA),
}


def record(plain: Address, sasl: Address) -> None:
    """Record the responses of a real Kafka."""
    RECORDING.write_text(json.dumps(run_cases(plain, sasl), indent=1) + "\n")
