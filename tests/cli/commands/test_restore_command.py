"""`tierd restore`: output, exit codes, and the targets and options that it rejects."""

import json
from pathlib import Path

import pytest

from kit.golden import golden
from kit.harnesses.bucket import BucketFixture, in_folder
from kit.harnesses.cli import CliResult, tierd
from kit.servers.archive_daemon import aiven_bucket, tree
from recovery.restore.test_kraft_bootstrap import FORMATTED
from tierd.base.ids import Uuid
from tierd.broker.common.ports import partition_of
from tierd.broker.partitions.registry import Registry
from tierd.config.state_files import RESTORE
from tierd.recovery.restore.journal import EndOffset, RestoreJournal, RestoreRequest, save_journal
from tierd.remote.format.claims import Archive, create_archive
from tierd.remote.format.group_offsets import GroupOffset, GroupOffsets, encode_groups
from tierd.remote.format.topic_files import TopicFile, put_topic
from tierd.remote.object_keys import Keys
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.metadata_files import parse_partition_metadata
from tierd.storage.fs.posix_disk import PosixDisk

PLAIN = Uuid.parse("pysNnPZjQveUrPTnyXRpQQ")


class RestoreCommand:
    """Runs `tierd restore` into one directory. Each call first mirrors the `bucket` directory to *remote*."""

    def __init__(self, capsys: pytest.CaptureFixture[str], root: Path, remote: BucketFixture) -> None:
        self.remote = remote
        self.capsys, self.bucket, self.to = capsys, aiven_bucket(root / "bucket", "plain", "txn"), root / "data"

    def __call__(self, *arguments: str | Path) -> CliResult:
        self.remote.mirror(self.bucket)
        with self.remote.assert_unchanged():
            return tierd(
                self.capsys, "restore", "--remote", self.remote.url, *self.remote.set_args, "--to", self.to, *arguments
            )

    @property
    def state(self) -> Path:
        return self.to.with_name("data.tierd")


@pytest.fixture
def restore(capsys: pytest.CaptureFixture[str], tmp_path: Path, remote_bucket: BucketFixture) -> RestoreCommand:
    return RestoreCommand(capsys, tmp_path, remote_bucket)


def test_restores_every_topic_without_changing_the_bucket(restore: RestoreCommand) -> None:
    before = tree(restore.bucket)
    result = restore()
    assert (result.code, result.other_err) == (0, "")
    assert result.out.splitlines() == [
        "the bucket has no consumer group offsets for these topics; consumers start at auto.offset.reset",
        "the bucket has no topic settings for plain, txn; the defaults apply",
        f"restored to {restore.to}: 2 topics, 2 partitions, 51.9 KiB",
        "the restored topics have new ids: they are separate logs from those in the bucket",
        "",
        "Next steps:",
        f"1. Start tierd on {restore.to}, with a new prefix.",
    ]
    assert {path.name for path in restore.to.iterdir() if path.is_dir()} == {"plain-0", "txn-0"}
    assert [path.name for path in restore.state.iterdir()] == ["registry.sqlite"]
    assert tree(restore.bucket) == before


def test_dry_run_warns_if_the_target_is_too_small(restore, monkeypatch):
    assert "not enough space" not in restore("--dry-run").err
    monkeypatch.setattr(PosixDisk, "free_bytes", lambda self, path: 1024 * 1024)
    result = restore("--dry-run")
    assert result.code == restore().code == 1
    assert f"the restore would fail: not enough space in {restore.to}" in result.err
    assert "1048576 are free" in result.err


def test_dry_run_creates_nothing(restore: RestoreCommand) -> None:
    result = restore("--dry-run")
    assert result.code == 0
    assert result.out.splitlines()[0] == "plain-0: offsets 0 to 239, 4 segments, 30.3 KiB"
    offsets_file = json.loads(restore("--dry-run", "--json", "--topic", "txn").out)
    (partition,) = offsets_file.pop("partitions")
    expected = {"url": restore.remote.url, "dry_run": True, "bytes": partition["bytes"], "groups": None}
    assert {key: offsets_file[key] for key in expected} == expected
    assert (partition["topic"], partition["log_end"]) == ("txn", 216)
    assert not restore.to.exists()
    assert not restore.state.exists()


