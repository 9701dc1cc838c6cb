"""The guard notices a source's first ACLs as soon as they can be in the bucket."""

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest

from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.daemon import listener_guard
from tierd.daemon.listener_guard import ListenerGuard


def test_bucket_is_polled_as_often_as_the_acls_are_archived(monkeypatch):
    options = {"mode": "mirror", "bootstrap": "127.0.0.1:1", "remote": "file:/b", "data": (Path("/d"),)}
    settings = load(CommandLineOptions(**options, sets=("listener.address=127.0.0.1:2",)))
    listeners, partitions = SimpleNamespace(refused={}), SimpleNamespace(registry=None)
    delays_s = []

    async def record_delay(delay_s):
        delays_s.append(delay_s)
        if len(delays_s) == 12:
            raise TimeoutError

    async def query(_):
        return None

    monkeypatch.setattr(listener_guard.asyncio, "sleep", record_delay)
    broker = SimpleNamespace(settings=settings, listeners=listeners, partitions=partitions)
    with pytest.raises(TimeoutError):
        asyncio.run(ListenerGuard(broker, SimpleNamespace(query=query)).run())
    assert (delays_s[0], max(delays_s)) == (1, settings.remote.groups_interval_ms / 1000)
