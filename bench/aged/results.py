"""The results of the steps, their targets, and the tables that compare two sizes. No I/O."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from bench.archive.results import MEMORY_TARGET_MIB, Measurement, format_requests, format_row, mark_miss
from bench.wal.write_rows import HOURS_PER_MONTH, price_usd


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    """The highest acceptable values. None means that there is no limit."""

    seconds: float | None = None
    partition_cpu_ms: float | None = None
    mib: float | None = None
    usd_per_month: float | None = None
    growth: float | None = None
    """Of the elapsed time and of the CPU time, with ten times the segments."""

    def __str__(self) -> str:
        limits = {
            "{} s": self.seconds,
            "{} ms of CPU per partition": self.partition_cpu_ms,
            "{} MiB": self.mib,
            "${} a month": self.usd_per_month,
            "{} times": self.growth,
        }
        return ", ".join(text.format(limit) for text, limit in limits.items() if limit is not None)


START = Target(seconds=20, mib=MEMORY_TARGET_MIB, growth=1.5)
REQUEST = Target(partition_cpu_ms=50, growth=1.5)
WHOLE_ARCHIVE = Target(mib=MEMORY_TARGET_MIB, growth=11)
IDLE = Target(usd_per_month=3)
UNLIMITED = Target()


@dataclass(slots=True, kw_only=True)
class Result:
    """One step on one archive."""

    step: str
    mode: str
    segments: int
    partitions: int
    """The number of partitions that the step touches."""
    target: Target | None
    """None for the steps of the second table."""
    used: Measurement = field(default_factory=Measurement)
    note: str = ""
    failure: str | None = None

    def __str__(self) -> str:
        used = self.used
        figures = f"{used.seconds:.2f} s, {used.cpu_s:.2f} CPU s, {used.peak_mib:.0f} MiB"
        figures += f", probe {used.probe_s * 1000:.1f} ms"
        details = filter(None, (self.failure or figures, format_requests(used.traffic), self.note))
        return f"{self.mode}, {self.segments:,} segments, {self.step}: {'; '.join(details)}"


_COLUMNS = (
    *("Step", "Mode", "Segments", "Seconds", "CPU s", "MiB", "Requests"),
    *("Growth of time, CPU", "Slowdown", "Target", "Notes"),
)


def format_tables(results: Iterable[Result]) -> str:
    """Return the table of the steps that have a target, and that of the others, with the worst growth first."""
    by_step: dict[str, dict[str, list[Result]]] = {}
    for result in results:
        by_step.setdefault(result.step, {}).setdefault(result.mode, []).append(result)
    rows = [sizes for by_mode in by_step.values() for sizes in by_mode.values()]
    others = sorted((row for row in rows if row[0].target is None), key=_rank_growth, reverse=True)
    tables = ([row for row in rows if row[0].target is not None], others)
    header = [format_row(list(_COLUMNS)), "|" + "---|" * len(_COLUMNS)]
    return "\n\n".join("\n".join([*header, *map(_format_step, table)]) for table in tables if table)


def _compute_growth(sizes: Sequence[Result]) -> tuple[float, ...]:
    """Return the ratios of the elapsed time and of the CPU time, or nothing unless both sizes have a result.

    The second is corrected for a change in the machine's speed.
    """
    if len(sizes) != 2 or any(result.failure for result in sizes):
        return ()
    small, large = (result.used for result in sizes)
    return large.seconds / small.seconds, large.cpu_s / max(small.cpu_s, 0.001) / _compute_slowdown(sizes)


def _compute_slowdown(sizes: Sequence[Result]) -> float:
    """Return how many times slower the machine was for the larger archive."""
    small_s, large_s = sizes[0].used.probe_s, sizes[-1].used.probe_s
    return large_s / small_s if small_s and large_s else 1


def _rank_growth(sizes: Sequence[Result]) -> float:
    return growth[1] if (growth := _compute_growth(sizes)) else float("inf")


def _format_step(sizes: Sequence[Result]) -> str:
    """A cell has the smaller archive's figure first. Only the larger one is compared with the target."""
    last = sizes[-1]
    target = last.target or UNLIMITED
    figures = [_format_figures(result, target if result is last else UNLIMITED) for result in sizes]
    cells = [" / ".join(column) for column in zip(*figures, strict=True)]
    growth = ", ".join(mark_miss(f"{ratio:.1f}", ratio, target.growth) for ratio in _compute_growth(sizes))
    failures = (f"**{result.failure}** with {result.segments:,}" for result in sizes if result.failure)
    notes = "; ".join(filter(None, [*failures, _format_rate(last, target), last.note]))
    return format_row([last.step, last.mode, *cells, growth, f"{_compute_slowdown(sizes):.2f}", str(target), notes])


def _format_figures(result: Result, target: Target) -> list[str]:
    used = result.used
    if result.failure:
        return [f"{result.segments:,}", *"----"]
    return [
        f"{result.segments:,}",
        mark_miss(f"{used.seconds:.2f}", used.seconds, target.seconds),
        f"{used.cpu_s:.2f}",
        mark_miss(f"{used.peak_mib:.0f}", used.peak_mib, target.mib),
        f"{sum(used.traffic.requests.values()):,}",
    ]


def _format_rate(result: Result, target: Target) -> str:
    used = result.used
    if target.partition_cpu_ms and not result.failure:
        cpu_ms = used.cpu_s * 1000 / result.partitions
        return mark_miss(f"{cpu_ms:.0f} ms per partition", cpu_ms, target.partition_cpu_ms)
    if target.usd_per_month and not result.failure:
        usd = price_usd(used) / used.seconds * 3_600 * HOURS_PER_MONTH
        return f"{mark_miss(f'${usd:.2f} a month', usd, target.usd_per_month)} ({format_requests(used.traffic)})"
    return ""
