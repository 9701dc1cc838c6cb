"""`python -m bench.archive` runs, its proxy simulates what it should, and its tables contain the measured values."""

import json
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
from botocore.exceptions import ClientError

from bench.archive.plan import FIGURE_ROWS, ROWS, plan_jobs
from bench.archive.proxy import LOOPBACK, Network, Traffic
from bench.archive.results import Comparison, Figure, Measurement, TablePrinter
from bench.archive.scenario import VARIANTS, Scenario
from bench.archive.stores import BUCKET, S3Store, open_store
from bench.archive.transfer_rows import LIFECYCLE_ROWS
from bench.archive.usage import ProcessTreeMonitor
from bench.archive.workload import Payload, Shape, Workload
from bench.measure import MIB
from kit.servers import minio
from tierd.storage.format.batch_header import check_crc, parse_header
from tierd.storage.format.records import iter_records

ROOT = Path(__file__).resolve().parents[2]

needs_servers = pytest.mark.skipif(not (minio.command() and shutil.which("go")), reason="needs MinIO and Go")


def run_benchmark(tmp_path: Path, *words: str) -> list[dict]:
    figures = tmp_path / "figures.json"
    command = [sys.executable, "-m", "bench.archive", *words, "--json", str(figures), "--place", str(tmp_path)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert not list(tmp_path.glob("tierd-bench-*"))
    results = json.loads(figures.read_text())["results"]
    assert all(f"| {result['row']} | {result['case']} |" in done.stdout for result in results)
    return results


@needs_servers
@pytest.mark.s3
@pytest.mark.full
def test_lifecycle_rows_run(tmp_path: Path) -> None:
    results = run_benchmark(tmp_path, *LIFECYCLE_ROWS, "--shape", "2x128KiB", "--latency-ms", "1")
    assert tuple(result["row"] for result in results) == LIFECYCLE_ROWS
    assert all(result["baseline_s"] > 0 and result["measurement"]["cpu_s"] > 0 for result in results)
    assert all(result["measurement"]["peak_mib"] > 10 for result in results)
    copy, evict, *reads = (result["measurement"]["traffic"] for result in results)
    assert copy["uploaded_bytes"] > 250_000
    assert evict["requests"]["LIST"] > 0
    assert all(read["downloaded_bytes"] > 250_000 for read in reads)


@needs_servers
@pytest.mark.s3
@pytest.mark.kafka
@pytest.mark.full
def test_other_rows_run(tmp_path: Path) -> None:
    rows = ["import", *FIGURE_ROWS]
    results = run_benchmark(tmp_path, *rows, "--shape", "2x2x1MiB", "--idle-seconds", "1")
    assert {result["row"] for result in results} == set(rows)


@needs_servers
@pytest.mark.s3
@pytest.mark.full
@pytest.mark.parametrize("variant", VARIANTS)
def test_variants_run(tmp_path: Path, variant: str) -> None:
    results = run_benchmark(
        tmp_path, "copy", "replay", "verify", "restore", "--variant", variant, "--shape", "1x128KiB"
    )
    assert [(result["case"], result["target"]) for result in results] == [(f"1x128KiB, {variant}", None)] * 4


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Store]:
    with open_store("https", tmp_path_factory.mktemp("store")) as opened:
        yield opened


@needs_servers
@pytest.mark.s3
@pytest.mark.full
def test_proxy_relays_and_counts_requests(store: S3Store) -> None:
    body = bytes(range(256)) * 12_345
    with closing(store.bucket.connect()) as client:
        store.reset(LOOPBACK)
        client.put_object(Bucket=BUCKET, Key="counted", Body=body)
        assert client.head_object(Bucket=BUCKET, Key="counted")["ContentLength"] == len(body)
        assert client.get_object(Bucket=BUCKET, Key="counted")["Body"].read() == body
        with pytest.raises(ClientError, match="PreconditionFailed"):
            client.put_object(Bucket=BUCKET, Key="counted", Body=b"other", IfNoneMatch="*")
        assert client.list_objects_v2(Bucket=BUCKET, Prefix="counted")["KeyCount"] == 1
        client.delete_object(Bucket=BUCKET, Key="counted")
    traffic = store.reset(LOOPBACK)
    assert traffic.requests == {"PUT": 2, "HEAD": 1, "GET": 1, "LIST": 1, "DELETE": 1}
    assert 0 <= traffic.uploaded_bytes - len(body) < 100
    assert 0 < traffic.downloaded_bytes - len(body) < 5000
    assert store.reset(LOOPBACK) == Traffic()


