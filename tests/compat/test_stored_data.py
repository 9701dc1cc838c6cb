"""Data directories, state directories, pins and buckets written by a release open complete."""

import json
import shutil
from functools import partial

import pytest
from confluent_kafka import admin

import tierd
from compat.installation import GROUP, LOGIN, read_records, stopped_topics, unpack
from kit.clients import transactions
from kit.harnesses.daemon_ops import topics, until
from kit.servers import kafka
from kit.servers.daemon import ANONYMOUS, running
from tierd.query.archive_reader import ArchiveReader
from tierd.reader.inventory.partition_scanner import ScanDepth

pytestmark = pytest.mark.e2e


def assert_user_and_acl(installation):
    """The user logs in with the old password, and sees only the topic that the ACL allows."""
    client = admin.AdminClient({"bootstrap.servers": installation.sasl_address, **LOGIN})
    assert list(client.list_topics(timeout=30).topics) == ["plain"]


def assert_accepted_gap(installation):
    (gap,) = installation.json("gaps", "list")
    assert (gap["topic"], gap["start"], gap["stop"], gap["accepted"], gap["who"]) == ("gap", 10, 20, True, "test")


def assert_topic_setting(daemon):
    topic = admin.ConfigResource("topic", "plain")
    client = admin.AdminClient({"bootstrap.servers": daemon.address})
    assert client.describe_configs([topic])[topic].result(30)["max.message.bytes"].value == "2000000"


def assert_only_the_gap_is_missing(installation, unverified=()):
    report = installation.json("verify", "--deep")
    ranges = [(row["topic"], one) for row in report["partitions"] for one in row["ranges"] if one["verdict"] != "OK"]
    missing = [(topic, one["start"], one["stop"]) for topic, one in ranges if one["kinds"] != ["unverified"]]
    assert missing == [("gap", 10, 20)]
    assert [(row["topic"], row["reason"]) for row in report["unverified"]] == list(unverified)
    assert (report["problems"], len(report["warnings"])) == ([], len(unverified))


def test_own_mode_upgrade_keeps_everything_and_continues(release, expected, tmp_path, capsys):
    installation, records = unpack(release, "own", tmp_path, capsys), expected["own"]["records"]
    objects = installation.segment_objects()
    with installation.serve("log.retention.check.interval.ms=100ms") as daemon:
        assert read_records(daemon.address, records) == records
        assert transactions.committed_offset(daemon.address, "plain", GROUP) == 25
        assert_user_and_acl(installation)
        assert_accepted_gap(installation)
        assert_topic_setting(daemon)

        transactions.write(transactions.producer(daemon.address, "writer"), "plain", [b"new"], commit=True)
        for command in (("copy", "--wait", "--roll"), ("evict",), ("sweep",)):
            installation.json(*command)
        continued = records | {"plain": [*records["plain"], [len(records["plain"]), "new"]]}
        assert read_records(daemon.address, records) == continued
    assert_only_the_gap_is_missing(installation)
    assert len(objects) > 30
    assert objects.items() <= installation.segment_objects().items()
    assert not list((tmp_path / "state").glob("set-aside/*"))


@pytest.mark.outer_releases
def test_own_mode_bucket_recovers_without_local_state(release, expected, tmp_path, capsys):
    installation, archived = unpack(release, "own", tmp_path, capsys), expected["own"]["archived"]
    objects = installation.segment_objects()
    shutil.rmtree(tmp_path / "data")
    shutil.rmtree(tmp_path / "state")
    with running(
        tmp_path / "data",
        None,
        *installation.config,
        "--recover",
        "--take-over",
        "--set=listeners.SASL.address=127.0.0.1:0",
    ) as daemon:
        assert read_records(daemon.address, archived) == archived
        assert transactions.committed_offset(daemon.address, "plain", GROUP) == 25
        installation.json("sweep")
    assert objects.items() <= installation.segment_objects().items()


@pytest.mark.parametrize("mode", ["own", "watch", pytest.param("mirror", marks=pytest.mark.full)])
@pytest.mark.outer_releases
def test_bucket_is_served_by_archive_and_restored(release, expected, mode, tmp_path, capsys):
    installation, archived = unpack(release, mode, tmp_path, capsys), expected[mode]["archived"]
    with installation.archive() as daemon:
        until("all topics are listed", lambda: {r["topic"] for r in daemon.status()["partitions"]} >= set(archived))
        assert read_records(daemon.address, archived) == archived
    restored = tmp_path / "restored"
    ended = installation.run(
        "restore", "--no-consistent", "--remote", installation.url, "--to", restored, *installation.key_options
    )
    assert ended.code == 0, ended
    with running(restored, None, ANONYMOUS) as daemon:
        assert read_records(daemon.address, archived) == archived
        if "group_offset" in expected[mode]:
            assert transactions.committed_offset(daemon.address, "plain", GROUP) == expected[mode]["group_offset"]


@pytest.mark.parametrize("mode", ["own", "watch", "mirror"])
def test_bucket_is_read_without_a_broker(release, expected, mode, tmp_path, capsys):
    installation, archived = unpack(release, mode, tmp_path, capsys), expected[mode]["archived"]
    missing = []
    with tierd.open_archive(config=installation.root / "tierd.toml", include_deleted=True) as archive:
        for topic, records in archived.items():
            found = archive.read(topic, since=1, on_missing=missing.append)
            assert [[record.offset, record.value.decode()] for record in found] == records
    assert [(item.topic, item.cause) for item in missing] == [("gap", "gap")]


