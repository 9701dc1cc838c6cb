"""What `tierd restore` and `tierd replay` share: an inventory with the write-ahead log, and the steps that follow."""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from tierd.base.errors import Archived, StartRefused, UsageError
from tierd.base.text import ShellCommand, Variable, Word, counted
from tierd.cli.common.output import progress_bars
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.versions.later_changes import describe_purged_wal_end
from tierd.reader.wal.view_scope import WalReport, open_wal_view
from tierd.remote.errors import KeyMissing
from tierd.tiering.snapshots.restore_policy import AccessPlan

# --- The numbered steps with which the output of a recovery ends.
STREAMS_ADVICE = "Start those of Kafka Streams without their local state, and without a reset."


@dataclass(frozen=True, slots=True)
class NextStep:
    """The field names are JSON keys."""

    description: str
    commands: Sequence[str] = ()
    """Each runs in a shell as it is, once its variables are set. Empty if the step is manual."""


def format_steps(steps: Sequence[NextStep]) -> Iterator[str]:
    if steps:
        yield "\nNext steps:"
    for number, step in enumerate(steps, 1):
        yield f"{number}. {step.description}"
        yield from (f"     {command}" for command in step.commands)


def list_password_steps(access: AccessPlan, servers: Word, client_config: Word | None) -> Iterator[NextStep]:
    """Yield the step for the users that need a password, if there are any. The summary lists their names."""
    if not access.users:
        return
    tool = ShellCommand("kafka-configs.sh").with_options(
        {"--bootstrap-server": servers, "--command-config": client_config, "--alter": True}
    )
    passwords = (Variable("PASSWORD", f"{mechanism}=[password=", "]") for mechanism in access.mechanisms)
    commands = [tool.with_options({"--user": Variable("KAFKA_USER"), "--add-config": item}) for item in passwords]
    users = counted(len(access.users), "user")
    choice = ", with the mechanism of its clients" if len(commands) > 1 else ""
    yield NextStep(f"Set the password of {users}. Run this for each{choice}:", list(map(str, commands)))


def describe_retention_step(topics: int) -> str:
    return f"When the consumers have caught up, apply the retention of {counted(topics, 'topic')}. It deletes records:"


# --- Gives `restore` and `replay` an inventory that includes the write-ahead log.
_EMPTY_REPORT = WalReport(cut_ms=None, partitions=(), warnings=(), failures=())


@contextmanager
def open_wal_inventory(
    unscanned: BucketInventory, wanted: Sequence[str], excluded: Sequence[str], parent: Path | None = None
) -> Iterator[tuple[BucketInventory, WalReport | None]]:
    """Like `open_wal_view`, with a progress bar. The new inventory takes over the catalog of *unscanned*."""
    with ExitStack() as resources:
        with _download_progress() as show:
            opening = open_wal_view(unscanned.bucket, wanted, excluded, parent=parent, on_progress=show)
            view = resources.enter_context(opening)
        report = view.report
        if (warning := describe_purged_wal_end(unscanned.bucket)) is not None:
            report = report or _EMPTY_REPORT
            report = replace(report, warnings=(*report.warnings, warning))
        yield BucketInventory(view.bucket, unscanned.catalog), report


@contextmanager
def open_for_preview(
    unscanned: BucketInventory, wanted: Sequence[str], excluded: Sequence[str], *, is_rehearsal: bool
) -> Iterator[tuple[BucketInventory, WalReport | None]]:
    """Like `open_wal_inventory`, but plan with the segments alone if the WAL cannot be read yet.

    A dry run needs no encryption key. A rehearsal for `--thaw` must find the frozen segments in the same round.
    """
    tolerated = (KeyMissing, Archived) if is_rehearsal else (KeyMissing,)
    with ExitStack() as resources:
        try:
            opened = resources.enter_context(open_wal_inventory(unscanned, wanted, excluded))
        except tolerated as error:
            obstacle = error
        else:
            yield opened
            return
    failures = () if isinstance(obstacle, Archived) else (f"the write-ahead log is left out of this plan: {obstacle}",)
    try:
        yield unscanned, replace(_EMPTY_REPORT, failures=failures)
    except (StartRefused, UsageError) as error:  # the WAL may have the offsets or recovery points that the plan lacks
        raise obstacle from error


@contextmanager
def _download_progress() -> Iterator[Callable[[int, int], None]]:
    """The bar appears with the first report."""
    if sys.stderr is None or not sys.stderr.isatty():
        yield lambda _done, _total: None
        return
    with progress_bars() as bars:
        task = bars.add_task("write-ahead log", total=None, detail="", visible=False)
        yield lambda done, total: bars.update(task, completed=done, total=total, visible=True)
