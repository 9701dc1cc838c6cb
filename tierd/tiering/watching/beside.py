"""Opens the two sources of information about the watched Kafka broker: its log directories and its cluster."""

from dataclasses import dataclass

from tierd.base.clock import Clock
from tierd.base.disk import Disk
from tierd.tiering.watching.cluster import Cluster
from tierd.tiering.watching.log_dirs import LogDirs
from tierd.tiering.watching.options import WatchOptions


@dataclass(frozen=True, slots=True)
class Beside:
    log_dirs: LogDirs
    cluster: Cluster


def beside(options: WatchOptions, node_id: int, disk: Disk, clock: Clock) -> Beside:
    """Blocking. Raises what the constructors of `WatchedLogDirs` and `ClusterClient` raise."""
    pin_dirs = dict(zip(options.log_dirs, options.pin_dirs, strict=True))
    return Beside(LogDirs(pin_dirs, node_id, disk, by_links=options.pin_by_links), Cluster(options.client, clock))
