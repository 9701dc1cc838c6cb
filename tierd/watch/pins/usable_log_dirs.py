"""Tracks which of the broker's log directories are usable, as disks fail, return or are replaced. Blocking."""

import logging
from collections.abc import Mapping
from pathlib import Path

from tierd.base.disk import Disk
from tierd.base.errors import CorruptFile, DiskFull, StartRefused, TierdError
from tierd.storage.format import file_names
from tierd.storage.format.metadata_files import parse_meta_properties
from tierd.storage.fs.directory_lock import DirectoryLock
from tierd.storage.fs.posix_disk import make_directory
from tierd.watch.pins.pin_directory import DescriptorHolder, HardLinkHolder, check_hard_links
from tierd.watch.pins.pin_store import PinStore

log = logging.getLogger(__name__)


class WatchedLogDirs:
    """Tracks which of the Kafka broker's log directories are usable, as disks fail, return or are replaced.

    `pins.pin_dirs` lists the usable directories. Call `refresh` before each scan.
    """

    def __init__(self, pin_dirs: Mapping[Path, Path], node_id: int, disk: Disk, *, by_links: bool) -> None:
        """*pin_dirs* maps each log directory to its pin directory.

        Raises StartRefused if a directory belongs to another broker, does not allow hard links or is watched by another
        tierd, and TierdError if none is readable yet. Also raises DiskFull.
        """
        self._pin_dirs, self._node_id, self.by_links = pin_dirs, node_id, by_links
        self._locks: dict[Path, DirectoryLock] = {}
        self.pins = PinStore(disk, HardLinkHolder(disk) if by_links else DescriptorHolder(disk))
        self.cluster_id = ""
        """Empty if `meta.properties` has none, as before Kafka 2.4."""
        self.unusable: Mapping[Path, str] = {}
        """The error message for each unusable directory."""
        self._open_all(tolerated=(OSError, CorruptFile))
        if not self._locks:
            raise TierdError("; ".join(self.unusable.values()))

    def refresh(self) -> bool:
        """Forget the pins on lost disks and open directories that have become usable. Return whether any was opened."""
        for log_dir, lock in list(self._locks.items()):
            if not lock.is_in_place:
                log.error("a pin directory has disappeared", extra={"pin_dir": str(self._pin_dirs[log_dir])})
                self._locks.pop(log_dir).release()
                self.pins.abandon(log_dir)
        before = len(self._locks)
        self._open_all(tolerated=(OSError, CorruptFile, DiskFull, StartRefused))
        return len(self._locks) > before

    def _open_all(self, tolerated: tuple[type[Exception], ...]) -> None:
        unusable = {}
        for log_dir in (path for path in self._pin_dirs if path not in self._locks):
            try:
                self._open(log_dir)
            except tolerated as error:
                unusable[log_dir] = f"cannot use log directory {log_dir}; skipping it until it is usable: {error}"
                if log_dir not in self.unusable:
                    log.error("%s", unusable[log_dir])
        self.unusable = unusable

    def _open(self, log_dir: Path) -> None:
        self.cluster_id = read_cluster_id(log_dir, self._node_id, self.cluster_id)
        pin_dir, disk = self._pin_dirs[log_dir], self.pins.disk
        if self.by_links and (problem := check_hard_links(disk, log_dir, pin_dir)) is not None:
            raise StartRefused(problem)
        make_directory(disk, pin_dir)
        lock = DirectoryLock(pin_dir)
        try:
            self.pins.load(log_dir, pin_dir)
        except BaseException:
            lock.release()
            self.pins.abandon(log_dir)
            raise
        self._locks[log_dir] = lock
        method = "using hard links" if self.by_links else "using open descriptors"
        log.info("pins: %s", method, extra={"log_dir": str(log_dir), "pin_dir": str(pin_dir)})


def read_cluster_id(log_dir: Path, node_id: int, cluster_id: str) -> str:
    """Return the cluster id of *log_dir*, or *cluster_id* if it has none. An empty *cluster_id* matches any.

    Raises StartRefused if the directory belongs to another node or cluster, CorruptFile, or OSError.
    """
    path = log_dir / file_names.META_PROPERTIES
    meta = parse_meta_properties(path.read_bytes(), str(path))
    if meta.node_id not in (None, node_id):
        raise StartRefused(f"{path} belongs to node {meta.node_id}, but --node-id is {node_id}")
    if meta.cluster_id is not None and cluster_id not in ("", meta.cluster_id):
        raise StartRefused(f"{path} belongs to cluster {meta.cluster_id}, other directories to {cluster_id}")
    return meta.cluster_id or cluster_id
