"""Which of the broker's log directories are watched now: disks fail, come back and are replaced. Blocking."""

import logging
from collections.abc import Mapping
from pathlib import Path

from tierd.base.disk import Disk
from tierd.base.errors import CorruptFile, DiskFull, StartRefused
from tierd.storage import names
from tierd.storage.dirlock import DirectoryLock
from tierd.storage.folders import make_folder
from tierd.storage.metadata import parse_meta_properties
from tierd.tiering.watching.holding import Descriptors, Links, why_no_links
from tierd.tiering.watching.pins import Pins

log = logging.getLogger(__name__)


class LogDirs:
    """`pins.places` has those that are watched; `renew` before each look at them."""

    def __init__(self, places: Mapping[Path, Path], node_id: int, disk: Disk, *, by_links: bool) -> None:
        """*places*: the pin directory of each log directory.

        Raises StartRefused when none can be read, when one is not that broker's or cannot be linked from, or when
        another tierd is beside it; DiskFull.
        """
        self._places, self._node_id, self._by_links = places, node_id, by_links
        self._locks: dict[Path, DirectoryLock] = {}
        self.pins = Pins(disk, Links(disk) if by_links else Descriptors(disk))
        self.cluster_id = ""
        """Empty if `meta.properties` has none, as before Kafka 2.4."""
        self.left_out: Mapping[Path, str] = {}
        """Why, in a sentence."""
        self._take_up_all(excused=(OSError, CorruptFile))
        if not self._locks:
            raise StartRefused("; ".join(self.left_out.values()))

    def renew(self) -> bool:
        """Forget pins whose disk has gone, and take up what has come; whether anything has."""
        for log_dir, lock in list(self._locks.items()):
            if not lock.is_in_place:
                log.error("a pin directory has gone", extra={"pin_dir": str(self._places[log_dir])})
                self._locks.pop(log_dir).release()
                self.pins.abandon(log_dir)
        before = len(self._locks)
        self._take_up_all(excused=(OSError, CorruptFile, DiskFull, StartRefused))
        return len(self._locks) > before

    def _take_up_all(self, excused: tuple[type[Exception], ...]) -> None:
        left_out = {}
        for log_dir in (one for one in self._places if one not in self._locks):
            try:
                self._take_up(log_dir)
            except excused as error:
                left_out[log_dir] = f"{log_dir} is left out while it is no usable log directory of this broker: {error}"
                if log_dir not in self.left_out:
                    log.error("%s", left_out[log_dir])
        self.left_out = left_out

    def _take_up(self, log_dir: Path) -> None:
        self._require_ours(log_dir / names.META_PROPERTIES)
        place, disk = self._places[log_dir], self.pins.disk
        if self._by_links and (why := why_no_links(disk, log_dir, place)) is not None:
            raise StartRefused(why)
        make_folder(disk, place)
        lock = DirectoryLock(place)
        try:
            self.pins.load(log_dir, place)
        except BaseException:
            lock.release()
            self.pins.abandon(log_dir)
            raise
        self._locks[log_dir] = lock
        how = "hard links work" if self._by_links else "descriptors are kept open"
        log.info("pins: %s", how, extra={"log_dir": str(log_dir), "pin_dir": str(place)})

    def _require_ours(self, path: Path) -> None:
        meta = parse_meta_properties(path.read_bytes(), str(path))
        if meta.node_id not in (None, self._node_id):
            raise StartRefused(f"{path}: it is of node {meta.node_id}, --node-id says {self._node_id}")
        if meta.cluster_id is None:
            return
        if self.cluster_id not in ("", meta.cluster_id):
            raise StartRefused(f"{path}: it is of cluster {meta.cluster_id}, the others are of {self.cluster_id}")
        self.cluster_id = meta.cluster_id
