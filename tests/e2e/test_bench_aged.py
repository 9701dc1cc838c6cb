"""`python -m bench.aged` runs, on archives that are valid."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from bench import servers
from bench.aged.archive import WRITERS
from bench.aged.results import START, Result, format_tables
from bench.aged.session import Setup, open_session
from bench.archive.proxy import LOOPBACK
from bench.archive.results import Measurement
from bench.archive.testbed import RunOptions

ROOT = Path(__file__).resolve().parents[2]

needs_go = pytest.mark.skipif(not shutil.which("go"), reason="needs Go")


def run_rows(tmp_path: Path, *arguments: str) -> set[str]:
    """Return the names of the steps."""
    figures = tmp_path / "figures.json"
    options = ["--partitions=2", "--segments=200", "--latency-ms=0", "--idle-s=1", f"--json={figures}"]
    command = [sys.executable, "-m", "bench.aged", *arguments, *options, f"--archives={tmp_path}"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return {result["step"] for result in json.loads(figures.read_text())["results"]}


@needs_go
@pytest.mark.programs
def test_restore_row_runs(tmp_path: Path) -> None:
    assert run_rows(tmp_path, "restore", "--mode=own") == {"`restore --dry-run`"}


@needs_go
@pytest.mark.full
@pytest.mark.timeout(1800)
@pytest.mark.skipif(not servers.has_kafka(), reason="needs Java 25 and Maven")
def test_all_rows_run(tmp_path: Path) -> None:
    assert {"Hourly expiry", "Idle, 20 partitions", "`replay`", "DeleteTopics"} < run_rows(tmp_path)


@needs_go
@pytest.mark.full
@pytest.mark.parametrize("has_totals", [True, False])
@pytest.mark.parametrize("mode", WRITERS)
def test_generated_archive_passes_deep_verification(tmp_path: Path, mode: str, has_totals: bool) -> None:
    setup = Setup(options=RunOptions(), network=LOOPBACK, archives=tmp_path, has_totals=has_totals, limit_s=300)
    with open_session(mode, 11, 170, setup) as session:
        output = session.run(Measurement(), "verify --deep --remote {remote}")
    assert "OK: 11 partitions, 1870 of 1870 segments checked in full" in output
    assert "WARNING" not in output


def test_tables_mark_misses_and_sort_by_growth() -> None:
    def measure(step: str, *cpu_s: float | None, has_target: bool = False) -> list[Result]:
        return [
            Result(
                step=step,
                mode="own",
                segments=segments,
                partitions=1,
                target=START if has_target else None,
                used=Measurement(seconds=10, cpu_s=used_s or 0),
                failure=None if used_s else "over 5 s",
            )
            for segments, used_s in zip((10, 100), cpu_s, strict=True)
        ]

    results = measure("start", 1, 2, has_target=True) + measure("flat", 1, 1) + measure("linear", 1, 10)
    targets, others = format_tables(results + measure("slow", 1, None)).split("\n\n")
    assert "| 1.0, **2.0** |" in targets
    assert [line.split()[1] for line in others.splitlines()[2:]] == ["slow", "linear", "flat"]
    assert "**over 5 s** with 100" in others


def test_growth_of_cpu_time_is_corrected_for_the_speed_of_the_machine() -> None:
    used = {10: Measurement(seconds=1, cpu_s=1, probe_s=0.002), 100: Measurement(seconds=1, cpu_s=3, probe_s=0.005)}
    sizes = [Result(step="start", mode="own", segments=n, partitions=1, target=START, used=used[n]) for n in used]
    assert "| 1.0, 1.2 | 2.50 |" in format_tables(sizes)
