"""Fuzzing of SASL: mutated requests are rejected without a broker fault, and other clients still authenticate."""

from contextlib import suppress
from pathlib import Path
from random import Random

import pytest

from broker.client import Client, request_frame
from broker.network.sasl.harness import PASSWORD, Scram, bearer, log_in, sasl_broker
from kit.seeds import seeds
from tierd.broker.network.sasl.oauthbearer import OAuthBearerExchange
from tierd.broker.network.sasl.scram import AuthenticationFailed

TRIES = 400
_FIRST = Scram("alice", PASSWORD, "sha256").first()


def _changed(random: Random, raw: bytes) -> bytes:
    data = bytearray(raw)
    for _ in range(random.randrange(1, 4)):
        kind = random.randrange(3)
        at = random.randrange(len(data))
        if kind == 0:
            data[at] = random.randrange(256)
        elif kind == 1:
            del data[at : at + random.randrange(8)]
        else:
            data[at:at] = random.randbytes(random.randrange(40))
        if not data:
            return b""
    return bytes(data)


@pytest.mark.parametrize("seed", seeds(3, in_ci=1))
def test_mutated_requests_do_not_break_the_listener(tmp_path: Path, seed: int) -> None:
    random = Random(seed)
    with sasl_broker(tmp_path) as (broker, issuer):
        tokens = {
            "PLAIN": f"\0alice\0{PASSWORD}".encode(),
            "SCRAM-SHA-256": _FIRST,
            "OAUTHBEARER": bearer(issuer.token()),
        }
        for _ in range(TRIES):
            mechanism, token = random.choice(list(tokens.items()))
            talk = [
                request_frame(18, 3, 1, client_software_name="a", client_software_version="1"),
                request_frame(17, random.choice([0, 1]), 2, mechanism=mechanism),
                request_frame(36, random.choice([0, 1, 2]), 3, auth_bytes=token),
            ]
            spoiled = random.randrange(3)
            # Keep the length prefix valid, so that the frame's contents are parsed.
            body = _changed(random, talk[spoiled][4:])
            talk[spoiled] = len(body).to_bytes(4, "big") + body
            with Client(broker.address) as client:
                client.send_raw(b"".join(talk))
                client.read_until_closed()
        with Client(broker.address) as client:
            assert log_in(client, "SCRAM-SHA-256").error_code == 0


def test_mutated_tokens_never_authenticate(tmp_path: Path) -> None:
    random = Random(5)
    with sasl_broker(tmp_path) as (broker, issuer):
        (listener,) = broker.broker.listeners._listeners
        assert listener.sasl is not None
        assert listener.sasl.tokens is not None
        good = bearer(issuer.token())
        head, middle = good.index(b"eyJ"), good.rindex(b".")
        for _ in range(2_000):
            at = random.randrange(head, middle)  # the signature's last character has unused bits
            bad = good[:at] + bytes([good[at] ^ 1 << random.randrange(7)]) + good[at + 1 :]
            exchange = OAuthBearerExchange(listener.sasl.tokens)
            with suppress(AuthenticationFailed):  # the message itself may be malformed
                assert broker.run(exchange.step(bad)) == b'{"status":"invalid_token"}'
            assert exchange.user is None
