"""Detects that the state directory was unmounted, removed or replaced while the daemon runs."""

import errno
import os
from pathlib import Path

from tierd.config.state_files import REGISTRY
from tierd.storage.fs.directory_identity import is_at_path
from tierd.storage.fs.disk_failure import DirectoryHealth


class StateDirectoryHealth(DirectoryHealth):
    """Recognizes the state directory by its registry. The daemon must stop once that is gone, because it would commit
    changes to a file that the next startup does not find. Other errors concern only the failed operation."""

    def __init__(self, path: Path) -> None:
        super().__init__(path, self._has_same_registry)
        self._registry: os.stat_result | None = None

    def start_checking(self) -> None:
        """Call it while the registry is open. Raises OSError."""
        self._registry = os.stat(self.path / REGISTRY)

    def _has_same_registry(self) -> bool:
        return self._registry is None or is_at_path(self._registry, self.path / REGISTRY)

    def fail(self, reason: str) -> None:
        """Do nothing: the state directory cannot go offline."""

    def require_identity(self) -> None:
        if not self.check_identity() and self.has_vanished:
            problem = "was unmounted, removed or replaced while tierd was running; restore it if possible, and restart"
            raise OSError(errno.ENODEV, f"the state directory or its registry {problem}", str(self.path))
