"""`tierd retention`: requests and output."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest

from kit.builders.kafka_log_dirs import write_partition
from kit.golden import golden
from kit.harnesses.cli import fake_daemon, tierd
from kit.servers.archive_daemon import aiven_bucket, tree

EXPIRED = {"tier": "local", "start": 0, "stop": 10, "bytes": 2048, "rule": "local.retention.ms", "at_ms": 1_000_000}
LATER = {"tier": "remote", "start": 0, "stop": 10, "bytes": 4096, "rule": "retention.ms", "at_ms": 87_400_000}
RETAINED = {"start": 10, "stop": 20, "bytes": 7, "due_ms": 1_000_000, "rule": "local.retention.ms", "copied": False}
PARTITION = {
    "topic": "t",
    "topic_id": "x",
    "partition": 3,
    "log_start": 0,
    "log_start_then": 10,
    "log_bytes": 2048,
    "local_bytes": 2048,
    "remote_bytes": 4096,
    "rows": [EXPIRED, LATER],
    "more": 7,
    "future_segments": 2,
    "future_ms": 4_102_444_800_000,
    "stays": RETAINED,
}


def response(**overrides: Any) -> dict[str, Any]:
    defaults = {"running": True, "now_ms": 1_000_000, "within_ms": 3_600_000, "trouble": None, "unread": []}
    return {"result": {**defaults, "partitions": [PARTITION], **overrides}, "exit": 0}


def test_preview_lists_expiring_and_retained_ranges(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    with fake_daemon(tmp_path / "s", response(trouble="the claim is lost", unread=["u-0: broken"])) as requests:
        result = tierd(capsys, "retention", "--dry-run", "--state", tmp_path / "s", "--within", "1h", "--topic", "t")
    assert requests == [{"command": "retention", "within_ms": 3_600_000, "topic": "t"}]
    assert result.code == 0
    assert result.out.splitlines() == [
        "retention is not running: the claim is lost",
        "t-3: offsets 0 to 9 are deleted from local disk, 2.0 KiB: local.retention.ms, now",
        "t-3: offsets 0 to 9 are deleted from the bucket, 4.0 KiB: retention.ms, 1970-01-02 00:16 UTC",
        "t-3: ... and 7 more segments",
        "t-3: the log start offset moves from 0 to 10",
        "t-3: 2 segments have timestamps in the future, up to 2100-01-01 00:00 UTC: retention uses the last"
        " append time",
        "t-3: offsets 10 to 19 stay on local disk until they are uploaded; "
        "local.retention.ms is due now (tierd why t-3)",
        "to be deleted within 1h: 2.0 KiB locally, 4.0 KiB in the bucket; logs shrink by 2.0 KiB",
    ]
    assert result.err == "not included: u-0: broken\n"


def test_each_repeated_topic_is_previewed(capsys, tmp_path, monkeypatch):
    def preview(settings, within_ms, topic):
        return {"partitions": [{"topic": topic}], "unread": ["x-0: broken"], "trouble": None}

    monkeypatch.setattr("tierd.cli.commands.retention._preview_daemon", preview)
    result = tierd(capsys, "retention", "--state", tmp_path, "--json", "--topic", "t", "--topic", "u")
    document = json.loads(result.out)
    assert (document["partitions"], document["unread"]) == ([{"topic": "t"}, {"topic": "u"}], ["x-0: broken"])


def test_json_output_needs_no_dry_run_option(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    with fake_daemon(tmp_path / "s", response()):
        result = tierd(capsys, "retention", "--state", tmp_path / "s", "--json")
    assert json.loads(result.out)["partitions"] == [PARTITION]
    result = tierd(capsys, "retention", "--dry-run", "--state", tmp_path / "s", "--within", "-1d")
    assert (result.code, result.out) == (2, "")
    assert "negative" in result.err


def test_bucket_of_another_writer_has_no_retention(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    bucket = aiven_bucket(tmp_path / "bucket", "plain")
    before = tree(bucket)
    result = tierd(capsys, "retention", "--dry-run", "--remote", f"file:{bucket}", "--json")
    document = json.loads(result.out)
    assert document["partitions"] == []
    assert "no retention settings" in document["trouble"]
    state, config = tmp_path / "archive", tmp_path / "tierd.toml"
    (state / "local").mkdir(parents=True)  # an archive's state directory
    config.write_text(f'remote.url = "file:{bucket}"\n')
    result = tierd(capsys, "retention", "--dry-run", "--state", state, "-c", config, "--json")
    assert json.loads(result.out)["trouble"] == document["trouble"]
    assert tree(bucket) == before


@pytest.mark.parametrize("topic", [(), ("--topic", "t")])
def test_empty_bucket_is_rejected_as_a_wrong_url(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, topic: tuple[str, ...]
) -> None:
    result = tierd(capsys, "retention", "--dry-run", "--remote", f"file:{tmp_path}/misspelt", *topic)
    assert (result.code, result.out) == (4, "")
    assert "misspelt holds no archive and no segment: check --remote, including the prefix" in result.err


def test_preview_without_a_daemon_states_and_accepts_assumptions(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    shutil.copytree(golden("kafka") / "clean" / "codec-none-0", tmp_path / "data" / "codec-none-0")
    note, outcome = tierd(capsys, "retention", "--data", tmp_path / "data").out.splitlines()
    assert "assumed from this command's configuration" in note
    assert outcome == "nothing expires within 1d"
    result = tierd(capsys, "retention", "--data", tmp_path / "data", "--set", "topics.codec-none.retention.bytes=1B")
    assert "are deleted from local disk" in result.out


def test_unknown_topic_is_a_usage_error(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    bucket = aiven_bucket(tmp_path / "bucket", "plain")
    data = tmp_path / "data"
    shutil.copytree(golden("kafka") / "clean" / "codec-none-0", data / "codec-none-0")
    for location, existing in ((("--remote", f"file:{bucket}"), "plain"), (("--data", data), "codec-none")):
        assert tierd(capsys, "retention", "--dry-run", *location, "--topic", existing).code == 0
        result = tierd(capsys, "retention", "--dry-run", *location, "--topic", "nope")
        assert (result.code, result.out) == (2, "")
        assert "no topic 'nope'" in result.err


def test_daemon_in_watch_mode_is_asked(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    with fake_daemon(tmp_path / "s", response()):
        (tmp_path / "s" / "local").mkdir()
        assert json.loads(tierd(capsys, "retention", "--state", tmp_path / "s", "--json").out)["running"]


def test_imported_topic_expires_by_a_pattern_but_not_by_a_default(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    write_partition(tmp_path / "kafka", "t-0", (0, 4, 8, 8))
    remote = f"--remote=file:{tmp_path / 'bucket'}"
    assert tierd(capsys, "import", "--from", tmp_path / "kafka", "--state", tmp_path / "s", remote).code == 0
    assert "nothing expires" in tierd(capsys, "retention", remote, "--set=retention.bytes=1B").out
    assert "t-0: offsets 0 to 3" in tierd(capsys, "retention", remote, "--set=topics.*.retention.bytes=1B").out
