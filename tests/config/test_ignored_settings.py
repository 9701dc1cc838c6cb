"""Warnings about settings that a mode accepts but ignores."""

from pathlib import Path

import pytest

from tierd.cli.commands.serve import _reload_settings
from tierd.config.command_line import CommandLineOptions
from tierd.config.mode_defaults import _DAEMON_SETTINGS
from tierd.config.serving import load_for_serving
from tierd.config.topic_names import find_unmatched
from tierd.config.unknown_names import FIELDS

MODES = {
    "own": {"data": (Path("/d"),)},
    "watch": {"data": (Path("/d"),), "node_id": 1, "bootstrap": "127.0.0.1:1"},
    "archive": {},
}


def options(mode, *sets, **more):
    return CommandLineOptions(mode=mode, state=Path("/s"), remote="file:/bucket", sets=sets, **MODES[mode], **more)


def warnings(*words, **more):
    report = load_for_serving(options(*words, **more))
    report.require_settings()
    return report.warnings


@pytest.mark.parametrize(
    ("assignment", "ignored_by"),
    [
        ("watch.pin.max.bytes=1GiB", "own archive"),
        ("remote.refresh.interval.ms=1s", "own"),
        ("auto.create.topics.enable=true", "watch archive"),
        ("tierd.disk.evict.bytes=9GiB", "watch archive"),
        ("remote.compression=zstd", "archive"),
        ("remote.cache.bytes=1GiB", ""),
        ("defaults.retention.bytes=1GiB", "watch archive"),
        ("defaults.tierd.archive.max.age.ms=1m", "archive"),
        ("defaults.tierd.delete.delay.ms=7d", "watch archive"),
        ("defaults.tierd.merge.enable=false", "archive"),
        ('topics."t".tierd.archive.compact=true', "own archive"),
        ("defaults.min.cleanable.dirty.ratio=0.1", "watch archive"),
        ("defaults.min.insync.replicas=2", "own watch archive"),
        ('topics."*".retention.ms=1d', "archive"),
        ('topics."t".local.retention.ms=1d', "watch archive"),
        ('topics."__consumer_offsets".segment.bytes=9MiB', ""),
    ],
)
@pytest.mark.parametrize("mode", MODES)
def test_only_the_modes_that_ignore_a_setting_warn(mode, assignment, ignored_by):
    expected = [f"{assignment.partition('=')[0]} is ignored in {mode} mode"] * (mode in ignored_by)
    assert [line.partition(":")[0] for line in warnings(mode, assignment)] == expected


def test_watch_mode_reads_the_compaction_settings_if_it_compacts_an_archive():
    assert not warnings("watch", 'topics."t".tierd.archive.compact=true', "defaults.min.cleanable.dirty.ratio=0.1")


@pytest.mark.parametrize(
    ("mode", "sets", "age_ms"),
    [("own", (), 3_600_000), ("watch", (), 300_000), ("watch", ("tierd.archive.max.age.ms=1h",), 3_600_000)],
)
def test_default_archive_age_is_shorter_in_watch_mode(mode, sets, age_ms):
    defaults = load_for_serving(options(mode, *sets)).require_settings().topic_defaults
    assert defaults.resolve_watched("t").tierd_archive_max_age_ms == age_ms


def test_default_retention_from_any_source_points_to_the_pattern(tmp_path):
    (file := tmp_path / "t.toml").write_text('[defaults]\nretention.ms = "1d"\n')
    for source in {"config": file}, {"environment": {"TIERD_RETENTION_MS": "1d"}}:
        (line,) = warnings("watch", **source)
        assert '[topics."*"]' in line
    assert warnings("watch", "retention.ms=1d") == (line,)


def test_reload_logs_the_warnings(caplog):
    assert _reload_settings(options("watch", "retention.ms=1d")).is_watch
    assert "defaults.retention.ms is ignored" in caplog.text


def test_table_names_only_existing_settings():
    assert find_unmatched([pattern for *_, patterns in _DAEMON_SETTINGS for pattern in patterns], FIELDS) == []
