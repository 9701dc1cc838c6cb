"""How other parts of the broker take part in the cuts of the write-ahead log. Event loop thread only."""

from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import dataclass, field

from tierd.base.ids import PartitionId
from tierd.remote.object_keys import WalPosition
from tierd.remote.wal.cut import OfflineEnd, WalSection


@dataclass(frozen=True, slots=True, kw_only=True)
class CutDemands:
    sections: Sequence[WalSection] = ()
    encode_sections: Callable[[], Sequence[WalSection]] | None = None
    """Returns further sections. It runs in a thread, after the cut."""
    needs_claim_check: bool = False
    """See `Cut.needs_claim_check`."""
    required_ends: Mapping[PartitionId, int] = field(default_factory=dict)
    """The offsets below these are never left out as a backlog."""
    incomplete: Set[PartitionId] = frozenset()
    """See `Cut.incomplete`."""
    offline: Sequence[OfflineEnd] = ()
    """See `Cut.offline`."""
    catching_up: Set[PartitionId] = frozenset()
    """The partitions of a mirror that are far behind the source. Their new batches count as a backlog."""

    def merge(self, other: CutDemands) -> CutDemands:
        """Return the demands of both, without the sections."""
        ends = {part: max(end, self.required_ends.get(part, 0)) for part, end in other.required_ends.items()}
        return CutDemands(
            needs_claim_check=self.needs_claim_check or other.needs_claim_check,
            required_ends={**self.required_ends, **ends},
            incomplete=self.incomplete | other.incomplete,
            offline=(*self.offline, *other.offline),
            catching_up=self.catching_up | other.catching_up,
        )


class CutListener:
    """One cut is in progress at a time. After a failure, the next one follows without `on_confirmed`."""

    async def prepare_cut(self) -> None:
        """Delay the next cut. A TierdError or OSError makes it fail."""

    def on_cut(self, *, is_full: bool) -> CutDemands:
        """Return what this listener demands of a cut.

        It is called in the step of the event loop that reads the log ends. See `Cut.is_full`.
        """
        return CutDemands()

    def on_confirmed(self, logged_end: Callable[[PartitionId], int], position: WalPosition | None) -> None:
        """The last cut is in the bucket, below each partition's *logged_end*. Without a change, *position* is None."""
