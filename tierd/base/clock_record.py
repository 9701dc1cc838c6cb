"""What `ClockGuard` remembers across a restart, and its file in the state directory."""

import json
import logging
from dataclasses import asdict, dataclass, fields
from pathlib import Path
from typing import Any

from tierd.base.bounded_input import read_file
from tierd.base.clock_verdict import ClockCorrection
from tierd.base.disk import Disk, write_atomically
from tierd.base.errors import TierdError

log = logging.getLogger(__name__)


_MAX_BYTES = 65_536


@dataclass(frozen=True, slots=True, kw_only=True)
class SlowPeriod:
    """A period in which the clock may be slow, because it was set back or is behind the bucket's."""

    start_ms: int
    stop_ms: int
    """The earliest and the latest time that the clock has shown in the period."""
    behind_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ClockRecord:
    trusted_ms: int
    """The last accepted time, plus the running time since then."""
    jump_ms: int = 0
    """How far the clock was ahead of `trusted_ms` when the current wait began; 0 without one."""
    waited_ms: int = 0
    slow: SlowPeriod | None = None
    corrections: tuple[ClockCorrection, ...] = ()


def save_clock_record(disk: Disk, path: Path, record: ClockRecord) -> None:
    """Raises DiskFull or OSError."""
    write_atomically(disk, path, json.dumps(asdict(record)).encode())


def load_clock_record(path: Path) -> ClockRecord | None:
    """Return None if the file is missing or unreadable, which must not prevent a startup."""
    try:
        document = json.loads(read_file(path, _MAX_BYTES))
        slow = document["slow"]
        return _build(
            ClockRecord,
            document,
            slow=None if slow is None else _build(SlowPeriod, slow),
            corrections=tuple(_build(ClockCorrection, item) for item in document["corrections"]),
        )
    except FileNotFoundError:
        return None
    except (OSError, TierdError, ValueError, TypeError, KeyError, OverflowError, RecursionError) as error:
        log.warning("cannot read %s, so a clock jump since the last run is not detected: %r", path, error)
        return None


def _build[T](shape: type[T], document: Any, **nested: object) -> T:
    """Create the dataclass *shape*, whose fields are integers unless they are given in *nested*."""
    names = [field.name for field in fields(shape) if field.name not in nested]  # type: ignore[arg-type]
    return shape(**{name: int(document[name]) for name in names}, **nested)
