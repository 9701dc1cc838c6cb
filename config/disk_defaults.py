"""Derives the free space thresholds of own and mirror mode that the user has not set."""

import os
from collections.abc import Container, Iterable
from contextlib import suppress
from pathlib import Path

from tierd.config.file_access import stat_nearest
from tierd.config.model import Settings
from tierd.config.modes import mode_of
from tierd.config.topic_settings import GIB, MIB

_MAX_MARGIN_BYTES = 2 * GIB
_MARGIN_DIVISOR = 4


def apply_disk_defaults(settings: Settings, given: Container[str]) -> Settings:
    """Return *settings* with the default thresholds. *given* has the paths of the explicit settings."""
    mode = mode_of(settings)
    if not mode.owns_logs or settings.remote.url is None:
        return settings
    margin_bytes = _choose_margin_bytes(settings.data_dirs)
    if "tierd.disk.evict.bytes" not in given:
        lower_bytes = max(settings.disk_reserve_bytes, settings.disk_slow_bytes or 0, settings.disk_drop_bytes or 0)
        settings = settings.model_copy(update={"disk_evict_bytes": lower_bytes + margin_bytes})
    margin_bytes = min(margin_bytes, (settings.disk_evict_bytes or 0) - settings.disk_reserve_bytes)
    writes_can_wait = mode.mirrors_cluster or settings.disk_drop_bytes is None
    if "tierd.disk.slow.bytes" not in given and margin_bytes > 0 and writes_can_wait:
        slow_bytes = settings.disk_reserve_bytes + margin_bytes // 2
        settings = settings.model_copy(update={"disk_slow_bytes": slow_bytes, "is_disk_slow_default": True})
    return settings


def _choose_margin_bytes(data_dirs: Iterable[Path]) -> int:
    """Return the space for the writes that arrive while segments are rolled, uploaded and evicted."""
    margin_bytes = _MAX_MARGIN_BYTES
    for path in data_dirs:
        with suppress(OSError):  # The startup reports a broken directory.
            stat = os.statvfs(stat_nearest(path)[0])
            share_mib = stat.f_blocks * stat.f_frsize // _MARGIN_DIVISOR // MIB
            if share_mib:
                margin_bytes = min(margin_bytes, share_mib * MIB)
    return margin_bytes
