"""The recovery points that follow from a mirror's samples of its source."""

from types import SimpleNamespace

from kit.fakes.clock import FakeClock
from tierd.base.ids import PartitionId, Uuid
from tierd.config.topic_settings import DAY_MS
from tierd.tiering.interface.options import SourceState, SourceTopic
from tierd.tiering.snapshots.recovery_points import HighWatermarkHistory, RecoveryPointTracker

PART = PartitionId(Uuid(b"t" * 16), 0)


def test_sample_from_before_the_clock_was_set_back_does_not_block_later_ones():
    clock = FakeClock()
    tracker = RecoveryPointTracker(SimpleNamespace(clock=clock), HighWatermarkHistory())

    def record(offset, time_ms):
        topic = SourceTopic(topic="t", topic_id=PART.topic_id, source_topic_id=None, samples=((0, offset, time_ms),))
        tracker.record_source(SourceState(topics=(topic,)), clock.monotonic_ms() - clock.now_ms())

    sampled_ms = clock.now_ms()
    clock.step_wall(-DAY_MS)
    record(5, sampled_ms)
    clock.advance(1_000)
    record(6, clock.now_ms())
    assert tracker.find_times({PART: "t"}, lambda _: 6) == {PART: clock.now_ms()}
