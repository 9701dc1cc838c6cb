"""`tierd verify`: output, exit codes, and saved progress."""

import json
import shutil
from pathlib import Path

import pytest

from kit.builders.watch_archive import WatchArchive
from kit.golden import golden
from kit.harnesses.cli import fake_daemon, tierd
from kit.ports import free_ports
from tierd.base.ids import Uuid
from tierd.broker.partitions.registry import Registry
from tierd.config.state_files import VERIFY
from tierd.reader.verify.last_result import read_failure, read_last_success_ms


@pytest.fixture
def bucket(tmp_path: Path) -> Path:
    shutil.copytree(golden("aiven") / "bucket-plain" / "tier", tmp_path / "bucket")
    return tmp_path / "bucket"


def logs(bucket: Path) -> list[Path]:
    return sorted(bucket.rglob("*.log"))


def test_url_alone_is_enough(capsys: pytest.CaptureFixture[str], bucket: Path) -> None:
    result = tierd(capsys, "verify", "--remote", f"file:{bucket}", "--deep")
    assert result.code == 0, result
    *ranges, summary = result.out.splitlines()
    assert ranges == ["plain-0: OK: offsets 0 to 239"]
    assert summary.startswith("OK: 1 partition, 4 of 4 segments checked in full, ")
    assert result.err == ""


def test_topics_with_the_same_name_are_distinguished_by_id(capsys: pytest.CaptureFixture[str], bucket: Path) -> None:
    (topic,) = {path.parent.parent for path in logs(bucket)}
    first, second = topic.name.removeprefix("plain-"), str(Uuid(bytes(15) + b"\x07"))
    shutil.copytree(topic, topic.with_name(f"plain-{second}"))
    result = tierd(capsys, "verify", "--remote", f"file:{bucket}")
    *ranges, _ = result.out.splitlines()
    assert f"plain-0 (topic id {first}): OK: offsets 0 to 239" in ranges
    assert any(line.startswith(f"plain-0 (topic id {second}): FAILURE: ") for line in ranges), ranges


def test_failure_is_reported_as_a_range_and_exits_1(capsys: pytest.CaptureFixture[str], bucket: Path) -> None:
    lost = logs(bucket)[1]
    lost.unlink()
    result = tierd(capsys, "verify", "--remote", f"file:{bucket}", "--json")
    assert result.code == 1
    document = json.loads(result.out)
    assert (document["verdict"], document["complete"], document["archive_id"]) == ("FAILURE", True, None)
    (partition,) = document["partitions"]
    assert [checked["verdict"] for checked in partition["ranges"]] == ["OK", "FAILURE", "OK"]
    assert partition["ranges"][1]["start"] == int(lost.name[:20])
    assert partition.keys() == {
        "topic", "topic_id", "partition", "log_start", "copied_to", "segments", "looked_into", "verdict", "ranges",
    }  # fmt: skip


def test_run_resumes_after_its_budget_ran_out(capsys: pytest.CaptureFixture[str], bucket: Path, tmp_path: Path) -> None:
    words: list[str | Path] = ["verify", "--remote", f"file:{bucket}", "--deep", "--resume", tmp_path / "how-far"]
    result = tierd(capsys, *words, "--budget-bytes", "9KiB")
    assert result.code == 3
    assert "incomplete: the budget ran out at plain-0, offset " in result.err
    assert "repeat the command to continue" in result.err
    result = tierd(capsys, *words)
    assert (result.code, result.err) == (0, "")
    assert "4 of 4 segments" in result.out
    result = tierd(capsys, "verify", "--remote", f"file:{bucket}", "--budget-requests", "1")
    assert "use --resume FILE to be able to continue" in result.err


def test_bucket_url_is_read_from_the_state_directory(
    capsys: pytest.CaptureFixture[str], bucket: Path, tmp_path: Path
) -> None:
    state = tmp_path / "data.tierd"
    state.mkdir()
    result = tierd(capsys, "verify", "--data", tmp_path / "data")
    assert (result.code, result.out) == (2, "")
    assert "no bucket given" in result.err
    registry = Registry.open(state / "registry.sqlite")
    registry.put("remote.url", f"file:{bucket}")
    registry.close()
    result = tierd(capsys, "verify", "--data", tmp_path / "data")
    assert result.code == 0
    assert json.loads((state / "verify.json").read_bytes())["url"] == f"file:{bucket}"
    assert read_last_success_ms(state, f"file:{bucket}") is not None
    assert read_last_success_ms(state, "file:/another") is None


