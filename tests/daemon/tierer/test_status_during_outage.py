"""Status requests read only local state, so they answer while every transfer thread waits for the bucket."""

import asyncio
import threading
from pathlib import Path
from types import SimpleNamespace

from kit.harnesses.own_tierer import TiererHarness, run_identity, run_with_tierer
from tierd.daemon.tierer import messages as m
from tierd.daemon.tierer.admin_handlers import register_uploader_handlers


def test_status_requests_do_not_wait_for_transfer_threads(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        await harness.open(run_identity())
        routes = []
        rpc = SimpleNamespace(register=lambda *added: routes.extend(added))
        process = SimpleNamespace(health_hooks=[], reconfigure_hooks=[], rpc=rpc, clock=harness.clock)
        register_uploader_handlers(process, harness.tierer)
        handlers = {route.name: route.handler for route in routes}
        context, outage_over = harness.tierer.context, threading.Event()
        stuck = asyncio.gather(*(context.blocking(outage_over.wait) for _ in range(context.bucket.transfers.width)))
        await asyncio.sleep(0)
        try:
            async with asyncio.timeout(10):
                assert await handlers["get_stored"](by_topic=True) == ()
                assert await handlers["get_conditions"]() == m.Conditions((), ())
        finally:
            outage_over.set()
            await stuck

    run_with_tierer(tmp_path, work)
