"""The empty file that marks a mirror's directories, so that another --state cannot change their mode. Blocking."""

from collections.abc import Iterable
from pathlib import Path

from tierd.base.disk import Disk, write_atomically
from tierd.base.errors import StartRefused, WrongStartOptions
from tierd.base.files import path_exists
from tierd.config.model import MIRROR, Settings
from tierd.config.modes import mode_of
from tierd.config.state_files import MIRROR_MARKER
from tierd.storage.format.file_names import parse_partition_directory


def check_markers(settings: Settings, paths: Iterable[Path]) -> None:
    """Raise StartRefused if one of the data directories *paths* has logs that the mode must not continue."""
    is_mirror = mode_of(settings).mirrors_cluster
    for path in filter(Path.is_dir, paths):
        is_marked = path_exists(path / MIRROR_MARKER)
        if is_marked and not is_mirror:
            raise WrongStartOptions(
                f"{path} is the data directory of a mirror: start it with its own --state, and with --mode mirror "
                "or --promote. If that state is lost, start it as a mirror first, even if the source is gone. With the "
                "source's address in --bootstrap or mirror.bootstrap",
                ["--mode", MIRROR],
                ["--promote", "--recover"],
            )
        if is_mirror and not is_marked and any(parse_partition_directory(entry.name) for entry in path.iterdir()):
            raise StartRefused(
                f"{path} has partitions that are not a mirror's: pass an empty directory as --data (to archive a "
                "Kafka broker's own directory, use --mode watch). If they are this mirror's, create the empty file "
                f"{path / MIRROR_MARKER} again"
            )


def write_markers(disk: Disk, paths: Iterable[Path]) -> None:
    for path in paths:
        if not path_exists(path / MIRROR_MARKER):
            write_atomically(disk, path / MIRROR_MARKER, b"")


def remove_markers(disk: Disk, paths: Iterable[Path]) -> None:
    for path in paths:
        if path_exists(path / MIRROR_MARKER):
            disk.unlink(path / MIRROR_MARKER)
            disk.fsync_dir(path)
