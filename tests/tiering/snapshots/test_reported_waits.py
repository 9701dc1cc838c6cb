"""What a node report names as the cause of an old recovery point."""

import pytest

from kit.builders.competing_segments import PART
from tierd.remote.format.views import WaitReason
from tierd.status.recovery_point import HoldCause
from tierd.tiering.snapshots.recovery_points import list_waits


@pytest.mark.parametrize(("uptime_ms", "reason"), [(5_000, HoldCause.NEXT_REPORT), (30_000, WaitReason.SOURCE)])
def test_kafka_is_not_blamed_right_after_a_start(uptime_ms, reason):
    (wait,) = list_waits({PART: "orders"}, (), {}, lambda _: None, 10**12, 10**12 + uptime_ms)
    assert wait.reason == reason
