"""Decides whether a restore or a replay ends at the cut, and whether it leaves out deleted topics. No I/O."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from tierd.base.errors import UsageError


class CutChoice(NamedTuple):
    consistent: bool
    live_only: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class CutFlags:
    """The flags as they were given. Each is None if neither of its two forms was."""

    consistent: bool | None = None
    live_only: bool | None = None

    def check(self, for_cut: Mapping[str, object]) -> None:
        """Raise UsageError if the cut is turned off, but one of the options *for_cut* is set."""
        for option, value in {"--live-only": self.live_only, **for_cut}.items():
            if value and self.consistent is False:
                raise UsageError(f"{option} and --no-consistent cannot be combined; to do without a cut, omit {option}")

    def choose(self, default: CutChoice, *, needs_cut: bool) -> CutChoice:
        """Complete the flags from *default*. *needs_cut* says that another option has no meaning without a cut."""
        consistent = self.consistent
        if consistent is None:
            consistent = default.consistent or needs_cut or bool(self.live_only)
        return CutChoice(consistent, consistent and (default.live_only if self.live_only is None else self.live_only))
