"""The order in which the limiter admits requests."""

import threading
from queue import SimpleQueue

import pytest

from kit.fakes.clock import FakeClock
from tierd.base.errors import RemoteUnavailable
from tierd.remote.errors import NotFound, RequestTimedOut, Throttled
from tierd.remote.transfer import concurrency
from tierd.remote.transfer.concurrency import AdaptiveLimit, ConcurrencyLimiter
from tierd.remote.transfer.priority import Priority, use_priority

WAIT_S = 20


class Request:
    """A request in a thread. The constructor returns once it is admitted or waiting."""

    def __init__(self, limiter, priority):
        self.admitted, self._finish, self._decided = threading.Event(), threading.Event(), SimpleQueue()
        self._thread = threading.Thread(target=self._run, args=(limiter, priority), daemon=True)
        self._thread.start()
        self._decided.get(timeout=WAIT_S)

    def _run(self, limiter, priority):
        with use_priority(priority), limiter.request(lambda: self._decided.put(None)):
            self.admitted.set()
            self._decided.put(None)
            self._finish.wait()

    def finish(self):
        self._finish.set()
        self._thread.join(WAIT_S)


@pytest.fixture
def clock():
    return FakeClock()


@pytest.fixture
def limiter(clock, monkeypatch):
    monkeypatch.setattr(concurrency, "_POLL_S", 0.005)
    return ConcurrencyLimiter(clock, AdaptiveLimit(initial=4))


@pytest.fixture
def start(limiter):
    started = []

    def start(priority, count):
        started.extend(Request(limiter, priority) for _ in range(count))
        return started[-count:]

    yield start
    for request in sorted(started, key=lambda request: not request.admitted.is_set()):
        request._finish.set()
    for request in started:
        request.finish()
    assert limiter.in_flight == 0


def admitted(requests):
    return [request.admitted.is_set() for request in requests]


def test_consumer_does_not_wait_for_uploads_and_gets_the_next_free_slot(start):
    uploads = start(Priority.BULK, 5)
    consumers = start(Priority.CONSUMER, 3)
    assert admitted(uploads) == [True] * 4 + [False]
    assert admitted(consumers) == [True, True, False]
    for upload in uploads[:3]:
        upload.finish()
    assert consumers[2].admitted.wait(WAIT_S)
    assert not uploads[4].admitted.is_set()


@pytest.mark.parametrize("priority", [Priority.METADATA, Priority.PREFETCH, Priority.BULK, Priority.BACKGROUND])
def test_consumers_do_not_starve_other_priorities(start, priority):
    start(Priority.CONSUMER, 6)
    first, second = start(priority, 2)
    assert admitted([first, second]) == [True, False]
    first.finish()
    assert second.admitted.wait(WAIT_S)


def test_wait_behind_hanging_requests_is_bounded_except_for_bulk(start, clock):
    start(Priority.METADATA, 4)
    (head,), (_, part) = start(Priority.METADATA, 1), start(Priority.BULK, 2)
    assert admitted([head, part]) == [False, False]
    clock.advance(5000)
    assert head.admitted.wait(WAIT_S)
    assert not part.admitted.wait(0.05)


def test_waiter_that_gives_up_leaks_no_slot(start, limiter):
    def give_up():
        raise RemoteUnavailable("closed")

    start(Priority.METADATA, 4)
    with pytest.raises(RemoteUnavailable), limiter.request(give_up):
        pass
    assert limiter.in_flight == 4


def test_nested_request_reuses_the_slot(limiter):
    with limiter.request(), limiter.request():
        assert limiter.in_flight == 1


@pytest.mark.parametrize(
    ("error", "limit"),
    [(Throttled("x"), 21), (RequestTimedOut("x"), 21), (RemoteUnavailable("x"), 32), (NotFound("x"), 32)],
)
def test_only_throttling_and_timeouts_lower_the_limit(clock, error, limit):
    limiter = ConcurrencyLimiter(clock)
    with pytest.raises(type(error)), limiter.request():
        raise error
    assert limiter.limit == limit


def test_slow_responses_to_consumers_hold_back_uploads_but_not_metadata(start, limiter):
    uploads = start(Priority.BULK, 3)
    with use_priority(Priority.CONSUMER):
        for _ in range(4):
            limiter.record_latency(500)
    uploads[0].finish()
    assert admitted([*start(Priority.BULK, 1), *start(Priority.METADATA, 1)]) == [False, True]


def test_overload_is_logged_once_a_minute(clock, caplog):
    caplog.set_level("INFO", "tierd")
    limiter = ConcurrencyLimiter(clock)
    for _ in range(4):
        with pytest.raises(Throttled), limiter.request():
            raise Throttled("SlowDown")
        clock.advance(25_000)
    assert [record.why for record in caplog.records] == ["SlowDown"] * 2
