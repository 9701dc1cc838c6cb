"""Rate limits: pacing, fairness and request priorities."""

import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from pydantic import SecretStr

from kit.fakes.clock import FakeClock
from kit.servers.seaweedfs import ACCESS_KEY, SECRET_KEY, SeaweedServer
from tierd.base.clock import SystemClock
from tierd.base.errors import RemoteUnavailable
from tierd.config.bucket import S3
from tierd.config.model import RemoteSettings
from tierd.remote.crc import crc32c
from tierd.remote.store import ObjectStore
from tierd.remote.stores.factory import open_store
from tierd.remote.stores.http.watchdog import _THREAD, Watchdog, extend_deadline
from tierd.remote.wrappers.availability import AvailabilityTracker
from tierd.remote.wrappers.rate_limits import Pacer, RateLimits, RequestPriority, request_priority
from tierd.storage.fs.posix_disk import PosixDisk

_LONG_S = 30


def test_first_bytes_wait_for_the_limit() -> None:
    rate = Pacer(1000)
    assert rate.take(5_000, 500) == 5_500
    assert rate.take(5_000, 500) == 6_000


def test_idle_time_allows_only_a_small_burst() -> None:
    rate = Pacer(1000)
    rate.take(0, 1000)
    assert rate.take(60_000, 1000) == 60_900, "a tenth of a second, not a minute"


def test_late_wakeup_loses_no_capacity() -> None:
    rate = Pacer(1000)
    assert rate.take(0, 100) == 100
    assert rate.take(150, 100) == 200


@pytest.mark.parametrize("pieces", [1, 7, 300])
def test_rate_is_never_exceeded(pieces: int) -> None:
    rate, now_ms, sent = Pacer(10_000), 0, 0
    for _ in range(pieces):
        now_ms = max(now_ms, round(rate.take(now_ms, 333) + 0.5))
        sent += 333
        assert sent <= 10_000 * now_ms / 1000


def test_no_limits_means_no_waiting_or_splitting() -> None:
    limits = RateLimits(SystemClock())
    for acquire in (limits.request, lambda: limits.upload(1 << 40), lambda: limits.download(1 << 40)):
        acquire()
    assert (limits.upload_piece(7), limits.download_piece(7), limits.any) == (7, 7, False)


def test_uploads_share_the_limit() -> None:
    limits = RateLimits(SystemClock(), upload=400_000)
    sent = [0, 0]
    begun = threading.Barrier(2)

    def send(which: int) -> None:
        begun.wait(_LONG_S)
        while sum(sent) < 100_000:
            limits.upload(4096)
            sent[which] += 4096

    started = time.monotonic()
    with ThreadPoolExecutor(2) as threads:
        list(threads.map(send, (0, 1)))
    took_s = time.monotonic() - started
    assert sum(sent) <= 400_000 * (took_s + 0.1)
    assert min(sent) >= 0.3 * sum(sent)


def _queue_up(
    limits: RateLimits, urgencies: list[RequestPriority], done: list[RequestPriority]
) -> list[threading.Thread]:
    """Start one waiting thread per priority, in order."""
    assert limits._requests is not None
    waiting = limits._requests._waiting
    threads = []

    def request(urgency: RequestPriority) -> None:
        with request_priority(urgency):
            limits.request()
        done.append(urgency)

    for number, urgency in enumerate(urgencies, 1):
        thread = threading.Thread(target=request, args=(urgency,))
        thread.start()
        threads.append(thread)
        _until(lambda number=number: sum(map(len, waiting.values())) + len(done) >= number)  # type: ignore[misc]
    return threads


def _until(true: Callable[[], bool]) -> None:
    end = time.monotonic() + _LONG_S
    while not true():
        assert time.monotonic() < end
        threading.Event().wait(0.001)


def test_client_requests_go_first_without_starving_sweeps() -> None:
    limits, done = RateLimits(SystemClock(), requests=4), list[RequestPriority]()
    limits.request()
    later, client = RequestPriority.LATER, RequestPriority.CLIENT
    for thread in _queue_up(limits, [later, later, client, client, client], done):
        thread.join(_LONG_S)
    assert done[:2] == [client, client]
    assert done[2] is later, "the oldest request is served periodically"


