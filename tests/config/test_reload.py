"""Configuration reload: live settings, settings that need a restart, and conflicts between them."""

from pathlib import Path

import pytest

from tierd.config.command_line import CommandLineOptions
from tierd.config.load import SettingsError, load
from tierd.config.model import Settings, daemon_settings
from tierd.config.serving import LIVE, apply_live_settings, find_changes, is_live


def settings(tmp_path: Path, text: str = "") -> Settings:
    file = tmp_path / "tierd.toml"
    file.write_text(f'data = "d"\n{text}')
    return load(CommandLineOptions(config=file), need_data=True)


def test_every_live_path_matches_a_setting() -> None:
    paths = [where.setting.path for where in daemon_settings()]
    assert [live for live in LIVE if not any(path == live or path.startswith(live) for path in paths)] == []
    assert is_live("remote.verify.deep")
    assert not is_live("remote.url")


def test_live_changes_are_applied_and_others_reported(tmp_path: Path) -> None:
    now = settings(
        tmp_path, 'num.partitions = 2\n[listeners.OTHER]\naddress = "127.0.0.1:1"\n[topics.t]\nretention.ms = "9ms"'
    )
    text = 'prices.egress = 0.5\nremote.verify.window = "01:00-02:00"\nremote.s3.secret.access.key = "hush"'
    wanted = settings(tmp_path, f"{text}\n[defaults]\nretention.ms = '7ms'")
    found = {change.path: (change.before, change.after, change.live) for change in find_changes(now, wanted)}
    assert found.pop("listeners.OTHER.address") == ("127.0.0.1:1", "not set", False)
    assert {path: change for path, change in found.items() if not path.startswith("listeners.")} == {
        "prices.egress": ("0.09", "0.5", True),
        "remote.verify.window": ("not set", "01:00-02:00", True),
        "remote.s3.secret.access.key": ("not set", "(secret)", False),
        "num.partitions": ("2", "1", False),
        "defaults.retention.ms": ("not set", "7", False),
        'topics."t".retention.ms': ("9", "not set", False),
    }
    applied = apply_live_settings(now, wanted)
    assert (applied.prices.egress, applied.remote.verify.window) == (0.5, "01:00-02:00")
    assert {change.path for change in find_changes(applied, wanted)} == {
        change.path for change in find_changes(now, wanted) if not change.live
    }
    assert find_changes(now, now) == ()


def test_live_change_that_conflicts_with_a_running_setting_is_rejected(tmp_path: Path) -> None:
    now = settings(tmp_path, 'tierd.disk.reserve.bytes = "2GiB"')
    wanted = settings(tmp_path, 'tierd.disk.evict.bytes = "1GiB"\ntierd.disk.drop.bytes = "1GiB"')
    with pytest.raises(SettingsError, match="must be above"):
        apply_live_settings(now, wanted)


def test_topic_settings_are_printed_with_units(tmp_path):
    now, wanted = (settings(tmp_path, f'[topics."a.b"]\nretention.ms = "{days}d"') for days in (30, 60))
    assert "retention.ms: 30d -> 60d" in str(find_changes(now, wanted)[0])
