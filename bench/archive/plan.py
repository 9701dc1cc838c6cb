"""Turns the selected rows, shapes and variants into a list of jobs."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial

from bench.archive import as_of_row, first_record_rows, record_rows, rewrite_rows, scale_rows, transfer_rows, watch_row
from bench.archive.results import Result
from bench.archive.scenario import VARIANTS, Scenario
from bench.archive.testbed import Testbed
from bench.archive.transfer_rows import LIFECYCLE_ROWS
from bench.archive.workload import Payload, Shape

TRANSFER_SHAPES = ("1x512MiB", "48x16MiB", "500x128KiB")
_EVENTS = (Payload.SMALL_EVENTS, Payload.LARGE_EVENTS)


@dataclass(frozen=True, slots=True)
class Row:
    """A row with a testbed of its own, and the shapes that it runs with unless others are given."""

    measure: Callable[[Testbed], Iterator[Result]]
    shapes: tuple[str, ...] = TRANSFER_SHAPES
    payloads: tuple[Payload, ...] = ()
    """If there are any, the row runs with each of them instead of the scenario's."""


STANDALONE_TRANSFER_ROWS = {
    "import": Row(transfer_rows.measure_import),
    "watch": Row(watch_row.measure_watch),
}
FIGURE_ROWS = {
    "stalls": Row(first_record_rows.measure_stalls, ("50x16MiB",)),
    "busy": Row(first_record_rows.measure_busy, ("50x16MiB",)),
    "scale-partitions": Row(scale_rows.measure_partition_scaling, ("500x128KiB",)),
    "scale-bytes": Row(scale_rows.measure_byte_scaling, ("8x32MiB",)),
    "idle": Row(scale_rows.measure_idle, ("10000x64KiB",)),
    "watch-idle": Row(watch_row.measure_watch_idle, ("9000x1KiB",)),
    "cat-since": Row(record_rows.measure_cat, ("1x1GiB",), (*_EVENTS, Payload.SMALL_BATCHES)),
    "as-of": Row(as_of_row.measure_as_of, ("1x1000x64KiB",), (Payload.SMALL_EVENTS,)),
    "replay-memory": Row(record_rows.measure_replay_memory, ("2x2x32MiB",), _EVENTS),
}
REWRITE_ROWS = {
    "merge": Row(rewrite_rows.measure_merge, ("4x32x4MiB", "20x24x16KiB")),
    "compact": Row(rewrite_rows.measure_compaction, ("4x4x32MiB",)),
    "quiet": Row(rewrite_rows.measure_quiet_year, ("1x16KiB",)),
}
ROWS = (*LIFECYCLE_ROWS, *STANDALONE_TRANSFER_ROWS, *REWRITE_ROWS, *FIGURE_ROWS)


@dataclass(frozen=True, slots=True)
class Job:
    """The rows that are measured on one testbed."""

    rows: Sequence[str]
    scenario: Scenario
    measure: Callable[[Testbed], Iterator[Result]]


def plan_jobs(
    rows: Sequence[str], shapes: Sequence[Shape], variants: Sequence[str], make_scenario: Callable[[Shape], Scenario]
) -> list[Job]:
    """Return the jobs in the order of their tables. Without *rows*, all are selected."""
    rows = rows or ROWS

    def list_scenarios(default_shapes: Sequence[str]) -> list[Scenario]:
        scenarios = [make_scenario(shape) for shape in shapes or map(Shape.parse, default_shapes)]
        return [VARIANTS[name](replace(base, variant=name)) for name in variants for base in scenarios] or scenarios

    jobs, lifecycle = [], [name for name in LIFECYCLE_ROWS if name in rows]
    for scenario in list_scenarios(TRANSFER_SHAPES):
        if lifecycle:
            jobs.append(Job(lifecycle, scenario, partial(transfer_rows.measure_lifecycle, rows=lifecycle)))
        jobs += [Job([name], scenario, row.measure) for name, row in STANDALONE_TRANSFER_ROWS.items() if name in rows]
    for name, row in REWRITE_ROWS.items():
        jobs += [Job([name], scenario, row.measure) for scenario in list_scenarios(row.shapes) if name in rows]
    for name, row in FIGURE_ROWS.items():
        if name in rows:
            scenarios = [
                replace(scenario, payload=payload, with_baseline=False)
                for scenario in list_scenarios(row.shapes)
                for payload in row.payloads or [scenario.payload]
            ]
            jobs += [Job([name], scenario, row.measure) for scenario in scenarios]
    return jobs
