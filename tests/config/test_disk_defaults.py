"""The free space thresholds that the user has not set."""

import os

import pytest

from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.config.serving import apply_live_settings
from tierd.config.topic_settings import MIB

BUCKET = "remote.url=file:/bucket"


@pytest.fixture
def load_on_disk(tmp_path, monkeypatch):
    def load_on_disk(disk_mib, *sets):
        monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((MIB, MIB, *[disk_mib] * 6, 0, 255)))
        return load(CommandLineOptions(data=(tmp_path / "data",), sets=sets))

    return load_on_disk


@pytest.mark.parametrize(
    ("disk_mib", "sets", "evict_mib", "slow_mib"),
    [
        (2048, [BUCKET], 768, 512),
        (10**6, [BUCKET], 2304, 1280),
        (2048, [BUCKET, "mode=mirror", "mirror.bootstrap=127.0.0.1:9"], 768, 512),
        (2048, [], None, None),
        (2048, [BUCKET, "tierd.disk.reserve.bytes=0"], 512, 256),
        (2048, [BUCKET, "tierd.disk.evict.bytes=0"], None, None),
        (2048, [BUCKET, "tierd.disk.evict.bytes=300MiB"], 300, 278),
        (2048, [BUCKET, "tierd.disk.slow.bytes=0"], 768, None),
        (2048, [BUCKET, "tierd.disk.slow.bytes=1000MiB"], 1512, 1000),
        (2048, [BUCKET, "tierd.disk.drop.bytes=1000MiB"], 1512, None),
    ],
)
def test_thresholds(load_on_disk, disk_mib, sets, evict_mib, slow_mib):
    settings = load_on_disk(disk_mib, *sets)
    assert settings.disk_evict_bytes == (evict_mib and evict_mib * MIB)
    assert settings.disk_slow_bytes == (slow_mib and slow_mib * MIB)


def test_reload_switches_between_default_and_explicit_thresholds(load_on_disk):
    default = load_on_disk(2048, BUCKET)
    explicit = load_on_disk(2048, BUCKET, "tierd.disk.slow.bytes=1GiB", "tierd.disk.evict.bytes=0")
    assert (default.is_disk_slow_default, explicit.is_disk_slow_default) == (True, False)
    assert apply_live_settings(default, explicit) == explicit
    assert apply_live_settings(explicit, default) == default
