"""Formatting of deletes that the bucket refused, for `tierd status` and `tierd sweep`."""

from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

from tierd.cli.screen import size


def format_refused_delete(refusal: Mapping[str, Any]) -> str:
    """Format one entry of `delete_refused`."""
    summary = f"{refusal['where']}: delete refused: {refusal['objects']}, {size(refusal['bytes'])}"
    return f"{summary}: {refusal['why']}{format_lock(refusal['until_ms'])}; next attempt at {_format_time(refusal['again_ms'])}"


def format_lock(until_ms: int | None) -> str:
    return "" if until_ms is None else f", locked until {_format_time(until_ms)}"


def _format_time(ms: int) -> str:
    return datetime.fromtimestamp(ms / 1000, UTC).isoformat(timespec="seconds").removesuffix("+00:00") + "Z"
