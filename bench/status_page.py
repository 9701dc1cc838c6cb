"""`python -m bench.status_page`: produce latency while the status page is reloaded, at 5,000 partitions.

Phases with and without page loads alternate. One client sends a small Produce request every 2 ms without waiting
for responses, so that a stall counts for every request that it delays.
"""

import itertools
import multiprocessing
import statistics
import tempfile
import threading
import time
import urllib.request
from multiprocessing.synchronize import Event
from pathlib import Path

import click
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic

from bench import raw_client
from bench.measure import describe_machine
from kit.harnesses import daemon_ops
from kit.servers.daemon import Daemon, running
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record

_INTERVAL_S = 0.002
_RELOAD_PAUSE_S = 0.1
_TOPICS_PER_REQUEST = 250


@click.command()
@click.option("--partitions", default=5_000, help="Partitions in all.")
@click.option("--topics", default=1, help="The number of topics that share them.")
@click.option("--seconds", default=12, help="Length of a phase. The page takes a new snapshot every 5 seconds.")
@click.option("--rounds", default=2)
def main(partitions: int, topics: int, seconds: int, rounds: int) -> None:
    with tempfile.TemporaryDirectory() as directory:
        home = Path(directory)
        with running(home / "data", f"file:{home / 'bucket'}", "--set=http.address=127.0.0.1:0") as daemon:
            started_s = time.monotonic()
            create_topics(daemon, topics, partitions // topics)
            setup_s, phases_s = time.monotonic() - started_s, 2 * rounds * seconds
            click.echo(f"created the topics in {setup_s:.0f} s; measuring for at least {phases_s} s", err=True)
            urls = [daemon_ops.http_url(daemon, path) for path in ("/", "/?topic=t0", "/?topic=t0&page=2")]
            idle, reloading = [], []
            for _ in range(rounds):
                idle += _measure(daemon.address, seconds, [])
                reloading += _measure(daemon.address, seconds, urls)
    print(f"{describe_machine()}. {partitions} partitions in {topics} topics.\n")
    print("| Produce latency | Without page loads | With page loads | Ratio |\n|---|---|---|---|")
    for name, rank in (("median", 499), ("99th percentile", 989), ("99.9th percentile", 998), ("maximum", None)):
        first, second = (
            max(ms) if rank is None else statistics.quantiles(ms, n=1000)[rank] for ms in (idle, reloading)
        )
        print(f"| {name} | {first:.2f} ms | {second:.2f} ms | {second / first:.1f} |")


def create_topics(daemon: Daemon, topics: int, partitions: int) -> None:
    """Create the topics t0, t1 and so on, and wait until the tierer knows all their partitions."""
    admin = AdminClient({"bootstrap.servers": daemon.address, "socket.timeout.ms": 300_000})
    for start in range(0, topics, _TOPICS_PER_REQUEST):
        new = [
            NewTopic(f"t{number}", partitions, 1) for number in range(start, min(topics, start + _TOPICS_PER_REQUEST))
        ]
        for future in admin.create_topics(new, request_timeout=600, operation_timeout=600).values():
            future.result()
    daemon_ops.copy(daemon)


def _measure(address: str, seconds: int, urls: list[str]) -> list[float]:
    """Return the latencies in milliseconds, while another process loads *urls* in turn."""
    context = multiprocessing.get_context("spawn")
    started, stop = context.Event(), context.Event()
    loader = context.Process(target=_reload, args=(urls, started, stop))
    loader.start()
    started.wait(60)
    try:
        latencies_ms = _produce(address, int(seconds / _INTERVAL_S))
    finally:
        stop.set()
        loader.join()
    if loader.exitcode:
        raise RuntimeError("a page load failed")
    return latencies_ms


def _produce(address: str, count: int) -> list[float]:
    frame = raw_client.produce_frame("t0", encode_batch([Record(0, time.time_ns() // 1_000_000, None, bytes(100))]))
    sent_s: list[float] = []
    latencies_ms, error_at = [], raw_client.find_produce_error("t0")

    def send() -> None:
        for _ in range(count):
            time.sleep(_INTERVAL_S)
            sent_s.append(time.perf_counter())
            sock.sendall(frame)

    with raw_client.connect(address) as sock, sock.makefile("rb") as responses:
        threading.Thread(target=send, daemon=True).start()
        for number in range(count):
            response = responses.read(int.from_bytes(responses.read(4), "big"))
            if response[error_at : error_at + 2] != bytes(2):
                raise RuntimeError("a Produce request failed")
            latencies_ms.append((time.perf_counter() - sent_s[number]) * 1000)
    return latencies_ms


def _reload(urls: list[str], started: Event, stop: Event) -> None:
    started.set()
    for url in itertools.cycle(urls):
        with urllib.request.urlopen(url, timeout=60) as response:
            response.read()
        if stop.wait(_RELOAD_PAUSE_S):
            return


if __name__ == "__main__":
    main()
