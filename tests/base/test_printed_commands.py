"""A command that is formatted by hand fails for a topic such as `-dash`, or for a path with a space."""

import ast
import re

import click

from kit.harnesses.command_tree import all_commands
from kit.paths import list_sources
from tierd.cli.main import group


def list_templates(path):
    """Yield the line and the text of each f-string, with `{}` for its values."""
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.JoinedStr):
            yield node.lineno, "".join(part.value if isinstance(part, ast.Constant) else "{}" for part in node.values)


def test_commands_with_values_are_built_by_shell_command():
    names = "|".join(group.list_commands(None))
    by_hand = re.compile(rf"(^|[`(]|run )tierd ({names})( [-\w]+)* \{{\}}")
    paths = [path for path in list_sources() if re.search(rf"tierd ({names}) ", path.read_text())]
    found = [f"{path}:{line}" for path in paths for line, text in list_templates(path) if by_hand.search(text)]
    assert found == []


def test_no_advice_names_a_group_without_its_subcommand():
    groups = (words for words, command in all_commands() if words and isinstance(command, click.Group))
    incomplete = re.compile(rf"(see|run) `tierd ({'|'.join(map(' '.join, groups))})`")
    assert [str(path) for path in list_sources() if incomplete.search(path.read_text())] == []
