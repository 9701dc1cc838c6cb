"""The time of the last successful verification of a bucket, which the daemon and `tierd verify` share through a file.

The file is in the state directory and holds Unix milliseconds as text. Its name has a digest of the bucket's URL, so
that verifying another bucket does not count for the daemon's.
"""

import hashlib
import logging
import os
from pathlib import Path
from typing import TYPE_CHECKING

from tierd.archive.verify.findings import Verdict
from tierd.base.bounded_input import read_file
from tierd.base.disk import Disk, write_atomically
from tierd.base.errors import CorruptFile, DiskFull
from tierd.config.state_files import VERIFIED_PREFIX

if TYPE_CHECKING:  # the broker imports this module, and does not need the verifier
    from tierd.archive.verify.verifier import VerifyReport

log = logging.getLogger(__name__)

_MAX_BYTES = 32


def record_if_successful(disk: Disk, state_dir: Path, report: VerifyReport, now_ms: int) -> None:
    """Record *now_ms* if the run has completed a pass over the bucket without a failure. Blocking."""
    if report.complete and report.verdict is not Verdict.FAILURE:
        try:
            write_atomically(disk, success_path(state_dir, report.checkpoint.url), b"%d\n" % now_ms)
        except (DiskFull, OSError) as error:
            log.warning("cannot record the time of the verification: %s", error)


def read_last_success_ms(state_dir: Path, url: str) -> int | None:
    """Return None if no success is recorded, or the record is unreadable. Blocking."""
    try:
        return int(read_file(success_path(state_dir, url), _MAX_BYTES))
    except OSError, CorruptFile, ValueError:
        return None


def success_path(state_dir: Path, url: str) -> Path:
    return state_dir / f"{VERIFIED_PREFIX}{hashlib.sha256(os.fsencode(url)).hexdigest()[:16]}"
