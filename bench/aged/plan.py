"""The order of the steps. They share a daemon where they can, because its first start is expensive."""

from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, replace

from bench.aged import apis, commands, coordinator_apis, expiries, repairs, rows, starts
from bench.aged.archive import MAX_PARTITIONS, WRITERS
from bench.aged.session import Session

MODES = (*WRITERS, "archive")
ROWS = ("start", "lookup", "fetch", "expiry", "sweep", "half", "restore", "idle", "commands", "apis")
_WRITER_ROWS = {"expiry", "sweep", "half"}
SIZE_RATIO = 10


@dataclass(frozen=True, slots=True)
class Job:
    """Steps that run on a new archive."""

    run: Callable[[Session, Collection[str]], None]
    mode: str
    partitions: int
    hours: int
    rows: Collection[str]
    is_encrypted: bool = False


def plan_jobs(selected: Collection[str], modes: Collection[str], partitions: int, hours: int) -> Iterator[Job]:
    """Steps that visit every segment and have no target get fewer partitions of the same age."""

    def at_both_sizes(run: Callable[..., None], mode: str, divisor: int, wanted: Collection[str]) -> list[Job]:
        names = set(wanted) & set(selected)
        sizes = (hours // SIZE_RATIO, hours) if names and mode in modes else ()
        return [Job(run, mode, max(1, partitions // divisor), size, names) for size in sizes]

    for mode in MODES:
        skipped = {"own": set(), "archive": _WRITER_ROWS}.get(mode, {"apis"})
        yield from at_both_sizes(_run_daemon, mode, 1, set(ROWS) - {"idle", "restore"} - skipped)
    yield from at_both_sizes(_run_promotion, "mirror", 1, {"start"})
    for mode in WRITERS:
        yield from at_both_sizes(_run_without_daemon, mode, 1, {"restore", "commands"})
    if "idle" in selected and "archive" in modes:
        yield Job(_run_idle, "archive", min(10 * partitions, MAX_PARTITIONS), hours // 10, ())
    yield from at_both_sizes(_run_listing_commands, "own", 10, {"commands"})
    yield from at_both_sizes(_run_changing_apis, "own", 10, {"apis"})
    for mode in WRITERS:
        yield from at_both_sizes(_run_gap_commands, mode, 10, {"commands"})
    yield from at_both_sizes(_run_vouch, "watch", 10, {"commands"})
    yield from at_both_sizes(_run_reading_commands, "own", 100, {"commands"})
    yield from (replace(job, is_encrypted=True) for job in at_both_sizes(_run_key_rotation, "own", 100, {"commands"}))


def _run_daemon(session: Session, names: Collection[str]) -> None:
    if "start" in names and session.mode == "watch":
        starts.recover_watch_archive(session)
    starts.start_first(session)
    rows.measure_reads(session, names, is_loaded=False)
    starts.measure_until_idle(session, "First start", starts.LOAD_DELAY_S)
    rows.measure_reads(session, names, is_loaded=True)
    if "apis" in names:
        apis.measure_reading_apis(session)
        coordinator_apis.measure_group_apis(session)
        if session.mode == "own":
            apis.measure_produce(session)
            coordinator_apis.measure_transaction_apis(session)
    if "commands" in names:
        commands.measure_commands(session, commands.DAEMON[session.mode])
    if "sweep" in names:
        rows.measure_sweep(session)
    if not {"start", "expiry", "half"}.isdisjoint(names):
        _run_restart(session, names)


def _run_restart(session: Session, names: Collection[str]) -> None:
    if session.mode == "archive":
        starts.restart(session, "")
        return
    restart_s = expiries.measure_restart(session)
    if "expiry" in names:
        expiries.measure_hourly_expiry(session, restart_s)
    if "half" in names:
        expiries.measure_half_expiry(session)


def _run_without_daemon(session: Session, names: Collection[str]) -> None:
    if "restore" in names:
        rows.measure_restore(session)
    if "commands" in names:
        commands.measure_commands(session, commands.BUCKET[session.mode])


def _run_idle(session: Session, _: Collection[str]) -> None:
    starts.prepare(session)
    rows.measure_idle(session)


def _run_listing_commands(session: Session, _: Collection[str]) -> None:
    commands.measure_commands(session, commands.BUCKET_LISTING)
    starts.prepare(session)
    commands.measure_commands(session, commands.DAEMON_LISTING)
    session.stop()
    commands.measure_commands(session, commands.STOPPED)
    starts.prepare(session, arguments="", load_delay_s=0)
    commands.measure_commands(session, commands.ERASING)


def _run_changing_apis(session: Session, _: Collection[str]) -> None:
    starts.prepare(session)
    apis.measure_changing_apis(session)


def _run_promotion(session: Session, _: Collection[str]) -> None:
    starts.promote(session)


def _run_gap_commands(session: Session, _: Collection[str]) -> None:
    repairs.measure_gap_commands(session)


def _run_vouch(session: Session, _: Collection[str]) -> None:
    repairs.measure_vouch(session)


def _run_key_rotation(session: Session, _: Collection[str]) -> None:
    repairs.measure_key_rotation(session)


def _run_reading_commands(session: Session, _: Collection[str]) -> None:
    commands.measure_commands(session, commands.READING)
