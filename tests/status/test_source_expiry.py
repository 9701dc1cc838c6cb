"""The rule that warns before a mirror's backlog expires in its source."""

import pytest

from tierd.status.mirror_progress import Backlog, SourceRetention, find_expiry_risk

HOUR_MS = 3_600_000
BY_TIME, BY_SIZE = SourceRetention(retention_ms=10 * HOUR_MS), SourceRetention(retention_bytes=100_000)


def judge(retention, before, now, *, is_source_deleting=False):
    """*before* and *now* are (start, stop, age in hours), 30 s apart. An offset takes 100 bytes."""
    backlogs = [
        Backlog(at_ms=at_ms, start=start, stop=stop, age_ms=int(hours * HOUR_MS), source_log_start=100)
        for at_ms, (start, stop, hours) in ((0, before), (30_000, now))
    ]
    return find_expiry_risk(*backlogs, retention, bytes_per_offset=100, is_source_deleting=is_source_deleting)


@pytest.mark.parametrize(
    ("before", "now", "is_at_risk"),
    [
        pytest.param((100, 200, 4.9), (100, 210, 4.91), False, id="paused below half"),
        pytest.param((100, 200, 5.0), (100, 200, 5.01), True, id="paused and idle"),
        pytest.param((100, 10**9, 10.5), (10**6, 10**9, 10.4), False, id="first catch-up"),
        pytest.param((100, 10**4, 8.0), (1000, 10**4, 8.01), False, id="burst that is fetched in time"),
        pytest.param((100, 10**9, 8.0), (1000, 10**9, 8.01), True, id="shrinks too slowly"),
    ],
)
def test_time_limit(before, now, is_at_risk):
    assert (judge(BY_TIME, before, now) is not None) == is_at_risk
    assert judge(SourceRetention(), before, now) is None


@pytest.mark.parametrize(
    ("before", "now", "is_at_risk"),
    [
        pytest.param((700, 1000, 0), (700, 1100, 0), False, id="paused below half"),
        pytest.param((500, 1000, 0), (550, 1100, 0), True, id="slower than the producers"),
        pytest.param((100, 1000, 0), (250, 1100, 0), False, id="first catch-up"),
    ],
)
def test_size_limit_and_moving_log_start(before, now, is_at_risk):
    assert (judge(BY_SIZE, before, now) is not None) == is_at_risk
    assert (judge(SourceRetention(), before, now, is_source_deleting=True) is not None) == is_at_risk


@pytest.mark.parametrize(
    ("policy", "limit", "expected"),
    [("delete", "5", 5), ("compact,delete", "0", 0), ("compact", "5", None), (None, "-1", None), (None, "x", None)],
)
def test_limits_apply_only_if_the_source_deletes(policy, limit, expected):
    config = {"cleanup.policy": policy, "retention.ms": limit, "retention.bytes": limit}
    assert SourceRetention.parse(config) == SourceRetention(retention_ms=expected, retention_bytes=expected)
