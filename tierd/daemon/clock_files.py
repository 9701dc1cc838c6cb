"""The files of the clock guard's record. Blocking.

The state directory has the record. A slow clock makes the data that it stamps look too old, so each data directory then
gets a copy, which outlasts the loss or rollback of the state directory.
"""

import logging
import os
from collections.abc import Iterable
from pathlib import Path

from tierd.base.clock_guard import add_slow_periods
from tierd.base.clock_record import ClockRecord, load_clock_record, save_clock_record
from tierd.base.disk import Disk
from tierd.base.errors import DiskFull
from tierd.config.state_files import CLOCK
from tierd.storage.logdir.log_directory import LogDirectory

log = logging.getLogger(__name__)

CLOCK_COPY = "tierd-clock.json"


def save_clock_files(disk: Disk, state_dir: Path, directories: Iterable[LogDirectory], record: ClockRecord) -> None:
    _try_save(disk, state_dir / CLOCK, record)
    has_slow_periods = record.slow is not None or bool(record.corrections)
    for directory in directories:
        path = directory.path / CLOCK_COPY
        if has_slow_periods or os.path.exists(path):
            _try_save(directory.context.disk, path, record)


def restore_slow_periods(disk: Disk, state_dir: Path, directories: Iterable[LogDirectory], now_ms: int) -> None:
    """Complete the state directory's record from the copies. Call this before the broker and the tierer load it."""
    copies = [copy for directory in directories if (copy := load_clock_record(directory.path / CLOCK_COPY))]
    if not copies:
        return
    record = load_clock_record(state_dir / CLOCK) or ClockRecord(trusted_ms=now_ms)
    for copy in copies:
        record = add_slow_periods(record, copy, now_ms)
    _try_save(disk, state_dir / CLOCK, record)


def _try_save(disk: Disk, path: Path, record: ClockRecord) -> None:
    """An outdated record usually looks only like more downtime, so a failure is not fatal."""
    try:
        save_clock_record(disk, path, record)
    except (DiskFull, OSError) as error:
        log.warning("cannot save the time in %s: %s", path, error)
