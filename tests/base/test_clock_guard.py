"""The clock guard's verdicts, within a run and across restarts."""

import pytest

from kit.fakes.clock import FakeClock
from tierd.base.clock_guard import DOWNTIME_LIMIT_MS, MAX_WAIT_MS, ClockGuard, load_clock_record, save_clock_record
from tierd.config.topic_settings import DAY_MS, HOUR_MS
from tierd.status.retention import describe_clock_alarm, describe_clock_note
from tierd.storage.fs.posix_disk import PosixDisk

YEAR_MS = 365 * DAY_MS


class Host:
    def __init__(self, root):
        self.path = root / "clock.json"
        self.clock = FakeClock()
        self.started_ms = self.clock.now_ms()
        self.has_bucket = False
        self.guard = ClockGuard(self.clock, bucket_time_ms=self.bucket_time_ms)

    def bucket_time_ms(self):
        return self.started_ms + self.clock.monotonic_ms() if self.has_bucket else None

    def step(self, by_ms):
        self.clock.step_wall(by_ms)
        return self.guard.check()

    def run(self, for_ms):
        self.clock.advance(for_ms)
        return self.guard.check()

    def restart(self, step_ms):
        self.guard.check()
        save_clock_record(PosixDisk(), self.path, self.guard.record)
        self.clock.step_wall(step_ms)
        self.guard = ClockGuard(self.clock, bucket_time_ms=self.bucket_time_ms)
        self.guard.restore(load_clock_record(self.path))
        return self.guard.check()


@pytest.fixture
def host(tmp_path):
    return Host(tmp_path)


@pytest.mark.parametrize(("step_ms", "direction"), [(YEAR_MS, "ahead of"), (-HOUR_MS, "behind")])
def test_contradiction_suspends_until_the_clocks_agree(host, step_ms, direction):
    host.has_bucket = True
    host.step(step_ms)
    verdict = host.run(100 * DAY_MS)
    assert verdict.deadline_ms(0, 1) is None
    assert host.guard.expiry_time_ms() == 0
    assert f"{direction} the bucket's" in describe_clock_alarm(verdict)
    assert host.step(-step_ms).is_trusted


def test_bucket_confirms_downtime_at_once(host):
    host.started_ms += 30 * DAY_MS
    assert not host.restart(30 * DAY_MS).is_trusted
    host.has_bucket = True
    assert host.guard.check().is_trusted


def test_contradiction_is_remembered_when_the_bucket_is_unreachable(host):
    host.has_bucket = True
    host.step(YEAR_MS)
    host.run(2 * MAX_WAIT_MS)
    host.guard.check()
    save_clock_record(PosixDisk(), host.path, host.guard.record)
    guard = ClockGuard(host.clock)
    guard.restore(load_clock_record(host.path))
    assert guard.check().wait_ms == MAX_WAIT_MS


def test_short_downtime_delays_nothing(host):
    assert host.restart(DOWNTIME_LIMIT_MS).is_trusted


@pytest.mark.parametrize(("jump_ms", "wait_ms"), [(2 * HOUR_MS, 2 * HOUR_MS), (YEAR_MS, MAX_WAIT_MS)])
def test_jump_is_accepted_after_a_bounded_running_time(host, jump_ms, wait_ms):
    verdict = host.restart(jump_ms)
    assert verdict.wait_ms == wait_ms
    assert verdict.deadline_ms(host.started_ms, 1000) == host.clock.now_ms() + 1000
    assert host.guard.expiry_time_ms() == host.started_ms
    assert (describe_clock_note(verdict) is None) == (describe_clock_alarm(verdict) is not None) == (jump_ms == YEAR_MS)
    host.run(wait_ms - 1)
    assert host.restart(0).wait_ms == 1
    assert host.run(1).is_trusted


