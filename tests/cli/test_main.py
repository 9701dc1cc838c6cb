"""Exit codes and the one helpful line for a wrong argument."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from kit.cli import tierd
from tierd import __version__
from tierd.cli.main import COMMANDS, run

WATCH = ("serve", "--mode", "watch", "--data", "d", "--node-id", "1", "--bootstrap", ":9092", "--remote", "file:b")


def test_version(capsys: pytest.CaptureFixture[str]) -> None:
    assert tierd(capsys, "--version").out == f"tierd {__version__}\n"


def test_no_verb_shows_them_all(capsys: pytest.CaptureFixture[str]) -> None:
    ended = tierd(capsys)
    assert ended.code == 0
    assert all(f"  {verb} " in ended.out for verb in COMMANDS)


def test_a_group_alone_shows_its_verbs(capsys: pytest.CaptureFixture[str]) -> None:
    ended = tierd(capsys, "config")
    assert ended.code == 0
    assert [line.split()[0] for line in ended.out.splitlines()[-4:-2]] == ["reload", "show"]


@pytest.mark.parametrize("verb", COMMANDS)
def test_every_verb_has_help(capsys: pytest.CaptureFixture[str], verb: str) -> None:
    ended = tierd(capsys, verb, "--help")
    assert ended.code == 0
    assert f"Usage: tierd {verb}" in ended.out


@pytest.mark.parametrize(
    ("words", "line"),
    [
        (["nope"], "unknown command 'nope'; the commands are serve, status"),
        (["stauts"], "unknown command 'stauts'; did you mean status?"),
        (["--data", "d", "status"], "options go after the command"),
        (["copy", "--rol"], "Did you mean '--roll'?"),
        (["copy", "--data", "d", "--timeout", "5"], "--timeout requires --wait"),
        (["copy", "--wait", "--timeout", "soon"], "'soon' is not a valid float"),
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
        (["dump"], "Missing argument 'PATH...'"),
    ],
)
def test_a_wrong_argument_gets_one_helpful_line(
    capsys: pytest.CaptureFixture[str], words: list[str], line: str
) -> None:
    ended = tierd(capsys, *words)
    assert ended.code == 2
    assert ended.out == ""
    assert line in ended.err
    assert ended.err.count("\n") == 1


@pytest.mark.parametrize("verb", ["status", "copy", "evict"])
def test_a_place_without_a_daemon(capsys: pytest.CaptureFixture[str], tmp_path: Path, verb: str) -> None:
    ended = tierd(capsys, verb, "--data", tmp_path / "none")
    assert ended.code == 2
    assert "no daemon is running" in ended.err
    assert ended.err.count("\n") == 1


@pytest.mark.parametrize("verb", ["status", "copy", "evict"])
def test_programs_get_an_error_object(capsys: pytest.CaptureFixture[str], tmp_path: Path, verb: str) -> None:
    ended = tierd(capsys, verb, "--data", tmp_path / "data", "--json")
    told = json.loads(ended.out)
    assert (ended.code, told["exit"]) == (2, 2)
    assert told["error"].startswith("no daemon is running")
    assert ended.err == f"tierd: {told['error']}\n"
    ended = tierd(capsys, verb, "--wrong", "--json")
    assert json.loads(ended.out)["exit"] == ended.code == 2


def test_an_operating_system_error_is_no_traceback(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    ended = tierd(capsys, "status", "--state", tmp_path / ("too-long" * 100))
    assert ended.code == 1
    assert ended.err.startswith("tierd: ")


def test_a_reader_that_closes_its_pipe_is_no_traceback(tmp_path: Path) -> None:
    words = [sys.executable, "-m", "tierd", "config", "show", "--data", str(tmp_path), "--effective"]
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        process.stdout.close()
        assert process.stderr.read() == b""


def test_it_is_a_module_too() -> None:
    done = subprocess.run([sys.executable, "-m", "tierd", "--version"], capture_output=True, text=True, check=True)
    assert done.stdout == f"tierd {__version__}\n"
    assert run(["--version"]) == 0
