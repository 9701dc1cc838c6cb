"""Distinguishes a power failure, which loses the page cache, from a crash of the daemon, which does not.

Any reboot without a clean shutdown of tierd counts: also a kernel panic, or the rollback of a virtual machine.
"""

import json
import logging
import os
from collections.abc import Collection
from pathlib import Path

from tierd.base.files import match_paths, path_exists
from tierd.base.ids import PartitionId
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.registry import Registry
from tierd.storage.format.file_names import CLEAN_SHUTDOWN
from tierd.storage.recovery.journal_replay import read_journal

log = logging.getLogger(__name__)

_BOOT_ID_FILE = Path("/proc/sys/kernel/random/boot_id")
_BOOT_ID = "boot.id"
_PENDING = "recovery.power_failure"
_INTACT = "recovery.intact_directories"
"""The data directories that have lost no durable batch in that power failure."""


def read_boot_id() -> str | None:
    """Return the kernel's id of this boot. The systemd unit hides its file, and sets BOOT_ID instead."""
    try:
        text = os.environ.get("BOOT_ID") or _BOOT_ID_FILE.read_text()
    except OSError:
        return None
    return text.strip().replace("-", "")


def record_boot(registry: Registry, data_dirs: Collection[Path]) -> None:
    """Record this boot, and a power failure if there was one. Call it before the logs are loaded.

    That record stays until `clear`, because even a refused startup closes the logs cleanly.
    """
    previous = registry.get(_BOOT_ID)
    current = read_boot_id()
    if current is None or current == previous:
        return
    if previous is not None and any(map(_has_unclosed_logs, data_dirs)):
        intact = {str(path) for path in data_dirs if not _has_unclosed_logs(path) or _has_complete_journal(path)}
        if registry.get(_PENDING):
            intact &= _list_intact(registry)
        registry.put(_INTACT, json.dumps(sorted(intact)))
        registry.put(_PENDING, "1")
    registry.put(_BOOT_ID, current)


def _has_unclosed_logs(data_dir: Path) -> bool:
    return not path_exists(data_dir / CLEAN_SHUTDOWN) and any(match_paths(data_dir, "*/*.log"))


def _has_complete_journal(data_dir: Path) -> bool:
    try:
        return read_journal(data_dir).is_complete
    except OSError:
        return True  # The directory goes offline, and keeps its journal.


def _list_intact(registry: Registry) -> set[str]:
    return set(json.loads(registry.get(_INTACT) or "[]"))


def list_affected_logs(partitions: PartitionManager) -> tuple[PartitionId, ...]:
    """Return the logs that may have lost acknowledged records in a power failure, including offline ones."""
    if not partitions.registry.get(_PENDING):
        return ()
    intact = _list_intact(partitions.registry)
    affected: list[PartitionId] = []
    damaged: set[Path] = set()
    for topic in (topic for topic in partitions.topics() if not topic.internal):
        numbers = [*topic.partitions, *topic.offline]
        if topic.settings.visible_when_durable:
            numbers = [n for n, one in topic.partitions.items() if str(one.log.directory.parent) not in intact]
            damaged.update(topic.partitions[number].log.directory.parent for number in numbers)
        affected += (PartitionId(topic.id, number) for number in numbers)
    for directory in sorted(damaged):
        log.error("the commit journal is missing or damaged after a power failure", extra={"directory": str(directory)})
    return tuple(affected)


def clear(registry: Registry) -> None:
    """Call this once the recovery journal has the resulting repairs."""
    if registry.get(_PENDING):
        registry.put(_PENDING, "")
