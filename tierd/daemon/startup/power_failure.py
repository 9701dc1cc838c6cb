"""Distinguishes a power failure, which loses the page cache, from a crash of the daemon, which does not.

Any reboot without a clean shutdown of tierd counts: also a kernel panic, or the rollback of a virtual machine.
"""

import os
from collections.abc import Iterable
from pathlib import Path

from tierd.base.ids import PartitionId
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.registry import Registry
from tierd.storage.format.file_names import CLEAN_SHUTDOWN

_BOOT_ID_FILE = Path("/proc/sys/kernel/random/boot_id")
_BOOT_ID = "boot.id"
_PENDING = "recovery.power_failure"


def read_boot_id() -> str | None:
    """Return the kernel's id of this boot. The systemd unit hides its file, and sets BOOT_ID instead."""
    try:
        text = os.environ.get("BOOT_ID") or _BOOT_ID_FILE.read_text()
    except OSError:
        return None
    return text.strip().replace("-", "")


def record_boot(registry: Registry, data_dirs: Iterable[Path]) -> None:
    """Record this boot, and a power failure if there was one. Call it before the logs are loaded.

    That record stays until `clear`, because even a refused startup closes the logs cleanly.
    """
    previous = registry.get(_BOOT_ID)
    current = read_boot_id()
    if current is None or current == previous:
        return
    if previous is not None and any(map(_has_unclosed_logs, data_dirs)):
        registry.put(_PENDING, "1")
    registry.put(_BOOT_ID, current)


def _has_unclosed_logs(data_dir: Path) -> bool:
    return not (data_dir / CLEAN_SHUTDOWN).exists() and any(data_dir.glob("*/*.log"))


def list_affected_logs(partitions: PartitionManager) -> tuple[PartitionId, ...]:
    """Return the logs that may have lost acknowledged records in a power failure, including offline ones."""
    if not partitions.registry.get(_PENDING):
        return ()
    cached = (topic for topic in partitions.topics() if not (topic.internal or topic.settings.visible_when_durable))
    return tuple(PartitionId(topic.id, number) for topic in cached for number in (*topic.partitions, *topic.offline))


def clear(registry: Registry) -> None:
    """Call this once the recovery journal has the resulting repairs."""
    if registry.get(_PENDING):
        registry.put(_PENDING, "")
