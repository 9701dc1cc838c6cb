"""`python -m bench` runs, and its tables contain the measured values."""

import importlib
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from bench import __main__ as bench_command
from bench import connections, decoding, restart, sections
from bench.measure import GIB, MIB, Sample, interleaved, timed, tree_cpu_seconds
from bench.produce_fetch import RunOptions, ThroughputResult, batch_of
from bench.report import as_json, markdown, summarize_startup, summarize_throughput
from bench.servers import KAFKA
from bench.startup import StartupResult
from tierd.storage.format.batch_header import check_crc, parse_header

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.e2e
def test_produce_and_fetch_benchmarks_run(tmp_path: Path) -> None:
    figures = tmp_path / "figures.json"
    words = ["produce-64k", "fetch-1m", "--no-kafka", "--mib", "8", "--rounds", "1", "--json", str(figures)]
    done = subprocess.run(
        [sys.executable, "-m", "bench", *words, "--place", str(tmp_path)],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert "| produce, 64 KiB batches" in done.stdout
    assert "round 1 of 1: tierd" in done.stderr
    written = json.loads(figures.read_text())
    assert written["machine"] in done.stdout
    assert [(line["row"], line["server"]) for line in written["rows"]] == [
        ("produce, 64 KiB batches", "bare loop"),
        ("produce, 64 KiB batches", "tierd"),
        ("local fetch, 1 MiB", "bare loop"),
        ("local fetch, 1 MiB", "tierd"),
    ]
    assert all(line["mb_per_s"][1] > 0 and line["cpu_s_per_gib"][1] > 0 for line in written["rows"])
    assert not list(tmp_path.glob("tierd-bench-*"))


@pytest.mark.e2e
@pytest.mark.full
def test_startup_and_compaction_benchmarks_run(tmp_path: Path) -> None:
    figures = tmp_path / "figures.json"
    words = ["recovery", "start", "compaction-1k", "--no-kafka", "--cold", "--segments", "20", "--mib", "130"]
    done = subprocess.run(
        [sys.executable, "-m", "bench", *words, "--rounds", "1", "--json", str(figures), "--place", str(tmp_path)],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=110,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    recovery, many, single, cleaned = json.loads(figures.read_text())["rows"]
    assert recovery["row"] == "recovery, 16 KiB batches, cold"
    assert recovery["mb_per_s"][1] > 0
    assert (cleaned["row"], set(cleaned["cpu_by_process"])) == ("compaction, 1024 B records", {"broker", "worker"})
    assert (many["row"], single["server"]) == ("start, 20 closed segments", "tierd, 1 closed segment")
    assert many["ready_s"][1] > 0
    assert many["read_mib"] - single["read_mib"] < 1


@pytest.mark.e2e
@pytest.mark.full
def test_restart_benchmark_runs() -> None:
    done = CliRunner().invoke(restart.main, ["--rounds", "1"], catch_exceptions=False)
    assert re.findall(r"^restart after a (\w+): \d", done.output, re.MULTILINE) == ["shutdown", "kill"]


@pytest.mark.e2e
@pytest.mark.full
@pytest.mark.timeout(300)
def test_decoding_benchmark_runs() -> None:
    done = CliRunner().invoke(decoding.main, ["--records", "400", "--runs", "1"], catch_exceptions=False)
    assert done.exit_code == 0, done.output
    rows = re.findall(r"^\| (\S+) .* prints [1-9][\d,]* records", done.output, re.MULTILINE)
    assert sorted(rows) == sorted(decoding.ROWS)


def test_sections_are_those_of_the_manual_and_have_valid_commands():
    page = (ROOT / "docs/reference/performance.md").read_text()
    headings, names = re.findall(r"^### (.*)", page, re.MULTILINE), re.findall(r"`SECTIONS=(\w+)`", page)
    assert headings == [heading for heading, _ in sections.SECTIONS.values()]
    assert names == list(sections.SECTIONS)
    for _, commands in sections.SECTIONS.values():
        for name, *arguments in map(str.split, commands):
            module = importlib.import_module(name)
            main = (module if hasattr(module, "main") else importlib.import_module(f"{name}.__main__")).main
            if arguments:
                main.make_context(name, arguments)


def test_a_failed_benchmark_does_not_stop_the_others(monkeypatch):
    monkeypatch.setattr(sections, "_list_missing_programs", list)
    monkeypatch.setattr(sections, "SECTIONS", {"a": ("A", ["no_such_module", "platform"]), "b": ("B", ["platform"])})
    done = CliRunner().invoke(sections.main)
    assert done.exit_code == 1
    assert re.findall(r"^(FAILED|Took)", done.output, re.MULTILINE) == ["FAILED", "Took", "Took"]
    assert done.output.endswith("these benchmarks failed:\npython -m no_such_module\n")


def test_missing_programs_are_reported_before_the_first_benchmark(monkeypatch):
    monkeypatch.setenv("PATH", "")
    monkeypatch.setattr(sections, "SECTIONS", {"a": ("A", ["platform"])})
    done = CliRunner().invoke(sections.main)
    assert done.exit_code == 1
    assert "Go, kcat, jq, gcc, Java 25 and Maven" in done.output
    assert "## A" not in done.output


def test_a_failed_row_keeps_the_other_results(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def measure(name: str) -> StartupResult:
        if name == "start":
            raise RuntimeError("the server did not start")
        return StartupResult(name=name, samples={"tierd": [Sample(MIB, 1.0, {"broker": 1.0})]}, private_mib={})

    names, figures = ["recovery", "start", "compaction-1k"], tmp_path / "figures.json"
    for name in names:
        monkeypatch.setitem(bench_command.STANDALONE, name, lambda run, name=name: measure(name))
    done = CliRunner().invoke(bench_command.main, [*names, "--json", str(figures), "--place", str(tmp_path)])
    assert done.exit_code == 1
    assert "the server did not start" in done.output
    assert "| compaction-1k | tierd |" in done.output
    assert [line["row"] for line in json.loads(figures.read_text())["rows"]] == ["recovery", "compaction-1k"]


def test_summaries_are_medians_and_ratios_of_medians() -> None:
    def sample(seconds: float, cpu_s: float) -> Sample:
        return Sample(GIB, seconds, {"broker": cpu_s, "tierer": 2 * cpu_s})

    row = ThroughputResult(
        name="produce",
        baseline="bare loop",
        samples={
            "bare loop": [Sample(GIB, 1.0, {"bare": 0.5})],
            "tierd": [sample(4.0, 0.1), sample(2.0, 0.2), sample(1.0, 0.3)],
            KAFKA: [Sample(GIB, 8.0, {"kafka": 4.0})],
        },
        private_mib={"tierd": {"broker": 60.0}},
    )
    baseline, tierd, kafka = summarize_throughput(row)
    assert baseline["of_bare"] is None
    assert tierd["of_bare"] == pytest.approx(0.5)
    assert tierd["of_kafka"] == pytest.approx(4)
    assert kafka["of_kafka"] is None
    assert tierd["mb_per_s"] == pytest.approx([GIB / 4e6, GIB / 2e6, GIB / 1e6])
    assert tierd["cpu_s_per_gib"] == pytest.approx([0.3, 0.6, 0.9])
    assert tierd["cpu_by_process"] == pytest.approx({"broker": 0.2, "tierer": 0.4})
    assert tierd["private_mib"] == {"broker": 60.0}

    startup = StartupResult(
        name="start",
        samples={"tierd": [Sample(MIB * n, float(n), {"broker": 2.0 * n}) for n in (1, 2, 4)]},
        private_mib={"tierd": {"broker": 40.0}},
    )
    (line,) = summarize_startup(startup)
    assert (line["ready_s"], line["cpu_s"], line["read_mib"]) == ([1, 2, 4], [2, 4, 8], 2)
    assert "| start | tierd | 2.00 (1.00-4.00) | 2.0 | 4.00 (2.00-8.00) | broker 40 |" in markdown([startup])
    assert len(json.loads(as_json([row, startup], "a machine"))["rows"]) == 4


def test_rounds_are_interleaved_after_a_warm_up() -> None:
    order: list[str] = []

    def run(name: str) -> Sample:
        order.append(name)
        return timed(lambda: MIB, {})

    taken = interleaved({"a": lambda: run("a"), "b": lambda: run("b")}, 2)
    assert order == ["a", "b"] * 3
    assert [len(samples) for samples in taken.values()] == [2, 2]


@pytest.mark.parametrize("size", [64 * 1024, MIB])
def test_batches_have_the_requested_size(size: int) -> None:
    raw = memoryview(bytearray(batch_of(size)))
    header = parse_header(raw)
    assert 0.95 * size < len(raw) <= size
    assert header.size_bytes == len(raw)
    assert header.count > 60
    assert check_crc(raw, 0, len(raw))


@pytest.mark.e2e
@pytest.mark.parametrize(("kind", "tls"), [("produce", False), ("fetch", True)])
@pytest.mark.full
def test_many_connections_are_measured(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str, tls: bool) -> None:
    monkeypatch.setattr(connections, "CONNECTIONS", (1, 20))
    monkeypatch.setattr(connections, "SECONDS", 0.2)
    run = RunOptions(tmp_path, MIB, 1, lambda text: None, with_kafka=False)
    found = connections.measure_connections(run, kind, tls=tls)
    shown = [line for row in found for line in connections.summarize(row)]
    assert [(line["connections"], line["server"]) for line in shown] == [(1, "tierd"), (20, "tierd")]
    assert all(0 < line["p50_ms"] <= line["p99_ms"] <= line["p99.9_ms"] and line["cpu_us"] > 0 for line in shown)
    assert "CPU us/request" in markdown(found)
    assert len(json.loads(as_json(found, "m"))["rows"]) == 2


def test_cpu_time_of_a_running_server_is_not_background_load() -> None:
    program = "import time\nwhile time.process_time() < 0.2: pass\nprint(flush=True)\ninput()"
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:
        server.stdout.readline()
        running_s = tree_cpu_seconds(os.getpid()) - sum(os.times()[:4])
        server.communicate(b"\n")
    assert running_s > 0.15
