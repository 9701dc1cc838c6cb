"""Formats benchmark results as Markdown tables and as JSON: medians, ranges, ratios, CPU time and memory."""

import json
from collections.abc import Mapping, Sequence
from typing import Any

from bench import connections
from bench.connections import ConnectionsResult
from bench.connections_load import PERCENTILES
from bench.measure import GIB, MIB, Sample, spread
from bench.produce_fetch import ThroughputResult
from bench.servers import KAFKA
from bench.startup import StartupResult


def summarize_throughput(row: ThroughputResult) -> list[dict[str, Any]]:
    """Return one dict per server. mb_per_s and cpu_s_per_gib are [low, median, high]; ratios compare medians."""
    medians = {name: spread(s.mb_per_s for s in samples).median for name, samples in row.samples.items()}
    out = []
    for name, samples in row.samples.items():
        speed, cpu = spread(s.mb_per_s for s in samples), spread(s.cpu_s_per_gib for s in samples)
        out.append(
            {
                "row": row.name,
                "server": name,
                "mb_per_s": [speed.low, speed.median, speed.high],
                "of_bare": _ratio(medians, name, row.baseline),
                "of_kafka": _ratio(medians, name, KAFKA),
                "cpu_s_per_gib": [cpu.low, cpu.median, cpu.high],
                "cpu_by_process": _by_process(samples),
                "private_mib": dict(row.private_mib.get(name, {})),
            }
        )
    return out


def _ratio(medians: Mapping[str, float], name: str, base: str | None) -> float | None:
    return None if base is None or base == name or base not in medians else medians[name] / medians[base]


def _by_process(samples: Sequence[Sample]) -> dict[str, float]:
    return {p: spread(s.cpu_s[p] / (s.moved_bytes / GIB) for s in samples).median for p in samples[0].cpu_s}


def summarize_startup(row: StartupResult) -> list[dict[str, Any]]:
    """Return one dict per server. Seconds until ready and CPU seconds are [low, median, high]."""
    out = []
    for name, samples in row.samples.items():
        wall, cpu = spread(s.wall_s for s in samples), spread(sum(s.cpu_s.values()) for s in samples)
        out.append(
            {
                "row": row.name,
                "server": name,
                "ready_s": [wall.low, wall.median, wall.high],
                "read_mib": spread(s.moved_bytes / MIB for s in samples).median,
                "cpu_s": [cpu.low, cpu.median, cpu.high],
                "private_mib": dict(row.private_mib.get(name, {})),
            }
        )
    return out


Result = ThroughputResult | StartupResult | ConnectionsResult


def markdown(rows: Sequence[Result]) -> str:
    """Return one table for each type of result: throughput, startup and many connections."""
    throughputs = [
        _throughput_cells(line)
        for row in rows
        if isinstance(row, ThroughputResult)
        for line in summarize_throughput(row)
    ]
    startups = [
        _startup_cells(line) for row in rows if isinstance(row, StartupResult) for line in summarize_startup(row)
    ]
    loads = [
        _connections_cells(line)
        for row in rows
        if isinstance(row, ConnectionsResult)
        for line in connections.summarize(row)
    ]
    tables = (
        (_THROUGHPUT_HEADER, throughputs),
        (_STARTUP_HEADER, startups),
        (_CONNECTIONS_HEADER, loads),
    )
    return "\n\n".join(_table(head, lines) for head, lines in tables if lines)


_STARTUP_HEADER = ("work", "server", "s until ready", "MiB read", "CPU s", "private MiB")
_THROUGHPUT_HEADER = ("work", "server", "MB/s", "x bare", "x Kafka", "CPU s/GiB", "by process", "private MiB")
_CONNECTIONS_HEADER = ("work", "connections", "server", "1,000/s", "p50 ms", "p99 ms", "p99.9 ms", "CPU us/request")


def _throughput_cells(line: Mapping[str, Any]) -> list[str]:
    return [
        line["row"],
        line["server"],
        _spread(line["mb_per_s"], 0),
        _number(line["of_bare"], 2),
        _number(line["of_kafka"], 2),
        _spread(line["cpu_s_per_gib"], 2),
        _processes(line["cpu_by_process"], 2),
        _processes(line["private_mib"], 0),
    ]


def _connections_cells(line: Mapping[str, Any]) -> list[str]:
    latencies = [_number(line[f"p{percent:g}_ms"], 2) for percent in PERCENTILES]
    speed, spent = _number(line["per_s"] / 1000, 0), _number(line["cpu_us"], 0)
    return [line["row"], str(line["connections"]), line["server"], speed, *latencies, spent]


def _startup_cells(line: Mapping[str, Any]) -> list[str]:
    return [
        line["row"],
        line["server"],
        _spread(line["ready_s"], 2),
        _number(line["read_mib"], 1),
        _spread(line["cpu_s"], 2),
        _processes(line["private_mib"], 0),
    ]


def _table(head: Sequence[str], lines: Sequence[Sequence[str]]) -> str:
    return "\n".join("| " + " | ".join(cells) + " |" for cells in [head, ["---"] * len(head), *lines])


def _spread(values: Sequence[float], digits: int) -> str:
    low, middle, high = values
    return f"{middle:.{digits}f} ({low:.{digits}f}-{high:.{digits}f})"


def _number(value: float | None, digits: int) -> str:
    return "" if value is None else f"{value:.{digits}f}"


def _processes(values: Mapping[str, float], digits: int) -> str:
    if not values:
        return ""
    return ", ".join(f"{name} {value:.{digits}f}" for name, value in values.items())


def as_json(rows: Sequence[Result], machine: str) -> str:
    return json.dumps({"machine": machine, "rows": [line for row in rows for line in _lines(row)]}, indent=1)


def _lines(row: Result) -> list[dict[str, Any]]:
    match row:
        case ThroughputResult():
            return summarize_throughput(row)
        case StartupResult():
            return summarize_startup(row)
        case ConnectionsResult():
            return connections.summarize(row)
