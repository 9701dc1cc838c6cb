"""S3Store against a server that stalls, trickles or truncates: every request ends, and no partial response is
accepted."""

import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest

from kit.fault_injection.s3_fault_plan import Fault, FaultPlan, RequestInfo, always
from kit.fault_injection.s3_proxy import s3_fault_proxy
from kit.servers import seaweedfs
from kit.servers.seaweedfs import SeaweedServer
from tierd.base.clock import SystemClock
from tierd.base.errors import RemoteUnavailable
from tierd.remote import crc
from tierd.remote.errors import AccessRefused
from tierd.remote.store import PIECE_BYTES
from tierd.remote.stores.http import watchdog
from tierd.remote.stores.http.retry import RetryPolicy
from tierd.remote.stores.http.watchdog import (
    MAX_ATTEMPT_TIMEOUTS,
    MIN_PROGRESS_BYTES,
    STALL_TIMEOUTS,
    WatchedRequest,
    find_stall_reason,
)
from tierd.remote.stores.s3.capability_probe import probe
from tierd.remote.stores.s3.store import S3Store

TIMEOUT_MS = 200
PATIENT_MS = 30_000
"""The timeout for requests that must succeed even on a slow machine."""
BIG = bytes(range(256)) * (PIECE_BYTES // 256 + 1)
ONCE = RetryPolicy(tries=1)


@pytest.fixture(scope="module")
def bucket(weed_server: SeaweedServer) -> str:
    """A bucket with one object."""
    name = weed_server.bucket("bad-store")
    with store_of(weed_server.endpoint, name, ONCE, PATIENT_MS) as good:
        put(good, "there", BIG)
    return name


@contextmanager
def faulty_store(
    server: SeaweedServer, bucket: str, plan: FaultPlan, policy: RetryPolicy = ONCE, timeout_ms: int = TIMEOUT_MS
) -> Iterator[S3Store]:
    with s3_fault_proxy(server.endpoint, plan) as bad, store_of(bad.endpoint, bucket, policy, timeout_ms) as store:
        yield store


@contextmanager
def store_of(endpoint: str, bucket: str, policy: RetryPolicy | None, timeout_ms: int) -> Iterator[S3Store]:
    options = seaweedfs.options(endpoint, timeout_ms=timeout_ms)
    store = S3Store(bucket, options, clock=SystemClock(), policy=policy)
    try:
        yield store
    finally:
        store.close()


def put(store: S3Store, key: str, data: bytes) -> None:
    store.put(key, data, crc32c=crc.crc32c(data))


REQUESTS: dict[str, Callable[[S3Store], object]] = {
    "put": lambda store: put(store, "k", b"x"),
    "put in pieces": lambda store: put(store, "k", BIG),
    "get": lambda store: store.get("there"),
    "range": lambda store: store.get("there", 5, 9),
    "pieces": lambda store: store.pieces("there", 0, len(BIG), b"".join),
    "head": lambda store: store.head("there"),
    "list": lambda store: list(store.list("")),
    "folders": lambda store: list(store.list_folders("")),
    "delete": lambda store: store.delete(["gone"]),
    "begin": lambda store: store.begin_upload("parts").abort(),
    "uploads": lambda store: list(store.list_uploads("")),
}


@pytest.mark.s3
@pytest.mark.parametrize("fault", [Fault.DRIP, Fault.STALL, Fault.RESET, Fault.LOST])
def test_every_request_fails_when_the_server_stalls_or_resets(
    weed_server: SeaweedServer, bucket: str, fault: Fault
) -> None:
    with faulty_store(weed_server, bucket, always([fault])) as store:
        for name, request in REQUESTS.items():
            with pytest.raises(RemoteUnavailable):
                pytest.fail(f"{name} gave {request(store)}")


@pytest.mark.s3
def test_response_truncated_at_any_point_is_an_error(weed_server: SeaweedServer, bucket: str) -> None:
    """This includes truncated headers, which http.client would accept as complete."""
    for seed in range(4):
        plan = FaultPlan(seed, 1, weights={Fault.TRUNCATED: 1})
        with faulty_store(weed_server, bucket, plan) as store:
            for name, request in REQUESTS.items():
                with pytest.raises(RemoteUnavailable):
                    pytest.fail(f"{name} gave {request(store)}")


@pytest.mark.s3
def test_stalled_request_is_retried(weed_server: SeaweedServer, bucket: str) -> None:
    first = FaultPlan(1, 1, max_faults=1, weights={Fault.DRIP: 1})
    with faulty_store(weed_server, bucket, first, RetryPolicy(tries=9, limit_ms=60_000), 500) as store:
        put(store, "again", b"x")
        assert store.requests["put_object"] >= 2
        assert store.get("again") == b"x"


@pytest.mark.s3
@pytest.mark.parametrize("fault", [Fault.EXPIRED, Fault.EXPIRED_403])
def test_head_with_expired_credentials_raises_access_refused(
    weed_server: SeaweedServer, bucket: str, fault: Fault
) -> None:
    """The response to HEAD has no body with an error code."""
    with faulty_store(weed_server, bucket, always([fault]), ONCE, PATIENT_MS) as store, pytest.raises(AccessRefused):
        store.head("there")


@pytest.mark.s3
@pytest.mark.parametrize("fault", [Fault.SLOW_DOWN, Fault.LOST, Fault.DONE_500, Fault.RESET])
def test_probe_results_are_unaffected_by_transient_errors(
    weed_server: SeaweedServer, bucket: str, fault: Fault
) -> None:
    """Every second request fails. A retried write whose condition does not hold must still fail."""
    with store_of(weed_server.endpoint, bucket, ONCE, PATIENT_MS) as good:
        right = probe(good, "probe/")
    count = iter(range(1000))

    def every_other(_: RequestInfo) -> bool:
        return next(count) % 2 == 0

    again = RetryPolicy(tries=5, first_ms=1, longest_ms=2, limit_ms=60_000)
    with faulty_store(weed_server, bucket, always([fault], only=every_other), again, PATIENT_MS) as store:
        report = probe(store, "probe/")
    assert report.one_writer
    assert report.ranges
    assert report.create_if_absent == right.create_if_absent


@pytest.mark.s3
def test_default_retry_policy_retries_after_a_full_timeout(weed_server: SeaweedServer, bucket: str) -> None:
    once = FaultPlan(1, 1, max_faults=1, weights={Fault.STALL: 1})
    with s3_fault_proxy(weed_server.endpoint, once) as bad, store_of(bad.endpoint, bucket, None, 2_000) as store:
        assert store.get("there", 0, 3) == BIG[:3]
        assert store.requests["get_object"] > 1


def test_stall_detection_thresholds() -> None:
    request = WatchedRequest(begun_ms=1_000, may_be_quiet=False, since_ms=1_000, moved=10)
    quiet, longest = 1_000 + STALL_TIMEOUTS * TIMEOUT_MS, 1_000 + MAX_ATTEMPT_TIMEOUTS * TIMEOUT_MS
    assert find_stall_reason(request, 10, quiet, TIMEOUT_MS) is None
    assert (
        find_stall_reason(request, 12, quiet + 1, TIMEOUT_MS)
        == f"only 2 bytes transferred in {STALL_TIMEOUTS * TIMEOUT_MS + 1} ms"
    )
    assert find_stall_reason(request, None, quiet + 1, TIMEOUT_MS) is None, "no byte counter"
    request.may_be_quiet = True
    assert find_stall_reason(request, 12, longest, TIMEOUT_MS) is None
    assert find_stall_reason(request, 12 + MIN_PROGRESS_BYTES, longest + 1, TIMEOUT_MS) is not None
    request.size_bytes = 3 * 1024 * 1024
    assert find_stall_reason(request, 12 + MIN_PROGRESS_BYTES, longest + 1, TIMEOUT_MS) is None, (
        "a large body gets more time"
    )
    assert find_stall_reason(request, 12 + MIN_PROGRESS_BYTES, longest + 3 * TIMEOUT_MS + 1, TIMEOUT_MS) is not None


def test_transferred_bytes_are_read_from_tcp_info() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        peer, _ = server.accept()
        with peer:
            initial = watchdog._bytes_transferred(client)
            peer.sendall(b"12345")
            assert client.recv(5, socket.MSG_WAITALL) == b"12345"
            assert initial is not None
            assert watchdog._bytes_transferred(client) == initial + 5
        assert watchdog._bytes_transferred(None) is None
