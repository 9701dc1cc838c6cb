"""The purge record: how far the old versions were searched for damage, and the result (PROTOCOLS.md, "Old versions").

A purge destroys the evidence of who changed what, so it first stores its conclusions here. No I/O.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace

from tierd.remote.format.documents import DocumentCodec

DAMAGE_MARGIN_MS = 5 * 60_000
"""The versions from this long before damage are kept too, because its first changes may resemble tierd's own."""
_BURST_GAP_MS = 60_000
"""Changes that are at most this far apart count as one damage."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Damage:
    """A burst of deletes and overwrites that tierd cannot prove to be its own. Times are on the bucket's clock."""

    first_ms: int
    last_ms: int
    key: str
    """The first key that was changed."""
    why: str
    """What happened to it: "deleted" or "overwritten"."""
    changes: int = 1

    @property
    def kept_from_ms(self) -> int:
        """A purge keeps every version that was current between this time and `last_ms`."""
        return self.first_ms - DAMAGE_MARGIN_MS


@dataclass(frozen=True, slots=True, kw_only=True)
class PurgeRecord:
    url: str
    """The bucket that it describes. A copy of the record says nothing about the versions of another bucket."""
    searched_to_ms: int = 0
    """`damage` covers all changes up to and including this time."""
    damage: tuple[Damage, ...] = ()
    """In ascending order."""

    @property
    def purged_to_ms(self) -> int:
        """The time by which a version must have been noncurrent, so that it may be purged."""
        return self.searched_to_ms - DAMAGE_MARGIN_MS

    def is_complete_at(self, time_ms: int) -> bool:
        """Return whether no purge has tried to delete a version that was current at *time_ms*."""
        return time_ms >= self.purged_to_ms or any(item.kept_from_ms <= time_ms <= item.last_ms for item in self.damage)


PURGE_RECORD = DocumentCodec(PurgeRecord)


def merge_damage(damage: Iterable[Damage]) -> list[Damage]:
    """Sort *damage*, and join the items of each burst."""
    merged: list[Damage] = []
    for item in sorted(damage, key=lambda item: (item.first_ms, item.key)):
        if merged and item.first_ms - merged[-1].last_ms <= _BURST_GAP_MS:
            burst = merged[-1]
            merged[-1] = replace(burst, last_ms=max(burst.last_ms, item.last_ms), changes=burst.changes + item.changes)
        else:
            merged.append(item)
    return merged
