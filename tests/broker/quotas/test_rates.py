"""Rates over sliding windows, and token buckets."""

import pytest

from tierd.broker.quotas.manager import SampledRate, TokenBucket

WINDOWS, MS = 11, 1000


def test_usage_below_the_quota_is_never_throttled() -> None:
    windows = SampledRate(WINDOWS, MS)
    assert not any(windows.add(1000, 1100, second * MS) for second in range(100))


def test_burst_may_use_the_quota_of_all_windows() -> None:
    windows = SampledRate(WINDOWS, MS)
    assert windows.add(10_000, 1000, 0) == 0
    # 11,000 in ten seconds is 10% over the quota, which one more second makes up for.
    assert windows.add(1000, 1000, 1) == 1000


@pytest.mark.parametrize("amount", [10_001, 25_000, 1_000_000])
def test_throttle_time_brings_the_rate_down_to_the_quota(amount: int) -> None:
    pause_ms = SampledRate(WINDOWS, MS).add(amount, 1000, 0)
    assert amount * 1000 / (10_000 + pause_ms) == pytest.approx(1000, rel=1e-3)


def test_remaining_throttle_time_decreases() -> None:
    windows = SampledRate(WINDOWS, MS)
    assert windows.owed_ms(1000, 0) == 0
    assert windows.add(12_000, 1000, 0) == 2000
    assert windows.owed_ms(1000, 0) == 2000
    assert windows.owed_ms(1000, 10_500) == pytest.approx(1500, abs=1)  # rounded up
    assert windows.owed_ms(1000, 11_000) == 0  # the window has expired
    assert windows.add(1000, 1000, 11_000) == 0


def test_old_windows_expire() -> None:
    windows = SampledRate(WINDOWS, MS)
    windows.add(1_000_000, 1, 0)
    assert windows.add(0, 1, 10_999) > 0
    assert windows.add(0, 1, 11_000) == 0


def test_bucket_in_debt_rejects_strict_requests_until_repaid() -> None:
    bucket = TokenBucket(10, 0)
    assert bucket.take(30, 1, 10, 0, strict=True)
    assert bucket.debt_ms(1, 0) == 20_000
    assert not bucket.take(1, 1, 10, 19_000, strict=True)
    assert bucket.debt_ms(1, 19_000) == 1000
    assert bucket.take(1, 1, 10, 20_000, strict=True)
    assert bucket.take(5, 1, 10, 20_000, strict=False)
    assert bucket.debt_ms(1, 20_000) == 6000


def test_bucket_does_not_exceed_its_capacity() -> None:
    bucket = TokenBucket(10, 0)
    assert bucket.take(0, 1, 10, 10**9, strict=True)
    assert bucket.take(11, 1, 10, 10**9, strict=True)
    assert bucket.debt_ms(1, 10**9) == 1000


@pytest.mark.parametrize("most_per_s", [1e-9, 1e-300, 5e-324])
def test_tiny_quota_gives_the_maximum_throttle_time(most_per_s: float) -> None:
    assert SampledRate(11, 1000).add(1e6, most_per_s, 0) == 2**31 - 1
    bucket = TokenBucket(most_per_s, 0)
    bucket.take(1e6, most_per_s, most_per_s, 0, strict=False)
    assert bucket.debt_ms(most_per_s, 0) == 2**31 - 1
