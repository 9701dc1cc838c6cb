"""Every command's help has an example, and the example is a valid command line."""

import shlex
from pathlib import Path

import click
import pytest

from kit.harnesses.cli import tierd
from kit.harnesses.command_tree import all_commands
from tierd.base.errors import Exit
from tierd.cli.main import EXIT_CODES

COMMANDS = {" ".join(("tierd", *path)): command for path, command in all_commands()}


@pytest.mark.parametrize("path", COMMANDS)
def test_help_prints_the_example_on_one_line(capsys: pytest.CaptureFixture[str], path: str) -> None:
    example = COMMANDS[path].epilog or ""
    assert example.startswith(f"Example: {path} ")
    assert example in tierd(capsys, *path.split()[1:], "--help").out


@pytest.mark.parametrize("path", COMMANDS)
def test_example_parses(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, path: str) -> None:
    (tmp_path / "data" / "orders-0").mkdir(parents=True)
    monkeypatch.chdir(tmp_path)
    name, *words = shlex.split((COMMANDS[path].epilog or "").removeprefix("Example: "))
    while isinstance(COMMANDS[name], click.Group):
        name += f" {words.pop(0)}"
    COMMANDS[name].make_context(name, words)  # parses and converts the arguments without running the command


def test_main_help_describes_every_exit_code(capsys: pytest.CaptureFixture[str]) -> None:
    assert list(EXIT_CODES) == list(Exit)
    output = " ".join(tierd(capsys, "--help").out.split())
    assert all(f"{code.value} {meaning}" in output for code, meaning in EXIT_CODES.items())
