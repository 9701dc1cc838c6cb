"""Logins, session renewal and pacing against a scripted broker."""

import asyncio
import re
import time
from contextlib import closing, suppress
from dataclasses import replace

import pytest

from tierd.kafka_client import broker_connection
from tierd.kafka_client.broker_connection import BrokerConnection, ConnectionPacer
from tierd.kafka_client.connection_settings import PasswordLogin, TokenLogin, connection_settings
from tierd.kafka_client.messages import build_request, decode_response
from tierd.kafka_client.source_cluster import AuthenticationFailed, RequestFailed
from tierd.kafka_client.tokens import Token, TokenCache
from tierd.protocol.codes import API, ApiKey, ErrorCode
from tierd.protocol.generic_codec import decode_control, encode_control, make_response
from tierd.protocol.primitives import parse_request_header

PLAIN = PasswordLogin("PLAIN", "user", "password")
SCRAM = PasswordLogin("SCRAM-SHA-256", "a=b,c", "password")
REFUSAL = {"error_code": ErrorCode.SASL_AUTHENTICATION_FAILED, "error_message": "not with t0ken"}


class ScriptedBroker:
    def __init__(self, authenticate=lambda _: {}):
        """*authenticate* returns the fields of the response to a SASL message."""
        self.authenticate = authenticate
        self.sockets, self.logins = [], []
        self.handled = []
        """The socket's number and the key of each query."""
        self.has_query, self.may_respond = asyncio.Event(), asyncio.Event()
        self.may_respond.set()

    def run(self, login, scenario=BrokerConnection.open):
        async def run():
            async with await asyncio.start_server(self._serve, "127.0.0.1", 0) as server, asyncio.timeout(60):
                settings = replace(connection_settings({}), login=login)
                with closing(BrokerConnection(*server.sockets[0].getsockname(), settings, 8)) as connection:
                    await scenario(connection)

        asyncio.run(run())

    async def _serve(self, reader, writer):
        self.sockets.append(writer)
        with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionError, asyncio.CancelledError):
            while frame := memoryview(await reader.readexactly(int.from_bytes(await reader.readexactly(4)))):
                (key, version, correlation_id, *_), position = parse_request_header(frame)
                fields = await self._respond(decode_control(key, version, frame[position:]), writer)
                writer.write(encode_control(correlation_id, version, make_response(key, version, **fields)))

    async def _respond(self, request, writer):
        if request.__api_key__ == ApiKey.API_VERSIONS:
            return {"api_keys": [{"api_key": key, "max_version": api.last} for key, api in API.items()]}
        if request.__api_key__ == ApiKey.SASL_AUTHENTICATE:
            self.logins.append(request.auth_bytes)
            return self.authenticate(request.auth_bytes)
        if request.__api_key__ == ApiKey.FIND_COORDINATOR:
            self.has_query.set()
            await self.may_respond.wait()
            self.handled.append((self.sockets.index(writer), request.key))
            return {"host": request.key}
        return {}


async def query(connection, key, **options):
    request = build_request((ApiKey.FIND_COORDINATOR, range(1, 4)), key=key)
    assert (await connection.send(request, decode_response, **options)).host == key


def token_login(*, is_iam=False, **extensions):
    return TokenLogin(TokenCache(lambda: Token("t0ken", time.time() + 3600), extensions), is_iam)


def test_socket_is_replaced_only_after_its_requests_are_answered():
    broker = ScriptedBroker(lambda _: {"session_lifetime": 3_600_000})

    async def scenario(connection):
        broker.may_respond.clear()
        earlier = asyncio.gather(query(connection, "a"), query(connection, "b"))
        await broker.has_query.wait()
        assert 3000 < connection._replace_at_s - time.monotonic() < 3500
        connection._replace_at_s = 0
        later = asyncio.gather(query(connection, "c", report_loss=True), query(connection, "d"))
        asyncio.get_running_loop().call_later(0.05, broker.may_respond.set)
        await asyncio.gather(earlier, later)

    broker.run(PLAIN, scenario)
    assert broker.handled == [(0, "a"), (0, "b"), (1, "c"), (1, "d")]


def test_lost_socket_is_reported_once_and_only_on_request():
    broker = ScriptedBroker()

    async def lose_socket(connection):
        await query(connection, "before")
        broker.sockets[-1].close()
        while connection.is_connected:
            await asyncio.sleep(0)

    async def scenario(connection):
        await lose_socket(connection)
        await lose_socket(connection)
        with pytest.raises(RequestFailed, match="the broker closed the connection"):
            await query(connection, "after", report_loss=True)
        await query(connection, "after", report_loss=True)

    broker.run(None, scenario)


@pytest.mark.parametrize(
    ("challenge", "message"),
    [
        (b"r=NONCEx,s=c2FsdA==,i=4096", "signature does not match the password"),
        (b"r=other,s=c2FsdA==,i=4096", "lacks the client's nonce"),
        (b"r=NONCEx,s=c2FsdA==,i=2000000", "2000000 iterations"),
        (b"r=NONCEx,s=c,i=4096", "invalid response to the login"),
    ],
)
def test_scram_refuses_a_broker_that_does_not_prove_the_password(challenge, message):
    def authenticate(sent):
        first = re.fullmatch(rb"n,,n=a=3Db=2Cc,r=(.*)", sent)
        return {"auth_bytes": challenge.replace(b"NONCE", first[1]) if first else b"v=" + b"A" * 43 + b"="}

    with pytest.raises(RequestFailed, match=message):
        ScriptedBroker(authenticate).run(SCRAM)


def test_token_is_sent_with_its_extensions_and_a_rejection_is_acknowledged():
    broker = ScriptedBroker(lambda sent: REFUSAL if sent == b"\1" else {"auth_bytes": b"{}"})
    with pytest.raises(AuthenticationFailed, match=r"refused the OAUTHBEARER login: not with \(token\)"):
        broker.run(token_login(logicalCluster="lkc-1"))
    assert broker.logins == [b"n,,\1auth=Bearer t0ken\1logicalCluster=lkc-1\1\1", b"\1"]


def test_refused_iam_login_is_final_only_at_the_third_attempt(monkeypatch):
    monkeypatch.setattr(broker_connection, "_IAM_RETRY_DELAYS_S", (0, 0))
    responses = iter([REFUSAL, REFUSAL, {}])
    ScriptedBroker(lambda _: next(responses)).run(token_login(is_iam=True))
    with pytest.raises(AuthenticationFailed, match="refused the IAM login"):
        ScriptedBroker(lambda _: REFUSAL).run(token_login(is_iam=True))


def test_fourth_iam_connection_waits_for_the_next_second():
    async def scenario(connection):
        start_s = time.monotonic()
        for _ in range(4):
            await connection.open()
            connection._replace_at_s = 0
        assert time.monotonic() - start_s >= 1

    ScriptedBroker().run(token_login(is_iam=True), scenario)


def test_pacer_counts_the_last_second_of_each_broker():
    pacer = ConnectionPacer()
    attempts = [("a", 0), ("a", 0.5), ("a", 0.75), ("b", 0.75), ("a", 1), ("a", 1)]
    assert [pacer.try_acquire(broker, 2, now_s) for broker, now_s in attempts] == [0, 0, 0.25, 0, 0, 0.5]
