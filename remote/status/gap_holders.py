"""Describes which Kafka hosts still have offsets that the bucket lacks.

In watch mode, tierd keeps a hard link, called a pin, to each of the broker's segments until it is uploaded.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum

from tierd.base.clock import format_utc
from tierd.base.offset_ranges import uncovered
from tierd.base.text import printable


class HoldState(StrEnum):
    """What a node reports about missing offsets. The values appear in JSON output."""

    STABLE = "stable"
    """It has stable pins, which it uploads without any action by the operator."""
    UNCONFIRMED = "unconfirmed"
    """It has pins that the cluster has not confirmed as committed, or that may be of another history."""
    UNLISTED = "unlisted"
    """It holds more ranges than its report lists, so it may have these."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GapHolder:
    """A node whose pins have the offsets [start, stop), which are missing from the bucket."""

    node: int
    host: str
    start: int
    stop: int
    state: HoldState
    reported_ms: int
    stale: bool
    """Whether the node has stopped reporting. It may no longer exist."""


def describe_holders(start: int, stop: int, holders: Sequence[GapHolder]) -> str:
    """Describe who has the missing offsets [start, stop), and which of them no node has."""
    parts = [_describe_holder(holder) for holder in holders]
    unheld = uncovered(((holder.start, holder.stop) for holder in holders), start, stop)
    return "; ".join([*parts, *(f"no node reports offsets {first} to {end - 1}" for first, end in unheld)])


def _describe_holder(holder: GapHolder) -> str:
    node, offsets = f"node {holder.node} ({printable(holder.host)})", f"offsets {holder.start} to {holder.stop - 1}"
    if holder.state is HoldState.UNLISTED:
        text = f"{node} has more pinned ranges than it reports, and may hold {offsets}"
    elif holder.state is HoldState.UNCONFIRMED:
        text = f"{node} holds {offsets} in pins that are unconfirmed or stranded (see `tierd gaps vouch`)"
    else:
        text = f"{node} holds {offsets} in its pins" + ("" if holder.stale else " and will upload them")
    if holder.stale:
        text += f", but has not reported since {_format_time(holder.reported_ms)}: check that its tierd is running"
    return text


def _format_time(at_ms: int) -> str:
    try:
        return format_utc(at_ms)
    except OverflowError, ValueError, OSError:
        return "an invalid time"
