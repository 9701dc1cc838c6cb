"""An outage is detected, logged and described once, however many requests fail."""

import logging
from contextlib import suppress

import botocore.exceptions as boto
import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from tierd.base.errors import RemoteUnavailable
from tierd.base.log_output import OutageLogFilter
from tierd.remote.errors import AccessRefused, BucketFull, NotFound, RequestRefused, SourceChanged
from tierd.remote.format.failures import Operation
from tierd.remote.stores.http.retry import EndpointNotice, describe_endpoint
from tierd.remote.stores.s3.error_mapping import map_error
from tierd.remote.wrappers.availability import MonitoredStore
from tierd.status.problems import describe_detail
from tierd.tiering.failures import FailureTracker, OutageDetector

ENDPOINT = "http://127.0.0.1:21100"
KEY = "p/orders/0/1.log"


def connection_error(key=KEY):
    refused = boto.EndpointConnectionError(endpoint_url=f"{ENDPOINT}/bucket/{key}")
    refused.__cause__ = ConnectionRefusedError(111, "Connection refused")
    error = map_error(key, refused)
    error.__cause__ = refused
    return error


class Bucket:
    def __init__(self):
        self.clock = FakeClock()
        self.plain, self.detector = MemoryStore(self.clock), OutageDetector(ENDPOINT, self.clock)
        self.store = MonitoredStore(self.plain, self.clock, self.detector)

    def call(self, error=None, *, listing=False, meanwhile=lambda: None):
        def before(*_):
            meanwhile()
            self.clock.advance(1_000)
            if error is not None:
                raise error

        self.plain.before = before
        with suppress(RemoteUnavailable, NotFound):
            list(self.store.list("p/")) if listing else self.store.head(KEY)
        return self.detector.current(self.store.calls.silent_ms)


def test_call_that_needs_no_request_does_not_end_an_outage():
    bucket = Bucket()
    store, empty, done = bucket.store, bucket.store.begin_upload("p/a"), bucket.store.begin_upload("p/b")
    done.put_part(1, b"", crc32c=0)
    done.complete()
    store.put("p/c", b"", crc32c=0)
    next(listing := store.list("p/"))
    bucket.clock.advance(5_000)
    assert store.calls.silent_ms == 0
    outage = bucket.call(connection_error())
    bucket.plain.before = lambda *_: None
    store.begin_upload("p/d")
    empty.put_part(1, b"", crc32c=0)
    done.complete()
    store.delete([])
    assert len(list(listing)) == 1
    store.calls.record_activity(0)
    for error in (SourceChanged("local"), RequestRefused(KEY, "InvalidBlobName", "not sent")):
        with suppress(type(error)), store.calls.one():
            raise error
    assert (store.calls.silent_ms, bucket.detector.current()) == (1_000, outage)
    assert outage is not None
    assert bucket.call() is None


def test_start_and_end_are_logged_once(caplog):
    caplog.set_level(logging.INFO)
    bucket, ends = Bucket(), []
    bucket.detector.listeners.append(lambda: ends.append(1))
    outages = [bucket.call(connection_error()) for _ in range(239)]
    assert len(set(outages)) == 1
    assert bucket.call(SourceChanged("local")) is not None
    bucket.clock.advance(-1_000)
    assert bucket.call() is None
    assert bucket.call() is None
    text = str(outages[0])
    assert text.startswith(f"cannot reach {ENDPOINT} since 20")
    assert text.endswith(" UTC: Connection refused; retrying")
    assert (caplog.messages, ends) == ([f"bucket unreachable: {text}", "bucket reachable again after 4m"], [1])


@pytest.mark.parametrize(
    ("error", "is_effect"),
    [
        (connection_error(), True),
        (OSError(str(connection_error())), False),
        (SourceChanged(str(connection_error())), False),
        (BucketFull(str(connection_error())), False),
    ],
)
def test_outage_replaces_a_failure_by_the_type_of_its_error(error, is_effect):
    outage = Bucket().call(connection_error())
    tracker = FailureTracker()
    for _ in range(2):
        tracker.failed(Operation.UPLOAD, error)
    (failure,) = tracker.current()
    assert describe_detail(failure, outage) == (str(outage) if is_effect else failure.detail)
    assert describe_detail(failure, None) == failure.detail


def test_error_response_is_an_outage_only_for_a_listing_or_after_a_minute():
    denied = AccessRefused(f"{KEY}: AccessDenied: no\x1b[2J token=hunter2")
    bucket = Bucket()
    assert bucket.call(denied) is None
    bucket.clock.advance(60_000)
    for outage in (bucket.call(denied), Bucket().call(denied, listing=True)):
        assert str(outage).startswith(f"cannot use {ENDPOINT} since ")
        assert str(outage).endswith(r"UTC: AccessDenied: no\x1b[2J token=***; retrying")


def test_missing_list_permission_is_one_outage_although_reads_succeed():
    bucket = Bucket()
    outage = bucket.call(AccessRefused("p/: AccessDenied: no"), listing=True)
    assert bucket.call() == outage is not None
    assert bucket.call(listing=True) is None


def test_one_broken_connection_or_a_shutdown_is_no_outage():
    bucket = Bucket()

    def succeed():
        bucket.clock.advance(1)
        bucket.detector.succeeded(is_listing=False)

    assert bucket.call(connection_error(), meanwhile=succeed) is None
    assert bucket.call(connection_error(), meanwhile=bucket.store.close) is None


def test_hanging_requests_are_an_outage_after_a_minute():
    detector = Bucket().detector
    assert detector.current(59_999) is None
    assert str(detector.current(60_000)).endswith("UTC: no response; retrying")


@pytest.mark.parametrize(("is_outage", "level", "lines"), [(True, "INFO", 1), (False, "INFO", 3), (True, "DEBUG", 3)])
def test_retries_are_not_logged_during_an_outage(caplog, is_outage, level, lines):
    caplog.set_level(level, "tierd")
    log = logging.getLogger("tierd.test")
    log.warning("upload failed: %s", connection_error())
    log.warning("cannot scan", extra={"why": connection_error()})
    log.warning("upload failed: %s", OSError("local"))
    log_filter = OutageLogFilter()
    log_filter.is_outage = lambda: is_outage
    assert sum(map(log_filter.filter, caplog.records)) == lines


@pytest.mark.parametrize("responds", [False, True])
def test_silent_endpoint_is_named_without_its_password(caplog, monkeypatch, responds):
    monkeypatch.setattr("tierd.remote.stores.http.retry._NOTICE_AFTER_S", 60 if responds else 0)
    notice = EndpointNotice("http://ada:hunter2@127.0.0.1:21100/path?x=1")
    notice.start()
    notice.start()
    if responds:
        notice.cancel()
    notice._timer.join()
    assert caplog.messages == ([] if responds else [f"no response from {ENDPOINT} yet; still trying"])
    assert describe_endpoint("https://[::1]:9000/") == "https://[::1]:9000"
