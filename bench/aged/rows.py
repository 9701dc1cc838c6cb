"""The rows that have a target, other than starts and expiries."""

import json
import time
from collections.abc import Collection

from bench.aged import client
from bench.aged.results import IDLE, REQUEST, WHOLE_ARCHIVE
from bench.aged.session import Session, check


def measure_reads(session: Session, rows: Collection[str], *, is_loaded: bool) -> None:
    """Each partition is read only before or only after the load, and each step at another place."""
    archive = session.archive
    partitions = range(is_loaded, archive.partitions, 2)
    when = "when idle" if is_loaded else "right after the start"
    hours = {
        "two hours ago": archive.hours - 2,
        "in the middle": archive.hours * 55 // 100,
        "between two pages": archive.hours * 3 // 10,  # by default, the smaller archive has only one page
    }
    for name, hour in hours.items() if "lookup" in rows else ():
        with session.step(f"Lookup by time, {name}, {when}", REQUEST, settles=is_loaded) as result:
            result.partitions = len(partitions)
            found = client.list_offsets(session, result, partitions, archive.time_at(hour))
            check("offsets", set(found), {archive.offset_at(hour)})
    if "fetch" in rows:
        with session.step(f"First old `read_committed` fetch, {when}", REQUEST, settles=is_loaded) as result:
            result.partitions, offset = len(partitions), archive.offset_at(archive.hours // 10)
            check("offsets", set(client.fetch(session, result, partitions, offset, client.READ_COMMITTED)), {offset})


def measure_sweep(session: Session) -> None:
    with session.step("Sweep and check", WHOLE_ARCHIVE) as result:
        report = json.loads(session.run(result.used, "sweep --json -c {config}"))
        check("sweep", [report[name] for name in ("outcome", "found", "unexplained", "damage")], ["done", 0, 0, []])


def measure_restore(session: Session) -> None:
    archive = session.archive
    with session.step("`restore --dry-run`", WHOLE_ARCHIVE) as result:
        plan = json.loads(session.run(result.used, "restore --dry-run --json --remote {remote} --to {home}/restored"))
        found = [(row["log_start"], row["log_end"], row["segments"]) for row in plan["partitions"]]
        check("partitions", found, [(0, archive.end_offset, archive.hours)] * archive.partitions)


def measure_idle(session: Session) -> None:
    with session.step(f"Idle, {session.archive.partitions:,} partitions", IDLE, settles=False):
        time.sleep(session.options.idle_s)
