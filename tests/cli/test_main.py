"""Command dispatch, exit codes, and one-line usage errors."""

import errno
import json
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from kit.harnesses.cli import tierd
from kit.harnesses.command_tree import commands_with_option
from tierd import __version__
from tierd.cli.common.output import format_offsets, format_range
from tierd.cli.main import COMMAND_GROUPS, COMMANDS, run
from tierd.status.text import format_reason

WATCH = ("serve", "--mode", "watch", "--data", "d", "--node-id", "1", "--bootstrap", ":9092", "--remote", "file:b")


def test_version(capsys: pytest.CaptureFixture[str]) -> None:
    assert tierd(capsys, "--version").out == tierd(capsys, "version").out == f"tierd {__version__}\n"
    assert json.loads(tierd(capsys, "version", "--json").out) == {"version": __version__}


def test_help_groups_the_commands_with_the_everyday_ones_first(capsys: pytest.CaptureFixture[str]) -> None:
    sections = [text.splitlines() for text in tierd(capsys, "--help").out.split("\n\n")]
    first = [lines[0] for lines in sections].index("Options:") + 1
    listed = {heading[:-1]: [line.split()[0] for line in lines] for heading, *lines in sections[first:-2]}
    assert listed == {heading: list(commands) for heading, commands in COMMAND_GROUPS.items()}, "one line for each"
    assert sections[first][0] == "Everyday commands:"
    assert sum(map(len, listed.values())) == len(COMMANDS)


@pytest.mark.parametrize("words", [(), ("ls",), ("import",), ("topics",), ("topics", "create"), ("help",)])
def test_help_command_prints_the_same_as_the_option(capsys: pytest.CaptureFixture[str], words: tuple[str]) -> None:
    assert tierd(capsys, "help", *words) == tierd(capsys, *words, "--help")


def run_and_list_modules(*words: str, **environment: str) -> tuple[str, set[str]]:
    """Run tierd in a new process. Return its output and the modules of tierd that it has imported."""
    report = "import atexit, sys; atexit.register(lambda: print(*sys.modules, file=sys.stderr))"
    command = [sys.executable, "-c", f"{report}; from tierd.__main__ import main; main()", *words]
    done = subprocess.run(command, capture_output=True, text=True, check=True, env=os.environ | environment)
    return done.stdout, {name for name in done.stderr.split() if name.startswith("tierd")}


def test_completion_help_and_version_import_no_other_command() -> None:
    _, for_help = run_and_list_modules("--help")
    assert not any(name.startswith("tierd.cli.commands") for name in for_help)
    completed, modules = run_and_list_modules(_TIERD_COMPLETE="bash_complete", COMP_WORDS="tierd s", COMP_CWORD="1")
    assert (completed.split(), modules) == (["plain,status", "plain,serve", "plain,sweep"], for_help)
    for command in ("help", "version"):
        assert run_and_list_modules(command)[1] - for_help == {"tierd.cli.commands", "tierd.cli.commands.about"}


@pytest.mark.parametrize("command", ["erase", "topics delete", "topics alter"])
@pytest.mark.parametrize("option", ["--kes", "--yse"])
def test_yes_is_never_suggested(capsys: pytest.CaptureFixture[str], command: str, option: str) -> None:
    result = tierd(capsys, *command.split(), "cards", option, "x")
    assert (result.code, f"No such option '{option}'" in result.err, "--yes" in result.err) == (2, True, False)


def test_every_yes_option_has_the_short_form() -> None:
    assert commands_with_option("-y") == commands_with_option("--yes") != []


def test_package_lists_its_public_name() -> None:
    names = dir(sys.modules["tierd"])
    assert ("open_archive" in names, "TYPE_CHECKING" in names) == (True, False)


def test_offset_range_includes_both_ends() -> None:
    assert [format_range(0, 7098), format_range(5, 6), format_range(5, 5)] == ["0 to 7097", "5 to 5", "none (next: 5)"]
    assert [format_offsets(0, 7098), format_offsets(5, 5)] == ["offsets 0 to 7097", "no offsets (next: 5)"]


def test_no_arguments_lists_all_commands(capsys: pytest.CaptureFixture[str]) -> None:
    result = tierd(capsys)
    assert result.code == 0
    assert all(f"  {command} " in result.out for command in COMMANDS)


def test_group_without_a_subcommand_lists_its_subcommands(capsys: pytest.CaptureFixture[str]) -> None:
    result = tierd(capsys, "config")
    assert result.code == 0
    assert [line.split()[0] for line in result.out.splitlines()[-4:-2]] == ["reload", "show"]


@pytest.mark.parametrize("command", COMMANDS)
def test_every_command_has_help(capsys: pytest.CaptureFixture[str], command: str) -> None:
    result = tierd(capsys, command, "--help")
    assert result.code == 0
    assert f"Usage: tierd {command}" in result.out


