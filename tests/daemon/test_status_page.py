"""The snapshots of the status page, from a broker with a fake tierer."""

import asyncio
from collections import Counter
from functools import partial
from unittest.mock import AsyncMock, Mock

import pytest

from broker.client import Client
from broker.running import RunningBroker, settings
from kit.fakes.clock import FakeClock
from tierd.base.errors import RemoteUnavailable
from tierd.broker.monitoring import status
from tierd.daemon.http.page import View, render_page
from tierd.daemon.status.document import SnapshotSource
from tierd.daemon.tierer import messages as m
from tierd.daemon.tierer.client import Heartbeat, HeartbeatTimeouts, TiererClient
from tierd.remote.format.views import Claim, ClaimState


@pytest.fixture
def broker(tmp_path):
    started = RunningBroker(settings(tmp_path), None, FakeClock())
    started.start()
    yield started
    started.stop()


def make_tierer(reply):
    heartbeat = Heartbeat(AsyncMock(return_value=m.Health()), Mock(), HeartbeatTimeouts())
    call, claim = AsyncMock(side_effect=reply), Claim(state=ClaimState.HELD, epoch=1)
    status = AsyncMock(return_value={})
    tierer = Mock(heartbeat=heartbeat, problem=None, unavailable_reason=None, claim=claim, status=status)
    tierer.call = tierer.call_if_responsive = tierer.call_while_responsive = call
    tierer.query = partial(TiererClient.query, tierer)
    return tierer


def test_node_reports_and_cost_are_queried_once_a_minute(broker):
    replies = {"get_fleet": m.Fleet((), {}), "get_conditions": m.Conditions((), ())}
    tierer = make_tierer(lambda request: replies.get(request.name, ()))
    source = SnapshotSource(broker.broker, tierer, list)
    for _ in range(61):
        assert broker.run(source.get()).summary.verdict == "ok"
        broker.broker.partitions.clock.advance(1_000)
    counts = Counter(call.args[0].name for call in tierer.call.call_args_list)
    assert [counts[request.name] for request in (m.get_conditions, m.get_fleet, m.get_usage)] == [13, 2, 2]


def test_tierer_that_does_not_reply_is_not_ok(broker):
    snapshot = broker.run(SnapshotSource(broker.broker, make_tierer(RemoteUnavailable("down")), list).get())
    assert (snapshot.summary.verdict, snapshot.cost) == ("unknown", None)
    assert "the tierer is not responding" in render_page(snapshot, View())


def test_failure_reaches_all_requests_although_the_first_is_cancelled(broker):
    async def run():
        started, release = asyncio.Event(), asyncio.Event()

        async def fail():
            started.set()
            await release.wait()
            raise OSError("failed")

        tierer = make_tierer(RemoteUnavailable("down"))
        tierer.status = fail
        source = SnapshotSource(broker.broker, tierer, list)
        first = asyncio.create_task(source.get())
        await started.wait()
        first.cancel()
        others = asyncio.gather(source.get(), source.get(), return_exceptions=True)
        release.set()
        assert [str(error) for error in await others] == ["failed", "failed"]

    broker.run(run())


def test_other_work_runs_while_the_partitions_are_listed(broker, monkeypatch):
    with Client(broker.address) as client:
        client.create("t", 60)
    turn, turns, build_row = 0, Counter(), status._row

    def count_row(*arguments):
        turns[turn] += 1
        return build_row(*arguments)

    async def run():
        nonlocal turn
        task = asyncio.ensure_future(SnapshotSource(broker.broker, None, list).get())
        while not task.done():
            turn += 1
            await asyncio.sleep(0)
        return task.result()

    monkeypatch.setattr(status, "_row", count_row)
    assert "no bucket" in render_page(broker.run(run()), View())
    assert list(turns.values()) == [25, 25, 10]
