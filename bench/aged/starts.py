"""The steps that start a daemon, and follow its work until it is idle."""

import sqlite3
import time
from contextlib import closing, suppress

from bench.aged import client
from bench.aged.results import START, UNLIMITED
from bench.aged.session import Session, check
from bench.archive.results import Measurement
from tierd.config.state_files import CATALOG

_READY = "tierd ready"
_LOADED = "loaded the older segments of all partitions"
_WINDOW_S, _IDLE_S = 0.5, 2.5
LOAD_DELAY_S = 65
"""The load after a first start begins within one `remote.refresh.interval.ms`."""
_PAGED_HOURS = 96
"""A generated head with fewer segments has no page, so nothing is left to load."""
_SERVE = "serve -c {config}"
_ARCHIVE = "archive --remote {remote} --state {home}/state --listen {listen}"
RECOVER = "--recover --take-over"
_RECOVERY_STEP = "`serve --recover`, until it serves"


class StartFailed(Exception):
    """The steps that need the daemon cannot run. The failure has been reported."""


def start_first(session: Session) -> None:
    """Start a daemon without local state. With a source, also wait until a new record of each partition is uploaded."""
    has_source = session.mode in ("mirror", "watch")
    if has_source:
        client.produce(session.kafka.address, session.archive.partitions)
    if session.mode in ("own", "mirror"):
        start(session, _RECOVERY_STEP, f"{_SERVE} {RECOVER}")
    else:
        start(session, "First start, until it serves", _ARCHIVE if session.mode == "archive" else _SERVE)
    if has_source:
        _measure_first_upload(session)


def restart(session: Session, arguments: str) -> None:
    session.stop()
    start(session, "Restart, until it serves", f"{_ARCHIVE if session.mode == 'archive' else _SERVE} {arguments}")


def promote(session: Session) -> None:
    """Promote a mirror that has a new record of each partition in its write-ahead log."""
    archive = session.archive
    client.produce(session.kafka.address, archive.partitions)
    daemon = session.launch(f"{_SERVE} {RECOVER}")
    session.wait(lambda: daemon.count_logged(_READY))
    session.wait(lambda: session.read_offsets("log_end") == [archive.end_offset + 1] * archive.partitions)
    session.stop()
    start(session, "`serve --promote`, until it serves", f"{_SERVE} --promote")


def prepare(session: Session, arguments: str = RECOVER, load_delay_s: float = LOAD_DELAY_S) -> None:
    """Start a daemon and wait until it is idle, without a result. *arguments* are those of `serve`."""
    session.stop()
    daemon = session.launch(_ARCHIVE if session.mode == "archive" else f"{_SERVE} {arguments}")
    session.wait(lambda: daemon.count_logged(_READY))
    _wait_until_idle(session, load_delay_s)


def recover_watch_archive(session: Session) -> None:
    """Continue the archive in own mode, and then undo that."""
    command = "serve --data {home}/recovered --remote {remote} --listen {listen}"
    with suppress(StartFailed):
        start(session, _RECOVERY_STEP, f"{command} {RECOVER}")
    session.kill()
    session.server.undo_writes()


def start(session: Session, step: str, command: str) -> None:
    """Measure until the daemon answers ListOffsets with the end of every partition. Raise StartFailed."""
    archive = session.archive
    with session.report(step, START) as result:
        daemon = session.launch(command)
        session.wait(lambda: daemon.count_logged(_READY))
        ends = client.list_offsets(session, result, range(archive.partitions), client.LATEST)
        session.add_usage(result.used, session.launched)
        check("ends before the archive's", [end for end in ends if end < archive.end_offset], [])
    if result.failure:
        raise StartFailed


def measure_until_idle(session: Session, name: str, load_delay_s: float) -> float:
    """Report when the daemon has loaded the older segments, if it logs that, and when it has no more work.

    Return the seconds from the launch to the latter.
    """
    with session.report(f"{name}, until it is idle", UNLIMITED) as idle:
        loaded, idle.used = _wait_until_idle(session, load_delay_s)
        if loaded is not None:
            with session.report(f"{name}, until older segments are loaded", UNLIMITED) as result:
                result.used = loaded
                if session.mode != "watch":  # there, the file is the readers' catalog, which is loaded on demand
                    size_bytes = _measure_catalog(session) / session.archive.segments
                    result.note = f"catalog of {size_bytes:.0f} bytes per segment"
    return idle.used.seconds


def _measure_catalog(session: Session) -> int:
    """The file's size would omit the pages that are still in SQLite's log."""
    with closing(sqlite3.connect(f"file:{session.directory / 'state' / CATALOG}?mode=ro", uri=True)) as db:
        return db.execute("SELECT page_count * page_size FROM pragma_page_count, pragma_page_size").fetchone()[0]


def _wait_until_idle(session: Session, load_delay_s: float) -> tuple[Measurement | None, Measurement]:
    """Return the usage from the launch to the end of the last load, and to the end of all work.

    The daemon may be idle for *load_delay_s* before it loads.
    """
    daemon, started_s, loads, loaded = session.daemon, time.monotonic(), 0, None
    assert daemon is not None
    expected_loads = int(session.archive.hours >= _PAGED_HOURS)
    busy, busy_s = _measure_since_launch(session), started_s

    def is_idle() -> bool:
        nonlocal loads, loaded, busy, busy_s
        is_quiet, count = session.is_quiet(_WINDOW_S), daemon.count_logged(_LOADED)
        if count > loads or not is_quiet:
            busy, busy_s = _measure_since_launch(session), time.monotonic()
        if count > loads:
            loads, loaded = count, busy
        awaits_load = loads < expected_loads and time.monotonic() - started_s < load_delay_s
        return not awaits_load and time.monotonic() - busy_s >= _IDLE_S

    session.wait(is_idle, 0, load_delay_s)
    return loaded, busy


def _measure_since_launch(session: Session) -> Measurement:
    session.add_usage(used := Measurement(), session.launched)
    return used


def _measure_first_upload(session: Session) -> None:
    archive = session.archive

    def is_uploaded() -> bool:
        session.run(Measurement(), "copy --wait --roll -c {config}")
        return session.read_offsets("copied_to") == [archive.end_offset + 1] * archive.partitions

    with session.report("First start, until all partitions upload", START) as result:
        session.wait(is_uploaded)
        session.add_usage(result.used, session.launched)
