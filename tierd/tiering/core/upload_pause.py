"""The state of `tierd pause`, which stops only uploads. Its own file survives restarts and database rebuilds."""

import json
import logging
from dataclasses import asdict, dataclass
from pathlib import Path

from tierd.base.clock import format_utc
from tierd.base.disk import Disk, write_atomically
from tierd.base.files import path_exists
from tierd.base.text import printable

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class Pause:
    since_ms: int
    why: str
    """The operator's reason, which may be empty."""

    def __str__(self) -> str:
        reason = f": {printable(self.why)}" if self.why else ""
        return f"uploads are paused by `tierd pause` since {format_utc(self.since_ms)}{reason}"

    def row(self) -> dict[str, object]:
        """Return the `pause` of `tierd status --json`."""
        return {**asdict(self), "detail": str(self)}


@dataclass(frozen=True, slots=True, kw_only=True)
class PauseResult:
    """The state before and after `tierd pause` or `tierd resume`. None means not paused."""

    before: Pause | None
    after: Pause | None
    segments: int
    """The number of closed segments that are not uploaded yet. `bytes` is their size."""
    bytes: int
    in_progress: int
    """The number of uploads that were in progress. A pause cancels them, and they restart from the beginning."""


def read_pause(path: Path) -> Pause | None:
    """Return the saved pause. A corrupt file counts as a pause, because no resume has removed it. Raises OSError."""
    try:
        raw = path.read_bytes()
    except FileNotFoundError:
        return None
    try:
        found = json.loads(raw)
        return Pause(since_ms=int(found["since_ms"]), why=str(found["why"]))
    except (ValueError, KeyError, TypeError) as error:
        log.error("corrupt pause file; uploads stay paused until `tierd resume`: %s", error, extra={"path": str(path)})
        return Pause(since_ms=0, why=f"{path} cannot be read")


def save_pause(path: Path, pause: Pause | None, disk: Disk) -> None:
    """Durably write or remove the pause file. Raises DiskFull, OSError."""
    if pause is not None:
        write_atomically(disk, path, json.dumps(asdict(pause)).encode())
    elif path_exists(path):
        disk.unlink(path)
        disk.fsync_dir(path.parent)
