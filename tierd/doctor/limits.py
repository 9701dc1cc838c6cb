"""Checks the open file limit and the inotify limits against the number of partitions."""

from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from tierd.base import fd_limits
from tierd.base.files import path_exists
from tierd.base.ids import TopicPartition
from tierd.base.text import counted
from tierd.config.file_access import advise_sudo
from tierd.config.model import Settings
from tierd.config.modes import mode_of
from tierd.config.watch import DESCRIPTORS
from tierd.doctor.results import Result, failed, passed, warned
from tierd.storage.recovery.directory_inspection import list_log_directory

MIN_OPEN_FILES, LOW_OPEN_FILES = 256, 1024
_ADVISED_OPEN_FILES = 1 << 20
_PINS_PER_PARTITION = 4
"""With descriptors as pins, the limit should allow for a backlog of this many segments."""
_INOTIFY = Path("/proc/sys/fs/inotify")


@dataclass(frozen=True, slots=True)
class LogContents:
    """The contents of the data directories, or in watch mode of Kafka's log directories."""

    partitions: frozenset[TopicPartition]
    directories: int
    """The log directories and their subdirectories."""


def list_logs(paths: Iterable[Path]) -> LogContents:
    """A directory that does not exist counts as empty. Raises OSError."""
    listings = [list_log_directory(path) for path in paths if path_exists(path)]
    return LogContents(
        frozenset(name for listing in listings for name in listing.partitions),
        sum(1 + len(listing.partitions) + len(listing.marked) + len(listing.other) for listing in listings),
    )


def judge_open_files(limit: int, source: str, partitions: int, settings: Settings) -> Result:
    pins = partitions if mode_of(settings).reads_broker_files and settings.watch.pin == DESCRIPTORS else 0
    required = MIN_OPEN_FILES + pins
    advised = max(LOW_OPEN_FILES, fd_limits.limit_for_partitions(partitions), _PINS_PER_PARTITION * pins)
    found = f"limit {limit} ({source}) for {counted(partitions, 'partition')}"
    remedy = f"set LimitNOFILE={_ADVISED_OPEN_FILES} in the unit, or raise `ulimit -Hn`, and restart tierd"
    if limit < required:
        return failed(f"{found}; tierd needs {required} and should have {advised}", remedy)
    if limit < advised:
        return warned(f"{found}; tierd should have {advised}", remedy)
    connections = min(settings.listener.max_connections, fd_limits.max_client_sockets(limit) or limit)
    return passed(f"{found} and up to {connections} connections")


def read_inotify_limits() -> tuple[int, int]:
    """Return the limits on watches and on instances, which all processes of a user share. Raises OSError."""
    return int((_INOTIFY / "max_user_watches").read_text()), int((_INOTIFY / "max_user_instances").read_text())


def judge_inotify(max_watches: int, max_instances: int, directories: int, log_dirs: int) -> Result:
    """tierd needs one watch for each directory, and one instance for each log directory."""
    limits = {"watches": (max_watches, directories), "instances": (max_instances, log_dirs)}
    found = "tierd needs " + " and ".join(f"{needed} of {limit} {name}" for name, (limit, needed) in limits.items())
    low = [f"fs.inotify.max_user_{name}={4 * needed}" for name, (limit, needed) in limits.items() if limit < 2 * needed]
    remedy = f"run `{advise_sudo()}sysctl -w {' '.join(low)}`, repeat that in /etc/sysctl.d, and restart tierd"
    if any(limit < needed for limit, needed in limits.values()):
        return failed(f"{found}, so only periodic scans find new segments", remedy)
    return warned(f"{found}, which the user's other processes share", remedy) if low else passed(found)
