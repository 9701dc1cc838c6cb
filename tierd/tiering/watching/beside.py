"""Finds out what there is of the Kafka broker beside which tierd runs, and how its segments can be kept. Blocking."""

import logging
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from tierd.base.clock import Clock
from tierd.base.disk import Disk
from tierd.base.errors import CorruptFile, StartRefused
from tierd.storage import names
from tierd.storage.dirlock import DirectoryLock
from tierd.storage.folders import make_folder
from tierd.storage.metadata import parse_meta_properties
from tierd.tiering.watching.cluster import Cluster
from tierd.tiering.watching.holding import Descriptors, Links, why_no_links
from tierd.tiering.watching.options import WatchOptions
from tierd.tiering.watching.pins import Pins

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Beside:
    cluster_id: str
    log_dirs: tuple[Path, ...]
    """Those that can be read; a disk that comes back is seen after a restart."""
    pins: Pins
    """Those of earlier runs are taken up."""
    cluster: Cluster
    locks: tuple[DirectoryLock, ...]
    """Of the pin directories, for as long as the process lives."""


def beside(options: WatchOptions, node_id: int, disk: Disk, clock: Clock) -> Beside:
    """Raises StartRefused when the log directories are not that broker's, when they cannot be linked from, or when
    another tierd is beside it; Usage, DiskFull, OSError."""
    clusters = _clusters(options.log_dirs, node_id)
    pairs = zip(options.log_dirs, options.pin_dirs, strict=True)
    places = {log_dir: place for log_dir, place in pairs if log_dir in clusters}
    for log_dir, place in places.items():
        make_folder(disk, place)
        if options.pin_by_links and (why := why_no_links(disk, log_dir, place)) is not None:
            raise StartRefused(why)
        how = "hard links work" if options.pin_by_links else "descriptors are kept open"
        log.info("pins: %s", how, extra={"log_dir": str(log_dir), "pin_dir": str(place)})
    locks = tuple(DirectoryLock(place) for place in places.values())
    pins = Pins(disk, Links(disk) if options.pin_by_links else Descriptors(disk), places)
    pins.load()
    cluster_id = next(iter(clusters.values()))
    return Beside(cluster_id, tuple(places), pins, Cluster(options.client, clock), locks)


def _clusters(log_dirs: Iterable[Path], node_id: int) -> dict[Path, str]:
    """The cluster's id as each log directory that can be read names it: one and the same."""
    found: dict[Path, str] = {}
    failed: list[str] = []
    for log_dir in log_dirs:
        path = log_dir / names.META_PROPERTIES
        try:
            meta = parse_meta_properties(path.read_bytes(), str(path))
        except (OSError, CorruptFile) as error:
            failed.append(f"{log_dir} is no log directory of a Kafka broker, or not mounted: {error}")
            continue
        if meta.cluster_id is None or meta.node_id not in (None, node_id):
            raise StartRefused(f"{path}: it is of node {meta.node_id}, --node-id says {node_id}")
        found[log_dir] = meta.cluster_id
    if not found:
        raise StartRefused("; ".join(failed))
    if len(set(found.values())) > 1:
        raise StartRefused(f"{', '.join(map(str, found))} are of several clusters: {', '.join(found.values())}")
    for why in failed:
        log.error("a log directory is left out: %s", why)
    return found
