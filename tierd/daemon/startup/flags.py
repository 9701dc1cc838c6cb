"""The flags of `tierd serve` that apply to one startup. Unlike settings, they are neither stored nor reloaded."""

from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True, kw_only=True)
class StartFlags:
    take_over: bool = False
    """Take the bucket over from another owner, even if that one is still running."""
    recover: bool = False
    """Start from the bucket alone, because the host that wrote it was lost."""
    promote: bool = False
    """Continue a mirror in own mode."""
    no_consistent: bool = False
    """In a promotion, or a recovery of watch mode's archive, keep the records after the cut in their logs."""
    apply_retention: bool = False
    """In a recovery or promotion, give topics from Kafka its retention limits."""
    lost: tuple[Path, ...] = ()
    """The absolute paths of the data directories that are permanently lost."""
    other_options: tuple[str, ...] = ()
    """The words of the command line that the next startup needs too."""

    @property
    def is_recovery(self) -> bool:
        """Whether the start replaces a lost host or lost data directories."""
        return self.recover or bool(self.lost)


NO_FLAGS = StartFlags()
