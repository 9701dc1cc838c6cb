"""Only the host knows that its clock was slow, so it corrects the append times that it uploads."""

from dataclasses import replace

from kit.harnesses.own_tierer import run_identity, run_with_tierer
from tierd.config.topic_settings import DAY_MS


def test_segments_that_a_slow_clock_has_dated_are_uploaded_with_the_true_time(tmp_path):
    async def work(harness):
        clock, guard = harness.clock, harness.tierer.context.clock_guard
        true_ms = clock.now_ms()
        clock.step_wall(-30 * DAY_MS)
        guard.check()
        view = harness.adopt("codec-none-0")
        closed = tuple(replace(segment, append_ms=clock.now_ms()) for segment in view.closed)
        harness.local.views[view.id] = replace(view, closed=closed)
        clock.advance(1_000)
        guard.check()
        clock.step_wall(30 * DAY_MS)
        await harness.open(run_identity())
        await harness.copy()
        assert {row.remote.append_ms for row in harness.catalog.segments(view.id)} == {true_ms}

    run_with_tierer(tmp_path, work)
