"""Runs the engine of `tierd restore` on in-memory buckets."""

import errno
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import MappingProxyType

from kit.fakes.failing_disk import FailingDisk
from tierd.base.files import Disk
from tierd.base.ids import TopicPartition
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.segments.segment_objects import SegmentCache
from tierd.recovery.restore.cut.until import CutTarget, UntilCutFinder
from tierd.recovery.restore.journal import RestoreJournal, RestoreRequest
from tierd.recovery.restore.partition_directory import RestoredPartition
from tierd.recovery.restore.plan import RestorePlan, make_plan
from tierd.recovery.restore.restorer import RestoreProgress, Restorer
from tierd.remote.stores.factory import Bucket
from tierd.remote.wrappers.read_only import ReadOnlyStore
from tierd.storage.fs.posix_disk import PosixDisk


@dataclass
class RestoreHarness:
    """One restore, which may take several runs."""

    bucket: Bucket
    root: Path
    disk: Disk = field(default_factory=PosixDisk)
    seen: list[RestoreProgress] = field(default_factory=list)
    threads: int | None = 3
    cache: SegmentCache = field(default_factory=lambda: SegmentCache(1 << 20))

    def __post_init__(self) -> None:
        self.bucket = replace(self.bucket, store=ReadOnlyStore(self.bucket.store))
        self.journal = RestoreJournal(asked=RestoreRequest(url=self.bucket.url))
        self.target.mkdir(exist_ok=True)

    @property
    def target(self) -> Path:
        return self.root / "restored"

    @contextmanager
    def open_inventory(self) -> Iterator[BucketInventory]:
        catalog = Catalog.open(self.root / "inventory.sqlite")
        try:
            yield BucketInventory(self.bucket, catalog, self.cache)
        finally:
            catalog.close()
            (self.root / "inventory.sqlite").unlink()

    def plan(self, *topics: str, until_ms: int | None = None, ends: dict[str, int] | None = None) -> RestorePlan:
        """Plan the restore. *ends* has the end offsets by partition name."""
        with self.open_inventory() as inventory:
            plan = make_plan(inventory, replace(self.journal.asked, wanted=topics), self.journal.planned)
        if until_ms is None and ends is None:
            return plan
        bounds = {
            one.source: CutTarget(until_ms=until_ms, offset=(ends or {}).get(str(one.name)))
            for one in plan.partitions
            if ends is None or str(one.name) in ends
        }
        return plan.with_partitions(UntilCutFinder(self.bucket, self.threads).run(plan.partitions, bounds))

    def __call__(
        self, *topics: str, until_ms: int | None = None, ends: dict[str, int] | None = None
    ) -> Sequence[RestoredPartition]:
        return self.run(self.plan(*topics, until_ms=until_ms, ends=ends))

    def run(
        self, plan: RestorePlan, existing_ends: Mapping[TopicPartition, int] = MappingProxyType({})
    ) -> Sequence[RestoredPartition]:
        """*existing_ends* has the end offsets of partitions that the test has created in the target."""
        self.journal = self.journal.with_ids(one.topic.topic_id for one in plan.topics)
        self.seen.clear()
        return Restorer(
            self.bucket,
            self.disk,
            self.target,
            plan,
            self.journal,
            self.threads,
            self.seen.append,
            lambda _: existing_ends,
            self.cache,
        ).run()


def files(folder: Path) -> dict[str, bytes]:
    """Contents by path below *folder*."""
    return {path.relative_to(folder).as_posix(): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


class DyingDisk(FailingDisk):
    """A disk that fails permanently after the given number of steps."""

    def __init__(self, steps: int) -> None:
        super().__init__()
        self.left = steps

    def check(self, step: str, *paths: Path) -> None:
        self.left -= 1
        if self.left < 0:
            raise OSError(errno.EIO, step)
