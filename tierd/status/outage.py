"""An outage of the bucket, which is reported once instead of through each operation and partition that it affects."""

from collections.abc import Iterable, MutableMapping
from dataclasses import dataclass
from typing import Any

from tierd.base.clock import format_utc
from tierd.base.text import counted
from tierd.remote.status.views import WaitReason

_UPLOADING = (WaitReason.COPYING, WaitReason.HUNG)
_NO_RESPONSE = ("the bucket has not responded", " has not responded yet")


@dataclass(frozen=True, slots=True, kw_only=True)
class Outage:
    endpoint: str
    since_ms: int
    cause: str
    is_reachable: bool = False
    """Whether the server responds, although only with errors."""
    symptoms: frozenset[str] = frozenset()
    """The part of each error that is the same for every object. Messages that quote such an error contain it too."""
    waiting_partitions: int = 0

    def __str__(self) -> str:
        failed = f"cannot {'use' if self.is_reachable else 'reach'} {self.endpoint} since {format_utc(self.since_ms)}"
        count = self.waiting_partitions
        waiting = f"; {counted(count, 'partition waits', 'partitions wait')}" if count else ""
        return f"{failed}: {self.cause}{waiting}; retrying"

    def explains(self, message: str) -> bool:
        """Return whether *message* only reports an effect of this outage."""
        return any(symptom in message for symptom in (*self.symptoms, *_NO_RESPONSE))

    def replace_details(self, rows: Iterable[MutableMapping[str, Any] | None]) -> None:
        """Make this outage the `detail` of the JSON rows that it explains, by which the text output omits them."""
        text = str(self)
        for row in filter(None, rows):
            if row.get("reason") in _UPLOADING or (
                row.get("reason") != WaitReason.LOST and self.explains(row["detail"])
            ):
                row["detail"] = text
