"""`tierd import`: what it uploads, what it defers, and what it rejects."""

import json
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest

from kit.clients.traffic import consume_confluent
from kit.golden import golden
from kit.harnesses.cli import CliResult, tierd
from kit.harnesses.daemon_ops import bases, head, until
from kit.servers.archive_daemon import serving, tree
from tierd.base.ids import TopicPartition
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.metadata_files import encode_checkpoint, read_checkpoint
from tierd.storage.format.records import Record

TOPICS = ("codec-none-0", "delrec-0", "txn-0")
CHECKPOINTS = ("log-start-offset-checkpoint", "recovery-point-offset-checkpoint")
SEGMENTS = [0, 75, 150, 225, 300]
"""Base offsets of the closed segments of codec-none, which end at 350."""


class ImportCommand:
    """A Kafka log directory, a bucket, and the import's state directory."""

    def __init__(self, capsys: pytest.CaptureFixture[str], root: Path) -> None:
        self.capsys, self.source, self.bucket, self.state = capsys, root / "kafka", root / "bucket", root / "state"
        self.source.mkdir()

    def add(self, *names: str) -> None:
        """Copy files or directories that Kafka wrote into the source."""
        for name in names:
            found = golden("kafka") / "clean" / name
            if found.is_dir():
                shutil.copytree(found, self.source / name)
            else:
                offsets = read_checkpoint(found) if name in CHECKPOINTS else None
                kept = {key: at for key, at in (offsets or {}).items() if (self.source / str(key)).exists()}
                (self.source / name).write_bytes(found.read_bytes() if offsets is None else encode_checkpoint(kept))

    @property
    def arguments(self) -> list[str | Path]:
        return ["import", "--from", self.source, "--remote", f"file:{self.bucket}", "--state", self.state]

    def __call__(self, *arguments: str | Path) -> CliResult:
        return tierd(self.capsys, *self.arguments, *arguments)

    def run_json(self, *arguments: str | Path) -> tuple[int, dict[str, Any]]:
        result = self("--json", *arguments)
        return result.code, json.loads(result.out)

    def verified(self) -> list[str]:
        result = tierd(self.capsys, "verify", "--deep", "--remote", f"file:{self.bucket}")
        assert result.code == 0, result.out
        return result.out.splitlines()[:-1]

    def segments(self, name: str) -> list[Path]:
        return sorted((self.source / name).glob("*.log"))

    def delete_segments(self, name: str, gone: Iterable[Path]) -> None:
        """Delete segments together with their index files."""
        for log in gone:
            for path in (self.source / name).glob(f"{log.stem}.*"):
                path.unlink()


