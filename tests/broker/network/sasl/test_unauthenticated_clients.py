"""Limits on what unauthenticated clients can cost, and users deleted during authentication."""

import asyncio
import base64
import json
import threading
from pathlib import Path

import pytest

from broker.client import Client
from broker.network.sasl.harness import PASSWORD, Pair, Scram, authenticate, bearer, handshake, log_in, sasl_broker
from kit.fakes.clock import FakeClock
from kit.harnesses.daemon_ops import until
from tierd.broker.common import audit_log
from tierd.broker.network.sasl.scram import CredentialStore, Mechanism, new_credential


def test_first_bearer_token_is_used_and_parsing_is_linear(sasl_setup: Pair) -> None:
    good = sasl_setup[1].token()
    for rest, answered in ((b"", b""), (b"auth=Bearer x\x01", b"")):
        with Client(sasl_setup[0].address) as client:
            handshake(client, "OAUTHBEARER")
            message = b"n,,\x01more=1\x01auth=Bearer " + good.encode() + b"\x01" + rest + b"\x01"
            assert authenticate(client, message).auth_bytes == answered
    with Client(sasl_setup[0].address) as client:
        handshake(client, "OAUTHBEARER")
        # A message of the maximum size. A backtracking regex would block the event loop for minutes.
        assert authenticate(client, b"n,,\x01" + b"auth=Bearer x\x01" * 35_000).error_code == 58


@pytest.mark.parametrize("algorithm", [[], {}, None, 1, ["ES256"]])
def test_invalid_alg_header_is_rejected(sasl_setup: Pair, client: Client, algorithm: object) -> None:
    header = base64.urlsafe_b64encode(json.dumps({"alg": algorithm, "kid": "ec"}).encode()).decode().rstrip("=")
    handshake(client, "OAUTHBEARER")
    answer = authenticate(client, bearer(f"{header}.{sasl_setup[1].token().partition('.')[2]}"))
    assert answer.auth_bytes == b'{"status":"invalid_token"}'


@pytest.fixture
def eve(sasl_setup: Pair) -> CredentialStore:
    """The credential store, with a user eve that the test deletes."""
    users = sasl_setup[0].broker.components.users
    kept = new_credential(Mechanism.SCRAM_SHA_256, PASSWORD)
    sasl_setup[0].run(users.change({("eve", Mechanism.SCRAM_SHA_256): kept}, ()))
    return users


EVE = [("eve", Mechanism.SCRAM_SHA_256)]


def test_user_deleted_during_scram_is_rejected(sasl_setup: Pair, client: Client, eve: CredentialStore) -> None:
    handshake(client, "SCRAM-SHA-256")
    scram = Scram("eve", PASSWORD, "sha256")
    final = scram.final(authenticate(client, scram.first()).auth_bytes)
    sasl_setup[0].run(eve.change({}, EVE))
    assert authenticate(client, final).error_code == 58
    assert client.closed()


def test_user_deleted_during_password_hashing_is_rejected(
    sasl_setup: Pair, client: Client, eve: CredentialStore
) -> None:
    handshake(client, "PLAIN")
    hashes = threading.Event()
    eve._hashing.submit(hashes.wait, 60)
    client.send(36, 2, auth_bytes=b"\0eve\0" + PASSWORD.encode())
    until("the password waits to be hashed", lambda: eve._hashing._work_queue.qsize() or None)
    sasl_setup[0].run(eve.change({}, EVE))
    hashes.set()
    assert client.receive(36, 2).error_code == 58
    assert client.closed()


def test_deleted_user_is_disconnected_even_if_the_request_is_cancelled(
    sasl_setup: Pair, client: Client, eve: CredentialStore
) -> None:
    log_in(client, "SCRAM-SHA-256", "eve")

    async def begun() -> None:
        task = asyncio.create_task(eve.change({}, EVE))
        await asyncio.sleep(0)
        task.cancel()

    sasl_setup[0].run(begun())
    assert client.closed()


def test_failure_log_lines_are_rate_limited(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit_log, "_MAX_LINES", 3)
    clock = FakeClock()
    with sasl_broker(tmp_path, clock) as (broker, _):
        for number in range(10):
            if number == 9:
                clock.advance(60_000)
            with Client(broker.address) as client:
                assert log_in(client, "PLAIN", f"nobody-{number}", "guess").error_code == 58
    logged = [record.__dict__ for record in caplog.records if record.msg.startswith("authentication failed")]
    assert [record_fields["user"] for record_fields in logged] == ["nobody-0", "nobody-1", "nobody-2", "nobody-9"]
    assert logged[-1]["left_out"] == 6