def test_missing_offsets_are_reported_and_exit_1(restore: RestoreCommand) -> None:
    lost = sorted(restore.bucket.glob("plain-*/0/*.log"))[1]
    lost.unlink()
    missing, *advice = restore("--dry-run").other_err.splitlines()
    assert missing == "plain-0: offsets 60 to 119 are missing from the bucket"
    assert not any("plain-0" in line or "txn-0" in line for line in advice)
    planned = {row["topic"]: row["missing"] for row in json.loads(restore("--dry-run", "--json").out)["partitions"]}
    assert planned == {"plain": [[60, 120]], "txn": []}
    result = restore("--json")
    assert result.code == 1
    rows = {row["topic"]: row for row in json.loads(result.out)["partitions"]}
    assert [(gap["start"], gap["stop"], gap["accepted"]) for gap in rows["plain"]["lost"]] == [(60, 120, False)]
    assert (rows["txn"]["lost"], rows["txn"]["log_end"]) == ([], 216)


@pytest.mark.parametrize(("at", "is_used"), [(1, False), (-1, False), (1, True)])
def test_repeated_restore_adds_an_object_that_is_back(restore: RestoreCommand, at: int, is_used: bool) -> None:
    lost = sorted(restore.bucket.glob("plain-*/0/*.log"))[at]
    aside = lost.rename(restore.bucket.parent / "aside")
    assert restore("--topic", "plain").code == 1
    aside.rename(lost)
    if is_used:
        (restore.to / "meta.properties").write_text("version=1\n")
    assert restore("--topic", "plain").code == (4 if is_used else 0)
    assert (restore.to / "plain-0" / f"{lost.name[:20]}.log").exists() != is_used
    assert (restore.state / RESTORE).exists() == is_used


def test_settings_and_new_ids_are_written_to_the_registry(restore: RestoreCommand) -> None:
    bucket: Bucket = in_folder(restore.bucket).bucket
    create_archive(bucket.store, bucket.keys, Archive(archive_id=PLAIN, created_ms=1))
    config = {"retention.ms": "86400000000", "segment.bytes": "1048576", "of.a.later.tierd": "1"}
    put_topic(
        bucket.store,
        bucket.keys,
        TopicFile(topic="plain", topic_id=PLAIN, partitions=3, config=config, created_ms=7, epoch=1),
    )
    result = restore("--topic", "plain")
    assert result.code == 0
    assert "topic plain: not applied: of.a.later.tierd=1 (this version" in result.out
    assert {path.name for path in restore.to.iterdir() if path.is_dir()} == {"plain-0", "plain-1", "plain-2"}
    registry = Registry.open(restore.state / "registry.sqlite")
    (row,) = registry.topics()
    registry.close()
    assert (row.name, row.partitions, row.created_ms, row.adopted) == ("plain", 3, 7, False)
    assert row.config == {"retention.ms": "-1", "retention.bytes": "-1", "segment.bytes": "1048576"}
    assert "topics alter plain --state" in result.out
    assert "--set retention.ms=86400000000" in result.out
    assert str(row.id) in (restore.to / "plain-2" / "partition.metadata").read_text()
    assert row.id != PLAIN


def test_nonempty_or_used_target_is_rejected(restore: RestoreCommand) -> None:
    assert restore("--topic", "plane").code == 2
    restore.to.mkdir()
    (restore.to / "something").touch()
    result = restore()
    assert (result.code, result.out) == (4, "")
    assert "is not empty" in result.err
    (restore.to / "something").unlink()
    assert restore().code == 0
    assert "or to a completed restore: use another --to or --state" in restore().err
    assert tierd(restore.capsys, "restore", "--to", restore.to).code == 2


