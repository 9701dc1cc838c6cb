"""`tierd export-metadata`: the records that it writes, decoded by Kafka's own tool, and the targets that it rejects."""

import json
import re
from collections import Counter
from pathlib import Path

import pytest

from kit.golden import golden
from kit.harnesses.bucket import BucketFixture, in_folder
from kit.harnesses.cli import CliResult, tierd
from kit.servers.archive_daemon import aiven_bucket, tree
from kit.servers.kafka import java
from tierd.base.ids import Uuid
from tierd.remote.format.heads import HEAD, Head
from tierd.remote.format.topic_files import TopicFile, put_topic
from tierd.storage.format.metadata_files import parse_partition_metadata

TOPIC = "__remote_log_metadata"
PLAIN = Uuid.parse("pysNnPZjQveUrPTnyXRpQQ")
GONE = Uuid(b"\x05" * 16)


class ExportCommand:
    """Runs the export into three partitions. Each call first mirrors the `bucket` directory to *remote*."""

    def __init__(self, capsys: pytest.CaptureFixture[str], root: Path, remote: BucketFixture) -> None:
        self.remote = remote
        self.capsys, self.bucket, self.to = capsys, aiven_bucket(root / "bucket", "plain", "txn"), root / "data"

    def __call__(self, *arguments: str | Path) -> CliResult:
        target = ("--remote", self.remote.url, *self.remote.set_args, "--to", str(self.to), "--partitions", "3")
        self.remote.mirror(self.bucket)
        with self.remote.assert_unchanged():
            return tierd(self.capsys, "export-metadata", *target, *arguments)

    def delete_records_and_topics(self) -> None:
        """Move one topic's log start offset into its second segment, and delete two topics, one with objects left."""
        bucket = in_folder(self.bucket).bucket
        store, keys = bucket.store, bucket.keys
        head = Head(
            topic="plain",
            topic_id=PLAIN,
            partition=0,
            epoch=2,
            incarnation=PLAIN,
            updated_ms=1,
            log_start=70,
            copied_to=240,
        )
        HEAD.put(store, keys.head("plain", PLAIN, 0), head)
        for topic, topic_id, count in (("gone", GONE, 2), ("txn", self.txn_id, 1)):
            file = TopicFile(
                topic=topic, topic_id=topic_id, partitions=count, config={}, created_ms=1, deleted_ms=7, epoch=1
            )
            put_topic(store, keys, file)

    @property
    def txn_id(self) -> Uuid:
        (folder,) = self.bucket.glob("txn-*")
        return Uuid.parse(folder.name[-22:])

    def log(self, number: int) -> Path:
        return self.to / f"__remote_log_metadata-{number}" / f"{0:020d}.log"


@pytest.fixture
def export(capsys: pytest.CaptureFixture[str], tmp_path: Path, remote_bucket: BucketFixture) -> ExportCommand:
    return ExportCommand(capsys, tmp_path, remote_bucket)


def payloads(text: str) -> list[str]:
    """Extract the records from DumpLogSegments output, without the timestamps that an export cannot know."""
    found = re.findall(r"payload: (.*)", text)
    assert found
    return [re.sub(r"(state=COPY_SEGMENT_FINISHED, eventTimestampMs=)\d+", r"\1", payload) for payload in found]


def decoded(*files: Path) -> list[str]:
    named = ",".join(map(str, files))
    tool = "org.apache.kafka.tools.DumpLogSegments"
    return payloads(java(tool, "--remote-log-metadata-decoder", "--files", named))