def test_empty_bucket_exits_4(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    location = ("--remote", f"file:{tmp_path / 'none'}")
    result = tierd(capsys, "verify", *location)
    assert result.code == 4
    assert "contains no tierd archive and no segments" in result.err
    for command in ("export-metadata", "restore"):
        result = tierd(capsys, command, *location, "--to", tmp_path / "to")
        assert (result.code, result.out) == (4, ""), "every command reports a wrong bucket this way"
    assert not (tmp_path / "none").exists()


def test_unreachable_bucket_exits_5(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    endpoint = f"remote.s3.endpoint=http://127.0.0.1:{free_ports(1)[0]}"
    settings = tmp_path / "tierd.toml"
    settings.write_text('[remote.s3]\naccess.key.id = "a"\nsecret.access.key = "b"\nregion = "r"\n')
    words: list[str | Path] = [
        "-c",
        settings,
        "--state",
        tmp_path / "s",
        "--set",
        endpoint,
        "--set",
        "remote.request.timeout.ms=200",
    ]
    result = tierd(capsys, "verify", "--remote", "s3://b/p/", *words)
    assert result.code == 5, result


@pytest.mark.parametrize(
    ("words", "line"),
    [
        (["--sample", "0%"], "is not a percentage from 0.01% to 100%"),
        (["--sample", "all"], "is not a percentage"),
        (["--budget-bytes", "5GB"], "sizes use binary units"),
        (["--budget-requests", "0"], "'0' is less than 1"),
        ([], "no data directory given"),
    ],
)
def test_invalid_arguments_exit_2(capsys: pytest.CaptureFixture[str], words: list[str], line: str) -> None:
    result = tierd(capsys, "verify", *words)
    assert result.code == 2
    assert line in result.err


def test_heal_sends_the_failed_ranges_to_the_daemon(
    capsys: pytest.CaptureFixture[str], bucket: Path, tmp_path: Path
) -> None:
    lost = logs(bucket)[1]
    lost.unlink()
    with fake_daemon(tmp_path / "s", {"result": {"segments": 1}, "exit": 0}) as requests:
        result = tierd(capsys, "verify", "--remote", f"file:{bucket}", "--state", tmp_path / "s", "--heal")
    (request,) = requests
    assert (request["command"], request["partition"]) == ("look_into", 0)
    assert request["ranges"][0][0] == int(lost.name[:20])
    assert result.code == 1
    assert "the daemon is rechecking 1 segment;" in result.err
    result = tierd(capsys, "verify", "--remote", f"file:{bucket}", "--heal")
    assert (result.code, "--heal requires a running tierd" in result.err) == (2, True)


def test_json_output_is_one_document_when_heal_fails(
    capsys: pytest.CaptureFixture[str], bucket: Path, tmp_path: Path
) -> None:
    logs(bucket)[1].unlink()
    (tmp_path / "s").mkdir()
    words: list[str | Path] = ["verify", "--remote", f"file:{bucket}", "--state", tmp_path / "s", "--heal", "--json"]
    result = tierd(capsys, *words)
    assert (result.code, json.loads(result.out)["verdict"]) == (1, "FAILURE")
    assert "no daemon is running" in result.err
    with fake_daemon(tmp_path / "s", {"error": "no claim", "exit": 5}):
        result = tierd(capsys, *words)
    assert (result.code, json.loads(result.out)["verdict"]) == (5, "FAILURE")
    assert "no claim" in result.err


def test_heal_merges_adjacent_failed_ranges(capsys, bucket, tmp_path):
    _, first, second, following, *_ = logs(bucket)
    first.unlink()
    second.write_bytes(second.read_bytes()[:-1])  # a different reason, so a separate range in the report
    with fake_daemon(tmp_path / "s", {"result": {"segments": 2}, "exit": 0}) as requests:
        tierd(capsys, "verify", "--remote", f"file:{bucket}", "--state", tmp_path / "s", "--heal")
    assert [request["ranges"] for request in requests] == [[[int(first.name[:20]), int(following.name[:20])]]]


def test_failure_names_the_command_that_informs_the_daemon(capsys, bucket, tmp_path):
    words = ["verify", "--remote", f"file:{bucket}", "--state", tmp_path / "s"]
    (tmp_path / "s").mkdir()
    assert "--heal" not in tierd(capsys, *words).err
    logs(bucket)[1].unlink()
    assert "repeat the command with --heal" in tierd(capsys, *words).err
    assert "--heal" not in tierd(capsys, *words, "--heal").err


def test_failure_shows_in_status_until_a_run_that_covers_it_succeeds(capsys, tmp_path, bucket):
    (tmp_path / "data").mkdir()
    (tmp_path / "data.tierd").mkdir()
    registry = Registry.open(tmp_path / "data.tierd" / "registry.sqlite")
    registry.put("remote.url", f"file:{bucket}")
    registry.close()

    def verify(*flags):
        code = tierd(capsys, "verify", "--data", tmp_path / "data", *flags).code
        return code, "verification failed at " in tierd(capsys, "status", "--data", tmp_path / "data").out

    resumed = ("--deep", "--resume", tmp_path / "progress.json")
    assert verify(*resumed, "--budget-requests", "1") == (3, False)
    path = logs(bucket)[0]
    intact = path.read_bytes()
    path.write_bytes(intact[:-1] + bytes([intact[-1] ^ 1]))
    assert verify("--deep") == (1, True)
    path.write_bytes(intact)
    for flags in ((), ("--deep", "--sample", "50"), ("--deep", "--budget-requests", "1"), resumed):
        assert verify(*flags) == (3 if "--budget-requests" in flags else 0, True), flags
    assert verify("--deep") == (0, False)


@pytest.fixture
def two_topics(bucket: Path) -> Path:
    """The intact topic `plain`, and the topic `broken`, which has lost a segment."""
    (topic,) = {path.parent.parent for path in logs(bucket)}
    copy = shutil.copytree(topic, topic.with_name(f"broken-{Uuid(bytes(15) + b'7')}"))
    logs(copy)[1].unlink()
    return bucket


@pytest.mark.parametrize(
    ("pattern", "code", "topics"),
    [("pl*", 0, ["plain"]), ("broken", 1, ["broken"]), ("plain,b*", 1, ["broken", "plain"])],
)
def test_topic_option_selects_what_is_checked(capsys, two_topics: Path, pattern: str, code: int, topics) -> None:
    result = tierd(capsys, "verify", "--remote", f"file:{two_topics}", "--topic", pattern, "--json")
    assert (result.code, [row["topic"] for row in json.loads(result.out)["partitions"]]) == (code, topics)


def test_unknown_topic_is_not_reported_as_intact(capsys: pytest.CaptureFixture[str], bucket: Path) -> None:
    result = tierd(capsys, "verify", "--remote", f"file:{bucket}", "--topic", "plain,plane")
    assert (result.code, result.out, "has no topic 'plane'" in result.err) == (2, "", True)


def test_one_topic_records_its_failure_but_neither_success_nor_progress(capsys, two_topics: Path, tmp_path) -> None:
    state, url = tmp_path / "state", f"file:{two_topics}"
    state.mkdir()
    for topic, code in (("broken", 1), ("plain", 0)):
        assert tierd(capsys, "verify", "--remote", url, "--state", state, "--topic", topic).code == code
        assert read_failure(state, url) is not None
    assert (read_last_success_ms(state, url), (state / VERIFY).exists()) == (None, False)


def test_json_lists_unverified_ranges(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    archive = WatchArchive(tmp_path / "bucket")
    archive.put_unverified(archive.add_topic("orders"), 3, 7)
    result = tierd(capsys, "verify", "--remote", archive.url, "--json")
    rows = json.loads(result.out)["unverified"]
    assert (result.code, [(row["topic"], row["start"], row["stop"]) for row in rows]) == (0, [("orders", 3, 7)])
