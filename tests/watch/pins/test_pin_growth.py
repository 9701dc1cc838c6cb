"""The forecast of when pins fill a disk, for a simulated broker that closes a segment every ten seconds."""

from dataclasses import dataclass, field

import pytest

from tierd.watch.model.replicas import PinSpace
from tierd.watch.pins.pin_space import ObservedPin, PinGrowth, forecast_space

STEP_MS, MINUTE_MS, HOUR_MS = 10_000, 60_000, 3_600_000
SEGMENT = 1_000
HOUR = SEGMENT * HOUR_MS // STEP_MS
"""The bytes written in one hour."""
GRACE_MS = 220_000


@dataclass
class Broker:
    retention_ms: int
    free_bytes: int
    """The free space without any segment that only a pin keeps."""
    drop_bytes: int | None = None
    max_bytes: int | None = None
    now_ms: int = 0
    closed_ms: list[int] = field(default_factory=list)
    """When each pinned segment was closed."""
    growth: PinGrowth = field(default_factory=lambda: PinGrowth(160_000))

    def run(self, duration_ms: int, *, uploads_per_minute: int = 0, writes: bool = True) -> list[PinSpace]:
        """Return the forecast after each step. Pins are released once a minute, at least a minute after they closed."""
        forecasts = []
        for _ in range(duration_ms // STEP_MS):
            self.now_ms += STEP_MS
            self.closed_ms += [self.now_ms] * writes
            if self.now_ms % MINUTE_MS == 0:
                del self.closed_ms[: sum(self.now_ms - at >= MINUTE_MS for at in self.closed_ms[:uploads_per_minute])]
            ages = {at: self.now_ms - at for at in self.closed_ms}
            pins = {at: ObservedPin(SEGMENT, age, age > self.retention_ms, GRACE_MS) for at, age in ages.items()}
            self.growth.update(pins, self.now_ms)
            free = {"/data": self.free_bytes - self.growth.sole_copy_bytes}
            forecasts += forecast_space(
                {"/data": self.growth}, free, drop_bytes=self.drop_bytes, max_bytes=self.max_bytes
            )
        return forecasts


@pytest.mark.parametrize("max_bytes", [None, 15 * SEGMENT])
def test_pins_that_briefly_outlive_kafkas_files_raise_no_alarm(max_bytes: int | None) -> None:
    forecasts = Broker(20_000, HOUR // 4, max_bytes=max_bytes).run(HOUR_MS, uploads_per_minute=99)
    assert any(space.sole_copy_bytes for space in forecasts)
    assert not any(space.is_low or space.detail for space in forecasts)


def test_shrinking_initial_backlog_raises_no_alarm_until_uploads_stop() -> None:
    broker = Broker(99 * HOUR_MS, HOUR, closed_ms=list(range(-2 * HOUR_MS, 0, STEP_MS)))
    assert not any(space.detail for space in broker.run(HOUR_MS // 2, uploads_per_minute=12))
    assert broker.run(5 * MINUTE_MS)[-1].is_low


def test_outage_is_reported_long_before_the_disk_is_full_and_until_uploads_catch_up() -> None:
    broker = Broker(MINUTE_MS, 3 * HOUR)
    broker.run(10 * MINUTE_MS, uploads_per_minute=99)
    space = broker.run(10 * MINUTE_MS)[-1]
    assert space.is_low
    assert space.time_left_ms == pytest.approx(170 * MINUTE_MS, rel=0.03)
    assert space.detail is not None
    assert space.detail.startswith("/data: pins will fill Kafka's disk in about 2 h (")
    assert broker.run(2 * MINUTE_MS, uploads_per_minute=999)[-1].detail is None


@pytest.mark.parametrize(("free_hours", "is_low"), [(2, True), (100, False)])
def test_earliest_time_is_known_before_kafka_deletes_a_pinned_segment(free_hours: int, is_low: bool) -> None:
    space = Broker(7 * 24 * HOUR_MS, free_hours * HOUR).run(15 * MINUTE_MS)[-1]
    assert (space.sole_copy_bytes, space.time_left_ms, space.is_low) == (0, free_hours * HOUR_MS, is_low)
    assert "at the earliest" in str(space.detail)


@pytest.mark.parametrize(
    ("limits", "limit", "hours"),
    [
        ({"drop_bytes": 96 * HOUR}, "tierd.disk.drop.bytes", 4),
        ({"max_bytes": 2 * HOUR, "drop_bytes": 96 * HOUR}, "watch.pin.max.bytes", 2),
        ({"max_bytes": 200 * HOUR}, "disk", 100),
    ],
)
def test_nearest_limit_applies(limits: dict[str, int], limit: str, hours: int) -> None:
    space = Broker(0, 100 * HOUR, **limits).run(15 * MINUTE_MS)[-1]
    assert (space.limit, space.is_low) == (limit, hours < 6)
    assert space.time_left_ms == pytest.approx(hours * HOUR_MS - 15 * MINUTE_MS, rel=0.01)


@pytest.mark.parametrize(("free_segments", "is_low"), [(199, True), (201, False)])
def test_pins_found_at_startup_are_not_growth_but_may_use_half_the_space(free_segments: int, is_low: bool) -> None:
    broker = Broker(0, free_segments * SEGMENT, closed_ms=list(range(-HOUR_MS, -HOUR_MS + 100)))
    forecasts = broker.run(15 * MINUTE_MS, writes=False)
    assert {(space.time_left_ms, space.is_low) for space in forecasts} == {(None, is_low)}
