"""`tierd topics` without a daemon: option parsing, output, and the bucket of watch mode and archive mode."""

import json
from contextlib import closing
from pathlib import Path

import pytest

from kit.builders.watch_archive import WatchArchive
from kit.harnesses.cli import fake_daemon, tierd
from tierd.broker.partitions.registry import Registry
from tierd.cli.commands.topics import format_creation
from tierd.config.state_files import REGISTRY
from tierd.daemon.registry_state import check_mode, record_url

Capture = pytest.CaptureFixture[str]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("create t --retention soon", "retention.ms = 'soon'"),
        ("create t --retention 30", "write 30d for days"),
        ("create t --retention 86400", "--retention 86400 has no unit"),
        ("create t --retention 8.64e4", "has no unit"),
        ("alter t --local-retention 86,400", "--local-retention 86,400 has no unit"),
        ("create t --retention 0s --local-retention -2", "tierd serve"),
        ("create t --set retention.ms=86400s", "tierd serve"),
        ("create t --set retention.m=1", "did you mean retention.ms?"),
        ("create t --set retention.ms", "KEY=VALUE"),
        ("create t --retention 1d --set retention.ms=2d", "given twice"),
        ("create t --config retention.ms=5", "--set KEY=VALUE"),
        ("create t --partitions 0", "is less than 1"),
        ("create t\x1b[2J", "t\\x1b[2J"),
        ("alter t", "nothing to change"),
        ("alter t --retention 1d --reset retention", "both set and reset"),
        ("list", "does not exist"),
        ("create t", "tierd serve"),
    ],
)
def test_usage_errors(capsys: Capture, tmp_path: Path, words: str, message: str) -> None:
    result = tierd(capsys, "topics", *words.split(), "--data", tmp_path / "data")
    assert (result.code, result.out) == (2, "")
    assert message in result.err


def test_preview_of_many_partitions_is_summarized(capsys: Capture, tmp_path: Path) -> None:
    sizes = {"local_bytes": 1024, "remote_bytes": 2048, "local_only_bytes": 0}
    times = {"min_timestamp_ms": 0, "max_timestamp_ms": 60_000}
    preview = {
        **{"name": "t", "topic_id": "id", "changed": True, "partitions": 500, "partitions_before": 500, "changes": []},
        **{"risks": ["lost"], "unknown": ["partition 7 is offline: \x1b"], "evicted": [], "delete_delay_ms": 0},
        "deleted": [{"partition": number, "start": 0, "stop": 10, **sizes, **times} for number in range(499)],
    }
    with fake_daemon(tmp_path / "s", {"result": preview, "exit": 0}) as requests:
        result = tierd(capsys, "topics", "delete", "t", "--state", tmp_path / "s")
    assert (result.code, [request["dry_run"] for request in requests]) == (2, [True])
    lines = result.err.splitlines()
    assert len(lines) < 24
    assert lines[1:3] == [
        "warning: cannot determine which records are affected: partition 7 is offline: \\x1b",
        "records to be deleted, at least:",
    ]
    assert lines[-3] == (
        "  total: 4990 offsets, 499 KiB on local disk, 998 KiB in the bucket, "
        "from 1970-01-01 00:00:00 UTC to 1970-01-01 00:01:00 UTC"
    )


@pytest.mark.parametrize("policy", ["compact", "compact,delete", "", None])
def test_watch_mode_shows_the_cleanup_policy_in_kafka(capsys: Capture, tmp_path: Path, policy: str | None) -> None:
    archive = WatchArchive(tmp_path / "bucket")
    archive.add_topic("t")
    if policy is not None:
        archive.put_settings(archive.settings_of("t", {"cleanup.policy": policy}))
    (state := tmp_path / "state").mkdir()
    with closing(Registry.open(state / REGISTRY)) as registry:
        check_mode(registry, "watch", state)
        record_url(registry, archive.url)
    (tmp_path / "tierd.toml").write_text('state = "state"\n[topics."t"]\n"retention.ms" = "1d"\n')

    def run(*words: str) -> str:
        return tierd(capsys, "topics", *words, "-c", tmp_path / "tierd.toml").out

    assert run("list").splitlines()[1].split()[2:4] == ["unknown" if policy is None else policy or "-", "1d"]
    assert json.loads(run("list", "--json"))["topics"][0]["kafka_cleanup_policy"] == policy
    assert json.loads(run("describe", "t", "--json"))["kafka_cleanup_policy"] == policy
    assert run("describe", "t").count("cleanup.policy") == (policy is not None)


@pytest.mark.parametrize(("mode", "remedy"), [("watch", "kafka-configs.sh"), ("archive", "only reads the bucket")])
def test_stopped_read_only_modes_use_the_bucket(capsys: Capture, tmp_path: Path, mode: str, remedy: str) -> None:
    archive = WatchArchive(tmp_path / "bucket")
    archive.add_topic("a.b")
    archive.put_settings(archive.settings_of("a.b", {"retention.ms": "5000", "unknown.to.tierd": "\x1b"}))
    state = tmp_path / "state"
    state.mkdir()
    with closing(Registry.open(state / REGISTRY)) as registry:
        check_mode(registry, mode, state)
        record_url(registry, archive.url)
    (tmp_path / "tierd.toml").write_text('state = "state"\n[topics."a.b"]\n"retention.ms" = "1d"\n')
    location = ("-c", tmp_path / "tierd.toml")

    assert tierd(capsys, "topics", "list", *location).out.splitlines()[1].split()[:4] == ["a.b", "1", "delete", "1d"]
    topic = json.loads(tierd(capsys, "topics", "describe", "a.b", "--json", *location).out)
    assert topic["settings"]["retention.ms"] == {"value": 86_400_000, "source": "file [topics]", "derived": None}
    assert topic["kafka"]["settings"]["retention.ms"] == {"value": 5000, "source": "kafka topic", "derived": None}
    assert ("local.retention.ms" in topic["settings"]) is (mode == "archive")
    assert "\x1b" not in tierd(capsys, "topics", "describe", "a.b", *location).out
    refused = tierd(capsys, "topics", "create", "new", *location)
    assert refused.code == 2
    assert remedy in refused.err


@pytest.mark.parametrize("policy", ["compact", "compact,delete"])
def test_creation_says_if_retention_does_not_apply(policy: str) -> None:
    topic = {"name": "t", "changed": True, "dry_run": False, "partitions": 1, "tiered": False, "overrides": {}}
    settings = {"retention.ms": {"value": 1000}, "cleanup.policy": {"value": policy}}
    assert ("does not apply" in "".join(format_creation(topic | {"settings": settings}))) == (policy == "compact")
