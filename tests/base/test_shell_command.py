"""A printed command gives its program exactly the intended words."""

import subprocess
from pathlib import Path

import pytest

from tierd.base.text import ShellCommand, Variable

PRINT_WORDS = r"printf '%s\0'"


def run(text, **variables):
    done = subprocess.run(["bash", "-c", text], env=variables, capture_output=True, check=False)
    return done.stdout.decode().split("\0")[:-1] if done.returncode == 0 else None


@pytest.mark.parametrize("word", ["a b", "*", "$HOME", "it's", "", "\x1b[2J\n"])
def test_shell_reads_every_word_back(word):
    command = ShellCommand(PRINT_WORDS, (word,)).with_options({"--name": word})
    assert str(command).isprintable()
    assert run(str(command)) == [word, "--name", word]


def test_argument_with_a_dash_follows_the_options():
    command = ShellCommand("tierd topics alter", ("-dash",)).with_options({"--state": Path("/s")})
    assert str(command) == "tierd topics alter --state /s -- -dash"
    loop = ShellCommand(PRINT_WORDS, (Variable("topic"),)).format_for_each("topic", ["a", "-dash"])
    assert run(loop) == ["--", "a", "--", "-dash"]


def test_options_are_carried_over_replaced_and_omitted():
    first = ShellCommand("a").with_options({"-X": ["k=1", "k=2"], "--json": True, "--to": "x", "--unset": None})
    assert str(first.with_options({"--to": "y", "--json": False})) == "a -X k=1 -X k=2 --to y"
    assert str(ShellCommand("b").with_options_of(first, ["-X"])) == "b -X k=1 -X k=2"


def test_command_does_not_run_without_its_variable():
    text = str(ShellCommand(PRINT_WORDS).with_options({"--add": Variable("PASSWORD", "[password=", "]")}))
    assert (run(text), run(text, PASSWORD="a b")) == (None, ["--add", "[password=a b]"])