@pytest.mark.parametrize("mode", ["own", "watch", pytest.param("mirror", marks=pytest.mark.full)])
@pytest.mark.outer_releases
def test_selective_reads_from_the_head_return_parts_of_a_complete_read(release, expected, mode, tmp_path, capsys):
    config = unpack(release, mode, tmp_path, capsys).root / "tierd.toml"
    with tierd.open_archive(config=config) as complete, tierd.open_archive(config=config) as lazy:
        depth = ScanDepth(partition_entries=0)
        lazy.reader = ArchiveReader(lazy.reader.inventory, scan_options=lazy.reader.scan_options, read_depth=depth)
        for topic in expected[mode]["archived"]:
            records = list(complete.read(topic, on_missing=id, on_not_covered=id))
            read = partial(lazy.read, topic, on_missing=id, on_not_covered=id)
            middle = records[len(records) // 3 :][:8]
            times = [record.timestamp for record in middle] or [0]
            since, until = min(times), max(times) + 1
            assert list(read(since=since, until=until)) == [r for r in records if since <= r.timestamp < until]
            assert list(read(from_offset=middle[0].offset if middle else 0, limit=8)) == middle


@pytest.mark.kafka
def test_watch_mode_upgrade_uploads_what_only_the_pins_hold(release, expected, tmp_path, capsys):
    installation, records = unpack(release, "watch", tmp_path, capsys), expected["watch"]["records"]
    objects = installation.segment_objects()
    broker = kafka.Kafka(tmp_path / "kafka")
    try:
        broker.start()
        with installation.watch() as daemon:
            assert installation.json("resume")["changed"], "the pause survives the upgrade"

            def is_uploaded():
                ends = {row["topic"]: row["copied_to"] or 0 for row in daemon.status()["partitions"]}
                return ends.get("plain", 0) >= expected["watch"]["pinned_to"]  # the active segment may follow at once

            until("the pinned segments are uploaded", is_uploaded, timeout_s=120)
            until("all records are served", lambda: read_records(daemon.address, records) == records, timeout_s=120)
            assert_accepted_gap(installation)
            installation.json("sweep")
    finally:
        broker.kill()
    assert objects.items() <= installation.segment_objects().items()


@pytest.mark.parametrize("mode", ["mirror"])
def test_mirror_upgrade_keeps_all_histories_and_continues(release, expected, mode, tmp_path, capsys):
    installation, stored = unpack(release, mode, tmp_path, capsys), expected[mode]
    objects, records = installation.segment_objects(), stored["records"]
    notices = [json.loads(path.read_text()) for path in tmp_path.glob("bucket/tierd/notices/*/*.json")]
    unverified = [(notice["topic"], notice["unverified"]["reason"]) for notice in notices]
    with installation.source() as source, installation.mirror(source.address) as daemon:
        until("the truncation is found again", lambda: stopped_topics(daemon) == {"truncated"})
        until("the deleted topic is retired", lambda: "deleted" not in topics(daemon))
        assert_accepted_gap(installation)
        installation.json("refetch", "truncated")
        transactions.write(transactions.producer(source.address, "writer"), "plain", [b"new"], commit=True)
        for command in (("copy", "--wait", "--roll"), ("evict",), ("sweep",)):
            installation.json(*command)
        continued = records | {"plain": [*records["plain"], [len(records["plain"]), "new"]]}
        assert read_records(daemon.address, records) == continued
    with tierd.open_archive(config=tmp_path / "tierd.toml") as archive:
        names = {topic.name for topic in archive.topics()} - set(records)
        ended = [(name.split(".")[0], [[r.offset, r.value.decode()] for r in archive.read(name)]) for name in names]
    histories = stored["histories"] | {"truncated": stored["archived"]["truncated"], "deleted": [[0, "committed"]]}
    assert sorted(ended) == sorted(histories.items())
    assert_only_the_gap_is_missing(installation, unverified=sorted([("deleted", "unknown end"), *unverified]))
    assert objects.items() <= installation.segment_objects().items()


@pytest.mark.parametrize("mode", ["mirror"])
def test_mirror_is_promoted_without_local_state(release, expected, mode, tmp_path, capsys):
    installation, archived = unpack(release, mode, tmp_path, capsys), expected[mode]["archived"]
    shutil.rmtree(tmp_path / "data")
    shutil.rmtree(tmp_path / "state")
    with installation.mirror("127.0.0.1:1", "--promote", "--recover", "--take-over") as daemon:
        records = read_records(daemon.address, topics(daemon) - {"__consumer_offsets"})
        for name in [name for name in records if ".displaced-" in name]:  # a stopped partition holds the cut back
            records[name.partition(".displaced-")[0]] += records[name]
        earlier = expected[mode]["histories"]["refetched"]  # the topic was fetched again after the cut
        archived = archived | {"refetched": earlier + archived["refetched"]}
        assert {name: records[name] for name in archived} == archived
        assert transactions.committed_offset(daemon.address, "plain", GROUP) == expected[mode]["group_offset"]
        assert_topic_setting(daemon)
