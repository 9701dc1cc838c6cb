"""Request latencies and failed uploads: recording, totals across tierer restarts, and their Prometheus text."""

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.scripted_http import scripted_server
from tierd.config.bucket import S3
from tierd.config.model import RemoteSettings
from tierd.daemon.http.metrics import Distribution, Sample
from tierd.daemon.http.server import render
from tierd.daemon.tierer.client import TiererCounters
from tierd.daemon.tierer.messages import Health
from tierd.remote.errors import NotFound
from tierd.remote.stores.s3.client import S3Options
from tierd.remote.stores.s3.store import S3Store
from tierd.remote.wrappers.metering import BOUNDS_MS, LatencyRecorder, UsageMeter


def health(failed_uploads, **durations_ms):
    recorder = LatencyRecorder()
    for operation, duration_ms in durations_ms.items():
        recorder.record(operation, duration_ms)
    return Health(failed_uploads=failed_uploads, latencies=recorder.snapshot())


def test_totals_continue_across_restarts():
    counters = TiererCounters()
    counters.update(health(1))
    counters.update(health(2, Get=5, Put=10**6))
    counters.begin_process()
    counters.begin_process()
    counters.update(Health())
    assert counters.failed_uploads == 2
    counters.update(health(1, Get=6))
    get, put = counters.latencies
    assert (counters.failed_uploads, get.counts[:3], get.total_ms, put.counts[-1]) == (3, (1, 1, 0), 11, 1)


def test_histogram_is_cumulative():
    text = render([Sample("tierd_s3_request_duration_seconds", Distribution((0.1, 1.0), (1, 0, 2), 7.5), ("Get",))])
    values = [line.removeprefix("tierd_s3_request_duration_seconds_") for line in text.decode().splitlines()[2:]]
    assert values == [
        'bucket{le="0.1",operation="Get"} 1.0',
        'bucket{le="1.0",operation="Get"} 1.0',
        'bucket{le="+Inf",operation="Get"} 3.0',
        'count{operation="Get"} 3.0',
        'sum{operation="Get"} 7.5',
    ]


def test_direct_and_botocore_requests_are_timed_even_if_they_fail():
    clock, meter = FakeClock(), UsageMeter()

    def refuse_slowly(exchange):
        clock.advance(40)
        exchange.refuse(404, "NoSuchKey")

    with scripted_server() as server:
        server.default = refuse_slowly
        s3 = S3(endpoint=server.endpoint, region="us-east-1", access_key_id="test", secret_access_key="test")
        store = S3Store("bucket", S3Options.of(RemoteSettings(s3=s3)), clock=clock, meter=meter)
        with pytest.raises(NotFound):
            store.get("key")
        store.abort_upload("key", "id")
        store.close()
    rows = {row.operation: (row.total_ms, row.counts[BOUNDS_MS.index(50)]) for row in meter.latencies.snapshot()}
    assert rows == {"GetObject": (40, 1), "AbortMultipartUpload": (40, 1)}
