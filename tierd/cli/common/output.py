"""Output helpers for all commands. Results go to stdout; progress and diagnostics go to stderr."""

import json
import sys
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import click

from tierd.base.text import counted
from tierd.cli.common.control_client import Reply
from tierd.status.problems import StatusFinding, group_findings
from tierd.status.text import format_reason, size

if TYPE_CHECKING:
    from rich.console import Console
    from rich.progress import Progress

_MAX_COLUMN_WIDTH = 40
_MAX_UNGROUPED = 3
"""Up to this many partitions with the same cause are listed one by one."""
_UNPRINTED_REASONS = ("pinned", "active", "passed")
"""Wait reasons whose JSON value would mislead in a command's result. Their details explain them."""


def print_json(document: object) -> None:
    click.echo(json.dumps(document, indent=2))


def print_document(document: Any, as_json: bool, print_text: Callable[[Any], None]) -> None:
    if as_json:
        print_json(document)
    else:
        print_text(document)


def format_range(start: int, stop: int) -> str:
    """Format the offsets [start, stop) with both ends included, such as `0 to 7097`."""
    return f"{start} to {stop - 1}" if start < stop else f"none (next: {stop})"


def format_offsets(start: int, stop: int) -> str:
    """Like `format_range`, for a sentence: `offsets 0 to 7097`."""
    return f"offsets {format_range(start, stop)}" if start < stop else f"no offsets (next: {stop})"


def plain_table(
    columns: Sequence[str], rows: Sequence[Sequence[str]], numeric: Container[int], *, max_width: int | None = None
) -> Iterator[str]:
    """Format a table as lines, with the headings in upper case. A line break in a heading makes a second heading line.

    Nothing is truncated, and one long name does not widen the other rows.
    """
    table = [*zip(*(column.upper().split("\n") for column in columns), strict=True), *rows]
    widths = [min(max(map(len, column)), max_width or _MAX_COLUMN_WIDTH) for column in zip(*table, strict=True)]
    for row in table:
        cells = enumerate(zip(row, widths, strict=True))
        yield "  ".join(f"{text:{'>' if i in numeric else '<'}{width}}" for i, (text, width) in cells).rstrip()


def stderr_console() -> Console:
    from rich.console import Console

    return Console(stderr=True)


@contextmanager
def progress_bars(*, shows_bytes: bool = True) -> Iterator[Progress]:
    """Show progress bars with bytes or a percentage. They are drawn only on a terminal and removed at the end."""
    from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn, TimeElapsedColumn

    from tierd.cli.common.bytes_column import BytesColumn

    columns = (
        TextColumn("{task.description}"),
        BarColumn(),
        BytesColumn() if shows_bytes else TaskProgressColumn(),
        TimeElapsedColumn(),
        TextColumn("{task.fields[detail]}"),
    )
    console = stderr_console()
    console.soft_wrap = True  # a message above the bars may have a command to copy
    with Progress(*columns, console=console, disable=not console.is_terminal, transient=True) as bars:
        yield bars


@contextmanager
def counting_bar(label: str, *, shows_bytes: bool) -> Iterator[Callable[[int, int, str], None]]:
    """Show one progress bar on a terminal, and yield a callback that takes the amount done, the total and a detail."""
    if sys.stderr is None or not sys.stderr.isatty():
        yield lambda _done, _total, _detail: None
        return
    with progress_bars(shows_bytes=shows_bytes) as bars:
        task = bars.add_task(label, total=None, detail="")
        yield lambda done, total, detail: bars.update(task, completed=done, total=total, detail=detail)


@contextmanager
def progress_bar(label: str, *, shows_bytes: bool = True) -> Iterator[Callable[[Mapping[str, Any]], None]]:
    """Like `counting_bar`, with a callback that takes the daemon's progress messages."""
    unit = "bytes" if shows_bytes else "segments"
    with counting_bar(label, shows_bytes=shows_bytes) as show:

        def update(progress: Mapping[str, Any]) -> None:
            detail = f"{progress['segments_done']}/{progress['segments']} segments {progress['detail']}"
            show(progress[f"{unit}_done"], progress[unit], detail)

        yield update


def print_result(label: str, reply: Reply, *, left_label: str, as_json: bool) -> None:
    """Print the result of `copy`, `evict` or `keys rotate`.

    *label* says what happened to the segments, and *left_label* precedes each unfinished partition.
    """
    result = reply.result
    if as_json:
        print_json(result)
        return
    for row in result["planned"]:
        contents = f"{counted(row['segments'], 'segment')}, {size(row['bytes'])}"
        click.echo(f"{row['topic']}-{row['partition']}: {format_offsets(row['start'], row['stop'])}: {contents}")
    click.echo(f"{label}: {counted(result['segments'], 'segment')}, {size(result['bytes'])}")
    for line in dict.fromkeys(_format_problems(result, left_label)):
        click.echo(line, err=True)


def _format_problems(result: Mapping[str, Any], left_label: str) -> Iterator[str]:
    """Yield the result's detail, its unfinished partitions and its failures.

    The detail often starts with one of the others, which is then removed from it. An outage replaces its effects.
    """
    if outage := result.get("outage"):
        yield outage
        others = {key: [row for row in result[key] if row["detail"] != outage] for key in ("left", "failures")}
        result = {**result, **others, "detail": result["detail"].removeprefix(outage)}
    left = [(f"{row['topic']}-{row['partition']}", row["reason"], row["detail"]) for row in result["left"]]
    failures = [f"{row['where']}: {row['detail']}" for row in result.get("failures", ())]
    listed = [*failures, *(text for name, _, detail in left for text in (f"{name}: {detail}", detail))]
    repeated = max((text for text in listed if f"{result['detail']}; ".startswith(f"{text}; ")), key=len, default="")
    if rest := result["detail"].removeprefix(repeated).removeprefix("; "):
        labels = {"done": "warning", "pinned": "warning" if repeated else "incomplete", "lost": "fenced"}
        label = labels.get(result["outcome"])
        yield format_reason(result["outcome"], rest) if label is None else f"{label}: {rest}"
    waiting = [
        StatusFinding(name, text if why in _UNPRINTED_REASONS else format_reason(why, text), is_partition=True)
        for name, why, text in left
    ]
    failing = [
        StatusFinding(row["where"], row["detail"], is_partition=row["partition"] is not None)
        for row in result.get("failures", ())
    ]
    is_grouped = False
    for prefix, findings in ((left_label, waiting), ("failing", failing)):
        for cause in group_findings(findings):
            is_long = len(cause.findings) > _MAX_UNGROUPED
            is_grouped |= is_long
            yield from (f"{prefix}: {item}" for item in ([cause] if is_long else cause.findings))
    if is_grouped:
        yield "(--json lists every partition)"
