"""A consumer's retries at an offset in Glacier do not each cause a GET."""

import pytest

from kit.fakes.clock import FakeClock
from tierd.base.errors import Archived
from tierd.remote.errors import ObjectArchived
from tierd.tiering.fetch.range_fetcher import BACKOFF, GlacierBackoff

KEY = "t/0/0.log"


def test_gets_of_an_archived_object_back_off_until_it_is_restored() -> None:
    clock = FakeClock()
    backoff = GlacierBackoff(clock)
    request_times: list[int] = []
    is_restored = False

    def get(key: str = KEY) -> None:
        with backoff.guard(key):
            request_times.append(clock.monotonic_ms() - start_ms)
            if not is_restored:
                raise ObjectArchived(key, "InvalidObjectState", "thaw it")

    start_ms = clock.monotonic_ms()
    for _ in range(1800):
        with pytest.raises(Archived, match=r"t/0/0\.log: InvalidObjectState: thaw it"):
            get()
        clock.advance(100)
    assert request_times == [0, 1000, 3000, 7000, 15000, 31000, 63000, 63000 + BACKOFF.max_ms]
    with pytest.raises(Archived):
        get("another")
    is_restored = True
    clock.advance(BACKOFF.max_ms)
    get()
    get()
    assert len(request_times) == 11, "a restored object has no backoff"
