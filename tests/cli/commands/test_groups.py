"""`tierd groups` on the snapshots of own mode and of watch mode. Those of an import are tested with the import."""

import json
import shutil
import time

import pytest

from kit.golden import golden
from kit.harnesses.bucket import in_folder
from kit.harnesses.cli import tierd
from tierd.base.ids import Uuid
from tierd.remote.format.group_offsets import (
    GroupFile,
    GroupOffset,
    GroupOffsets,
    KafkaGroupFile,
    encode_groups,
    encode_kafka_groups,
)
from tierd.remote.format.topic_files import TopicFile, put_topic
from tierd.remote.object_keys import KafkaSeries, Series

ORDERS, OLD_ORDERS = Uuid(bytes(15) + b"7"), Uuid(bytes(15) + b"8")
COMMIT_MS = 1_700_000_000_000


def offsets(group, *values, topic_id=ORDERS):
    entries = (GroupOffset("orders", topic_id, number, value, 3, "m", COMMIT_MS) for number, value in enumerate(values))
    return GroupOffsets(group, tuple(entries))


class Snapshots:
    """Writes the snapshots of one mode, and runs the command."""

    def __init__(self, folder, capsys, mode):
        folder.mkdir(exist_ok=True)
        self.folder, self.capsys, self.mode, self.bucket, self.count = folder, capsys, mode, in_folder(folder).bucket, 0

    def write(self, *groups, taken_ms=COMMIT_MS):
        """Return the path of the new snapshot."""
        if self.mode == "own":
            key, raw = self.bucket.keys.numbered(Series.GROUPS, 1, self.count), encode_groups(taken_ms, groups)
        else:
            key = self.bucket.keys.kafka_snapshot(KafkaSeries.GROUPS, self.count)
            raw = encode_kafka_groups(KafkaGroupFile(GroupFile(taken_ms, groups)))
        self.count += 1
        (self.folder / key).parent.mkdir(parents=True, exist_ok=True)
        (self.folder / key).write_bytes(raw)
        return self.folder / key

    def run(self, *words):
        return tierd(self.capsys, "groups", *words, "--remote", f"file:{self.folder}")


@pytest.fixture(params=["own", "watch"])
def snapshots(request, tmp_path, capsys):
    return Snapshots(tmp_path / "bucket", capsys, request.param)


def test_newest_snapshot_is_listed_with_its_age(snapshots):
    snapshots.write(offsets("gone", 1))
    snapshots.write(offsets("audit", 5), offsets("billing", 10, 7098), taken_ms=int(time.time() - 7290) * 1000)
    result = snapshots.run()
    *table, summary = result.out.splitlines()
    assert (result.code, result.err) == (0, "")
    assert table == [
        "GROUP    TOPIC   PARTITION  OFFSET  SINCE (UTC)",
        "audit    orders          0       5  2023-11-14 22:13:20",
        "billing  orders          0      10  2023-11-14 22:13:20",
        "billing  orders          1    7098  2023-11-14 22:13:20",
    ]
    assert summary.startswith("2 groups in the snapshot of ")
    assert summary.endswith(" UTC, 2h 1m ago")


def test_one_group_as_json(snapshots):
    snapshots.write(offsets("audit", 5), offsets("billing", 10))
    document = json.loads(snapshots.run("billing", "--json").out)
    assert document.pop("age_ms") == pytest.approx(time.time() * 1000 - COMMIT_MS, abs=60_000)
    entry = {"topic": "orders", "topic_id": str(ORDERS), "partition": 0, "offset": 10, "leader_epoch": 3}
    assert document == {
        "url": f"file:{snapshots.folder}",
        "taken_ms": COMMIT_MS,
        "groups": [
            {"group": "billing", "type": "consumer", "offsets": [entry | {"metadata": "m", "commit_ms": COMMIT_MS}]}
        ],
        "share_groups": [],
        "unarchived_groups": [],
        "warnings": [],
        "problems": [],
    }


def test_group_that_spans_several_lines_of_the_file_is_one_group(snapshots):
    snapshots.write(offsets("g", 1), offsets("g", 2, topic_id=OLD_ORDERS))
    *table, summary = snapshots.run().out.splitlines()
    assert [line.split()[1] for line in table[1:]] == [f"orders.{ORDERS}", f"orders.{OLD_ORDERS}"]
    assert summary.startswith("1 group ")


def test_group_ids_are_escaped(snapshots):
    snapshots.write(offsets("billing\x1b[2J\n", 1))
    assert snapshots.run().out.splitlines()[1].startswith(r"billing\x1b[2J\n  orders ")
    result = snapshots.run("billing\x1b")
    assert result.code == 2
    assert result.err.endswith(r"has no offsets of group 'billing\x1b'; did you mean billing\x1b[2J\n?" + "\n")


@pytest.mark.parametrize("words", [(), ("g",)])
def test_only_snapshot_is_corrupt(snapshots, words):
    snapshots.write(offsets("g", 1)).write_bytes(b"garbage")
    result = snapshots.run(*words)
    assert (result.code, result.out, "are corrupt; run `tierd verify`" in result.err) == (1, "", True)


def test_newest_snapshot_is_corrupt(snapshots):
    snapshots.write(offsets("g", 1))
    newest = snapshots.write(offsets("g", 2), offsets("new", 2))
    newest.write_bytes(newest.read_bytes()[:-9])
    result = snapshots.run()
    assert (result.code, result.out.splitlines()[1].split()[:4]) == (1, ["g", "orders", "0", "1"])
    assert f"{newest.name} is corrupt" in result.err
    result = snapshots.run("new")
    assert (result.code, result.out) == (1, "")


def test_offsets_of_a_deleted_topic_are_listed_on_request(tmp_path, capsys):
    snapshots = Snapshots(tmp_path / "bucket", capsys, "own")
    snapshots.write(offsets("g", 4), taken_ms=1000)
    snapshots.write(taken_ms=3000)
    tombstone = TopicFile(
        topic="orders", topic_id=ORDERS, partitions=1, config={}, epoch=1, created_ms=0, deleted_ms=2000
    )
    put_topic(snapshots.bucket.store, snapshots.bucket.keys, tombstone)
    assert snapshots.run().out == "no archived consumer group offsets\n"
    assert snapshots.run("--include-deleted").out.splitlines()[1].split()[:4] == ["g", "orders", "0", "4"]


def test_archive_without_groups_differs_from_a_wrong_url(tmp_path, capsys):
    assert Snapshots(tmp_path / "empty", capsys, "own").run().code == 4
    bucket = shutil.copytree(golden("aiven") / "bucket-plain" / "tier", tmp_path / "bucket")
    result = Snapshots(bucket, capsys, "own").run("--json")
    assert (result.code, json.loads(result.out)["groups"], json.loads(result.out)["taken_ms"]) == (0, [], None)
