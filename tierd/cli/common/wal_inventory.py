"""Gives `restore` and `replay` an inventory that includes the write-ahead log."""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tierd.archive.inventory.bucket_inventory import BucketInventory
from tierd.archive.wal.view.opening import open_wal_view
from tierd.archive.wal.view.report import WalReport
from tierd.cli.common.output import progress_bars


@contextmanager
def open_wal_inventory(
    unscanned: BucketInventory, wanted: Sequence[str], excluded: Sequence[str], parent: Path | None = None
) -> Iterator[tuple[BucketInventory, WalReport | None]]:
    """Like `open_wal_view`, with a progress bar. The new inventory takes over the catalog of *unscanned*."""
    with ExitStack() as resources:
        with _download_progress() as show:
            opening = open_wal_view(unscanned.bucket, wanted, excluded, parent=parent, on_progress=show)
            view = resources.enter_context(opening)
        yield BucketInventory(view.bucket, unscanned.catalog), view.report


@contextmanager
def _download_progress() -> Iterator[Callable[[int, int], None]]:
    """The bar appears with the first report, so a bucket without a WAL has none."""
    if sys.stderr is None or not sys.stderr.isatty():
        yield lambda _done, _total: None
        return
    with progress_bars() as bars:
        task = bars.add_task("write-ahead log", total=None, detail="", visible=False)
        yield lambda done, total: bars.update(task, completed=done, total=total, visible=True)
