"""Checks the free space and the fsync latency of each file system that tierd writes to."""

import os
import statistics
import tempfile
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from tierd.config.model import Settings
from tierd.config.state_files import CACHE
from tierd.config.topic_settings import GIB, MIB
from tierd.doctor.directories import Directory, Role, nearest_existing
from tierd.doctor.results import Result, failed, passed, warned
from tierd.storage.fs.disk_space import measure_disk_space

SLOW_FSYNC_MS, UNUSABLE_FSYNC_MS = 50, 1000
_FSYNC_SAMPLES, _FSYNC_BUDGET_S, _BLOCK_BYTES = 10, 2, 4096
_PIN_SPACE_DIVISOR = 10


@dataclass(frozen=True, slots=True, kw_only=True)
class Space:
    free_bytes: int
    total_bytes: int
    """0 if the size is unknown."""
    has_inodes: bool = True
    cached_bytes: int = 0
    """What the read cache already uses on this file system."""


def group_by_file_system(directories: Iterable[Directory]) -> list[list[Directory]]:
    """Group the directories that tierd writes to."""
    groups: dict[int, list[Directory]] = {}
    for directory in directories:
        if directory.role.is_written:
            groups.setdefault(nearest_existing(directory.path).stat().st_dev, []).append(directory)
    return list(groups.values())


def measure_space(directories: Sequence[Directory]) -> Space:
    space, cached_bytes = measure_disk_space(nearest_existing(directories[0].path)), 0
    for cache in (directory.path / CACHE for directory in directories if directory.role is Role.STATE):
        for parent, _, names in os.walk(cache):
            for name in names:
                with suppress(OSError):
                    cached_bytes += Path(parent, name).stat().st_blocks * 512
    return Space(
        free_bytes=space.free_bytes,
        total_bytes=space.total_bytes,
        has_inodes=space.has_free(0, inodes=1),
        cached_bytes=cached_bytes,
    )


def judge_space(directories: Sequence[Directory], space: Space, settings: Settings) -> Result:
    """Judge the file system that holds *directories*."""
    roles = {directory.role for directory in directories}
    paths = ", ".join(str(directory.path) for directory in directories)
    if not space.total_bytes:
        return warned(
            f"the file system of {paths} does not report its size, so tierd cannot free space before it is full",
            "use a file system that reports its size",
        )
    found = f"{_size(space.free_bytes)} free for {paths}"
    if not space.has_inodes:
        return failed(f"{found}, but no inodes", "delete files on this file system")
    if space.free_bytes < max(settings.disk_reserve_bytes, MIB):
        reserve = _size(settings.disk_reserve_bytes)
        return failed(f"{found}, with tierd.disk.reserve.bytes at {reserve}", "free or add disk space")
    if roles & {Role.DATA, Role.PINS}:
        thresholds = {"drop": settings.disk_drop_bytes, "slow": settings.disk_slow_bytes}
        for name, limit_bytes in (thresholds | {"evict": settings.disk_evict_bytes}).items():
            if limit_bytes is not None and space.free_bytes < limit_bytes:
                return warned(f"{found}, below tierd.disk.{name}.bytes", "free or add disk space")
    needs, remedy = _list_needs(roles, space, settings)
    if space.free_bytes < sum(needs.values()):
        listed = " + ".join(f"{_size(size_bytes)} for {name}" for name, size_bytes in needs.items())
        return warned(f"{found}, less than {listed}", remedy)
    return passed(found)


def _list_needs(roles: set[Role], space: Space, settings: Settings) -> tuple[dict[str, int], str]:
    """Return the bytes that tierd needs for each purpose, and the remedy if they are not free."""
    needs = {"the reserve": settings.disk_reserve_bytes}
    remedy = "free or add disk space"
    if Role.DATA in roles:
        needs["one segment"] = settings.topic_defaults.resolve("").roll_bytes
    if Role.PINS in roles:
        needs["pins during an outage"] = space.total_bytes // _PIN_SPACE_DIVISOR
    if Role.STATE in roles and settings.remote.url is not None:
        needs["the read cache"] = max(settings.remote.cache_bytes - space.cached_bytes, 0)
        remedy += ", or lower remote.cache.bytes"
    return needs, remedy


def measure_fsync_ms(path: Path) -> list[float]:
    """Time small appends with fsync, in a file without a name. Raises OSError."""
    samples_ms: list[float] = []
    with tempfile.TemporaryFile(dir=nearest_existing(path), prefix=".tierd-probe-", buffering=0) as file:
        while len(samples_ms) < _FSYNC_SAMPLES and sum(samples_ms) < _FSYNC_BUDGET_S * 1000:
            start_s = time.perf_counter()
            file.write(os.urandom(_BLOCK_BYTES))
            os.fsync(file.fileno())
            samples_ms.append((time.perf_counter() - start_s) * 1000)
    return samples_ms


def judge_fsync(path: Path, samples_ms: Sequence[float]) -> Result:
    median_ms = statistics.median(samples_ms)
    found = f"median {median_ms:.1f} ms, maximum {max(samples_ms):.1f} ms on the file system of {path}"
    remedy = "use a faster or less busy disk; uploads and acknowledged writes wait for fsync"
    if median_ms > UNUSABLE_FSYNC_MS:
        return failed(found, remedy)
    return warned(found, remedy) if median_ms > SLOW_FSYNC_MS else passed(found)


def _size(size_bytes: int) -> str:
    return f"{size_bytes / GIB:.1f} GiB" if size_bytes >= GIB else f"{size_bytes // MIB} MiB"
