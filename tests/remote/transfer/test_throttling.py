"""The S3 store and the scheduler against a server that answers SlowDown above a fixed concurrency."""

import itertools
import threading
import time
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from kit.servers import seaweedfs
from tierd.base.clock import SystemClock
from tierd.remote.stores.s3.store import S3Store
from tierd.remote.transfer.priority import Priority
from tierd.remote.transfer.scheduler import TransferScheduler

LATENCY_S = 0.03
ALLOWED = 4
SLOW_DOWN = b"<Error><Code>SlowDown</Code><Message>Please reduce your request rate.</Message></Error>"


class ThrottlingServer(ThreadingHTTPServer):
    request_queue_size = 256

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.lock = threading.Lock()
        self.allowed, self.in_flight, self.peak = ALLOWED, 0, 0
        self.throttled = []
        """For each request, whether it was throttled."""


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self):
        server = self.server
        with server.lock:
            throttled = server.in_flight >= server.allowed
            server.throttled.append(throttled)
            server.in_flight += not throttled
            server.peak = max(server.peak, server.in_flight)
        time.sleep(LATENCY_S)
        with server.lock:
            server.in_flight -= not throttled
        body = SLOW_DOWN if throttled else self.path.encode()
        self.send_response(503 if throttled else 200)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("ETag", '"1"')
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@pytest.fixture
def server():
    with ThrottlingServer() as server:
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        yield server
        server.shutdown()


@pytest.mark.slow
def test_concurrency_backs_off_under_slow_down_and_recovers(server):
    transfers = TransferScheduler()
    options = seaweedfs.options(f"http://127.0.0.1:{server.server_port}")
    store = S3Store("bucket", options, clock=SystemClock(), limiter=transfers.concurrency)
    with closing(store), transfers.group(Priority.BULK) as group:
        bodies = group.imap_unordered(lambda number: store.get(str(number)), itertools.count())
        assert len(set(itertools.islice(bodies, 250))) == 250
        assert any(server.throttled)
        assert sum(server.throttled[-150:]) < 30
        assert transfers.concurrency.limit <= 2 * ALLOWED

        server.allowed = 1000
        assert any(server.peak >= 2 * ALLOWED for _ in itertools.islice(bodies, 10_000))
        bodies.close()
