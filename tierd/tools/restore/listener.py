"""The interface through which a restore reports to the operator while it runs."""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Protocol

from tierd.archive.records.not_covered import NotCovered
from tierd.remote.status.unverified import UnverifiedRange
from tierd.tools.restore.restorer import RestoreProgress


class RestoreListener(Protocol):
    def warn(self, line: str) -> None: ...

    def report_not_covered(self, notes: Sequence[NotCovered]) -> None: ...

    def report_unverified(self, ranges: Sequence[UnverifiedRange]) -> None: ...

    def show_progress(self) -> AbstractContextManager[Callable[[RestoreProgress], None]]:
        """Show the progress of one phase, which any thread may pass to the yielded function."""
        ...