@pytest.fixture
def importer(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> ImportCommand:
    return ImportCommand(capsys, tmp_path)


def test_imported_segments_verify_and_restore_unchanged(importer: ImportCommand, tmp_path: Path) -> None:
    importer.add(*TOPICS, *CHECKPOINTS)
    before = tree(importer.source)
    code, planned = importer.run_json("--dry-run")
    active = [importer.segments(name)[-1].stat().st_size for name in TOPICS]
    assert (planned["active_segments"], planned["active_bytes"]) == (sum(map(bool, active)), sum(active))
    assert (code, importer.bucket.exists(), importer.state.exists()) == (3, False, False)
    code, done = importer.run_json()
    assert code == 3
    assert (done["outcome"], done["segments"], done["bytes"]) == ("pinned", planned["segments"], planned["bytes"])
    assert [(row["topic"], "transaction of producer" in row["reason"]) for row in done["left"]] == [("txn", True)]
    assert tree(importer.source) == before
    assert all(entry["smallest_timestamp_ms"] > 0 for entry in head(importer.bucket, "txn")["entries"])
    assert importer.verified() == [
        "codec-none-0: OK: offsets 0 to 349",
        "delrec-0: OK: offsets 137 to 224",
        "txn-0: OK: offsets 0 to 269",
    ]
    to = tmp_path / "restored"
    assert tierd(importer.capsys, "restore", "--keep-ids", "--remote", f"file:{importer.bucket}", "--to", to).code == 0
    for name in ("codec-none-0", "txn-0"):
        existing = [path for path in sorted((to / name).glob("*.log")) if path.stat().st_size]
        assert [path.read_bytes() for path in existing] == [
            path.read_bytes() for path in importer.segments(name)[: len(existing)]
        ]
        assert len(existing) >= 5
    code, again = importer.run_json()
    assert (code, again["segments"]) == (3, 0)


def test_archive_mode_serves_an_imported_bucket(importer: ImportCommand, tmp_path: Path) -> None:
    importer.add("codec-none-0")
    result = importer()
    assert (result.code, "not imported: 1 active segment, " in result.err) == (3, True)
    with serving(importer.bucket, tmp_path / "archive") as archive:
        host, port = archive.address
        read = consume_confluent(f"{host}:{port}", "codec-none", 0, 350)
    assert [row.offset for row in read] == list(range(350))


def test_topics_are_selected_by_pattern(importer: ImportCommand) -> None:
    importer.add(*TOPICS)
    (importer.source / "delrec-0" / "partition.metadata").unlink()
    code, run_json = importer.run_json("--topic", "codec-*", "--topic", "delrec")
    assert (code, run_json["segments"], run_json["outcome"], run_json["left"]) == (3, 7, "done", [])
    assert (bases(importer.bucket, "delrec"), bases(importer.bucket, "txn")) == ([75, 150], [])
    assert bases(importer.bucket, "codec-none") == SEGMENTS
    assert head(importer.bucket, "codec-none")["copied_to"] == 350
    assert importer("--topic", "nothing-*").code == 2


def test_later_import_continues_and_keeps_segments_that_kafka_deleted(importer: ImportCommand) -> None:
    importer.add("codec-none-0")
    logs = importer.segments("codec-none-0")
    importer.delete_segments("codec-none-0", logs[3:])
    assert importer().code == 3
    assert bases(importer.bucket, "codec-none") == SEGMENTS[:2]
    shutil.rmtree(importer.source / "codec-none-0")
    importer.add("codec-none-0")
    importer.delete_segments("codec-none-0", logs[:2])
    assert importer().code == 3
    assert bases(importer.bucket, "codec-none") == SEGMENTS
    assert importer.verified() == ["codec-none-0: OK: offsets 0 to 349"]


def test_offsets_deleted_before_their_import_are_reported(importer: ImportCommand) -> None:
    importer.add("codec-none-0")
    logs = importer.segments("codec-none-0")
    importer.delete_segments("codec-none-0", logs[3:])
    assert importer().code == 3
    shutil.rmtree(importer.source / "codec-none-0")
    importer.add("codec-none-0", "delrec-0")
    importer.delete_segments("codec-none-0", logs[:3])
    code, run_json = importer.run_json()
    assert code == 1
    assert [row["reason"] for row in run_json["left"]] == ["offsets 150 to 224 were deleted before they were imported"]
    assert bases(importer.bucket, "codec-none") == SEGMENTS[:2]


@pytest.mark.parametrize("checkpoint", ["recovery-point-offset-checkpoint", "replication-offset-checkpoint"])
def test_unflushed_or_unreplicated_segments_are_deferred(importer: ImportCommand, checkpoint: str) -> None:
    importer.add("codec-none-0")
    points = {TopicPartition("codec-none", 0): 160}
    (importer.source / checkpoint).write_bytes(encode_checkpoint(points))
    code, run_json = importer.run_json()
    assert (code, run_json["outcome"]) == (3, "done")
    assert run_json["left"][0]["reason"] == (
        "offsets from 150 on are not yet flushed and replicated, according to Kafka's checkpoints"
    )
    assert bases(importer.bucket, "codec-none") == SEGMENTS[:2]


def test_prefix_of_another_owner_is_rejected(importer: ImportCommand, tmp_path: Path) -> None:
    importer.add("codec-none-0")
    assert importer().code == 3
    existing = tree(importer.bucket)
    other = tierd(importer.capsys, *importer.arguments[:-1], tmp_path / "other")
    assert other.code == 4
    assert "is claimed by another owner" in other.err
    assert "import into another prefix (--remote)" in other.err
    assert "tierd serve" not in other.err
    assert tree(importer.bucket).keys() == existing.keys()
    (importer.state / "registry.sqlite").touch()
    assert importer().code == 4


def test_diverging_records_need_another_prefix(importer: ImportCommand) -> None:
    importer.add("codec-none-0")
    assert importer().code == 3
    existing = tree(importer.bucket)
    (importer.source / "codec-none-0" / "leader-epoch-checkpoint").write_text("0\n1\n7 0\n")
    refused = importer()
    assert refused.code == 4
    assert "different records than these directories at the same offsets: codec-none-0 from offset 0." in refused.err
    assert "Import them under another prefix (--remote), with another --state" in refused.err
    assert "tierd serve" not in refused.err
    assert tree(importer.bucket) == existing


@pytest.mark.slow
def test_killed_import_resumes(importer: ImportCommand) -> None:
    """A rate limit lets the test kill the import halfway. Uploaded segments are not uploaded again."""
    importer.add("codec-none-0", "idempotent-0")
    slow = ["--set", "remote.upload.bytes.per.second=8KiB", "--set", "remote.copy.threads=1"]
    command = [sys.executable, "-m", "tierd", *map(str, importer.arguments), *slow]

    def committed() -> int:
        return len(bases(importer.bucket, "codec-none")) + len(bases(importer.bucket, "idempotent"))

    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
        until("a segment is there", lambda: committed() > 0)
        process.send_signal(signal.SIGKILL)
        process.communicate()
    before = committed()
    assert 0 < before < 10
    code, run_json = importer.run_json()
    assert (code, run_json["left"], committed()) == (3, [], 10)
    assert 10 - before - 1 <= run_json["segments"] <= 10 - before
    assert len(importer.verified()) == 2


def test_partitions_and_segments_added_by_a_later_import_are_authoritative(importer: ImportCommand) -> None:
    """An import never appends, so segments of an epoch older than its claim are valid whenever they arrive."""
    importer.add("codec-none-0", "idempotent-0")
    importer.delete_segments("idempotent-0", importer.segments("idempotent-0")[3:])
    assert importer().code == 3
    assert importer("--topic", "codec-none").code == 3
    shutil.rmtree(importer.source / "idempotent-0")
    importer.add("idempotent-0")
    shutil.copytree(importer.source / "codec-none-0", importer.source / "codec-none-1")
    assert importer().code == 3
    assert importer.verified() == [
        "codec-none-0: OK: offsets 0 to 349",
        "codec-none-1: OK: offsets 0 to 349",
        "idempotent-0: OK: offsets 0 to 359",
    ]


def test_active_segments_are_imported_after_a_clean_shutdown(importer: ImportCommand) -> None:
    importer.add(*TOPICS, "multi-1")
    result = importer("--active")
    assert (result.code, importer.bucket.exists()) == (4, False)
    importer.add(*CHECKPOINTS, ".kafka_cleanshutdown")
    before = tree(importer.source)
    assert importer().code == 0
    assert tree(importer.source) == before
    ends = {name: line.rpartition(" ")[2] for line in importer.verified() for name in [line.partition(":")[0]]}
    assert set(ends) == {"codec-none-0", "delrec-0", "multi-1", "txn-0"}
    assert ends["txn-0"] == "383"
    with importer.segments("multi-1")[0].open("ab") as log:
        log.write(encode_batch([Record(int(ends["multi-1"]) + 1, 1, None, b"more")]))
    code, run_json = importer.run_json("--active", "--topic", "codec-*")
    assert (code, run_json["active_segments"], run_json["active_bytes"]) == (0, 0, 0)
    code, run_json = importer.run_json("--active", "--topic", "multi")
    assert (code, run_json["segments"]) == (3, 0), "the checkpoints do not cover the new record"
    (importer.source / "recovery-point-offset-checkpoint").unlink()
    code, run_json = importer.run_json("--active", "--topic", "multi")
    assert (code, run_json["segments"], run_json["left"]) == (0, 1, [])
    assert f"multi-1: OK: offsets 0 to {int(ends['multi-1']) + 1}" in importer.verified()


def test_missing_source_is_rejected_without_creating_state(importer: ImportCommand) -> None:
    importer.source.rmdir()
    for arguments in ((), ("--dry-run",)):
        result = importer(*arguments)
        assert (result.code, "kafka: no such directory" in result.err) == (2, True)
    assert not importer.state.exists()


@pytest.mark.parametrize(("erased_to", "expected"), [(100, [100, 150, 225, 300]), (150, [150, 225, 300]), (350, [])])
def test_erased_offsets_are_not_imported_again(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, erased_to: int, expected: list[int]
) -> None:
    command = ImportCommand(capsys, tmp_path)
    command.add("codec-none-0", *CHECKPOINTS)
    assert command().code == 3
    for path in command.bucket.glob("codec-none-*/0/*"):
        path.unlink()
    (path,) = command.bucket.glob("tierd/partitions/*/0.json")
    erased = dict.fromkeys(("erased_to", "log_start", "copied_to"), erased_to)
    before = head(command.bucket, "codec-none")
    path.write_text(json.dumps(before | erased | {"entries": [], "updated_ms": before["updated_ms"] + 1_000}))
    if expected:  # a first import, into a bucket without a claim as watch mode leaves it
        shutil.rmtree(command.state)
        shutil.rmtree(command.bucket / "tierd/owner")
    for _ in range(2):
        assert command().code == 3
        assert bases(command.bucket, "codec-none") == expected
        assert head(command.bucket, "codec-none")["erased_to"] == erased_to
    command.verified()


@pytest.mark.parametrize("is_tiered", [True, False], ids=["tiered storage", "outdated checkpoint"])
def test_offsets_that_are_only_in_kafkas_tiered_storage_are_reported(importer: ImportCommand, is_tiered: bool) -> None:
    """Retention trims the leader epochs at once, but the move of a segment to tiered storage does not."""
    importer.add("codec-none-0")
    importer.delete_segments("codec-none-0", importer.segments("codec-none-0")[:2])
    (importer.source / "log-start-offset-checkpoint").write_text("0\n1\ncodec-none 0 10\n")
    (importer.source / "codec-none-0/leader-epoch-checkpoint").write_text(f"0\n1\n0 {10 if is_tiered else 150}\n")
    for result in (importer("--dry-run"), importer()):
        assert result.code == (1 if is_tiered else 3)
        assert ("offsets 10 to 149 are not imported" in result.err) == is_tiered
    read = tierd(importer.capsys, "cat", "codec-none", "--limit", "1", "--remote", f"file:{importer.bucket}")
    assert ("offsets 10 to 149 are unverified" in read.err) == is_tiered
