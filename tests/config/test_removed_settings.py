"""A removed setting fails `config check`, and does not keep a daemon from starting."""

import json
from pathlib import Path

import pytest

from kit.harnesses.cli import tierd
from tierd.config.command_line import CommandLineOptions
from tierd.config.serving import load_for_serving
from tierd.config.topic_definitions import REMOVED

REASON = "this setting was removed: delete it"


@pytest.fixture(autouse=True)
def _removed(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(REMOVED, "tierd.old.flag", "delete it")


@pytest.mark.parametrize(
    ("text", "given"),
    [
        ("tierd.old.flag = true", {}),
        ("[defaults]\ntierd.old.flag = true", {}),
        ('[topics."a.*"]\ntierd.old.flag = true', {}),
        ("", {"sets": ("tierd.old.flag=1",)}),
        ("", {"sets": ("defaults.tierd.old.flag=1",)}),
        ("", {"sets": ("topics.a.b.tierd.old.flag=1",)}),
        ("", {"environment": {"TIERD_OLD_FLAG": "1"}}),
        ("", {"environment": {"TIERD_DEFAULTS_TIERD_OLD_FLAG": "1"}}),
    ],
)
def test_daemon_loads_the_other_settings(text, given):
    Path("t.toml").write_text(f"data = 'd'\nnum.partitions = 3\n{text}")
    report = load_for_serving(CommandLineOptions(config=Path("t.toml"), **given))
    settings = report.require_settings()
    (refusal,) = settings.refusals
    assert (settings.num_partitions, refusal.problem.reason, refusal.effect) == (3, REASON, None)
    assert refusal.problem.variable == next(iter(given.get("environment", [None])))
    assert "old" not in str((settings.defaults, settings.set_overrides, settings.topics))


@pytest.mark.parametrize("command", ["config check --data d", "init --dir etc --data d", "topics alter t --data d"])
def test_commands_that_accept_settings_fail(capsys, command):
    result = tierd(capsys, *command.split(), "--set", "tierd.old.flag=1")
    assert (result.code, REASON in result.err) == (2, True), result.err
    assert not Path("etc").exists()


def test_check_reports_it_with_the_invalid_settings(capsys):
    words = "config", "check", "--json", "--data", "d", "--set", "tierd.old.flag=1", "--set", "num.partitions=x"
    problems = json.loads(tierd(capsys, *words).out)["problems"]
    assert [problem["path"] for problem in problems] == ["num.partitions", "tierd.old.flag"]
