"""What a tierd beside a Kafka broker costs: while nothing is written to very many partitions, and while much is to one.

    python -m bench.beside [idle] [busy] [scan] [--partitions 5000] [--seconds 60] [--rounds 5] [--mib 1024]

Both are measured with and without it, in turn. Its bucket is a directory on the same disk. `scan` needs no Kafka.
"""

import os
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import product
from pathlib import Path

import click
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

from bench import rawclient, servers
from bench.measure import MIB, Others, Sample, interleaved, private_mib, spread, timed
from bench.rows import batch_of
from kit import kafka as kafka_kit
from kit.tiers import until
from kit.watching import Watcher, watching
from tierd.base.clock import SystemClock
from tierd.base.ids import Uuid
from tierd.storage.metadata import encode_partition_metadata
from tierd.storage.names import META_PROPERTIES, PARTITION_METADATA, Suffix, segment_file
from tierd.tiering.watching.scan import SETTLED_MS, Look, scan

ALONE, BESIDE = "Kafka alone", "with tierd beside it"
SETTINGS = {"log.segment.bytes": str(64 * MIB), "log.segment.delete.delay.ms": "1000"}
MANY = "many"
TABLES = ("idle", "busy", "scan")


@click.command()
@click.argument("tables", metavar="[TABLE]...", nargs=-1, type=click.Choice(TABLES))
@click.option("--partitions", default=5_000, show_default=True, help="Of the broker that nobody writes to.")
@click.option("--seconds", default=60, show_default=True, help="How long each look at the idle ones takes.")
@click.option("--rounds", default=5, show_default=True, help="Counted ones of the busy broker; one more comes before.")
@click.option("--mib", default=1024, show_default=True, help="MiB written in each round.")
@click.option("--files", default=1_000_000, show_default=True, help="In the log directory that is scanned.")
def main(tables: Sequence[str], partitions: int, seconds: int, rounds: int, mib: int, files: int) -> None:
    """Measure and print these TABLEs, all by default; progress on stderr."""
    for table in tables or TABLES:
        others = Others()
        with tempfile.TemporaryDirectory(prefix="tierd-beside-") as folder:
            place = Path(folder)
            if table == "scan":
                lines = _scan(place, partitions, files)
            else:
                with kafka_kit.running(place / "kafka", SETTINGS, servers.KAFKA_JVM) as kafka:
                    home = place / "tierd"
                    lines = (
                        _idle(kafka, home, partitions, seconds)
                        if table == "idle"
                        else _busy(kafka, home, rounds, mib * MIB)
                    )
        click.echo("\n".join([f"{servers.machine()}; others had {others.percent():.0f} % of the CPU.", "", *lines, ""]))


def _scan(log_dir: Path, partitions: int, files: int) -> list[str]:
    """Names are all that a scan looks at: the files of a partition are links to one."""
    suffixes = (Suffix.LOG, Suffix.INDEX, Suffix.TIME_INDEX, Suffix.SNAPSHOT)
    (log_dir / META_PROPERTIES).touch()
    for number in range(partitions):
        folder = log_dir / f"{MANY}-{number}"
        folder.mkdir()
        (one := folder / PARTITION_METADATA).write_bytes(encode_partition_metadata(Uuid(b"m" * 16)))
        for base, suffix in product(range(files // partitions // len(suffixes)), suffixes):
            os.link(one, f"{folder}/{segment_file(base, suffix)}")
    look, lines = Look(), [f"| scan of {files:,} files | segments found | CPU s |", "| --- | --- | --- |"]
    for name in ("the first", "each later one"):
        begun_s = time.process_time()
        look = scan(look, [log_dir], wanted=lambda _: True, now_ms=SystemClock().now_ms() + 2 * SETTLED_MS)
        found = sum(len(replica.bases) for replica in look.replicas.by_id.values())
        lines.append(f"| {name} | {found:,} | {time.process_time() - begun_s:.2f} |")
    return lines


@contextmanager
def _beside(kafka: kafka_kit.Kafka, home: Path) -> Iterator[tuple[Watcher, Mapping[str, int]]]:
    """A new tierd with a new bucket, and its processes."""
    with watching(kafka, home) as watcher:
        (tierer,) = watcher.tierer_pids()
        yield watcher, {"kafka": kafka.pid, "broker": watcher.pid, "tierer": tierer}
        watcher.stop()
    shutil.rmtree(home)


def _idle(kafka: kafka_kit.Kafka, home: Path, partitions: int, seconds: int) -> list[str]:
    admin = AdminClient({"bootstrap.servers": kafka.address})
    admin.create_topics([NewTopic(MANY, partitions, 1)])[MANY].result(600)
    producer = Producer({"bootstrap.servers": kafka.address})
    for partition in range(partitions):
        producer.produce(MANY, b"one", partition=partition)
    if producer.flush(600):
        raise RuntimeError("Kafka does not take one record for each partition")

    def rest() -> int:
        time.sleep(seconds)
        return 0

    click.echo(f"{partitions} partitions, {seconds} s alone, then as long beside tierd", err=True)
    rows = [(ALONE, timed(rest, {"kafka": kafka.pid}), {"kafka": private_mib(kafka.pid)})]
    with _beside(kafka, home) as (watcher, pids):
        until("it shows them all", lambda: len(watcher.status()["partitions"]) >= partitions, timeout_s=600)
        rest()
        sample = timed(rest, pids)
        rows.append((BESIDE, sample, {name: private_mib(pid) for name, pid in pids.items()}))
    lines = [f"| {partitions:,} idle partitions | CPU, % of a core | private MiB |", "| --- | --- | --- |"]
    for name, sample, memory in rows:
        cpu = ", ".join(f"{process} {100 * cpu_s / sample.wall_s:.1f}" for process, cpu_s in sample.cpu_s.items())
        lines.append(f"| {name} | {cpu} | {', '.join(f'{process} {mib:.0f}' for process, mib in memory.items())} |")
    return lines


def _busy(kafka: kafka_kit.Kafka, home: Path, rounds: int, total_bytes: int) -> list[str]:
    """Kafka keeps little, so that the disk does not fill."""
    admin = AdminClient({"bootstrap.servers": kafka.address})
    admin.create_topics([NewTopic("busy", 1, 1, config={"retention.bytes": str(total_bytes)})])["busy"].result(60)
    rawclient.wait_served(kafka.address, "busy")
    batch = batch_of(64 * 1024)

    def write() -> int:
        return rawclient.produce(kafka.address, "busy", batch, total_bytes)

    def beside() -> Sample:
        with _beside(kafka, home) as (watcher, pids):
            watcher.verb("copy", "--wait", timeout_s=600)  # of what is there
            return timed(write, pids)

    runs: dict[str, Callable[[], Sample]] = {ALONE: lambda: timed(write, {"kafka": kafka.pid}), BESIDE: beside}
    taken = interleaved(runs, rounds, lambda text: click.echo(f"produce, {text}", err=True))
    alone = spread(sample.mb_per_s for sample in taken[ALONE]).median
    lines = ["| produce, 64 KiB batches | MB/s | x alone | CPU s/GiB |", "| --- | --- | --- | --- |"]
    for name, samples in taken.items():
        speed, cpu = spread(s.mb_per_s for s in samples), spread(s.cpu_s_per_gib for s in samples)
        lines.append(f"| {name} | {speed} | {speed.median / alone:.2f} | {cpu} |")
    return lines


if __name__ == "__main__":
    main()
