"""The two kinds of results, and their form as Markdown table rows."""

from dataclasses import dataclass
from typing import ClassVar

from bench.archive.proxy import Traffic

MEMORY_TARGET_MIB = 300


@dataclass(slots=True, kw_only=True)
class Measurement:
    """What tierd used for one operation. `Testbed.measure` fills it in when the operation ends."""

    seconds: float = 0
    cpu_s: float = 0
    """Of the daemon with its children, plus the command."""
    peak_mib: float = 0
    """Of the daemon with its children, or of the command if that is larger."""
    traffic: Traffic = Traffic()  # noqa: RUF009 - frozen
    probe_s: float = 0
    """The result of a `SpeedProbe` meanwhile, or 0."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """One operation of tierd next to the baseline."""

    COLUMNS: ClassVar = (
        "Row", "Shape", "Seconds", "Baseline", "Ratio", "Target", "CPU s", "MiB", "Requests", "MB up / down", "Peak"
    )  # fmt: skip

    row: str
    case: str
    """The shape, and the variant if there is one."""
    measurement: Measurement
    baseline_s: float | None
    target: float | None
    """The highest acceptable ratio."""

    @property
    def value(self) -> float:
        """What rounds are ordered by: the ratio, or the time if there is no baseline."""
        return self.measurement.seconds / (self.baseline_s or 1)

    def format_cells(self) -> list[str]:
        used, traffic = self.measurement, self.measurement.traffic
        return [
            self.row,
            self.case,
            f"{used.seconds:.2f}",
            f"{self.baseline_s:.2f}" if self.baseline_s else "",
            mark_miss(f"{self.value:.2f}", self.value, self.target) if self.baseline_s else "",
            f"{self.target:g}" if self.target else "",
            f"{used.cpu_s:.2f}",
            mark_miss(f"{used.peak_mib:.0f}", used.peak_mib, MEMORY_TARGET_MIB),
            format_requests(traffic),
            f"{traffic.uploaded_bytes / 1e6:.0f} / {traffic.downloaded_bytes / 1e6:.0f}" if traffic.requests else "",
            str(traffic.peak_concurrency or ""),
        ]


@dataclass(frozen=True, slots=True, kw_only=True)
class Figure:
    """A single number, and the measurements that it was computed from."""

    COLUMNS: ClassVar = ("Row", "Shape", "Measure", "Value", "Target", "Details")

    row: str
    case: str
    measure: str
    value: float
    target: float | None = None
    """The highest acceptable value, or the lowest if *is_minimum*."""
    details: str = ""
    is_minimum: bool = False

    def format_cells(self) -> list[str]:
        digits = 0 if isinstance(self.value, int) or self.value >= 20 else 2
        value = mark_miss(f"{self.value:.{digits}f}", self.value, self.target, is_minimum=self.is_minimum)
        target = "" if self.target is None else f"{self.target:g}"
        return [self.row, self.case, self.measure, value, target, self.details]


Result = Comparison | Figure


class TablePrinter:
    """Formats results one at a time, and starts a new table when their kind changes."""

    def __init__(self) -> None:
        self._columns: tuple[str, ...] = ()

    def format(self, result: Result) -> str:
        lines = []
        if self._columns != result.COLUMNS:
            self._columns = result.COLUMNS
            lines = ["", format_row(list(self._columns)), "|" + "---|" * len(self._columns)]
        return "\n".join([*lines, format_row(result.format_cells())])


def format_requests(traffic: Traffic) -> str:
    """Return the request counts, most frequent first."""
    counts = sorted(traffic.requests.items(), key=lambda item: -item[1])
    return ", ".join(f"{count} {kind}" for kind, count in counts)


def mark_miss(text: str, value: float, target: float | None, *, is_minimum: bool = False) -> str:
    is_missed = target is not None and (value < target if is_minimum else value > target)
    return f"**{text}**" if is_missed else text


def format_row(cells: list[str]) -> str:
    return "|" + "".join(f" {cell} |" if cell else " |" for cell in cells)
