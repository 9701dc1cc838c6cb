"""The entry points of every command that reads the write-ahead log. Without a WAL, they cost three requests."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

from tierd.archive.wal.presence import has_wal
from tierd.archive.wal.view.scope import ViewScope, WalView
from tierd.base.errors import Archived, CorruptFile
from tierd.base.ids import Uuid
from tierd.config.topic_names import matches_any
from tierd.remote.errors import AccessRefused, KeyMissing, RequestRefused
from tierd.remote.store_factory import Bucket

UNREADABLE_WAL = (AccessRefused, Archived, CorruptFile, KeyMissing, RequestRefused)
"""The errors of a view despite which the segments may be readable."""


def open_wal_view(
    bucket: Bucket,
    wanted: Sequence[str] = (),
    excluded: Sequence[str] = (),
    *,
    parent: Path | None = None,
    on_progress: Callable[[int, int], None] = lambda done_bytes, total_bytes: None,
) -> AbstractContextManager[WalView]:
    """Like `open_scoped_view`, for a recovery: with the group offsets, and the topics that match the patterns."""

    def wants(topic: str, topic_id: Uuid) -> bool:
        is_wanted = not wanted or matches_any(topic, wanted) or matches_any(f"{topic}.{topic_id}", wanted)
        return is_wanted and not matches_any(topic, excluded)

    return open_scoped_view(bucket, ViewScope(wants=wants, has_groups=True), parent=parent, on_progress=on_progress)


@contextmanager
def open_scoped_view(
    bucket: Bucket,
    scope: ViewScope,
    *,
    parent: Path | None = None,
    on_progress: Callable[[int, int], None] = lambda done_bytes, total_bytes: None,
) -> Iterator[WalView]:
    """Convert the WAL within *scope*, in a scratch directory in *parent*. Blocking. Without a WAL, yield *bucket*.

    Pass *parent* only to link the segments into it, because they are then written to the disk early.
    The view of these topics does not change with later uploads, but it does show later deletions. Raise the bucket's
    errors, KeyMissing, DiskFull or OSError.
    """
    if not has_wal(bucket):
        yield WalView(bucket)
        return
    from tierd.archive.wal.view.builder import open_converted_view  # slow to import

    with open_converted_view(bucket, scope, parent, on_progress) as view:
        yield view


def add_logged_offsets(bucket: Bucket) -> tuple[Bucket, list[str]]:
    """Return a view of *bucket* with only the group offsets of the WAL added, and why these may be out of date.

    Blocking; downloads no batches. Raise RemoteUnavailable or NewerFormat.
    """
    if not has_wal(bucket):
        return bucket, []
    from tierd.archive.wal.view.documents import overlay_logged_files  # slow to import

    try:
        return overlay_logged_files(bucket)
    except (Archived, AccessRefused, RequestRefused) as error:
        return bucket, [f"cannot read the write-ahead log, which may have newer offsets: {error}"]
