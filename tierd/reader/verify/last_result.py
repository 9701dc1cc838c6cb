"""The outcome of the last verifications of a bucket, which `tierd status` and the metrics report."""

import hashlib
import logging
import os
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from tierd.base.bounded_input import read_file
from tierd.base.clock import format_timestamp
from tierd.base.errors import CorruptFile, DiskFull
from tierd.base.files import Disk, write_atomically
from tierd.base.text import counted
from tierd.config.state_files import VERIFIED_PREFIX
from tierd.reader.verify.findings import Verdict
from tierd.remote.format.documents import DocumentCodec

if TYPE_CHECKING:
    from tierd.reader.verify.verifier import VerifyReport

log = logging.getLogger(__name__)


# --- The failed verification of a bucket that `tierd status` reports until a later one that covers it succeeds.
# `tierd verify` and the scheduled verification share it through a file next to that of the last success.
@dataclass(frozen=True, slots=True, kw_only=True)
class VerifyFailure:
    failed_ms: int
    count: int | None
    """The number of offset ranges and metadata objects that failed. None if the file is unreadable."""
    deep: bool
    """Whether only a verification that reads the records covers it."""

    def __str__(self) -> str:
        remedy = f"`tierd verify{' --deep' if self.deep else ''}` shows the details, and clears this once it succeeds"
        if self.count is None:
            return f"a verification has failed, and its record is unreadable; {remedy}"
        found = counted(self.count, "offset range or metadata object is", "offset ranges or metadata objects are")
        return f"verification failed at {format_timestamp(self.failed_ms)}: {found} missing or corrupt; {remedy}"


_CODEC = DocumentCodec(VerifyFailure, 4096)


def record_verification(disk: Disk, state_dir: Path, report: VerifyReport, now_ms: int) -> None:
    """Record the verdict of a run. Blocking.

    Only a complete pass over all segments clears a failure, if it is at least as deep and has started after it.
    """
    run = report.checkpoint
    if report.verdict is Verdict.FAILURE:
        count = sum(found.verdict is Verdict.FAILURE for partition in run.reports for found in partition.ranges)
        failure = VerifyFailure(failed_ms=now_ms, count=count + len(report.problems), deep=run.deep)
        record_failure(disk, state_dir, run.url, failure)
        return
    if not report.complete:
        return
    try:
        write_atomically(disk, success_path(state_dir, run.url), b"%d\n" % now_ms)
    except (DiskFull, OSError) as error:
        log.warning("cannot record the time of the verification: %s", error)
    earlier = read_failure(state_dir, run.url)
    if earlier is None or run.percent < 100 or (earlier.deep and not run.deep):
        return
    if not run.started_ms < earlier.failed_ms <= now_ms:  # a failure in the future means that the clock was wrong
        try:
            disk.unlink(_path(state_dir, run.url))
        except OSError as error:
            log.warning("cannot clear the record of a failed verification: %s", error)


def record_failure(disk: Disk, state_dir: Path, url: str, failure: VerifyFailure) -> None:
    """Replace the recorded failure, but keep the depth that clearing it takes. Blocking."""
    earlier = read_failure(state_dir, url)
    deep = failure.deep or (earlier is not None and earlier.deep)
    try:
        write_atomically(disk, _path(state_dir, url), _CODEC.encode(replace(failure, deep=deep)))
    except (DiskFull, OSError) as error:
        log.warning("cannot record the failed verification: %s", error)


def read_failure(state_dir: Path, url: str) -> VerifyFailure | None:
    """An unreadable file counts as a failure, because no verification has removed it. Blocking."""
    try:
        return _CODEC.load(_path(state_dir, url))
    except FileNotFoundError:
        return None
    except OSError, CorruptFile:
        return VerifyFailure(failed_ms=0, count=None, deep=True)


def _path(state_dir: Path, url: str) -> Path:
    return success_path(state_dir, url).with_suffix(".failed")


# --- The time of the last successful verification of a bucket, which the daemon and `tierd verify` share through a
# file.
#
# The file is in the state directory and holds Unix milliseconds as text. Its name has a digest of the bucket's URL, so
# that verifying another bucket does not count for the daemon's.
_MAX_BYTES = 32


def read_last_success_ms(state_dir: Path, url: str) -> int | None:
    """Return None if no success is recorded, or the record is unreadable. Blocking."""
    try:
        return int(read_file(success_path(state_dir, url), _MAX_BYTES))
    except OSError, CorruptFile, ValueError:
        return None


def success_path(state_dir: Path, url: str) -> Path:
    return state_dir / f"{VERIFIED_PREFIX}{hashlib.sha256(os.fsencode(url)).hexdigest()[:16]}"
