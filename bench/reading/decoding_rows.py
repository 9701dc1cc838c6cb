"""The rows that read every record of a topic: cpu, kcat and memory."""

import json
import shutil
import subprocess
import time
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import IO

import click
import lz4.frame
import zstandard
from confluent_kafka.admin import AdminClient, NewTopic

from bench import raw_client, servers
from bench.archive.record_rows import MEMORY_GROWTH_TARGET, MEMORY_TARGET_MIB
from bench.archive.results import Figure, Measurement
from bench.archive.scale_rows import FACTOR
from bench.archive.testbed import STEP_TIMEOUT_S
from bench.archive.topics import check_equal
from bench.archive.workload import TOPIC, Shape
from bench.reading.served_archive import ServedArchive, serve_archive
from bench.reading.topic import RARE_KEY, Topic
from tierd.storage.format.batch_header import HEADER_BYTES
from tierd.storage.format.compression import Codec, decompress

_KCAT_TIME_RATIO = 0.5
_KCAT_LARGE_QUEUE = ("-X", "queued.min.messages=10000000", "-X", "queued.max.messages.kbytes=2000000")
"""librdkafka sleeps for a second whenever its queue is full."""
_REPEATS = 3


@contextmanager
def expect_lines(lines: int) -> Iterator[IO[bytes]]:
    """Yield a pipe to `wc -l`, and check its count afterwards."""
    with subprocess.Popen(["wc", "-l"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as counter:
        assert counter.stdin is not None
        yield counter.stdin
        check_equal("printed records", int(counter.communicate()[0]), lines)


def _scan_key(archive: ServedArchive, row: str) -> Measurement:
    with expect_lines(len(archive.topic.rare_batches)) as pipe:
        return archive.run(row, "cat", TOPIC, "--key", RARE_KEY, stdout=pipe)[0]


def cat_json(archive: ServedArchive, row: str, options: tuple[str, ...] = ()) -> Measurement:
    with expect_lines(archive.topic.total_records) as pipe:
        return archive.run(row, "cat", TOPIC, "--json", *options, stdout=pipe)[0]


def _export_parquet(archive: ServedArchive, row: str) -> Measurement:
    target = archive.directory / "export"
    used, output = archive.run(row, "export", TOPIC, "--format", "parquet", "--to", str(target), "--json")
    check_equal("exported records", json.loads(output)["records"], archive.topic.total_records)
    shutil.rmtree(target)
    return used


_CPU_TARGETS = {"key scan": 2.5, "cat --json": 5, "Parquet": 8}
_COMMANDS: Mapping[str, Callable[[ServedArchive, str], Measurement]] = {
    "key scan": _scan_key,
    "cat --json": cat_json,
    "Parquet": _export_parquet,
    "cat --order time": partial(cat_json, options=("--order", "time")),
    "index": lambda archive, row: archive.run(row, "index", TOPIC, "--json")[0],  # last, or the key scan would use it
}


def measure_cpu(archive: ServedArchive) -> Iterator[Figure]:
    """Compare the CPU time of each command with that of decompressing the same batches.

    A command's launch is its lowest CPU time on a topic with one batch per partition, and is subtracted.
    """
    row, topic = "cpu", archive.topic
    baseline_s = _measure_decompression(archive)
    yield archive.figure(row, "decompression, ns per record", 1e9 * baseline_s / topic.total_records, None)
    with serve_archive(replace(topic, shape=Shape(topic.shape.partitions, 1, 1024)), archive.setup) as tiny:
        for name, target in _CPU_TARGETS.items():
            launch_s = min(_COMMANDS[name](tiny, f"{row}-launch").cpu_s for _ in range(_REPEATS))
            used = _COMMANDS[name](archive, row)
            net_s = used.cpu_s - launch_s
            details = (
                f"{1e9 * net_s / topic.total_records:.0f} ns per record; {used.cpu_s / baseline_s:.2f} with the launch "
                f"of {launch_s:.2f} CPU s; {topic.total_records / used.seconds:,.0f} records/s"
            )
            has_target = topic.codec != Codec.NONE
            yield archive.figure(row, f"{name}, CPU ratio", net_s / baseline_s, target if has_target else None, details)


def _measure_decompression(archive: ServedArchive) -> float:
    """Return the lowest CPU time of a loop that passes each payload, from memory, to the codec's library."""
    partitions = range(archive.topic.shape.partitions)
    payloads = [batch[HEADER_BYTES:] for number in partitions for batch in archive.read_batches(number)]
    decompress_payload, times_s = _select_decompressor(archive.topic), []
    for _ in range(_REPEATS):
        started_s = time.process_time()
        for payload in payloads:
            decompress_payload(payload)
        times_s.append(time.process_time() - started_s)
    return min(times_s)


def _select_decompressor(topic: Topic) -> Callable[[bytes], object]:
    max_bytes = topic.batch_records * (2 * topic.value_bytes + 300)
    direct: dict[Codec, Callable[[bytes], object]] = {
        Codec.GZIP: partial(zlib.decompress, wbits=31, bufsize=max_bytes),
        Codec.LZ4: lz4.frame.decompress,
        Codec.ZSTD: partial(zstandard.ZstdDecompressor().decompress, max_output_size=max_bytes),
    }
    return direct.get(topic.codec, partial(decompress, topic.codec))


def measure_kcat(archive: ServedArchive) -> Iterator[Figure]:
    """Compare the elapsed time of `cat --json` with that of `kcat -J` on a local Kafka, both with their launch.

    kcat gets its best time: after a warm-up, it runs with its defaults and with a large queue.
    """
    if not (servers.has_kafka() and shutil.which("kcat")):
        click.echo("skipping the kcat row: it needs kcat, Java 25 and Maven", err=True)
        return
    records = archive.topic.total_records
    with servers.kafka(archive.directory / "kafka") as kafka:
        assert kafka is not None
        _fill_kafka(kafka.address, archive)
        kcat = ["kcat", "-C", "-q", "-b", kafka.address, "-t", TOPIC, "-o", "beginning", "-c", str(records)]
        _time_lines([*kcat, *_KCAT_LARGE_QUEUE, "-f", "\\n"], records)
        default_s, tuned_s = (_time_lines([*kcat, "-J", *options], records) for options in ((), _KCAT_LARGE_QUEUE))
    seconds = cat_json(archive, "kcat").seconds
    ratio = seconds / min(default_s, tuned_s)
    details = (
        f"{1 / ratio:.1f} times as fast: {seconds:.2f} s; kcat {default_s:.2f} s, or {tuned_s:.2f} s with a large "
        f"queue; {records:,} records"
    )
    yield archive.figure("kcat", "cat --json, time ratio", ratio, _KCAT_TIME_RATIO, details)


def _fill_kafka(address: str, archive: ServedArchive) -> None:
    partitions, admin = archive.topic.shape.partitions, AdminClient({"bootstrap.servers": address, "log_level": 3})
    admin.create_topics([NewTopic(TOPIC, partitions, 1, config={"retention.ms": "-1"})])[TOPIC].result(STEP_TIMEOUT_S)
    raw_client.wait_served(address, TOPIC)
    frames = (
        raw_client.produce_frame(TOPIC, bytes(8) + batch[8:], partition)  # a producer sends base offset 0
        for partition in range(partitions)
        for batch in archive.read_batches(partition)
    )
    raw_client.send_produce_frames(address, TOPIC, frames)


def _time_lines(command: list[str], lines: int) -> float:
    with expect_lines(lines) as pipe:
        started_s = time.perf_counter()
        subprocess.run(command, stdout=pipe, check=True, timeout=STEP_TIMEOUT_S)
        return time.perf_counter() - started_s


def measure_memory(archive: ServedArchive) -> Iterator[Figure]:
    """Compare the peak memory of each command with that for `FACTOR` times the segments."""
    small_mib = {name: command(archive, "memory").peak_mib for name, command in _COMMANDS.items()}
    shape = replace(archive.topic.shape, segments=archive.topic.shape.segments * FACTOR)
    with serve_archive(replace(archive.topic, shape=shape), archive.setup) as large:
        for name, command in _COMMANDS.items():
            used = command(large, "memory")
            growth, details = used.peak_mib / small_mib[name], f"{small_mib[name]:.0f} to {used.peak_mib:.0f} MiB"
            yield large.figure("memory", f"{name}, peak MiB", used.peak_mib, MEMORY_TARGET_MIB, f"{used.seconds:.1f} s")
            yield large.figure("memory", f"{name}, growth", growth, MEMORY_GROWTH_TARGET, details)
