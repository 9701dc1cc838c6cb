"""The warnings about a write-ahead log that is expensive, endangered or without effect."""

from dataclasses import replace
from pathlib import Path

import pytest

from tierd.checks.doctor.bucket import judge_s3_wal
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.config.serving import load_for_serving
from tierd.remote.features.bucket_config import BucketConfig, LifecycleRule

OPTIONS = CommandLineOptions(
    data=(Path("/nowhere/data"),), remote="s3://bucket/p/", sets=("remote.wal.interval.ms=5s",)
)
FOLDER = "p/tierd/wal/"


def rules(**changes):
    flags = dict.fromkeys(("tagged", "expires", "old_versions_go", "aborts_uploads"), False)
    return (LifecycleRule(**{"name": "r", "prefix": "p/", "moves_to": (), **flags, **changes}),)


@pytest.mark.parametrize(
    ("config", "warning"),
    [
        (BucketConfig(versioning="", rules=rules(tagged=True, moves_to=("GLACIER",))), None),
        (BucketConfig(versioning="", rules=rules(prefix="p/orders", expires=True)), None),
        (BucketConfig(rules=()), "not checked: the server does not report versioning"),
        (BucketConfig(versioning="", rules=rules(unknown_elements=("Shred",))), "not checked: lifecycle rule"),
        (BucketConfig(versioning="Enabled", rules=()), None),
        (BucketConfig(versioning="Enabled", lists_versions=False), "indefinitely"),
        (
            BucketConfig(versioning="Enabled", lists_versions=False, rules=rules(keeps_deleted_days=7)),
            "until a lifecycle",
        ),
        (BucketConfig(versioning="Enabled", lock="1 year"), "1 year; records are stored twice"),
        (BucketConfig(rules=rules(expires=True)), "expires its objects"),
        (BucketConfig(rules=rules(larger_than_bytes=1 << 26, moves_to=("STANDARD_IA",))), "at least 30 days"),
    ],
)
def test_bucket_configuration(config, warning):
    result = judge_s3_wal(load(OPTIONS), config, FOLDER)
    assert result.status == ("pass" if warning is None else "warn")
    assert (warning or "every 5s") in result.detail


def test_setting_without_effect_is_a_warning():
    options = replace(OPTIONS, mode="archive", data=(), state=Path("/nowhere/s"))
    assert "remote.wal.interval.ms" in str(load_for_serving(options).warnings)


@pytest.mark.parametrize(("interval", "status"), [("1d", "pass"), ("7d", "warn"), ("0", "warn")])
def test_only_a_frequent_purge_clears_the_warning(interval, status):
    sets = (*OPTIONS.sets, f"remote.sweep.interval.ms={interval}")
    config = BucketConfig(versioning="Enabled", rules=())
    assert judge_s3_wal(load(replace(OPTIONS, sets=sets)), config, FOLDER).status == status