@pytest.mark.kafka
@pytest.mark.parametrize("bucket_kind", ["file"])
def test_exported_records_match_those_that_kafka_writes(export: ExportCommand) -> None:
    export.delete_records_and_topics()
    before = tree(export.bucket)
    result = export("--node-id", "4")
    assert (result.code, tree(export.bucket)) == (0, before)
    exported = decoded(*(export.log(number) for number in range(3)))
    recorded = payloads((golden("aiven") / "local-plain" / "remote_log_metadata.dump.txt").read_text())
    plain = [payload for payload in exported if "plain-0" in payload]
    states = Counter(re.findall(r"state=(\w+)", "\n".join(plain)))
    assert states == {"COPY_SEGMENT_STARTED": 4, "COPY_SEGMENT_FINISHED": 4, "DELETE_SEGMENT_STARTED": 1}
    assert [payload for payload in plain if "DELETE" not in payload] == recorded
    assert "DELETE_SEGMENT_STARTED" in plain[2]
    deletes = [
        re.findall(r":(\w+-\d).*state=(\w+).*brokerId=(\d)", payload)[0]
        for payload in exported
        if "PARTITION" in payload
    ]
    steps = ["DELETE_PARTITION_MARKED", "DELETE_PARTITION_STARTED", "DELETE_PARTITION_FINISHED"]
    assert sorted(deletes) == sorted(
        [(f"gone-{number}", step, "4") for number in range(2) for step in steps]
        + [("txn-0", step, "4") for step in steps[:2]]
    )


def test_report_and_files_of_a_dry_run_and_an_export(export: ExportCommand) -> None:
    export.delete_records_and_topics()
    dry = export("--dry-run")
    assert (dry.code, export.to.exists()) == (0, False)
    assert dry.out.splitlines() == [
        "plain-0: offsets 70 to 239, 4 segments, 30.0 KiB, 1 of them pending deletion; __remote_log_metadata-2",
        "would be written: 17 records of 4 segments in 3 partitions of __remote_log_metadata",
        f"configure the plugin with rsm.config.key.prefix={export.remote.bucket.keys.prefix}",
    ]
    assert "objects of these deleted topics: txn" in dry.err
    exported = json.loads(export("--json", "--topic", "plain").out)
    assert (exported["records"], exported["requests"], exported["deleted"], exported["unreadable"]) == (9, 4, [], [])
    assert {path.name for path in export.to.iterdir() if path.is_dir()} == {
        f"__remote_log_metadata-{n}" for n in range(3)
    }
    for number in range(3):
        raw = (export.log(number).with_name("partition.metadata")).read_bytes()
        assert str(parse_partition_metadata(raw, "")) == exported["topic_id"]
    assert [export.log(number).stat().st_size > 0 for number in range(3)] == [False, False, True]


def test_remote_log_metadata_topic_in_the_bucket_is_not_exported(export: ExportCommand) -> None:
    """A bucket may contain it, from a time when it was tiered like any other topic."""
    before = export("--dry-run").out
    bucket = in_folder(export.bucket).bucket
    head = Head(
        topic=TOPIC, topic_id=GONE, partition=0, epoch=2, incarnation=GONE, updated_ms=1, log_start=9, copied_to=9
    )
    HEAD.put(bucket.store, bucket.keys.head(TOPIC, GONE, 0), head)
    file = TopicFile(topic=TOPIC, topic_id=GONE, partitions=1, config={}, created_ms=1, deleted_ms=None, epoch=1)
    put_topic(bucket.store, bucket.keys, file)
    assert export("--dry-run").out == before
    assert export("--dry-run", "--topic", TOPIC).code == 2


def test_target_that_has_the_topic_is_rejected(export: ExportCommand) -> None:
    given = str(GONE)
    left = export.to / "__remote_log_metadata-0.of-a-run-that-was-cut-off-delete"
    left.mkdir(parents=True)
    assert json.loads(export("--json", "--topic-id", given).out)["topic_id"] == given
    result = export()
    assert (result.code, result.out) == (4, "")
    assert "move the directories of __remote_log_metadata away first" in result.err
    assert export("--topic-id", "short").code == 2
    assert tierd(export.capsys, "export-metadata", "--to", export.to.with_name("other")).code == 2
