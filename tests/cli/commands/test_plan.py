"""`tierd plan` estimates costs from a Kafka log directory without changing it."""

import json
import os
import shutil
from pathlib import Path

import pytest

from kit.builders.kafka_log_dirs import write_partition
from kit.builders.legacy import T0_MS
from kit.golden import golden
from kit.harnesses.cli import tierd
from kit.servers.archive_daemon import tree
from tierd.config.topic_settings import DAY_MS
from tierd.daemon.offline import state_reader


def test_plan_counts_the_closed_segments_of_a_kafka_directory(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    data = tmp_path / "data"
    shutil.copytree(golden("kafka") / "clean", data)
    before = tree(data)
    result = tierd(capsys, "plan", "--data", data, "--per-day", "1GiB", "--json")
    assert result.code == 0, result.err
    document = json.loads(result.out)
    topics = {topic["topic"]: topic for topic in document["topics"]}
    assert not [name for name in topics if name.startswith("__")], "internal topics are not tiered"
    folder = data / "codec-none-0"
    closed = sorted(folder.glob("*.log"))[:-1]
    assert topics["codec-none"]["segments"] == len(closed)
    assert topics["codec-none"]["bytes"] == sum(path.stat().st_size for path in closed)
    assert topics["codec-none"]["upload"]["requests"] == {
        "ListObjectsV2": -(-len(closed) // 4),
        "PutObject": 3 * len(closed) + 2,
    }
    assert document["upload"]["segments"] == sum(topic["segments"] for topic in topics.values())
    assert sum(topic["bytes_per_day"] for topic in topics.values()) == pytest.approx(2**30, rel=0.001)
    lines = tierd(capsys, "plan", "--data", data, "--set", "prices.currency=EUR").out.splitlines()
    prices = "at the list prices of AWS S3 (see prices.*)"
    assert lines[0] == f"costs in EUR, storage class STANDARD, without compression, {prices}"
    assert any(line.startswith("first upload: ") for line in lines)
    assert lines[-1].startswith("month 12: ")
    assert tree(data) == before
    assert not (tmp_path / "data.tierd").exists(), "no state directory is created"


def test_segment_that_a_running_broker_deletes_during_the_scan_is_left_out(capsys, tmp_path, monkeypatch):
    data = shutil.copytree(golden("kafka") / "clean", tmp_path / "data")
    oldest, *others, _ = sorted((data / "codec-none-0").glob("*.log"))
    resolve_files = state_reader.resolve_files

    def resolve_then_delete(path):
        files = resolve_files(path)
        if path == oldest.parent:
            oldest.unlink(missing_ok=True)
        return files

    monkeypatch.setattr(state_reader, "resolve_files", resolve_then_delete)
    result = tierd(capsys, "plan", "--data", data, "--json")
    assert result.code == 0, result.err
    topics = {topic["topic"]: topic for topic in json.loads(result.out)["topics"]}
    assert topics["codec-none"]["segments"] == len(others)


def test_watch_mode_plan_derives_partial_uploads_from_active_segments(capsys, tmp_path):
    data, config = tmp_path / "data", tmp_path / "watch.toml"
    for topic, records, days in [
        ("busy", 1000, 10),
        ("rare", 20, 10),
        ("idle", 1000, 1),
        ("empty", 0, 10),
        ("tmp", 9, 10),
    ]:
        (log,) = write_partition(data, f"{topic}-0", (0, records)).glob("*.log")
        os.utime(log, ns=2 * ((T0_MS + days * DAY_MS) * 10**6,))

    def partial_uploads(*options):
        result = tierd(capsys, "plan", *options, "--json")
        assert result.code == 0, result.err
        return {topic["topic"]: topic["partial_uploads_per_month"] for topic in json.loads(result.out)["topics"]}

    config.write_text(
        f'mode = "watch"\ndata = "{data}"\n[remote]\nurl = "file:{tmp_path}/bucket"\n'
        '[watch]\nbootstrap = "127.0.0.1:1"\ntopics.exclude = ["tmp"]\n'
    )
    assert partial_uploads("-c", config) == {"busy": 2995, "rare": 55, "idle": 0, "empty": 0}
    assert partial_uploads("--data", data, "--watch")["busy"] == 2995
    hourly = "--set", "tierd.archive.max.age.ms=1h"
    assert partial_uploads("-c", config, *hourly)["busy"] == 715
    assert not any(partial_uploads("-c", config, "--set", "tierd.archive.max.age.ms=-1").values())
    assert not any(partial_uploads("--data", data).values())
    printed = tierd(capsys, "plan", "-c", config, *hourly).out
    assert "3 nodes in watch mode: 770 per month, 2,310 objects: 0.03" in printed
    assert tierd(capsys, "plan", "--data", data, "--nodes", "2").code == 2


def test_missing_directory_and_invalid_sizes_exit_2(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    result = tierd(capsys, "plan", "--data", tmp_path / "nowhere")
    assert (result.code, "nowhere: no such directory" in result.err) == (2, True)
    assert tierd(capsys, "plan", "--data", tmp_path, "--rate", "fast").code == 2
    for wrong in (("--rate", "0"), ("--per-day", "-5"), ("--read-per-day", "-1")):
        result = tierd(capsys, "plan", "--data", tmp_path, *wrong)
        assert (result.code, result.out) == (2, "")
        assert ("is less than 1" if wrong[1] == "0" else "is negative") in result.err, wrong
