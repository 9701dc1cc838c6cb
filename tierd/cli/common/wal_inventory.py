"""Gives `restore` and `replay` an inventory that includes the write-ahead log."""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path

from tierd.archive.inventory.bucket_inventory import BucketInventory
from tierd.archive.versions.wal_end import describe_purged_wal_end
from tierd.archive.wal.view.opening import open_wal_view
from tierd.archive.wal.view.report import WalReport
from tierd.base.errors import Archived, StartRefused, UsageError
from tierd.cli.common.output import progress_bars
from tierd.remote.errors import KeyMissing

_EMPTY_REPORT = WalReport(cut_ms=None, partitions=(), warnings=(), failures=())


@contextmanager
def open_wal_inventory(
    unscanned: BucketInventory, wanted: Sequence[str], excluded: Sequence[str], parent: Path | None = None
) -> Iterator[tuple[BucketInventory, WalReport | None]]:
    """Like `open_wal_view`, with a progress bar. The new inventory takes over the catalog of *unscanned*."""
    with ExitStack() as resources:
        with _download_progress() as show:
            opening = open_wal_view(unscanned.bucket, wanted, excluded, parent=parent, on_progress=show)
            view = resources.enter_context(opening)
        report = view.report
        if (warning := describe_purged_wal_end(unscanned.bucket)) is not None:
            report = report or _EMPTY_REPORT
            report = replace(report, warnings=(*report.warnings, warning))
        yield BucketInventory(view.bucket, unscanned.catalog), report


@contextmanager
def open_for_preview(
    unscanned: BucketInventory, wanted: Sequence[str], excluded: Sequence[str], *, is_rehearsal: bool
) -> Iterator[tuple[BucketInventory, WalReport | None]]:
    """Like `open_wal_inventory`, but plan with the segments alone if the WAL cannot be read yet.

    A dry run needs no encryption key. A rehearsal for `--thaw` must find the frozen segments in the same round.
    """
    tolerated = (KeyMissing, Archived) if is_rehearsal else (KeyMissing,)
    with ExitStack() as resources:
        try:
            opened = resources.enter_context(open_wal_inventory(unscanned, wanted, excluded))
        except tolerated as error:
            obstacle = error
        else:
            yield opened
            return
    failures = () if isinstance(obstacle, Archived) else (f"the write-ahead log is left out of this plan: {obstacle}",)
    try:
        yield unscanned, replace(_EMPTY_REPORT, failures=failures)
    except (StartRefused, UsageError) as error:  # the WAL may have the offsets or recovery points that the plan lacks
        raise obstacle from error


@contextmanager
def _download_progress() -> Iterator[Callable[[int, int], None]]:
    """The bar appears with the first report."""
    if sys.stderr is None or not sys.stderr.isatty():
        yield lambda _done, _total: None
        return
    with progress_bars() as bars:
        task = bars.add_task("write-ahead log", total=None, detail="", visible=False)
        yield lambda done, total: bars.update(task, completed=done, total=total, visible=True)
