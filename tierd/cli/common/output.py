"""Output helpers for all commands. Results go to stdout; progress and diagnostics go to stderr."""

import json
import re
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any

import click
from rich.console import Console
from rich.progress import BarColumn, DownloadColumn, Progress, TextColumn, TimeElapsedColumn, TransferSpeedColumn

from tierd.base.text import counted
from tierd.cli.common.control_client import Reply

_MAX_COLUMN_WIDTH = 40
_UNPRINTED_REASONS = ("pinned", "active", "passed")
"""Wait reasons whose JSON value would mislead in a command's result. Their details explain them."""


def print_json(document: object) -> None:
    click.echo(json.dumps(document, indent=2))


def print_document(document: Any, as_json: bool, print_text: Callable[[Any], None]) -> None:
    if as_json:
        print_json(document)
    else:
        print_text(document)


def plain_table(columns: Sequence[str], rows: Sequence[Sequence[str]], numeric: Container[int]) -> Iterator[str]:
    """Format a table as lines. Nothing is truncated, and one long name does not widen the other rows."""
    table = [columns, *rows]
    widths = [min(max(map(len, column)), _MAX_COLUMN_WIDTH) for column in zip(*table, strict=True)]
    for row in table:
        cells = enumerate(zip(row, widths, strict=True))
        yield "  ".join(f"{text:{'>' if i in numeric else '<'}{width}}" for i, (text, width) in cells).rstrip()


def stderr_console() -> Console:
    return Console(stderr=True)


@contextmanager
def progress_bars() -> Iterator[Progress]:
    """Show progress bars that count bytes. They are drawn only on a terminal and removed at the end."""
    columns = (
        TextColumn("{task.description}"),
        BarColumn(),
        DownloadColumn(binary_units=True),
        TransferSpeedColumn(),
        TimeElapsedColumn(),
        TextColumn("{task.fields[detail]}"),
    )
    console = stderr_console()
    with Progress(*columns, console=console, disable=not console.is_terminal, transient=True) as bars:
        yield bars


@contextmanager
def progress_bar(label: str) -> Iterator[Callable[[Mapping[str, Any]], None]]:
    """Show one progress bar, and yield a callback that takes the daemon's progress messages."""
    with progress_bars() as bars:
        task = bars.add_task(label, total=None, detail="")

        def update(progress: Mapping[str, Any]) -> None:
            detail = f"{progress['segments_done']}/{progress['segments']} segments {progress['detail']}"
            bars.update(task, completed=progress["bytes_done"], total=progress["bytes"], detail=detail)

        yield update


def age(duration_ms: int | None) -> str:
    """Format a duration with its two largest units: 93784000 -> 1d 2h."""
    if duration_ms is None:
        return "-"
    remaining_s = max(duration_ms, 0) // 1000
    parts: list[str] = []
    for unit, seconds in (("d", 86_400), ("h", 3_600), ("m", 60), ("s", 1)):
        if remaining_s >= seconds or (unit == "s" and not parts):
            parts.append(f"{remaining_s // seconds}{unit}")
            remaining_s %= seconds
    return " ".join(parts[:2])


def money(amount: float) -> str:
    """Format an amount with two decimals, or with six if it is below one cent."""
    return f"{amount:,.2f}" if amount >= 0.01 or not amount else f"{amount:.6f}"


def size(size_bytes: int | None) -> str:
    """Format a size with about three digits and a unit: 1536 -> 1.5 KiB."""
    if size_bytes is None:
        return "-"
    amount, unit = float(size_bytes), "B"
    for larger in ("KiB", "MiB", "GiB", "TiB", "PiB"):
        if amount < 1024:
            break
        amount, unit = amount / 1024, larger
    return f"{amount:.0f} {unit}" if unit == "B" or amount >= 100 else f"{amount:.1f} {unit}"


def format_reason(reason: str, detail: str) -> str:
    """Return `reason: detail`, or only *detail* if it has *reason* as a word, outside of paths and setting names."""
    if re.search(rf"(?<!\S){re.escape(reason)}(?![^\s:;,])", detail):
        return detail
    return f"{reason}: {detail}"


def format_refused_delete(refusal: Mapping[str, Any]) -> str:
    """Format a delete that the bucket refused (an entry of `delete_refused`), with its reason and next attempt."""
    summary = f"{refusal['where']}: delete refused: {refusal['objects']}, {size(refusal['bytes'])}"
    lock, retry = format_lock(refusal["until_ms"]), _format_time(refusal["again_ms"])
    return f"{summary}: {refusal['why']}{lock}; next attempt at {retry}"


def format_lock(until_ms: int | None) -> str:
    return "" if until_ms is None else f", locked until {_format_time(until_ms)}"


def _format_time(ms: int) -> str:
    return datetime.fromtimestamp(ms / 1000, UTC).isoformat(timespec="seconds").removesuffix("+00:00") + "Z"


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
        click.echo(f"{row['topic']}-{row['partition']}: offsets {row['start']} to {row['stop'] - 1}: {contents}")
    click.echo(f"{label}: {counted(result['segments'], 'segment')}, {size(result['bytes'])}")
    for line in dict.fromkeys(_format_problems(result, left_label)):
        click.echo(line, err=True)


def _format_problems(result: Mapping[str, Any], left_label: str) -> Iterator[str]:
    """Yield the result's detail, its unfinished partitions and its failures.

    The detail often starts with one of the others, which is then removed from it.
    """
    left = [(f"{row['topic']}-{row['partition']}", row["reason"], row["detail"]) for row in result["left"]]
    failures = [f"{row['where']}: {row['detail']}" for row in result.get("failures", ())]
    listed = [*failures, *(text for name, _, detail in left for text in (f"{name}: {detail}", detail))]
    repeated = max((text for text in listed if f"{result['detail']}; ".startswith(f"{text}; ")), key=len, default="")
    if rest := result["detail"].removeprefix(repeated).removeprefix("; "):
        labels = {"done": "warning", "pinned": "warning" if repeated else "incomplete", "lost": "fenced"}
        label = labels.get(result["outcome"])
        yield format_reason(result["outcome"], rest) if label is None else f"{label}: {rest}"
    for name, reason, detail in left:
        yield f"{left_label}: {name}: {detail if reason in _UNPRINTED_REASONS else format_reason(reason, detail)}"
    yield from (f"failing: {failure}" for failure in failures)
