"""Offsets that expired in a mirror's source, in `tierd gaps`."""

import asyncio

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.own_tierer import TiererHarness, run_identity
from tierd.tiering.interface.options import MirrorOptions


def test_a_gap_inside_a_segment_is_listed_and_accepted(tmp_path):
    async def run():
        clock = FakeClock()
        options = MirrorOptions(include=("*",), exclude=(), client={"bootstrap.servers": "127.0.0.1:1"})
        harness = TiererHarness(tmp_path, MemoryStore(clock), clock, mirror=options)
        try:
            view = harness.adopt("codec-none-0")
            await harness.open(run_identity())
            await harness.copy_only()
            end, gaps = view.closed[0].next_base, harness.tierer.gaps
            harness.local.set(view.id, lost=((end - 1, end),))
            assert [(row.start, row.stop, row.accepted) for row in await gaps.list_gaps()] == [(end - 1, end, False)]
            await gaps.accept("codec-none", 0, None, None, who="operator", why="expired", dry=False)
            assert [row.accepted for row in await gaps.list_gaps()] == [True]
            assert harness.local.remotes[view.id].accepted == ((end - 1, end),)
        finally:
            await harness.close()

    asyncio.run(run())
