"""What `tierd ls` and `tierd groups` say while only the write-ahead log has the newest state."""

import json

import pytest

from kit.harnesses.bucket import in_folder
from kit.harnesses.cli import tierd
from kit.harnesses.wal_recovery import WalArchive
from tierd.base.clock import format_timestamp
from tierd.remote.metadata.group_offset_files import GroupFile, GroupOffset, GroupOffsets
from tierd.remote.metadata.kafka_group_offsets import KafkaGroupFile, encode_kafka_groups
from tierd.remote.metadata.wal_coverage import WalCoverage, WalPoint, group_wal_points
from tierd.remote.wal.mirror_sections import MirrorSections, encode_mirror_sections


@pytest.fixture
def wal(tmp_path):
    return WalArchive(in_folder(tmp_path / "bucket").bucket)


@pytest.fixture
def run(capsys, wal):
    return lambda *words: tierd(capsys, *words, "--remote", wal.bucket.url)


def write_mirror_object(wal, *snapshots):
    """Return the recovery point that the object gives every partition."""
    time_ms = wal.now_ms
    points = {log.part: WalPoint(time_ms, log.end, log.topic) for log in wal.partitions.values()}
    coverage = WalCoverage(node=1, written_ms=time_ms, topics=group_wal_points(points))
    wal.write_object(**encode_mirror_sections(MirrorSections(coverage, snapshots=snapshots)))
    return time_ms


def test_ls_does_not_deny_the_recovery_point_of_a_mirrors_wal(wal, run):
    wal.claim(mirror=True)
    logged, _ = wal.create_topic("mirrored", 2, adopted=True)
    wal.create_topic("empty", adopted=True)
    logged.append(b"x")
    time = format_timestamp(write_mirror_object(wal))
    notes = run("ls", "mirrored").err
    assert "topic mirrored has no segments yet" in notes
    assert "newer records are in the write-ahead log (mirrored-0 up to offset 0)" in notes
    assert f"the archive of empty-0 ends at {time}" in run("ls", "empty").err
    wal.roll()
    assert f"the archive of topic mirrored ends at {time};" in run("ls", "mirrored").err
    logged.append(b"y")
    write_mirror_object(wal)
    notes = run("ls", "mirrored").err
    assert "the segments of topic mirrored end" in notes
    assert "recovery point" not in notes


def list_offsets(result):
    return [(group["group"], row["offset"]) for group in json.loads(result.out)["groups"] for row in group["offsets"]]


def test_groups_lists_the_offsets_in_the_wal_of_own_mode(wal, run):
    wal.fill()
    wal.commit(1, "billing")
    assert list_offsets(run("groups", "--json")) == list_offsets(run("groups", "billing", "--json")) == [("billing", 1)]


def test_groups_lists_the_offsets_in_the_wal_of_a_mirror(wal, run):
    wal.claim(mirror=True)
    group = GroupOffsets("billing", (GroupOffset("t", wal.logs[0].part.topic_id, 0, 7, None, "", wal.now_ms),))
    write_mirror_object(wal, encode_kafka_groups(KafkaGroupFile(GroupFile(wal.now_ms, (group,)))))
    assert list_offsets(run("groups", "--json")) == [("billing", 7)]


def test_groups_warns_if_the_wal_has_lost_commits(wal, run):
    wal.commit(1)
    last = wal.commit(2)
    wal.write_record()
    wal.bucket.store.delete([last])
    result = run("groups", "--json")
    assert (result.code, list_offsets(result)) == (0, [("g", 1)])
    assert "warning: offset commits were in a missing or corrupt WAL object" in result.err
