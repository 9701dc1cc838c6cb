"""Retention rolls an active segment whose records have expired."""

import pytest

from broker.client import T0, Client, batch
from broker.file_tier import FileTier
from broker.running import running
from kit.builders.legacy import with_max_timestamp
from kit.fakes.clock import FakeClock
from tierd.broker.maintenance import housekeeping
from tierd.config.topic_settings import DAY_MS
from tierd.remote.format.views import RemotePartition

MINUTE_MS = 60_000


@pytest.fixture(autouse=True)
def manual_housekeeping(monkeypatch):
    monkeypatch.setattr(housekeeping, "BUSY_TICK_S", 3600.0)
    monkeypatch.setattr(housekeeping, "IDLE_TICK_S", 3600.0)


def produce(broker, records, **config):
    with Client(broker.address) as client:
        client.create("t", **config)
        assert client.produce("t", records).error_code == 0


def after(broker, wait_ms):
    """Run housekeeping *wait_ms* later. Return the log start and the base of the active segment."""
    broker.clock.advance(wait_ms)
    broker.run(broker.broker.housekeeping.step())
    view = broker.call(broker.log("t").view)
    return view.log_start, view.active_base


def test_quiet_topic_is_emptied_and_keeps_its_offsets(tmp_path):
    with running(tmp_path, clock=FakeClock()) as broker:
        produce(broker, batch(), retention_ms=str(MINUTE_MS))
        assert after(broker, MINUTE_MS) == (0, 0)
        assert after(broker, MINUTE_MS) == (3, 3)
        assert after(broker, DAY_MS) == (3, 3)
    with running(tmp_path, clock=FakeClock()) as broker, Client(broker.address) as client:
        assert client.produce("t", batch()).base_offset == 3


def test_old_records_without_a_max_timestamp_expire(tmp_path):
    with running(tmp_path, clock=FakeClock()) as broker:
        produce(broker, with_max_timestamp(batch(t0=T0 - 2 * DAY_MS)), retention_ms=str(DAY_MS))
        assert after(broker, MINUTE_MS) == (3, 3)


def test_size_limit_of_zero_empties_the_topic(tmp_path):
    with running(tmp_path, clock=FakeClock()) as broker:
        produce(broker, batch(), retention_bytes="0")
        assert after(broker, MINUTE_MS) == (3, 3)
        assert after(broker, MINUTE_MS) == (3, 3)


@pytest.mark.parametrize(
    "config",
    [
        {"retention_ms": "1000", "cleanup_policy": "compact"},
        {"retention_bytes": "0", "cleanup_policy": "compact"},
        {"retention_bytes": "1"},
        {"local_retention_ms": "1"},
        {"local_retention_bytes": "0"},
    ],
)
def test_limit_that_does_not_apply_rolls_nothing(tmp_path, config):
    with running(tmp_path, clock=FakeClock()) as broker:
        produce(broker, batch(), **config)
        assert after(broker, MINUTE_MS) == (0, 0)


@pytest.mark.parametrize(
    "config",
    [
        {"retention_ms": "2000"},
        {"local_retention_ms": "2000"},
        {"retention_bytes": "0"},
        {"local_retention_bytes": "0"},
    ],
)
def test_tiered_partition_rolls_unless_a_copy_is_pending(tmp_path, config):
    tier = FileTier(tmp_path / "held")
    with running(tmp_path, tier, clock=FakeClock()) as broker:
        produce(broker, batch(), **config)
        assert after(broker, MINUTE_MS) == (0, 3)
        view = tier.views[-1]
        assert (view.recovery_point, [segment.next_base for segment in view.closed]) == (3, [3])
        produce(broker, batch())
        assert after(broker, MINUTE_MS) == (0, 3)
        copied = RemotePartition(id=view.id, start=0, copied_to=3, log_start=None, size_bytes=1, leader_epoch=0)
        broker.call(lambda: broker.local.remote_changed(copied))
        assert after(broker, MINUTE_MS) == (0, 6)


def test_backfill_does_not_roll_for_local_retention_until_it_stops(tmp_path):
    with running(tmp_path, FileTier(tmp_path / "held"), clock=FakeClock()) as broker:
        produce(broker, batch(t0=T0 - 100 * DAY_MS), local_retention_ms=str(2 * MINUTE_MS))
        assert after(broker, MINUTE_MS) == (0, 0)
        assert after(broker, 2 * MINUTE_MS) == (0, 3)


def test_clock_jump_deletes_nothing_until_it_has_lasted_a_day(tmp_path):
    with running(tmp_path, clock=FakeClock()) as broker:
        produce(broker, batch(), retention_ms=str(30 * DAY_MS))
        broker.call(broker.log("t").roll)
        produce(broker, batch())
        broker.clock.step_wall(365 * DAY_MS)
        assert after(broker, MINUTE_MS)[0] == 0
        assert after(broker, DAY_MS) == (6, 6)


def test_records_that_a_slow_clock_has_stamped_are_kept_for_their_full_time(tmp_path):
    with running(tmp_path, clock=FakeClock()) as broker:
        broker.clock.step_wall(-365 * DAY_MS)
        produce(broker, batch(t0=broker.clock.now_ms()), retention_ms=str(30 * DAY_MS))
        assert after(broker, MINUTE_MS)[0] == 0
        broker.clock.step_wall(365 * DAY_MS)
        assert [after(broker, wait_ms)[0] for wait_ms in (MINUTE_MS, DAY_MS, 28 * DAY_MS, 2 * DAY_MS)] == [0, 0, 0, 3]
