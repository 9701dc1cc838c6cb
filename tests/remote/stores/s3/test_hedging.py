"""Hedged GETs: when they are sent, which response is used, and their budget."""

import threading
import time

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.scripted_http import WAIT_S, Exchange
from tierd.remote.crc import crc32c
from tierd.remote.errors import Throttled
from tierd.remote.stores.s3 import hedged_get
from tierd.remote.stores.s3 import hedged_get as hedge_policy
from tierd.remote.stores.s3.hedged_get import LOCAL_DELAY_MS, THROTTLED_PAUSE_MS, HedgePolicy
from tierd.remote.transfer.priority import Priority
from tierd.remote.wrappers.metering import UsageMeter
from tierd.remote.wrappers.rate_limits import RateLimits

DATA = bytes(range(256)) * 1024


@pytest.fixture(autouse=True)
def short_delays(monkeypatch):
    monkeypatch.setattr(hedge_policy, "INITIAL_DELAY_MS", 200)
    monkeypatch.setattr(hedged_get, "_MIN_BODY_STALL_S", 0)


def policy_after(latencies_ms, clock=None, **limits):
    clock = clock or FakeClock()
    policy = HedgePolicy(clock, RateLimits(clock, **limits))
    for latency_ms in latencies_ms:
        policy.record_latency(latency_ms)
    return policy


def test_delay_follows_recent_latencies():
    assert policy_after([]).delay_ms(Priority.CONSUMER) == hedge_policy.INITIAL_DELAY_MS
    assert policy_after([30] * 39 + [1030]).delay_ms(Priority.CONSUMER) == 60
    assert policy_after([30] * 100 + [100] * 100).delay_ms(Priority.CONSUMER) == 200
    assert policy_after([30, 30, 30, 200] * 10).delay_ms(Priority.CONSUMER) == 300
    assert policy_after([30] * 40).delay_ms(Priority.BULK) == 180
    assert policy_after([1, 40, 80, 40, 80, 40, 80, 40] * 6).delay_ms(Priority.CONSUMER) == LOCAL_DELAY_MS


def test_budget_limits_hedges_to_a_fraction_of_the_gets():
    policy, hedges = policy_after([]), 0
    for _ in range(1000):
        hedges += policy.try_hedge()
        policy.record_latency(30)
    assert 50 <= hedges <= 70
    rested = policy_after([30] * 10_000)
    assert sum(rested.try_hedge() for _ in range(100)) == 10


def test_no_hedge_while_throttled_or_rate_limited():
    assert not policy_after([], download=1000).try_hedge()
    assert not policy_after([], requests=1000).try_hedge()
    policy = policy_after([], clock := FakeClock(), upload=1000)
    policy.record_throttling()
    assert not policy.try_hedge()
    clock.advance(THROTTLED_PAUSE_MS)
    assert policy.try_hedge()


def test_stalled_get_is_answered_by_a_metered_hedge(scripted, connect):
    store = connect(meter=(meter := UsageMeter()))
    scripted.script = [Exchange.stall, lambda exchange: exchange.respond(206, DATA)]
    assert store.get("k", 0, len(DATA)) == DATA
    first, hedge = scripted.exchanges
    assert (first.target, first.headers["range"]) == (hedge.target, hedge.headers["range"])
    usage = meter.totals["", "GetObject"]
    assert (store.requests["get_object"], usage.requests, usage.received_bytes) == (2, 2, len(DATA))


@pytest.mark.parametrize("failing", [0, 1], ids=["first", "hedge"])
def test_one_failed_connection_does_not_fail_the_get(scripted, connect, failing):
    both_arrived, failed = threading.Barrier(2, timeout=WAIT_S), threading.Event()
    scripted.script = [lambda exchange: (both_arrived.wait(), failed.wait(WAIT_S), exchange.respond(200, DATA))]
    scripted.script.insert(failing, lambda exchange: (both_arrived.wait(), exchange.hang_up(), failed.set()))
    assert connect().get("k") == DATA


@pytest.mark.slow
def test_writes_and_throttled_reads_are_not_hedged(scripted, connect):
    def refuse_late(exchange):
        exchange.read_body()
        time.sleep(2 * hedge_policy.INITIAL_DELAY_MS / 1000)
        exchange.refuse(503, "SlowDown")

    scripted.default, store = refuse_late, connect()
    with pytest.raises(Throttled):
        store.put("k", b"x", crc32c=crc32c(b"x"))
    with pytest.raises(Throttled):
        store.get("k")
    assert store.requests == {"put_object": 1, "get_object": 1}


def test_stalled_body_continues_on_another_connection(scripted, connect):
    scripted.script = [
        lambda exchange: (exchange.respond(206, DATA[7:], sent_bytes=93, Content_Range="bytes 7-"), exchange.stall()),
        lambda exchange: exchange.respond(206, DATA[100:], Content_Range="bytes 100-"),
    ]
    assert connect().pieces("k", 7, len(DATA) + 50, b"".join) == DATA[7:]
    assert scripted.exchanges[1].headers["range"] == f"bytes=100-{len(DATA) - 1}"


@pytest.mark.parametrize("difference", [{"ETag": '"new"'}, {"Content_Range": "bytes 0-"}], ids=["object", "range"])
def test_stalled_body_is_not_joined_with_other_bytes(scripted, connect, difference):
    rejected = threading.Event()

    def first(exchange):
        exchange.respond(200, DATA, sent_bytes=100)
        rejected.wait(WAIT_S)
        exchange.sock.sendall(DATA[100:])

    def hedge(exchange):
        try:
            exchange.respond(206, bytes(len(DATA) - 100), **{"Content_Range": "bytes 100-"} | difference)
            exchange.stall()
        finally:
            rejected.set()

    scripted.script = [first, hedge]
    assert connect().get("k") == DATA
    assert len(scripted.exchanges) == 2
