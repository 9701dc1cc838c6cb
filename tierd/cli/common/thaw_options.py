"""`--thaw` and its options, and the hint that leads to it (docs/bucket/cost.md)."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import wraps
from typing import TYPE_CHECKING, Any

import click

from tierd.base.errors import Archived
from tierd.cli.common.command_line import parse_running_command
from tierd.cli.common.parameter_types import ChoiceType, DaysType
from tierd.remote.stores.factory import Bucket
from tierd.remote.wrappers.read_only import find_frozen_keys

if TYPE_CHECKING:
    from tierd.recovery.thaw.needed_objects import Rehearsal

_TIERS = ("Standard", "Bulk", "Expedited")
_DEFAULT_DAYS = 7

Command = Callable[..., int]


@dataclass(frozen=True, slots=True, kw_only=True)
class Thaw:
    """The options of a run with `--thaw`."""

    days: int
    has_given_days: bool
    tier: str
    dry_run: bool
    as_json: bool

    def run(self, bucket: Bucket, rehearse: Rehearsal) -> int:
        """Request what *rehearse* finds, print the report, and return the exit code."""
        from tierd.cli.common.thaw_report import thaw_and_report

        return thaw_and_report(self, bucket, rehearse)


def thaw_options(command: Command) -> Command:
    """Add --thaw to a command with --dry-run and --json, and pass the keyword argument `thaw`: a Thaw or None."""

    @click.option("--thaw", is_flag=True, help="Only request the frozen objects that this command would read.")
    @click.option("--thaw-days", metavar="N", type=DaysType(1), default=_DEFAULT_DAYS,
                  help=f"Days for which S3 keeps them readable. Default: {_DEFAULT_DAYS}.")  # fmt: skip
    @click.option("--thaw-tier", type=ChoiceType(_TIERS), default=_TIERS[0], help="Retrieval speed. Default: Standard.")
    @wraps(command)
    def wrapper(*arguments: Any, thaw: bool, thaw_days: int, thaw_tier: str, **values: Any) -> int:
        if not thaw:
            if _is_given("thaw_days") or _is_given("thaw_tier"):
                click.echo("WARNING: --thaw-days and --thaw-tier have no effect without --thaw", err=True)
            return command(*arguments, thaw=None, **values)
        given = click.get_current_context().params
        options = Thaw(
            days=thaw_days,
            has_given_days=_is_given("thaw_days"),
            tier=thaw_tier,
            dry_run=given["dry_run"],
            as_json=given["as_json"],
        )
        return command(*arguments, thaw=options, **values)

    return wrapper


def thaw_and_dry_run_options(command: Command) -> Command:
    """Like `thaw_options`, for a command that has no other use for --dry-run."""

    @thaw_options
    @click.option("--dry-run", is_flag=True, help="With --thaw, request nothing.")
    @wraps(command)
    def wrapper(*arguments: Any, dry_run: bool, **values: Any) -> int:
        if dry_run and values["thaw"] is None:
            raise click.UsageError("--dry-run requires --thaw")
        return command(*arguments, **values)

    return wrapper


def _is_given(name: str) -> bool:
    return click.get_current_context().get_parameter_source(name) is not click.core.ParameterSource.DEFAULT


@contextmanager
def suggesting_thaw() -> Iterator[None]:
    """Add the command that requests the objects to an Archived error that ends the block."""
    try:
        yield
    except Archived as error:
        error.args = (f"{error}\n{_format_hint()}",)
        raise


def print_thaw_hint(bucket: Bucket) -> None:
    """Print the command that requests the objects, if a read of *bucket* has met a frozen one."""
    if find_frozen_keys(bucket.store):
        click.echo(_format_hint(), file=sys.stderr)


def _format_hint() -> str:
    given = click.get_current_context().params
    changes = {"--dry-run": False, "--heal": False, "--thaw": True}
    if given.get("source"):  # each comparison with the source takes another sample
        changes["--sample"] = False
    command = parse_running_command().with_options(changes)
    if given.get("skip_missing") and not given["dry_run"]:
        return (
            "WARNING: frozen records are not lost, but this target will never get those that --skip-missing has passed;"
            f" to request them, put a new target into: {command}"
        )
    return f"to request the frozen objects (--dry-run only shows their size), run: {command}"
