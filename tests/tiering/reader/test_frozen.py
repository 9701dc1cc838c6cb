"""A consumer at an archived offset asks for it again and again; the bucket does not hear it each time."""

import pytest

from kit.clock import FakeClock
from tierd.base.errors import Archived
from tierd.remote.errors import ObjectArchived
from tierd.tiering.reader.glacier_backoff import BACKOFF, GlacierBackoff

KEY = "t/0/0.log"


def test_a_frozen_object_is_asked_for_less_and_less_often_until_it_is_thawed() -> None:
    clock = FakeClock()
    frozen = GlacierBackoff(clock)
    asked: list[int] = []
    is_thawed = False

    def get(key: str = KEY) -> None:
        with frozen.guard(key):
            asked.append(clock.monotonic_ms() - begun_ms)
            if not is_thawed:
                raise ObjectArchived(key, "InvalidObjectState", "thaw it")

    begun_ms = clock.monotonic_ms()
    for _ in range(1800):
        with pytest.raises(Archived, match=r"t/0/0\.log: InvalidObjectState: thaw it"):
            get()
        clock.advance(100)
    assert asked == [0, 1000, 3000, 7000, 15000, 31000, 63000, 63000 + BACKOFF.max_ms]
    with pytest.raises(Archived):
        get("another")
    is_thawed = True
    clock.advance(BACKOFF.max_ms)
    get()
    get()
    assert len(asked) == 11, "a thawed one is asked for as any other"
