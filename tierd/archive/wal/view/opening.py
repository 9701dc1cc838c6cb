"""The entry points of `restore`, `replay`, `verify --source` and `groups`. Without a WAL, they cost three requests."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tierd.archive.wal.presence import has_wal
from tierd.archive.wal.view.report import WalReport
from tierd.base.errors import Archived
from tierd.base.ids import Uuid
from tierd.config.topic_names import matches_any
from tierd.remote.errors import AccessRefused, RequestRefused
from tierd.remote.store_factory import Bucket


@dataclass(frozen=True, slots=True)
class WalView:
    bucket: Bucket
    report: WalReport | None = None
    """None if the bucket has no WAL, or only an earlier run's that adds nothing."""


@contextmanager
def open_wal_view(
    bucket: Bucket,
    wanted: Sequence[str] = (),
    excluded: Sequence[str] = (),
    *,
    parent: Path | None = None,
    on_progress: Callable[[int, int], None] = lambda done_bytes, total_bytes: None,
) -> Iterator[WalView]:
    """Convert the WAL of the topics that match the patterns, in a scratch directory in *parent*. Blocking.

    Pass *parent* only to link the segments into it, because they are then written to the disk early.
    The view of these topics does not change with later uploads, but it does show later deletions. Raise the bucket's
    errors, KeyMissing, DiskFull or OSError.
    """
    if not has_wal(bucket):
        yield WalView(bucket)
        return
    from tierd.archive.wal.view.builder import open_converted_view  # slow to import

    def wants(topic: str, topic_id: Uuid) -> bool:
        is_wanted = not wanted or matches_any(topic, wanted) or matches_any(f"{topic}.{topic_id}", wanted)
        return is_wanted and not matches_any(topic, excluded)

    with open_converted_view(bucket, wants, parent, on_progress) as (view, report):
        yield WalView(view, report)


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