@pytest.mark.parametrize("arguments", [(), ("--dry-run",), ("--until", "4000000000000")])
def test_missing_key_is_reported_once_before_anything_is_written(
    restore: RestoreCommand, caplog: pytest.LogCaptureFixture, arguments: tuple[str, ...]
) -> None:
    aiven_bucket(restore.bucket, "enc")
    result = restore(*arguments)
    assert (result.code, bool(result.out)) == (5, "--dry-run" in arguments)
    assert (restore.to.exists(), restore.state.exists()) == (False, False)
    assert ("'key1'" in result.err, "remote.encryption.key.files" in result.err) == (True, True)
    assert not [record for record in caplog.records if record.levelname == "WARNING"]


def test_interrupted_restore_resumes_only_with_the_same_options(restore: RestoreCommand) -> None:
    aiven_bucket(restore.bucket, "enc")
    restore.state.mkdir()
    save_journal(PosixDisk(), restore.state / RESTORE, RestoreJournal(asked=RestoreRequest(url=restore.remote.url)))
    result = restore("--topic", "plain")
    assert result.code == 4
    assert "all topics): repeat that command" in result.err
    key = restore.bucket.with_name("key1.pem")
    key.write_bytes((golden("aiven") / "keys" / "private.pem").read_bytes())
    result = restore("--set", f"remote.encryption.key.files={key}")
    assert (result.code, result.other_err) == (0, "")
    assert (restore.to / "enc-0").is_dir()
    assert not list(restore.to.glob("*-delete"))


def test_until_ends_partitions_at_a_time(restore: RestoreCommand) -> None:
    rows = json.loads(restore("--dry-run", "--json", "--until", "2000-01-01T00:00:00Z").out)["partitions"]
    assert [(row["log_end"], row["source_end"], row["torn"]) for row in rows] == [(0, 240, False), (0, 216, False)]
    assert "leaves no records in plain-0, txn-0" in restore("--dry-run", "--until", "2000-01-01T00:00:00Z").err
    result = restore("--until", "4000000000000", "--dry-run")
    assert "before 2096-10-02 07:06:40 UTC (4000000000000 ms)" in result.err
    assert "leaves no records" not in result.err
    assert result.out.splitlines()[0] == "plain-0: offsets 0 to 239, 4 segments, 30.3 KiB"
    for text in ("yesterday", "2026-07-01T12:00:00"):
        result = restore("--until", text)
        assert (result.code, "with its zone" in result.err) == (2, True)
    assert not restore.to.exists()


def test_offsets_file_sets_the_end_offsets(restore: RestoreCommand, tmp_path: Path) -> None:
    file = tmp_path / "offsets.json"

    def offsets_file(**rows: int) -> Path:
        parts = [{"topic": topic, "partition": 0, "offset": offset} for topic, offset in rows.items()]
        file.write_text(json.dumps({"version": 1, "partitions": parts}))
        return file

    assert (
        "plain-0 cannot end before offset 241: the bucket has offsets 0 to 239"
        in restore("--offsets", offsets_file(plain=241)).err
    )
    assert "nobody-0 is not among the restored partitions" in restore("--offsets", offsets_file(nobody=1)).err
    assert (
        "cannot be combined" in restore("--offsets", offsets_file(plain=1), "--until", "1970-01-01T00:00:00.001Z").err
    )
    file.write_text("{}")
    assert restore("--offsets", file).code == 2
    result = restore("--dry-run", "--offsets", offsets_file(plain=100, txn=104))
    assert result.out.splitlines()[0] == (
        "plain-0: offsets 0 to 99, 2 segments, 12.3 KiB; the last offset in the bucket is 239"
    )
    assert result.out.splitlines()[1].endswith(
        ", ending earlier in order not to split a transaction; the last offset in the bucket is 215"
    )
    rows = json.loads(restore("--json", "--offsets", file).out)["partitions"]
    assert rows[0]["log_end"] == 100
    assert [row["lost"] for row in rows] == [[], []]


def test_offset_minus_one_is_the_end_of_the_partition(restore: RestoreCommand, tmp_path: Path) -> None:
    file = tmp_path / "offsets.json"
    file.write_text('\ufeff{"partitions": [{"topic": "plain", "partition": 0, "offset": -1}]}')
    result = restore("--json", "--offsets", file)
    assert (result.code, json.loads(result.out)["partitions"][0]["log_end"]) == (0, 240)