@needs_servers
@pytest.mark.s3
@pytest.mark.parametrize(
    "network", [Network(latency_ms=150), Network(mb_per_s=MIB / 0.15e6), Network(stall_every=2, stall_ms=300)]
)
@pytest.mark.full
def test_proxy_delays_requests(store: S3Store, network: Network) -> None:
    with closing(store.bucket.connect()) as client:
        client.put_object(Bucket=BUCKET, Key="delayed", Body=bytes(MIB))
        store.reset(network)
        started_s = time.monotonic()
        for _ in range(2):
            client.get_object(Bucket=BUCKET, Key="delayed")["Body"].read()
        assert time.monotonic() - started_s > 0.29
    store.reset(LOOPBACK)


@needs_servers
@pytest.mark.s3
@pytest.mark.full
def test_proxy_reports_peak_concurrency(store: S3Store) -> None:
    with closing(store.bucket.connect()) as client, ThreadPoolExecutor(3) as threads:
        store.reset(Network(latency_ms=1000))
        list(threads.map(lambda _: client.head_bucket(Bucket=BUCKET), range(3)))
    assert store.reset(LOOPBACK).peak_concurrency == 3


@pytest.mark.parametrize("text", ["48x16MiB", "1x5000x128KiB", "2x1GiB"])
def test_shapes_are_printed_as_given(text: str) -> None:
    assert str(Shape.parse(text)) == text


@pytest.mark.parametrize("text", ["16MiB", "0x1MiB", "1x16", "1x2x3x4MiB"])
def test_invalid_shapes_are_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="expected PARTITIONSxSIZE"):
        Shape.parse(text)


@pytest.mark.parametrize("payload", Payload)
def test_batches_are_valid_and_fill_the_shape(payload: Payload) -> None:
    workload = Workload(Shape.parse("3x2x8MiB"), payload)
    assert 0.99 * 48 * MIB < workload.total_bytes <= 48 * MIB
    batch = memoryview(workload.batch(5))
    assert check_crc(batch, 0, len(batch))
    assert (len(batch), parse_header(batch).count) == (workload.batch_bytes, workload.batch_records)
    times = [record.timestamp_ms for record in iter_records(batch, parse_header(batch))]
    assert (min(times), max(times) + 1) == (workload.timestamp_ms(5), workload.timestamp_ms(6))
    assert max(times) == parse_header(batch).max_timestamp_ms


def test_small_batches_are_just_larger_than_the_index_interval() -> None:
    assert 4096 < Workload(Shape.parse("1x1MiB"), Payload.SMALL_BATCHES).batch_bytes < 4400


def test_default_run_has_every_row() -> None:
    jobs = plan_jobs((), (), (), lambda shape: Scenario(shape=shape))
    assert {row for job in jobs for row in job.rows} == set(ROWS)
    assert {job.scenario.variant for job in jobs} == {None}


def test_monitor_counts_a_process_that_another_thread_started() -> None:
    """tierd starts the offset reader process in this way."""
    allocate = "import sys; data = b'x' * (64 << 20); print(flush=True); sys.stdin.read()"
    start = (
        "import subprocess, sys, threading\n"
        "threading.Thread(target=subprocess.run, args=([sys.executable, '-c', sys.argv[1]],)).start()"
    )
    command = [sys.executable, "-c", start, allocate]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        parent.stdout.readline()
        monitor = ProcessTreeMonitor(parent.pid)
        monitor.close()
    assert monitor.peak_mib > 64


def test_tables_mark_missed_targets() -> None:
    traffic = Traffic(requests={"LIST": 1, "PUT": 4}, uploaded_bytes=5_000_000, peak_concurrency=3)
    measurement = Measurement(seconds=3, cpu_s=1, peak_mib=301, traffic=traffic)
    printer = TablePrinter()
    slow = printer.format(Comparison(row="copy", case="1x1MiB", measurement=measurement, baseline_s=2, target=1.3))
    assert slow.splitlines()[1].startswith("| Row | Shape | Seconds |")
    assert slow.endswith(
        "| copy | 1x1MiB | 3.00 | 2.00 | **1.50** | 1.3 | 1.00 | **301** | 4 PUT, 1 LIST | 5 / 0 | 3 |"
    )
    figure = Figure(row="idle", case="1x1MiB", measure="% of a core", value=2.0, target=2)
    assert "| Measure |" in printer.format(figure)
    assert printer.format(figure) == "| idle | 1x1MiB | % of a core | 2.00 | 2 | |"
    count = Figure(row="select", case="1x1MiB", measure="requests", value=3, target=2)
    assert printer.format(count) == "| select | 1x1MiB | requests | **3** | 2 | |"
