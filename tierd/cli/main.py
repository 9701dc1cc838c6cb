"""Top level of the command line: finds the command, runs it, and maps its outcome to an exit code.

The module of a command is imported only when that command is used, which keeps startup fast.
"""

import importlib
import json
import logging
import os
import sys
from collections.abc import Sequence
from difflib import get_close_matches
from pathlib import Path
from typing import TYPE_CHECKING

import click

from tierd import __version__
from tierd.base import log_output
from tierd.base.errors import Exit, TierdError, exit_code_for
from tierd.base.garbage_collection import loading_modules
from tierd.cli.common.control_client import RequestFailed
from tierd.config.input_files import advise_on_denied_access

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

log = logging.getLogger(__name__)

COMMAND_GROUPS = {
    "Everyday commands": {
        "status": "Show the health, topic sizes and lag, and any problems.",
        "topics": "List, describe, create, alter or delete topics.",
        "ls": "List the topics or partitions in a bucket.",
        "cat": "Print the records of an archived topic.",
        "why": "Explain why a segment is not uploaded, evicted or expired.",
        "doctor": "Check the settings, the host, the bucket and Kafka.",
    },
    "Set up and run": {
        "demo": "Try tierd, with a directory as the bucket.",
        "plan": "Estimate the cost of an archive before creating it.",
        "init": "Write a configuration file and a systemd unit.",
        "serve": "Run the daemon.",
        "config": "Check, show or reload the settings.",
        "users": "Manage SASL users and their passwords.",
        "keys": "Manage the keys that encrypt segments in the bucket.",
    },
    "Get data out of the archive": {
        "restore": "Restore partition directories from a bucket.",
        "replay": "Produce archived records into a running cluster.",
        "export": "Write archived records to JSON Lines or Parquet files.",
        "index": "Build the key index that makes reads by key fast.",
        "archive": "Serve a bucket to Kafka clients, read-only (archive mode).",
        "groups": "List the archived consumer groups and their offsets.",
    },
    "Control uploads, retention and cost": {
        "copy": "Upload eligible closed segments now.",
        "pause": "Pause uploads.",
        "resume": "Resume uploads.",
        "evict": "Remove the local copies of uploaded segments.",
        "compact": "Compact topics and merge small segments now.",
        "retention": "Preview what retention will delete, and when.",
        "erase": "Permanently delete a topic's local and remote records now.",
        "cost": "Show bucket usage and its cost.",
    },
    "Check and repair": {
        "verify": "Check that the archive is complete and intact.",
        "gaps": "List offsets that the bucket lacks, or give them up.",
        "refetch": "Fetch a topic again after its source has truncated it.",
        "sweep": "Delete orphaned objects and abandoned multipart uploads.",
        "rebuild": "Rebuild the catalog from the bucket.",
        "dump": "Print the files of a data directory.",
    },
    "Migrate": {
        "import": "Upload Kafka log directories to a bucket, without a broker.",
        "assign-ids": "Give topic ids to partition directories that have none.",
        "export-metadata": "Write the metadata that Kafka needs to read from a bucket.",
        "relocate": "Switch to a complete copy of the archive at another URL.",
    },
    "About tierd": {
        "help": "Show the help of a command.",
        "version": "Print the version.",
    },
}
"""The summary of each command, under the headings of `tierd --help`."""
COMMANDS = {name: summary for commands in COMMAND_GROUPS.values() for name, summary in commands.items()}

EXIT_CODES = {
    Exit.DONE: "Success.",
    Exit.FAILED: "Failure. For a daemon also a cause that can pass: a port or directory in use, a disk not mounted.",
    Exit.USAGE: "Invalid arguments or settings.",
    Exit.PINNED: "Work is left for a later run: segments that cannot be uploaded yet, or the rest of a verification.",
    Exit.REFUSED: "Refused to run: directory in use, wrong bucket, or bucket owned by another instance.",
    Exit.BUCKET_SILENT: "The bucket is unavailable or not claimed.",
}
_MODULES = {
    **dict.fromkeys(("copy", "evict", "pause", "resume", "refetch", "sweep"), "uploads"),
    **dict.fromkeys(("help", "version"), "about"),
    "archive": "serve",
    "init": "init.command",
    "replay": "replay.command",
}
"""The commands whose module is not named after them."""
_FUNCTIONS = {"import": "import_logs", "help": "show_help"}
"""The commands whose name is reserved in Python."""
_WITHOUT_JSON_ERRORS = ("cat", "dump", "serve")
"""The commands that print one JSON object per line, or have no --json."""