def test_restart_does_not_accept_a_small_jump(host):
    host.step(HOUR_MS // 2)
    assert host.restart(0).jump_ms == HOUR_MS // 2


def test_setting_the_clock_back_ends_the_delay(host):
    host.restart(YEAR_MS)
    host.run(HOUR_MS)
    verdict = host.restart(-YEAR_MS + HOUR_MS // 2)
    assert verdict.is_trusted
    assert verdict.corrections == ()


def test_jump_near_the_end_of_a_delay_gets_its_own(host):
    host.step(2 * HOUR_MS)
    host.run(2 * HOUR_MS - 1)
    host.step(YEAR_MS)
    verdict = host.run(1)
    assert (verdict.jump_ms, verdict.wait_ms) == (YEAR_MS, MAX_WAIT_MS)


def test_host_that_runs_an_hour_a_day_still_expires_data(host):
    for _ in range(100):
        host.restart(23 * HOUR_MS)
        host.run(HOUR_MS)
    assert host.clock.now_ms() - host.guard.expiry_time_ms() < 50 * DAY_MS


@pytest.mark.parametrize("has_bucket", [False, True])
def test_bucket_gets_the_true_time_while_the_clock_is_still_slow(host, has_bucket):
    host.has_bucket = has_bucket
    host.restart(-YEAR_MS)
    for running_ms, is_slow in ((HOUR_MS, True), (MAX_WAIT_MS, has_bucket)):
        stamp_ms = host.run(running_ms).now_ms
        assert host.guard.correct_ms(stamp_ms) == stamp_ms + YEAR_MS * is_slow


@pytest.mark.parametrize("has_bucket", [False, True])
def test_timestamps_of_a_slow_clock_expire_by_their_true_age(host, has_bucket):
    host.has_bucket = has_bucket
    host.restart(-YEAR_MS)
    host.run(HOUR_MS)
    stamp_ms = host.clock.now_ms()
    host.restart(YEAR_MS)
    assert host.guard.correct_ms(stamp_ms) == stamp_ms + YEAR_MS  # uploads do not wait until the jump is accepted
    assert host.guard.correct_ms(host.started_ms) == host.started_ms
    host.run(MAX_WAIT_MS)
    verdict = host.restart(0)
    assert verdict.is_trusted
    assert verdict.deadline_ms(stamp_ms, 7 * DAY_MS) == stamp_ms + YEAR_MS + 7 * DAY_MS
    assert verdict.deadline_ms(host.started_ms, 7 * DAY_MS) == host.started_ms + 7 * DAY_MS
    assert host.guard.expiry_time_ms(7 * DAY_MS) == 0
    host.run(7 * DAY_MS)
    assert host.guard.expiry_time_ms(7 * DAY_MS) == host.clock.now_ms()


@pytest.mark.parametrize("has_bucket", [False, True])
@pytest.mark.parametrize(
    "steps_h", [(958, -2), (958, 2), (480, 480), (960, -2), (960, -2, 2), (962, -2), (900, *[1] * 20)], ids=str
)
def test_slow_clock_that_is_corrected_in_steps_expires_nothing_early(host, has_bucket, steps_h):
    host.has_bucket = has_bucket
    stamp_ms = host.step(-960 * HOUR_MS).now_ms
    for step_h in steps_h:
        host.step(step_h * HOUR_MS)
        assert host.guard.expiry_time_ms(7 * DAY_MS) < stamp_ms + 7 * DAY_MS
        host.run(min(abs(step_h) * HOUR_MS, MAX_WAIT_MS))
        verdict = host.restart(0)
        assert host.guard.expiry_time_ms(7 * DAY_MS) < stamp_ms + 7 * DAY_MS
        assert verdict.skew_ms or verdict.deadline_ms(stamp_ms, 7 * DAY_MS) > verdict.now_ms
    verdict = host.run(8 * DAY_MS)
    assert verdict.skew_ms or verdict.deadline_ms(stamp_ms, 7 * DAY_MS) <= verdict.now_ms
    assert verdict.skew_ms or host.guard.expiry_time_ms(7 * DAY_MS) == verdict.now_ms


def test_daily_downtime_after_correcting_a_fast_clock_does_not_stop_expiry(host):
    host.step(-YEAR_MS)
    for _ in range(40):
        host.restart(HOUR_MS)
        host.run(23 * HOUR_MS)
    assert host.clock.now_ms() - host.guard.expiry_time_ms(7 * DAY_MS) < DAY_MS


def test_correcting_a_fast_clock_delays_nothing(host):
    host.step(YEAR_MS)
    host.run(MAX_WAIT_MS)
    assert host.step(-YEAR_MS).deadline_ms(host.clock.now_ms(), 1) == host.clock.now_ms() + 1


@pytest.mark.parametrize("content", [b"", b"[]", b"null", b'{"trusted_ms": "x", "slow": null, "corrections": []}'])
def test_unreadable_record_is_ignored(host, content):
    host.path.write_bytes(content)
    assert load_clock_record(host.path) is None
