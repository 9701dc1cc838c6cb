"""Every option of every command uses the shared parsers."""

import json
import shutil
from collections.abc import Iterator
from dataclasses import fields

import click
import pytest

from kit.golden import golden
from kit.harnesses.cli import tierd
from kit.harnesses.command_tree import all_commands
from tierd.cli.common import parameter_types
from tierd.config.command_line import CommandLineOptions
from tierd.config.topic_definitions import BY_NAME

FREE_TEXT = {"NAME", "TOPIC", "GROUP", "COMMAND", "TEXT", "ID", "BASE64", "KEY", "KEY=VALUE", "NAME=VALUE"}
"""The placeholders of parameters whose value is taken as it is."""
OWN_SYNTAX = {"--header-base64", "--grep", "--where", "--format", "--schema-registry"}
"""The options whose syntax no setting shares, and that are parsed where they are used."""
SETTING_OPTIONS = {field.name for field in fields(CommandLineOptions)}
"""The options whose text is parsed as the value of a setting."""


def parameters() -> Iterator[tuple[str, click.Parameter]]:
    for path, command in all_commands():
        yield from ((" ".join((*path, parameter.opts[-1])), parameter) for parameter in command.params)


def bypasses_shared_types(parameter: click.Parameter) -> bool:
    if getattr(parameter, "is_flag", False):
        return False
    if isinstance(parameter.type, parameter_types.ListType | parameter_types.PathListType) and parameter.multiple:
        return parameter.callback is not parameter_types.flatten
    if parameter.type is click.STRING:
        placeholder = (parameter.metavar or parameter.name.upper()).strip("[].")
        help_text = getattr(parameter, "help", None) or ""
        sets_setting = parameter.name in SETTING_OPTIONS or any(f"Sets {name}." in help_text for name in BY_NAME)
        return placeholder not in FREE_TEXT and not sets_setting and parameter.opts[-1] not in OWN_SYNTAX
    return type(parameter.type).__module__ != parameter_types.__name__


def test_every_parameter_has_a_shared_type() -> None:
    assert [name for name, parameter in parameters() if bypasses_shared_types(parameter)] == []


@pytest.mark.parametrize("kind", [int, click.Choice(["a"]), click.Path(), str])
def test_other_types_are_detected(kind) -> None:
    assert bypasses_shared_types(click.Option(["--wait"], type=kind, metavar="DURATION"))


@pytest.mark.parametrize(
    ("name", "text", "value"),
    [
        ("copy --timeout", "5m", 300_000),
        ("copy --timeout", "1.5", 1500),
        ("replay --timeout", "1500", 1500),
        ("replay --rate", "600/min", 10.0),
        ("replay --bandwidth", "1MiB/s", 1 << 20),
        ("plan --per-day", "1GiB/day", 1 << 30),
        ("restore --thaw-days", "2w", 14),
        ("restore --thaw-tier", "bulk", "Bulk"),
        ("restore --topic", "a*, b", ("a*", "b")),
        ("restore --until", "2023-11-14 22:13:35 UTC", 1_700_000_015_000),
        ("cat --isolation", "READ-UNCOMMITTED", "read_uncommitted"),
        ("cat --partition", "[0, 3]", (0, 3)),
        ("cat --limit", "1_000", 1000),
        ("verify --sample", "0.5 %", 0.5),
        ("users add --mechanism", "scram-sha-256,scram_sha_512", ("SCRAM-SHA-256", "SCRAM-SHA-512")),
        ("gaps accept --offsets", "100 to 199", (100, 200)),
        ("gaps accept partition", "orders:0", ("orders:0", ("orders", 0))),
        ("why subject", "orders:0", ("orders:0", ("orders", 0))),
        ("why subject", "orders", ("orders", None)),
    ],
)
def test_option_takes_the_shared_spellings(name: str, text: str, value: object) -> None:
    assert dict(parameters())[name].type.convert(text, None, None) == value


@pytest.mark.parametrize("text", ["", "nan", "1e999999", "1e300", "9" * 10_000, "\x1b[2J", "s3://k:hunter2@b"], ids=len)
def test_bad_value_of_any_option_gives_a_short_safe_message(text: str) -> None:
    for name, parameter in parameters():
        if isinstance(parameter.type, parameter_types.ParsedType):
            try:
                parameter.type.convert(text, None, None)
            except click.BadParameter as error:
                message = error.message
                assert (len(message) < 300, message.isprintable(), "hunter2" in message) == (True, True, False), name


def test_data_option_takes_a_list_and_refuses_an_empty_path(capsys, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    result = tierd(capsys, "config", "show", "--data", "a,b", "--data", "c", "--state", "s")
    assert f"{tmp_path}/a, {tmp_path}/b, {tmp_path}/c" in result.out
    result = tierd(capsys, "config", "check", "--data", "")
    assert (result.code, "the path is empty" in result.err) == (2, True)


@pytest.mark.parametrize("command", ["restore", "export-metadata"])
def test_topics_are_selected_by_pattern(capsys, tmp_path, command: str) -> None:
    shutil.copytree(golden("aiven") / "bucket-plain" / "tier", tmp_path / "bucket")
    words = (command, "--remote", str(tmp_path / "bucket"), "--to", str(tmp_path / "to"), "--dry-run", "--json")
    result = tierd(capsys, *words, "--topic", "pl*")
    assert (result.code, '"plain"' in result.out) == (0, True), result
    assert "has no topic 'x*'" in json.loads(tierd(capsys, *words, "--topic", "pl*,x*").out)["error"]
    if command == "restore":
        assert "leaves no topic" in tierd(capsys, *words, "--exclude-topic", "p?ain").err
