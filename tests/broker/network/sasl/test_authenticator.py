"""SASL authentication with each mechanism, and everything that is rejected."""

import logging
from pathlib import Path

import pytest

from broker.client import Client
from broker.network.sasl.harness import PASSWORD, Pair, Scram, authenticate, bearer, handshake, log_in, sasl_broker
from broker.running import RunningBroker
from kit.fakes.clock import FakeClock
from tierd.broker.network.sasl.scram import Mechanism
from tierd.broker.network.server import AUTHENTICATION_TIMEOUT_MS

METADATA, VERSIONS = 3, 18


def principals(broker: RunningBroker) -> list[str]:
    return broker.call(lambda: [str(one.session.principal) for one in broker.broker.server._connections])


def works(client: Client) -> bool:
    return bool(client.call(METADATA, 9, topics=None).brokers)


@pytest.mark.parametrize("mechanism", ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"])
def test_correct_password_authenticates(sasl_setup: Pair, client: Client, mechanism: str) -> None:
    answer = log_in(client, mechanism)
    assert (answer.error_code, answer.error_message, answer.session_lifetime.total_seconds()) == (0, "", 0)
    assert works(client)
    assert "User:alice" in principals(sasl_setup[0])


def test_escaped_user_name_works_with_its_stored_mechanism(sasl_setup: Pair) -> None:
    for mechanism in ("PLAIN", "SCRAM-SHA-512"):
        with Client(sasl_setup[0].address) as client:
            assert log_in(client, mechanism, "bob,=").error_code == 0
            assert works(client)
    with Client(sasl_setup[0].address) as client:
        assert log_in(client, "SCRAM-SHA-256", "bob,=").error_code == 58


@pytest.mark.parametrize("key", ["rsa", "ec"])
def test_valid_token_authenticates(sasl_setup: Pair, client: Client, key: str) -> None:
    broker, issuer = sasl_setup
    handshake(client, "OAUTHBEARER")
    exp = broker.clock.now_ms() // 1000 + 10**9
    answer = authenticate(client, bearer(issuer.token(key, exp=exp), "carol"))
    assert answer.error_code == 0
    assert 0 < answer.session_lifetime.total_seconds() <= 10**9
    assert works(client)
    assert "User:carol" in principals(broker)


@pytest.mark.parametrize("mechanism", ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"])
@pytest.mark.parametrize("user", ["alice", "nobody", "User:alice", "alice\n"])
def test_failure_does_not_reveal_whether_the_user_exists(
    sasl_setup: Pair, client: Client, mechanism: str, user: str, caplog: pytest.LogCaptureFixture
) -> None:
    answer = log_in(client, mechanism, user, "guess me")
    assert answer.error_code == 58
    assert answer.error_message == (
        "Authentication failed: Invalid username or password"
        if mechanism == "PLAIN"
        else f"Authentication failed during authentication due to invalid credentials with SASL mechanism {mechanism}"
    )
    assert client.closed()
    (logged,) = (record for record in caplog.records if record.levelno >= logging.WARNING)
    assert logged.__dict__["user"] == user.replace("\n", "\\n")
    assert "guess me" not in str(logged.__dict__)


def test_unknown_user_gets_the_same_salt_each_time(sasl_setup: Pair) -> None:
    salts = []
    for _ in range(2):
        with Client(sasl_setup[0].address) as client:
            handshake(client, "SCRAM-SHA-256")
            answer = authenticate(client, Scram("nobody", "x", "sha256").first()).auth_bytes.decode()
            salts.append(answer.split(",", 1)[1])
    assert salts[0] == salts[1]
    assert salts[0].endswith(",i=4096")


@pytest.mark.parametrize(
    ("token", "message"),
    [
        (b"alice\0x", "Invalid SASL/PLAIN response: expected 3 tokens, got 2"),
        (b"\0\0x", "Authentication failed: username not specified"),
        (b"\0alice\0", "Authentication failed: password not specified"),
        (
            b"bob\0alice\0" + PASSWORD.encode(),
            "Authentication failed: Client requested an authorization id that is different from username",
        ),
        (b"\xff\0\xff\0\xff", "Authentication failed during authentication due to invalid credentials with SASL "),
        (b"", "Invalid SASL/PLAIN response: expected 3 tokens, got 1"),
        (b"\0" * 300_000, "Invalid SASL/PLAIN response: expected 3 tokens, got 300001"),
    ],
)
def test_malformed_plain_message_is_rejected(client: Client, token: bytes, message: str) -> None:
    handshake(client, "PLAIN")
    answer = authenticate(client, token)
    assert answer.error_code == 58
    assert answer.error_message.startswith(message)
    assert client.closed()


@pytest.mark.parametrize(
    "first",
    [
        b"",
        b"n,,",
        b"p=tls-unique,,n=alice,r=abc",
        b"n,,n=alice",
        b"n,,n=al=ice,r=abc",
        b"n,,n=alice,r=a\x00b",
        b"n,a=bob,n=alice,r=abc",
        b"n,,m=x,n=alice,r=abc",
        b"\xff",
        b"n,,n=" + b"a" * 5000 + b",r=abc",
    ],
)
def test_malformed_scram_first_message_is_rejected(client: Client, first: bytes) -> None:
    handshake(client, "SCRAM-SHA-256")
    assert authenticate(client, first).error_code == 58
    assert client.closed()


@pytest.mark.parametrize("change", ["nonce", "binding", "proof", "length", "base64", "twice"])
def test_invalid_scram_final_message_is_rejected(client: Client, change: str) -> None:
    handshake(client, "SCRAM-SHA-256")
    scram = Scram("alice", PASSWORD, "sha256")
    final = scram.final(authenticate(client, scram.first()).auth_bytes)
    without, proof = final.rsplit(b",p=", 1)
    changed = {
        "nonce": without[:-1] + b"!,p=" + proof,
        "binding": final.replace(b"c=biws", b"c=eSws"),
        "proof": without + b",p=" + bytes([proof[0] ^ 1]) + proof[1:],
        "length": without + b",p=AAAA",
        "base64": without + b",p=A",
        "twice": scram.first(),
    }[change]
    assert authenticate(client, changed).error_code == 58
    assert client.closed()


def test_scram_exchange_cannot_be_replayed(sasl_setup: Pair) -> None:
    scram = Scram("alice", PASSWORD, "sha256")
    heard = []
    for attempt in range(2):
        with Client(sasl_setup[0].address) as client:
            handshake(client, "SCRAM-SHA-256")
            answer = authenticate(client, scram.first())
            heard.append(scram.final(answer.auth_bytes))
            assert authenticate(client, heard[0]).error_code == (58 if attempt else 0)


NOW = 1_900_000_000


@pytest.mark.parametrize(
    "claims",
    [
        {"exp": 1_000_000_000},
        {"exp": None},
        {"iat": None},
        {"iat": 4_000_000_000, "exp": 4_000_000_300},
        {"nbf": 4_000_000_000, "exp": 4_000_000_300},
        {"iss": "https://other"},
        {"iss": None},
        {"aud": "others"},
        {"aud": None},
        {"sub": None},
        {"sub": ""},
        {"sub": "half a \ud83d"},
        {"header": {"kid": "unknown"}},
        {"header": {"kid": "rsa"}},
    ],
)
def test_token_with_invalid_claims_is_rejected(sasl_setup: Pair, client: Client, claims: dict[str, object]) -> None:
    handshake(client, "OAUTHBEARER")
    answer = authenticate(client, bearer(sasl_setup[1].token(**claims)))  # type: ignore[arg-type]
    assert (answer.error_code, answer.auth_bytes) == (0, b'{"status":"invalid_token"}')
    answer = authenticate(client, b"\x01")
    assert (answer.error_code, answer.error_message) == (58, '{"status":"invalid_token"}')
    assert client.closed()


def test_malformed_or_unsigned_token_is_rejected(sasl_setup: Pair) -> None:
    good = sasl_setup[1].token()
    head, body, signature = good.split(".")
    for token in (f"{head}.{body}.", f"{head}.{body}.{'A' * len(signature)}", "a.b.c", "x" * 400_000, UNSIGNED):
        with Client(sasl_setup[0].address) as client:
            handshake(client, "OAUTHBEARER")
            assert authenticate(client, bearer(token)).auth_bytes == b'{"status":"invalid_token"}'
    for message in (b"", b"\x01", b"n,,", bearer(good)[:-1], bearer(good, "dave"), b"auth=Bearer " + good.encode()):
        with Client(sasl_setup[0].address) as client:
            handshake(client, "OAUTHBEARER")
            assert authenticate(client, message).error_code == 58
            assert client.closed()


UNSIGNED = "eyJhbGciOiJub25lIn0.eyJzdWIiOiJjYXJvbCIsImV4cCI6NDAwMDAwMDAwMCwiaWF0IjoxfQ."


def test_reloaded_keys_apply_immediately(sasl_setup: Pair) -> None:
    broker, issuer = sasl_setup
    (listener,) = broker.broker.listeners._listeners
    assert listener.sasl is not None
    assert listener.sasl.tokens is not None
    issuer.publish("rsa")
    listener.sasl.tokens.renew()
    for key, answered in (("ec", b'{"status":"invalid_token"}'), ("rsa", b"")):
        with Client(broker.address) as client:
            handshake(client, "OAUTHBEARER")
            assert authenticate(client, bearer(issuer.token(key))).auth_bytes == answered
    issuer.publish("rsa", "ec")
    listener.sasl.tokens.renew()


def test_other_requests_before_authentication_close_the_connection(sasl_setup: Pair) -> None:
    with Client(sasl_setup[0].address) as client:
        assert client.call(VERSIONS, 3, client_software_name="a", client_software_version="1").error_code == 0
        client.send(METADATA, 9, topics=None)
        assert client.closed()
    with Client(sasl_setup[0].address) as client:
        handshake(client, "SCRAM-SHA-256")
        client.send(METADATA, 9, topics=None)
        assert client.closed()
    with Client(sasl_setup[0].address) as client:
        client.send(36, 2, auth_bytes=b"\0alice\0x")
        assert client.closed()
    with Client(sasl_setup[0].address) as client:
        client.call(VERSIONS, 0)
        client.send(VERSIONS, 0)
        assert client.closed()
    with Client(sasl_setup[0].address) as client:
        client.send_raw((600_000).to_bytes(4, "big"))  # above sasl.server.max.receive.size
        assert client.closed()


def test_disabled_mechanism_is_rejected(sasl_setup: Pair, client: Client) -> None:
    answer = handshake(client, "GSSAPI")
    assert answer.error_code == 33
    assert answer.mechanisms == ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512", "OAUTHBEARER")
    assert client.closed()


def test_handshake_v0_uses_raw_tokens(sasl_setup: Pair, client: Client) -> None:
    handshake(client, "SCRAM-SHA-512", version=0)
    scram = Scram("alice", PASSWORD, "sha512")
    client.send_raw(len(scram.first()).to_bytes(4, "big") + scram.first())
    final = scram.final(client.frame())
    client.send_raw(len(final).to_bytes(4, "big") + final)
    assert client.frame() == scram.expected
    assert works(client)


def test_sasl_requests_after_authentication_are_rejected(client: Client) -> None:
    log_in(client, "PLAIN")
    assert handshake(client, "PLAIN").error_code == 34
    answer = authenticate(client, b"\0alice\0x")
    assert (answer.error_code, answer.error_message) == (
        34,
        "SaslAuthenticate request received after successful authentication",
    )
    assert works(client)


def test_request_size_limit_is_raised_after_authentication(client: Client) -> None:
    log_in(client, "PLAIN")
    names = [{"name": f"t{number:0100}"} for number in range(8_000)]
    answer = client.call(METADATA, 9, topics=names, allow_auto_topic_creation=False)
    assert len(answer.topics) == len(names)


def test_deleting_a_users_last_credential_closes_its_connections(sasl_setup: Pair) -> None:
    broker, issuer = sasl_setup
    users = broker.broker.components.users
    kept = broker.run(users.credential("alice", Mechanism.SCRAM_SHA_256))
    assert kept is not None
    broker.run(users.change({("eve", mechanism): kept for mechanism in Mechanism}, ()))
    with Client(broker.address) as eve, Client(broker.address) as alice, Client(broker.address) as token:
        log_in(eve, "SCRAM-SHA-256", "eve")
        log_in(alice, "PLAIN")
        handshake(token, "OAUTHBEARER")
        exp = broker.clock.now_ms() // 1000 + 10**9
        assert authenticate(token, bearer(issuer.token(sub="eve", exp=exp))).error_code == 0
        broker.run(users.change({}, [("eve", Mechanism.SCRAM_SHA_512)]))
        assert works(eve)
        broker.run(users.change({}, [("eve", Mechanism.SCRAM_SHA_256)]))
        assert eve.closed()
        assert works(alice)
        assert works(token)


def test_failure_response_is_delayed(tmp_path: Path) -> None:
    with sasl_broker(tmp_path, failure_delay_ms=60_000) as (broker, _), Client(broker.address) as client:
        handshake(client, "PLAIN")
        client.send(36, 2, auth_bytes=b"\0alice\0wrong")
        with Client(broker.address) as other:
            log_in(other, "PLAIN")
            assert works(other)
        assert not client.has_response()


def test_session_expires_without_reauthentication(tmp_path: Path) -> None:
    clock = FakeClock()
    with sasl_broker(tmp_path, clock, max_reauth_ms=60_000) as (broker, issuer):
        with Client(broker.address) as client, Client(broker.address) as lazy, Client(broker.address) as token:
            for one in (client, lazy):
                assert log_in(one, "SCRAM-SHA-256").session_lifetime.total_seconds() == 60
            handshake(token, "OAUTHBEARER")
            exp = clock.now_ms() // 1000 + 10**9
            assert authenticate(token, bearer(issuer.token(exp=exp))).session_lifetime.total_seconds() == 60
            clock.advance(50_000)
            assert works(lazy)
            assert log_in(client, "SCRAM-SHA-256").error_code == 0
            assert handshake(client, "SCRAM-SHA-256").error_code == 34  # sooner than a second after the last time
            clock.advance(10_001)
            assert works(client)
            lazy.send(METADATA, 9, topics=None)
            assert lazy.closed()
            clock.advance(50_000)
            assert log_in(client, "SCRAM-SHA-256").error_code == 0  # expired, but no other request came first
            assert works(client)
        assert broker.broker.counters.sessions_expired == 1


def test_idle_unauthenticated_connection_is_closed(tmp_path: Path) -> None:
    clock = FakeClock()
    with sasl_broker(tmp_path, clock) as (broker, _), Client(broker.address) as silent, Client(broker.address) as known:
        log_in(known, "PLAIN")
        silent.call(VERSIONS, 0)
        broker.call(broker.broker.server._sweep)
        clock.advance(AUTHENTICATION_TIMEOUT_MS + 1)
        broker.call(broker.broker.server._sweep)
        assert silent.closed()
        assert works(known)
