"""A total retention limit that looks like a forgotten unit is refused, and a daemon deletes nothing because of it."""

from pathlib import Path

import pytest

from kit.harnesses.cli import tierd
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.config.serving import load_for_serving

SUSPECT = ["ms=365", "ms=0", "ms=600000", "ms=604_800", "ms=7776000", "ms=1e3", "bytes=100", "bytes=0"]
MEANT = ["ms=365ms", "ms=0s", "ms=10m", "ms=3600000", "ms=-1", "ms=86400000", "bytes=100B", "bytes=1048576"]


@pytest.fixture(autouse=True)
def _in_tmp_path(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("limit", [*SUSPECT, *MEANT])
def test_check(capsys, limit):
    result = tierd(capsys, "config", "check", "--data", "d", "--set", f"retention.{limit}")
    assert (result.code, "a plain number is in" in result.err) == ((2, True) if limit in SUSPECT else (0, False))


@pytest.mark.parametrize(
    ("text", "given"),
    [
        ("[defaults]\nretention.ms = 365", {}),
        ('[defaults]\nretention.ms = "7d"\n[topics."t*"]\nretention.ms = "365"', {}),
        ("", {"sets": ("topics.t.retention.ms=365",)}),
        ("", {"environment": {"TIERD_RETENTION_MS": "365"}}),
    ],
)
def test_daemon_has_no_limit_in_its_place(text, given):
    Path("t.toml").write_text(f"data = 'd'\n{text}")
    settings = load_for_serving(CommandLineOptions(config=Path("t.toml"), **given)).require_settings()
    assert settings.topic_defaults.resolve("t").retention_ms is None
    (refusal,) = settings.refusals
    assert 'add a unit, such as "365d", or "365ms" if it is meant; until then, this limit is off' in refusal.detail


@pytest.mark.parametrize(
    "words",
    [
        "init --dir etc --set retention.ms=365",
        "topics create t --set retention.ms=365",
        "topics alter t --retention-bytes 100",
        "retention --set topics.t.retention.bytes=100",
    ],
)
def test_commands_refuse_it(capsys, words):
    result = tierd(capsys, *words.split(), "--data", "d")
    assert (result.code, "a plain number is in" in result.err) == (2, True), result.err


def test_init_writes_the_unit_of_a_short_limit(capsys):
    assert tierd(capsys, "init", "--dir", "etc", "--data", "d", "--set", "topics.t.retention.ms=10m").code == 0
    assert load(CommandLineOptions(config=Path("etc/tierd.toml"))).topics == {"t": {"retention.ms": "600000"}}