def test_close_interrupts_all_waits() -> None:
    limits = RateLimits(SystemClock(), upload=1, download=1, requests=1)
    limits.request()
    errors: list[RemoteUnavailable] = []
    started = threading.Barrier(4)

    def wait(acquire: Callable[[], None]) -> None:
        started.wait(_LONG_S)
        try:
            for _ in range(1000):
                acquire()
        except RemoteUnavailable as error:
            errors.append(error)

    acquirers = (limits.request, lambda: limits.upload(1 << 30), lambda: limits.download(1 << 30))
    threads = [threading.Thread(target=wait, args=(acquire,)) for acquire in acquirers]
    for thread in threads:
        thread.start()
    started.wait(_LONG_S)
    limits.close()
    for thread in threads:
        thread.join(_LONG_S)
    assert len(errors) == 3


@pytest.mark.slow
def test_changing_a_limit_releases_its_waiters() -> None:
    limits = RateLimits(SystemClock(), upload=1, download=1, requests=1)
    limits.request()
    acquirers = (limits.request, lambda: limits.upload(1 << 20), lambda: limits.download(1 << 20))
    waiting = [threading.Thread(target=acquire) for acquire in acquirers]
    for thread in waiting:
        thread.start()
    limits.change(upload=1, download=None, requests=1000)
    waiting[0].join(_LONG_S)
    waiting[2].join(_LONG_S)
    assert [thread.is_alive() for thread in waiting] == [False, True, False], "an unchanged limit still applies"
    limits.change(upload=1 << 40, download=None, requests=None)
    waiting[1].join(_LONG_S)
    assert not waiting[1].is_alive()


_SIZE = 600_000
_FAST = 1_000_000


def _assert_transfers_are_limited(store: ObjectStore) -> None:
    """Upload and download an object, and check that neither is faster than *_FAST* bytes per second."""
    data = bytes(range(256)) * (_SIZE // 256)
    started = time.monotonic()
    store.put("k", data, crc32c=crc32c(data))
    up_s = time.monotonic() - started
    assert store.get("k") == data
    assert store.pieces("k", 0, len(data), b"".join) == data
    down_s = time.monotonic() - started - up_s
    assert up_s >= 0.99 * len(data) / _FAST
    assert down_s >= 2 * len(data) / _FAST - 0.15
    store.close()


@pytest.mark.slow
def test_file_store_obeys_rate_limits(tmp_path: Path) -> None:
    remote = RemoteSettings(upload_per_second=_FAST, download_per_second=_FAST)
    _assert_transfers_are_limited(open_store(f"file:{tmp_path}", remote, disk=PosixDisk(), clock=SystemClock()).store)


@pytest.mark.s3
def test_s3_store_obeys_rate_limits(weed_server: SeaweedServer) -> None:
    secret = SecretStr(SECRET_KEY)
    s3 = S3(endpoint=weed_server.endpoint, region="us-east-1", access_key_id=ACCESS_KEY, secret_access_key=secret)
    remote = RemoteSettings(upload_per_second=_FAST, download_per_second=_FAST, requests_per_second=100, s3=s3)
    url = f"s3://{weed_server.bucket('limited')}/x/"
    _assert_transfers_are_limited(open_store(url, remote, disk=PosixDisk(), clock=SystemClock()).store)


def test_rate_limit_delay_does_not_count_as_unavailability() -> None:
    clock = FakeClock()
    calls = AvailabilityTracker(clock)
    with calls.one():
        clock.advance(50_000)
        assert (calls.silent_ms, calls.oldest_ms) == (50_000, 50_000)
        calls.record_activity(1)
        clock.advance(7)
        assert (calls.silent_ms, calls.oldest_ms) == (7, 7)


def test_rate_limit_delay_extends_the_watchdog_deadline() -> None:
    clock = FakeClock()
    watchdog = Watchdog(clock, 1000)
    with watchdog.request(0):
        before = _THREAD.request
        assert before is not None
        begun_ms, since_ms = before.begun_ms, before.since_ms
        extend_deadline(500)
        assert (before.begun_ms - begun_ms, before.since_ms - since_ms) == (500, 500)
    extend_deadline(500)  # no effect outside a request
    watchdog.close()