ENTRY = {"topic": "plain", "partition": 0, "offset": 1}


@pytest.mark.parametrize(
    ("document", "problem"),
    [
        ({"partitions": [ENTRY, {"topic": "a", "partition": 0}]}, 'entry 2: "offset" is missing'),
        ({"partitions": [ENTRY | {"offset": -2}]}, 'entry 1: "offset" should be greater than or equal to -1'),
        ({"partitions": [ENTRY | {"partition": "0"}]}, 'entry 1: "partition" should be a valid integer'),
        ({"partitions": [7]}, "entry 1 is not a JSON object"),
        ({"partitions": [ENTRY, ENTRY]}, "entry 2: plain-0 is listed twice"),
        ({"partitions": []}, '"partitions" is empty'),
        ({}, '"partitions" is missing'),
        ([], "the file is not a JSON object"),
        ("[" * 10_000, "nested deeper than the limit of 32 levels"),
        ("{", "not JSON"),
    ],
    ids=lambda value: str(value)[:20],
)
def test_invalid_offsets_file_names_the_entry_and_field(capsys, tmp_path: Path, document, problem: str) -> None:
    file = tmp_path / "offsets.json"
    file.write_text(document if isinstance(document, str) else json.dumps(document))
    result = tierd(capsys, "restore", "--remote", f"file:{tmp_path}/b", "--to", tmp_path / "to", "--offsets", file)
    assert (result.code, result.err.count("\n")) == (2, 1)
    assert f"--offsets {file}: {problem}" in result.err


def test_resumed_restore_keeps_the_end_offsets_of_the_first_run(restore: RestoreCommand) -> None:
    """The bucket had fewer records during the first run."""
    restore.state.mkdir()
    asked = RestoreRequest(url=restore.remote.url, until_ms=4_000_000_000_000)
    ends = (EndOffset(topic="plain", partition=0, offset=180), EndOffset(topic="txn", partition=0, offset=216))
    save_journal(PosixDisk(), restore.state / RESTORE, RestoreJournal(asked=asked, ends=ends))
    refused = restore("--until", "1970-01-01T00:00:00.001Z")
    assert (refused.code, "until 4000000000000 ms): repeat that command" in refused.err) == (4, True)
    result = restore("--json", "--until", "4000000000000")
    assert result.code == 0
    rows = json.loads(result.out)["partitions"]
    assert [(row["log_end"], row["source_end"]) for row in rows] == [(180, 240), (216, 216)]


def test_kafka_option_needs_a_formatted_unused_directory(restore: RestoreCommand) -> None:
    """The end-to-end tests start Kafka on the result."""
    result = restore("--kafka")
    assert (result.code, "has no bootstrap.checkpoint and no meta.properties: format it" in result.err) == (4, True)
    restore.to.mkdir()
    (restore.to / "meta.properties").write_text("version=1\nnode.id=5\ndirectory.id=pg2V57h6Q-ieqnbLpTHdaA\n")
    (restore.to / "bootstrap.checkpoint").write_bytes(FORMATTED)
    assert restore().code == 4
    metadata = restore.to / "__cluster_metadata-0"
    metadata.mkdir()
    (metadata / "00000000000000000000.log").touch()
    result = restore("--kafka")
    assert (result.code, "was already started" in result.err) == (4, True)
    (metadata / "00000000000000000000.log").unlink()
    assert restore("--kafka", "--dry-run").code == 0
    assert (restore.to / "bootstrap.checkpoint").read_bytes() == FORMATTED
    assert restore("--kafka").code == 0
    assert b"plain" in (restore.to / "bootstrap.checkpoint").read_bytes()
    assert not restore.state.exists()


def test_handover_to_kafka_starts_a_new_active_segment(restore):
    """Otherwise Kafka would append to the last archived segment, and upload its offsets a second time."""
    restore.to.mkdir()
    (restore.to / "meta.properties").write_text("version=1\nnode.id=5\ndirectory.id=pg2V57h6Q-ieqnbLpTHdaA\n")
    (restore.to / "bootstrap.checkpoint").write_bytes(FORMATTED)
    assert restore("--kafka", "--keep-ids").code == 0
    active = max(restore.to.glob("plain-0/*.log"))
    assert (active.name, active.stat().st_size) == ("00000000000000000240.log", 0)