class LazyCommandGroup(click.Group):
    """Loads each command from the function and module of its name, and lists them in the order of COMMANDS."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            return None
        name = _FUNCTIONS.get(cmd_name, cmd_name.replace("-", "_"))
        with loading_modules():
            module = importlib.import_module(f"tierd.cli.commands.{_MODULES.get(cmd_name, name)}")
        command = getattr(module, name)
        assert isinstance(command, click.Command)
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, COMMANDS))
        for heading, commands in COMMAND_GROUPS.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), summary) for name, summary in commands.items()])
        with formatter.section("Exit codes"):
            formatter.write_dl([(str(code.value), meaning) for code, meaning in EXIT_CODES.items()])

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Complete a command or an option. Unlike click's own method, this imports no command."""
        from click.shell_completion import CompletionItem

        found = [CompletionItem(name, help=text) for name, text in COMMANDS.items() if name.startswith(incomplete)]
        return found + click.Command.shell_complete(self, ctx, incomplete)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if args[0] not in COMMANDS and not ctx.resilient_parsing:
            close = get_close_matches(args[0], COMMANDS, n=1)
            hint = f"did you mean {close[0]}?" if close else f"the commands are {', '.join(sorted(COMMANDS))}"
            ctx.fail(f"unknown command {args[0]!r}; {hint}")
        return super().resolve_command(ctx, args)


@click.command(
    cls=LazyCommandGroup,
    no_args_is_help=False,
    context_settings={"help_option_names": ["-h", "--help"]},
    epilog="Example: tierd init --mode mirror --bootstrap HOST:9092 --remote s3://logs/",
)
@click.version_option(__version__, message="tierd %(version)s")
def group() -> None:
    """tierd uploads Kafka-format logs to a bucket in S3 or Azure, and serves them from local disk and the bucket.

    If you have Kafka, begin with mirror mode (`tierd init --mode mirror`), which archives a cluster over the network.
    In watch mode, tierd uploads each broker's log files from its host instead. In own mode, tierd is itself the broker,
    and in archive mode it serves a bucket read-only.
    """


def run(arguments: Sequence[str]) -> int:
    """Run one command and return its exit code.

    Errors are printed to stderr, usage errors as a single line. With --json, they are also printed to stdout as {error,
    exit}.
    """
    try:
        code = group.main(args=list(arguments) or ["--help"], prog_name="tierd", standalone_mode=False, obj=arguments)
        sys.stdout.flush()
        return code if isinstance(code, int) else Exit.DONE
    except click.exceptions.NoArgsIsHelpError as error:
        click.echo(error.ctx.get_help() if error.ctx is not None else str(error))
        return Exit.DONE
    except click.ClickException as error:
        return _print_error(_format_usage_error(error), Exit.USAGE, arguments)
    except click.exceptions.Exit as error:
        return error.exit_code
    except click.Abort:
        return _print_error("tierd: interrupted", Exit.FAILED, arguments)
    except RequestFailed as error:
        return _print_error(f"tierd: {error}", error.exit, arguments)
    except TierdError as error:
        return _print_error(f"tierd: {error}", exit_code_for(error), arguments)
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # or the flush at exit would fail again
        return Exit.FAILED
    except OSError as error:
        return _print_error(f"tierd: {_describe_os_error(error)}", Exit.FAILED, arguments)


def _describe_os_error(error: OSError) -> str:
    if not isinstance(error, PermissionError) or not isinstance(error.filename, str | Path):
        return str(error)
    from tierd.base.text import printable

    path = Path(error.filename)
    return printable(f"cannot access {path}: {error.strerror}; {advise_on_denied_access(path)}")


def _print_error(text: str, code: int, arguments: Sequence[str]) -> int:
    if log_output.current_format() == log_output.JSON:
        log.critical("%s", text.removeprefix("tierd: "), extra={"exit": int(code)})
    else:
        click.echo(text, err=True)
    if "--json" in arguments and arguments[0] not in _WITHOUT_JSON_ERRORS:
        click.echo(json.dumps({"error": text.removeprefix("tierd: "), "exit": int(code)}, indent=2))
    return code


def _format_usage_error(error: click.ClickException) -> str:
    context = error.ctx if isinstance(error, click.UsageError) else None
    path = context.command_path if context else "tierd"
    if isinstance(error, click.NoSuchOption) and error.possibilities and "--yes" in error.possibilities:
        error.possibilities.remove("--yes")  # following that hint would skip the confirmation of a deletion
    text = error.format_message().removesuffix(".")
    if isinstance(error, click.NoSuchOption) and path == "tierd":
        text += "; options go after the command"
    return f"{path}: {text} (see `{path} --help`)".replace("\n", " ")
