"""The rows of `--where` and `--latest-per-key`: where and latest. Times are the best of three, with the launch."""

import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import IO

import click

from bench.archive.results import MEMORY_TARGET_MIB, Figure, Measurement
from bench.archive.scale_rows import FACTOR
from bench.archive.topics import check_equal
from bench.archive.workload import TOPIC
from bench.reading.decoding_rows import cat_json, expect_lines
from bench.reading.served_archive import ServedArchive, serve_archive

_WHERE = "value.state == 'refunded'"
_JQ_FILTER = 'select((.value | fromjson).state == "refunded")'
_LATEST_TIME_RATIO = 3
_REPEATS = 3


def measure_where(archive: ServedArchive) -> Iterator[Figure]:
    """Compare `cat --json --where` with `cat --json | jq`, which must select as many records."""
    if not shutil.which("jq"):
        click.echo("skipping the where row: it needs jq", err=True)
        return
    where_s, where_lines = min(_time_lines(partial(_run_where, archive)) for _ in range(_REPEATS))
    jq_s, jq_lines = min(_time_lines(partial(_run_jq, archive)) for _ in range(_REPEATS))
    check_equal("selected records", where_lines, jq_lines)
    details = f"{where_s:.2f} s; jq {jq_s:.2f} s; {where_lines:,} of {archive.topic.total_records:,} records"
    yield archive.figure("where", "time ratio to cat --json and jq", where_s / jq_s, 1, details)


def _time_lines(run: Callable[[IO[bytes]], object]) -> tuple[float, int]:
    with tempfile.TemporaryFile() as output:
        started_s = time.perf_counter()
        run(output)
        seconds = time.perf_counter() - started_s
        output.seek(0)
        return seconds, sum(1 for _ in output)


def _run_where(archive: ServedArchive, output: IO[bytes]) -> None:
    archive.run("where", "cat", TOPIC, "--json", "--where", _WHERE, stdout=output)


def _run_jq(archive: ServedArchive, output: IO[bytes]) -> None:
    with subprocess.Popen(["jq", "-c", _JQ_FILTER], stdin=subprocess.PIPE, stdout=output) as jq:
        archive.run("where-jq", "cat", TOPIC, "--json", stdout=jq.stdin)
    check_equal("exit code of jq", jq.returncode, 0)


def measure_latest(archive: ServedArchive) -> Iterator[Figure]:
    """Compare `cat --json --latest-per-key` with `cat --json`, and measure its memory with `FACTOR` times the keys."""
    plain_s = min(cat_json(archive, "latest-plain").seconds for _ in range(_REPEATS))
    runs = [_run_latest(archive) for _ in range(_REPEATS)]
    latest_s = min(run.seconds for run in runs)
    details = f"{latest_s:.2f} s; cat --json {plain_s:.2f} s; {_count_keys(archive):,} keys"
    yield archive.figure("latest", "time ratio to cat --json", latest_s / plain_s, _LATEST_TIME_RATIO, details)
    yield archive.figure("latest", "peak MiB", max(run.peak_mib for run in runs), MEMORY_TARGET_MIB)
    shape = replace(archive.topic.shape, segments=archive.topic.shape.segments * FACTOR)
    with serve_archive(replace(archive.topic, shape=shape), archive.setup) as large:
        used = _run_latest(large)
        details = f"{used.seconds:.1f} s; {_count_keys(large):,} keys"
        yield large.figure("latest", "peak MiB", used.peak_mib, MEMORY_TARGET_MIB, details)


def _run_latest(archive: ServedArchive) -> Measurement:
    with expect_lines(_count_keys(archive)) as pipe:
        return archive.run("latest", "cat", TOPIC, "--json", "--latest-per-key", stdout=pipe)[0]


def _count_keys(archive: ServedArchive) -> int:
    return archive.topic.total_records - len(archive.topic.rare_batches) + 1
