"""Local produce and fetch benchmarks. Each runs against the servers in turn and returns their samples."""

import mmap
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from bench import raw_client
from bench.baseline_server import BaselineServer
from bench.measure import GIB, MIB, Sample, interleaved, timed
from bench.servers import Server
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record

T0_MS = 1_700_000_000_000
RECORD_BYTES = 1024
BARE = "bare loop"


@dataclass(frozen=True, slots=True, kw_only=True)
class ThroughputResult:
    """The throughput samples of one benchmark, by server."""

    name: str
    baseline: str | None
    """The name of the baseline that the other servers are compared with."""
    samples: Mapping[str, Sequence[Sample]]
    private_mib: Mapping[str, Mapping[str, float]] = field(default_factory=dict)
    """By server and process, measured after the last round."""


@dataclass(frozen=True, slots=True)
class RunOptions:
    """The options that apply to every benchmark."""

    directory: Path
    total_bytes: int
    """Bytes transferred per server and round."""
    rounds: int
    report: Callable[[str], None]
    with_kafka: bool = True
    cold: bool = False
    """Whether recovery reads from disk instead of the page cache."""
    segments: int = 10_000
    """The number of closed segments in the startup benchmark."""


def batch_of(size_bytes: int) -> bytes:
    """Return an uncompressed batch of 1 KiB records that is at most *size_bytes* long."""
    count = max(1, size_bytes // (RECORD_BYTES + 40))
    records = [Record(n, T0_MS + n, b"key-%08d" % n, bytes([n & 0xFF]) * RECORD_BYTES, ()) for n in range(count)]
    return encode_batch(records)


def warm_up(server: Server) -> None:
    """Produce and fetch 1 GiB, so that the JVM compiles its hot paths."""
    batch = batch_of(64 * 1024)
    server.create("warm-up")
    sent = raw_client.produce(server.address, "warm-up", batch, GIB)
    with closing(raw_client.Fetcher(server.address, "warm-up", 8 * MIB)) as fetcher:
        fetcher.read(0, sent)
    server.drop("warm-up")


def produce(servers: list[Server], run: RunOptions, batch_bytes: int) -> ThroughputResult:
    """Produce with acks=all and five requests in flight, compared with the receive-and-append baseline."""
    batch = batch_of(batch_bytes)
    with ExitStack() as stack:
        directory = Path(stack.enter_context(TemporaryDirectory(dir=run.directory)))
        baseline = stack.enter_context(closing(BaselineServer("append", directory / "append")))
        runs = {BARE: partial(timed, partial(baseline.append, batch, run.total_bytes), {"bare": baseline.pid})}
        for server in servers:
            topic = _topic(stack, server, f"produce-{batch_bytes}")
            send = partial(raw_client.produce, server.address, topic, batch, run.total_bytes)
            runs[server.name] = partial(timed, send, server.pids)
        runs = {name: partial(_with_prefaulted_memory, measure, 3 * run.total_bytes) for name, measure in runs.items()}
        return _row(f"produce, {batch_bytes // 1024} KiB batches", servers, runs, run)


def _with_prefaulted_memory(run: Callable[[], Sample], size_bytes: int) -> Sample:
    """Touch and release *size_bytes* of memory, then call *run*.

    A VM returns free pages to its host, and faulting them back in during the measurement would triple their cost.
    """
    mmap.mmap(-1, size_bytes, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | mmap.MAP_POPULATE).close()
    return run()


def local_fetch(servers: list[Server], run: RunOptions, fetch_bytes: int) -> ThroughputResult:
    """Fetch sequentially from the page cache, compared with the sendfile baseline."""
    batch = batch_of(64 * 1024)
    data = run.directory / f"send-{fetch_bytes}"
    size = _append_all(data, batch, run.total_bytes + 2 * fetch_bytes)
    with ExitStack() as stack:
        baseline = stack.enter_context(closing(BaselineServer("send", data)))
        read = partial(baseline.read, size, fetch_bytes - fetch_bytes % len(batch), run.total_bytes)
        runs = {BARE: partial(timed, read, {"bare": baseline.pid})}
        for server in servers:
            topic = _topic(stack, server, f"fetch-{fetch_bytes}")
            raw_client.produce(server.address, topic, batch, size)
            fetcher = stack.enter_context(closing(raw_client.Fetcher(server.address, topic, fetch_bytes)))
            runs[server.name] = partial(timed, partial(fetcher.read, 0, run.total_bytes), server.pids)
        row = _row(f"local fetch, {fetch_bytes // MIB} MiB", servers, runs, run)
    data.unlink()
    return row


def _append_all(path: Path, batch: bytes, total_bytes: int) -> int:
    """Fill a file with copies of *batch* and return its size.

    It is written batch by batch like a log, because the write size determines the page cache's folio size.
    """
    with path.open("wb", buffering=0) as file:
        for _ in range(total_bytes // len(batch)):
            file.write(batch)
        return file.tell()


def _topic(stack: ExitStack, server: Server, name: str) -> str:
    server.create(name)
    stack.callback(server.drop, name)
    return name


def _row(
    name: str, servers: list[Server], runs: Mapping[str, Callable[[], Sample]], run: RunOptions
) -> ThroughputResult:
    samples = interleaved(runs, run.rounds, lambda text: run.report(f"{name}, {text}"))
    return ThroughputResult(
        name=name, baseline=BARE, samples=samples, private_mib={s.name: s.private_mib() for s in servers}
    )
