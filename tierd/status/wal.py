"""The write-ahead log (WAL) in the bucket, as `tierd status`, the status page and the metrics report it."""

from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace

from tierd.base.ids import PartitionId
from tierd.base.text import counted
from tierd.config.units import show_ms
from tierd.status.document import WalRow
from tierd.status.recovery_point import RecoveryText
from tierd.status.text import age

WAL_NAME = "write-ahead log"


@dataclass(frozen=True, slots=True, kw_only=True)
class WalStatus:
    """What the broker knows of its WAL. It needs no response from the tierer, which may be what has stalled."""

    interval_ms: int
    last_cut_ms: int | None = None
    """The wall clock time of the cut in the last object that this run has uploaded."""
    is_confirmed: bool = False
    """Whether the tierer has confirmed a cut of this run, with an object or because there was nothing to upload."""
    pending_ms: int = 0
    """At least the age of the oldest change after the last confirmed cut, or 0 if there is none. Until a cut is
    confirmed, it is the time since the startup."""
    behind: Collection[PartitionId] = ()
    """The archived partitions of which the bucket lacks records before the last confirmed cut."""
    error: str | None = None
    """Why the last attempt to flush or upload a cut failed. A success clears it."""
    awaits_bucket: bool = False
    """See `Failure.awaits_bucket`."""


def describe_loss(at_risk_ms: int) -> RecoveryText:
    """Describe the recovery point of own mode with a WAL."""
    if not at_risk_ms:
        return RecoveryText("now", "nothing is waiting for upload")
    return RecoveryText(f"up to {age(at_risk_ms)} ago", "later records would be lost with the host")


def add_wal_details(text: RecoveryText, row: WalRow | None) -> RecoveryText:
    return text if row is None else replace(text, details=(*text.details, *_list_details(row)))


def _list_details(row: WalRow) -> Iterator[str]:
    facts = [] if row["interval_ms"] is None else [f"every {show_ms(row['interval_ms'])}"]
    if row["last_cut_ms"] is not None:
        facts.append(f"last object {age(row['last_cut_age_ms'])} ago")
    if row["at_risk_ms"]:
        facts.append(f"up to {age(row['at_risk_ms'])} not in it")
    elif row["at_risk_ms"] == 0 and row["last_cut_ms"] is not None:
        facts.append("nothing is waiting for it")
    if row["error"] is not None and row["at_risk_ms"] is None:  # otherwise it is a problem, or will soon be retried
        facts.append(row["error"])
    yield f"{WAL_NAME}: {', '.join(facts) or 'no readable object'}"
    if row["behind"]:
        first, *others = row["behind"]
        more = f" and {counted(len(others), 'more partition')}" if others else ""
        yield f"not yet completely in the write-ahead log: {first['topic']}-{first['partition']}{more}"
