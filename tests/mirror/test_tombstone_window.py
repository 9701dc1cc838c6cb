from types import SimpleNamespace

import pytest

from tierd.mirror.partition import TombstoneWindow

MINUTE_MS = 60_000
DAY_MINUTES = 1440


@pytest.mark.parametrize(
    ("horizon_minute", "is_verified"), [(7, False), (69, False), (6 + DAY_MINUTES, True), (59 + DAY_MINUTES, True)]
)
def test_early_horizon_reveals_that_the_retention_was_lowered(horizon_minute, is_verified):
    """The mirror is down for the first hour. The horizon 69 can be that of a cleaning in minute 59, with 10 minutes."""
    now_ms = 60 * MINUTE_MS
    window = TombstoneWindow()
    window.renew(DAY_MINUTES * MINUTE_MS, now_ms)
    header = SimpleNamespace(
        delete_horizon=True, max_timestamp_ms=6 * MINUTE_MS, base_timestamp_ms=horizon_minute * MINUTE_MS
    )
    assert window.check_batches(0, now_ms, [header]) is is_verified
