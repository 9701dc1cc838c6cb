"""Durable creation of directories."""

from pathlib import Path

from tierd.base.disk import Disk


def make_directory(disk: Disk, path: Path) -> None:
    """Durably create *path* and its missing parents. Raises DiskFull, OSError."""
    missing = [folder for folder in (path, *path.parents) if not folder.exists()]
    disk.mkdir(path)
    for folder in reversed(missing):
        disk.fsync_dir(folder.parent)