@pytest.mark.parametrize(
    ("words", "line"),
    [
        (["nope"], "unknown command 'nope'; the commands are archive, assign-ids"),
        (["stauts"], "unknown command 'stauts'; did you mean status?"),
        (["--data", "d", "status"], "options go after the command"),
        (["copy", "--rol"], "Did you mean '--roll'?"),
        (["copy", "--data", "d", "--timeout", "5"], "--timeout requires --wait"),
        (["copy", "--wait", "--timeout", "soon"], "'soon': expected a number or a duration"),
        (["status", "here"], "unexpected extra argument"),
        (["serve"], "no data directory given"),
        (["serve", "--data", "d", "--set", "num.partitions=0"], 'num.partitions = "0": Value must be at least 1'),
        (["status"], "no data directory given"),
        (["archive", "--state", "s"], "no bucket given: pass --remote URL"),
        (["archive", "--remote", "file:b"], "pass --state DIR"),
        (["serve", "--mode", "archive", "--state", "s", "--remote", "file:b", "--data", "d"], "has no data directory"),
        (
            ["serve", "--mode", "archive", "--state", "s", "--remote", "file:b", "--take-over"],
            "do not apply to archive mode",
        ),
        (
            ["serve", "--mode", "watch", "--remote", "file:b", "--node-id", "1", "--bootstrap", ":9092"],
            "pass --data DIR",
        ),
        (["serve", "--mode", "watch", "--kafka-config", "nowhere", "--remote", "file:b"], "cannot read the file"),
        ([*WATCH, "--recover"], "do not apply to watch mode"),
        (["serve", "--data", "d", "--bootstrap", ":9092"], "require --mode watch"),
        (["help", "stauts"], "unknown command 'stauts'; did you mean status?"),
        (["help", "topics", "make"], "No such command 'make'"),
        (["help", "ls", "orders"], "this command has no subcommands"),
        (["ls", "file:a", "--remote", "file:b"], "two buckets given"),
        (["verify", "--remote", "file:b", "--topic", "t", "--resume", "f"], "--topic and --resume cannot be combined"),
        (["topics", "create", "t", "--data", "none"], "wait until it prints `tierd ready`"),
        (["dump"], "Missing argument 'PATH...'"),
    ],
)
def test_usage_error_is_one_line_and_exits_2(capsys: pytest.CaptureFixture[str], words: list[str], line: str) -> None:
    result = tierd(capsys, *words)
    assert result.code == 2
    assert result.out == ""
    assert line in result.err
    assert result.err.count("\n") == 1


@pytest.mark.parametrize(
    "command",
    [
        "status",
        "copy",
        "evict",
        "cost",
        "why t-0",
        "retention --dry-run",
        "verify",
        "rebuild",
        "relocate --remote file:copy",
    ],
)
def test_missing_state_directory_exits_2(capsys: pytest.CaptureFixture[str], tmp_path: Path, command: str) -> None:
    result = tierd(capsys, *command.split(), "--data", tmp_path / "none")
    assert result.code == 2
    assert result.err.startswith(f"tierd: state directory {tmp_path / 'none.tierd'} does not exist")
    assert result.err.count("\n") == 1


@pytest.mark.parametrize(("command", "code"), [("list", 0), ("remove alice", 1)])
def test_users_warns_of_a_missing_state_directory(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, command: str, code: int
) -> None:
    result = tierd(capsys, "users", *command.split(), "--state", tmp_path / "none")
    assert result.code == code
    assert result.err.startswith(f"warning: state directory {tmp_path / 'none'} does not exist")


def test_denied_control_socket_is_reported_with_its_path(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def deny(*_: object) -> None:
        raise PermissionError(errno.EACCES, "Permission denied")

    monkeypatch.setattr(socket.socket, "connect", deny)
    result = tierd(capsys, "status", "--state", tmp_path)
    assert result.code == 1
    assert f"{tmp_path / 'control.sock'}: Permission denied; {tmp_path} belongs to this user" in result.err


@pytest.mark.parametrize(
    ("reason", "detail", "line"),
    [
        ("active", "segment 0 is still active (10 bytes)", "segment 0 is still active (10 bytes)"),
        ("paused", "uploads are paused: maintenance", "uploads are paused: maintenance"),
        ("paused", "remote.log.copy.disable=true", "paused: remote.log.copy.disable=true"),
        ("lag", "tierd.copy.lag.ms delays segment 0", "lag: tierd.copy.lag.ms delays segment 0"),
        ("lost", "cannot read /mnt/lost+found", "lost: cannot read /mnt/lost+found"),
    ],
)
def test_reason_is_not_repeated_before_a_detail_that_names_it(reason: str, detail: str, line: str) -> None:
    assert format_reason(reason, detail) == line


@pytest.mark.parametrize("command", ["status", "copy", "evict"])
def test_error_is_printed_as_json_with_json_flag(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, command: str
) -> None:
    result = tierd(capsys, command, "--data", tmp_path / "data", "--json")
    document = json.loads(result.out)
    assert (result.code, document["exit"]) == (2, 2)
    assert document["error"].startswith("state directory ")
    assert result.err == f"tierd: {document['error']}\n"
    result = tierd(capsys, command, "--wrong", "--json")
    assert json.loads(result.out)["exit"] == result.code == 2


def test_os_error_prints_no_traceback(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    result = tierd(capsys, "status", "--state", tmp_path / ("too-long" * 100))
    assert result.code == 1
    assert result.err.startswith("tierd: ")


def test_closed_stdout_prints_no_traceback(tmp_path: Path) -> None:
    words = [sys.executable, "-m", "tierd", "config", "show", "--data", str(tmp_path), "--effective"]
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        process.stdout.close()
        assert process.stderr.read() == b""


def test_runs_as_python_module() -> None:
    done = subprocess.run([sys.executable, "-m", "tierd", "--version"], capture_output=True, text=True, check=True)
    assert done.stdout == f"tierd {__version__}\n"
    assert run(["--version"]) == 0