def test_keep_ids_is_rejected_for_a_truncated_log(restore: RestoreCommand, tmp_path: Path) -> None:
    result = restore("--keep-ids", "--until", "1970-01-01T00:00:00.001Z")
    assert (result.code, "plain-0 cannot keep its topic id" in result.err) == (4, True)
    assert not restore.to.exists()
    assert restore("--keep-ids", "--until", "4000000000000", "--topic", "plain").code == 0
    assert parse_partition_metadata((restore.to / "plain-0" / "partition.metadata").read_bytes()) == PLAIN
    registry = Registry.open(restore.state / "registry.sqlite")
    assert [row.id for row in registry.topics()] == [PLAIN]
    registry.close()


def test_group_offsets_are_restored_and_limited_to_the_log_end(restore: RestoreCommand) -> None:
    """Offsets of topics that are not restored are dropped."""
    rows = [
        GroupOffset(topic, None, 0, offset, None, "", 5) for topic, offset in (("plain", 300), ("txn", 7), ("x", 1))
    ]
    file = restore.bucket / "tierd" / "groups" / "0000000001-0000000000.zst"
    file.parent.mkdir(parents=True)
    file.write_bytes(encode_groups(9, [GroupOffsets("readers", tuple(rows))]))
    offsets_file = json.loads(restore("--dry-run", "--json").out)["groups"]
    assert offsets_file.pop("reset_to_log_start") == []
    (lowered,) = offsets_file.pop("lowered")
    assert (lowered["committed"] > lowered["offset"], lowered["reason"]) == (True, "log_end")
    assert offsets_file == {"taken_ms": 9, "groups": 1, "offsets": 2, "set_back": 1, "dropped": 1, "unverified": []}
    result = restore()
    assert "51.9 KiB; 2 offsets of 1 group, 1 lowered" in result.out
    (folder,) = restore.to.glob("__consumer_offsets-*")
    assert folder.name == f"__consumer_offsets-{partition_of('readers', 50)}"
    registry = Registry.open(restore.state / "registry.sqlite")
    (row,) = (row for row in registry.topics() if row.name == "__consumer_offsets")
    registry.close()
    assert row.partitions == 50
    assert str(row.id) in (folder / "partition.metadata").read_text()


def test_warns_about_incomplete_transactions_and_corrupt_topic_files(restore: RestoreCommand) -> None:
    assert "write @1798172000" in restore("--until", "1798172000").err
    assert "note: the archive of txn-0 ends at" in restore("--dry-run", "--until", "2999-01-01T00:00Z").err
    corrupt = restore.bucket / Keys("").topic_file("plain", PLAIN)
    corrupt.parent.mkdir(parents=True)
    corrupt.write_text("{")
    result = restore()
    assert (result.code, "records that were deleted may be restored" in result.err) == (1, True)


def test_summary_counts_only_restored_bytes_and_mentions_losses(restore: RestoreCommand) -> None:
    (log,) = restore.bucket.rglob(f"plain-*/0/{60:020d}-*.log")
    log.write_bytes(log.read_bytes()[:-1] + b"?")
    result = restore()
    suffixes = (".log", ".indexes")
    intact = (path for path in restore.bucket.rglob("*") if path.suffix in suffixes and path.stem != log.stem)
    restored_kib = sum(path.stat().st_size for path in intact) / 1024
    assert result.code == 1
    assert f"2 partitions, {restored_kib:.1f} KiB; offsets are LOST in 1 partition\n" in result.out


def test_cut_that_was_chosen_without_a_segment_cannot_be_repeated(restore: RestoreCommand) -> None:
    sorted(restore.bucket.glob("plain-*/0/*.log"))[1].unlink()
    result = restore("--until", "2100-01-01T00:00:00Z")
    assert (result.code, "repeat this command" in result.out, (restore.state / RESTORE).exists()) == (1, False, False)
