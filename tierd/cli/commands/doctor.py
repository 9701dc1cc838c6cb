"""`tierd doctor`: checks the installation, and prints the problems and a summary."""

import shutil
import sys
import textwrap
from collections import Counter
from dataclasses import asdict
from typing import TYPE_CHECKING

import click

from tierd.base.clock import SystemClock
from tierd.base.errors import Exit
from tierd.base.text import counted
from tierd.cli.common.control_client import send_request
from tierd.cli.common.options import (
    daemon_options,
    find_environment_file,
    find_ignored_lines,
    json_option,
    read_environment_file,
)
from tierd.cli.common.output import print_json
from tierd.config.command_line import CommandLineOptions

if TYPE_CHECKING:
    from tierd.checks.doctor.results import Result

_CHECK_WIDTH = 13
_INDENT = " " * len(f"pass  {'':{_CHECK_WIDTH}}  ")
_MIN_TEXT_WIDTH = 30
_COLORS = {"pass": "green", "warn": "yellow", "fail": "red"}


@click.command("doctor", epilog="Example: tierd doctor -c tierd.toml")
@daemon_options
@click.option("--user", metavar="NAME", help="The user that runs tierd. Default: that of the daemon or its unit.")
@click.option("--dry-run", is_flag=True, help="Skip the probes that write temporary files and objects.")
@click.option("--all", "show_all", is_flag=True, help="Print every check, including those that pass.")
@json_option
def doctor(options: CommandLineOptions, user: str | None, dry_run: bool, show_all: bool, as_json: bool) -> int:
    """Check the settings, the host, the bucket and the archived Kafka cluster. The daemon may be running or not.

    Pass the same configuration file or options as to `tierd serve`. Each warning and failure is printed with its
    remedy, and the last line counts them. A check that cannot run is a warning. --json always has every check.

    Exits with 1 if a check fails.
    """
    from tierd.checks.doctor.checklist import DoctorRequest, run_checks
    from tierd.checks.doctor.results import BLOCKED_REMEDY, Runner, Status
    from tierd.checks.doctor.service import look_up_user
    from tierd.storage.fs.posix_disk import PosixDisk

    results: list[tuple[str, Result]] = []
    blocked: dict[Result, list[str]] = {}

    def on_result(check: str, result: Result) -> None:
        results.append((check, result))
        if result.remedy == BLOCKED_REMEDY and not show_all:
            blocked.setdefault(result, []).append(check)
        elif not as_json and (show_all or result.status is not Status.PASS):
            _print_result(check, result)

    request = DoctorRequest(
        options=options,
        environment_file=find_environment_file(options.config),
        read_environment_file=read_environment_file,
        find_ignored_lines=find_ignored_lines,
        request_status=lambda path: send_request(path, "status").result,
        user=None if user is None else look_up_user(user),
        dry_run=dry_run,
    )
    run_checks(request, Runner(on_result), PosixDisk(), SystemClock())
    counts = Counter(result.status for _, result in results)
    worst = next(status for status in reversed(Status) if counts[status])
    if as_json:
        rows = [{"check": check, **asdict(result)} for check, result in results]
        print_json({"status": worst, "dry_run": dry_run, "checks": rows})
    else:
        for result, checks in blocked.items():  # one line for each cause
            _print_result(checks[0] if len(checks) == 1 else f"{len(checks)} checks", result)
            counts[result.status] -= len(checks) - 1
        summary = [", ".join(f"{counts[status]} {status}" for status in Status)]
        if unchecked := sum(not result.checked for _, result in results):
            summary.append(f"{counted(unchecked, 'check')} could not run")
        click.echo("; ".join(summary) + ("" if show_all else " (--all prints every check)"))
    return Exit.FAILED if worst is Status.FAIL else Exit.DONE


def _print_result(check: str, result: Result) -> None:
    columns = shutil.get_terminal_size().columns if sys.stdout.isatty() else None
    click.echo("\n".join(format_result(check, result, columns)))


def format_result(check: str, result: Result, columns: int | None) -> list[str]:
    """Return one line or, for a terminal of *columns*, wrapped lines with the remedy on a line of its own."""
    detail, remedy = result.detail, [] if result.remedy is None else [f"-> {result.remedy}"]
    if check.startswith("s3:"):  # action names are too long for the column
        check, detail = "permission", f"{check}: {detail}"
    if columns is None:
        lines = [" ".join([detail, *remedy])]
    else:
        width = max(columns - len(_INDENT), _MIN_TEXT_WIDTH)
        wrap = textwrap.TextWrapper(width, break_long_words=False, break_on_hyphens=False).wrap
        lines = wrap(detail) or [""]
        for text in remedy:
            lines += [text] if "`" in text else wrap(text)  # a wrapped command could not be copied
    status = click.style(result.status, fg=_COLORS[result.status])
    return [f"{status}  {check:{_CHECK_WIDTH}}  {lines[0]}", *(_INDENT + line for line in lines[1:])]
