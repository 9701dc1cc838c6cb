"""Lists the bucket for `tierd cost`, and adds up its objects by storage class. Blocking.

A partition's folder is the unit of work: folders are listed in parallel, and a finished one can be saved.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from itertools import islice, takewhile
from pathlib import Path

from tierd.archive.listing.folders import list_topics
from tierd.archive.segments.stoppable_group import stoppable_group
from tierd.base.clock import Clock
from tierd.base.disk import Disk, write_atomically
from tierd.config.topic_settings import DAY_MS
from tierd.remote.metadata.json_document import DocumentCodec
from tierd.remote.object_limits import MAX_PROGRESS_BYTES
from tierd.remote.store import ObjectInfo
from tierd.remote.store_factory import Bucket
from tierd.tiering.admin.class_costs import ClassUsage, sum_by_class

_MAX_SHARED_OBJECTS = 3_000
"""A topic with more objects is listed folder by folder."""
_FOLDERS_IN_FLIGHT = 16
_SAVE_INTERVAL_MS = 5_000
_OBJECTS_PER_REPORT = 1_000


@dataclass(frozen=True, slots=True, kw_only=True)
class ListingProgress:
    url: str
    started_ms: int
    usage_by_folder: Mapping[str, tuple[ClassUsage, ...]]
    """The folders that have been listed. A small topic has its own folder here, and not those of its partitions."""


_PROGRESS = DocumentCodec(ListingProgress, MAX_PROGRESS_BYTES)


def load_progress(path: Path) -> ListingProgress | None:
    """Return None if there is no such file. Raises CorruptFile."""
    try:
        return _PROGRESS.load(path)
    except FileNotFoundError:
        return None


def save_progress(disk: Disk, path: Path, progress: ListingProgress) -> None:
    write_atomically(disk, path, _PROGRESS.encode_within_limits(progress, str(path)))


@dataclass(slots=True)
class ClassLister:
    bucket: Bucket
    clock: Clock
    save: Callable[[ListingProgress], None]
    report: Callable[[int, int, int], None]
    """Receives, in any thread, the number of finished folders, of known folders, and of the objects of this run."""
    _is_stopped: bool = False
    _folder_counts: tuple[int, int] = (0, 0)
    _objects: int = 0
    """Only for the progress, so the threads share it without a lock."""

    def run(self, saved: ListingProgress | None) -> list[ClassUsage]:
        """List what *saved* lacks, or everything if that is of another bucket or over a day old. Call it once.

        Raises RemoteUnavailable. The progress is saved even then.
        """
        url, started_ms = self.bucket.url, self.clock.now_ms()
        if saved is None or saved.url != url or not 0 <= started_ms - saved.started_ms < DAY_MS:
            saved = ListingProgress(url=url, started_ms=started_ms, usage_by_folder={})
        usage, saved_ms = dict(saved.usage_by_folder), self.clock.monotonic_ms()
        topics = {self.bucket.keys.topic_folder(*topic): topic[0] for topic in list_topics(self.bucket)}
        folders = dict(topics)
        with stoppable_group(self.bucket) as (_, group):
            try:
                while unlisted := [item for item in folders.items() if item[0] not in usage]:
                    done = len(folders) - len(unlisted)
                    self._folder_counts = done, len(folders)
                    results = group.imap_unordered(
                        lambda item: self._list(*item, item[0] in topics), unlisted, _FOLDERS_IN_FLIGHT
                    )
                    for folder, found in results:
                        if isinstance(found, list):
                            folders |= dict.fromkeys(found, folders.pop(folder))
                            continue
                        usage[folder], done = found, done + 1
                        self._folder_counts = done, len(folders)
                        self.report(*self._folder_counts, self._objects)
                        if self.clock.monotonic_ms() - saved_ms >= _SAVE_INTERVAL_MS:
                            self.save(replace(saved, usage_by_folder=usage))
                            saved_ms = self.clock.monotonic_ms()
            except BaseException:
                self._is_stopped = True  # the group waits for tasks whose results are discarded
                self.save(replace(saved, usage_by_folder=usage))
                raise
        return [row for folder in folders for row in usage[folder]]

    def _list(self, folder: str, topic: str, is_topic: bool) -> tuple[str, tuple[ClassUsage, ...] | list[str]]:
        """Return the folder with its usage, or with its subfolders if it is that of a large topic."""
        objects = takewhile(self._count_object, self.bucket.store.list(folder))
        usage = tuple(sum_by_class(topic, islice(objects, _MAX_SHARED_OBJECTS if is_topic else None)))
        if is_topic and sum(row.objects for row in usage) == _MAX_SHARED_OBJECTS:
            return folder, list(self.bucket.store.list_folders(folder))
        return folder, usage

    def _count_object(self, _: ObjectInfo) -> bool:
        """Return whether the listing continues."""
        self._objects += 1
        if self._objects % _OBJECTS_PER_REPORT == 0:
            self.report(*self._folder_counts, self._objects)
        return not self._is_stopped
