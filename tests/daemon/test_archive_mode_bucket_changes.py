"""Archive mode while its bucket changes, disappears, or is the wrong one."""

import json
import os
import shutil
from pathlib import Path

import pytest

from broker.client import Client
from kit.builders.plugin_bucket import PartitionBuilder, bucket_of
from kit.golden import golden
from kit.harnesses.bucket import in_folder, in_s3
from kit.harnesses.daemon_ops import until
from kit.harnesses.restore import RestoreHarness
from kit.harnesses.wal_recovery import WalArchive
from kit.servers.archive_daemon import InProcessArchive, aiven_bucket, fetch_until, fetched, local, serving
from kit.servers.daemon import running
from kit.servers.seaweedfs import SeaweedServer
from tierd.base.errors import StartRefused
from tierd.base.ids import Uuid
from tierd.broker.broker import Broker
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import SettingsError, load
from tierd.daemon.offline.status import offline_status
from tierd.daemon.startup.assembly import LocalStorage
from tierd.protocol.codes import ErrorCode
from tierd.remote import crc
from tierd.remote.format.claims import Archive, create_archive
from tierd.remote.format.heads import Gap, Head, update_head
from tierd.remote.format.segment.manifest import parse_manifest
from tierd.remote.format.topic_files import TopicFile, put_topic
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.batch import iter_batches

pytestmark = pytest.mark.slow

PLAIN_END, TXN_END = 240, 216
FAST_REFRESH = {"remote__refresh__interval__ms": 100}


def moved(bucket: Path, elsewhere: Path, *patterns: str) -> list[tuple[Path, Path]]:
    """Move files out of the bucket, and return their old and new paths."""
    elsewhere.mkdir(exist_ok=True)
    found = [(path, elsewhere / path.name) for pattern in patterns for path in bucket.rglob(pattern)]
    for path, to in found:
        path.rename(to)
    assert found
    return found


def test_new_segments_wake_a_waiting_fetch(tmp_path: Path) -> None:
    bucket = aiven_bucket(tmp_path / "bucket", "plain")
    taken = moved(bucket, tmp_path / "later", "*180-*")
    with (
        serving(bucket, tmp_path / "state", **FAST_REFRESH) as archive,
        Client(archive.address) as client,
        Client(archive.address) as other,
    ):
        assert other.list_offsets("plain", -1).offset == 180
        client.send_fetch([("plain", 0, 180, 1 << 20)], max_wait=60_000)
        for where, path in sorted(taken, key=lambda item: item[0].suffix == ".rsm-manifest"):
            path.rename(where)
        assert client.fetched()[0].error_code == 0
        assert fetched(client, "plain", 180).high_watermark == PLAIN_END
        assert fetch_until(other, "plain", PLAIN_END) == local("plain", "plain", PLAIN_END)
        moved(bucket, tmp_path / "gone", f"{0:020d}-*")
        until("log start", lambda: other.list_offsets("plain", -2).offset == 60)
        assert other.fetch("plain", 0).error_code == ErrorCode.OFFSET_OUT_OF_RANGE


def with_an_abort_at_2(tmp_path: Path, *ranges: tuple[int, int]) -> PartitionBuilder:
    partition = PartitionBuilder("orders")
    partition.data(1_000)
    partition.data(1_001, producer=(7, 0))
    partition.marker(1_002, (7, 0), abort=True)
    partition.data(1_003)
    copied, folder = bucket_of([(partition, list(ranges))]), in_folder(tmp_path / "bucket").bucket.store
    for info in copied.store.list(copied.keys.prefix):
        raw = copied.store.get(info.key)
        folder.put(info.key.removeprefix(copied.keys.prefix), raw, crc32c=crc.crc32c(raw))
    return partition


def test_transaction_with_a_lost_marker_is_neither_served_nor_committed_by_a_restore(tmp_path: Path) -> None:
    partition = with_an_abort_at_2(tmp_path, (0, 2), (3, 4))
    with serving(tmp_path / "bucket", tmp_path / "state") as archive, Client(archive.address) as client:
        assert bytes(fetched(client, "orders", 0, isolation_level=1).records) == partition.log(0, 1)
        assert not fetched(client, "orders", 3, isolation_level=1).aborted_transactions
    restoring = RestoreHarness(in_folder(tmp_path / "bucket").bucket, tmp_path)
    restoring()
    with running(restoring.target) as own:
        host, _, port = own.address.rpartition(":")
        with Client((host, int(port))) as client:
            aborted = fetched(client, "orders", 0, isolation_level=1).aborted_transactions
            assert [(item.producer_id, item.first_offset) for item in aborted] == [(7, 1)]


def test_a_transaction_whose_abort_was_not_copied_is_not_shown_as_committed(tmp_path: Path) -> None:
    partition = with_an_abort_at_2(tmp_path, (0, 2))
    with serving(tmp_path / "bucket", tmp_path / "state") as archive, Client(archive.address) as client:
        got = fetched(client, "orders", 0, isolation_level=1)
        assert (bytes(got.records), got.last_stable_offset, got.high_watermark) == (partition.log(0, 1), 1, 2)
        assert fetch_until(client, "orders", 2) == partition.log(0, 2)


def test_objects_with_new_etags_remain_readable(tmp_path: Path) -> None:
    """A copied bucket has other ETags than those that the conditional reads expect."""
    bucket = aiven_bucket(tmp_path / "bucket", "plain")
    with serving(bucket, tmp_path / "state", **FAST_REFRESH) as archive, Client(archive.address) as client:
        assert fetched(client, "plain", 0)
        for path in (*bucket.rglob("*.log"), *bucket.rglob("*.indexes")):
            os.utime(path, (1, 1))
        assert fetch_until(client, "plain", PLAIN_END) == local("plain", "plain", PLAIN_END)


def test_newer_topic_takes_over_the_name_while_it_is_served(tmp_path: Path) -> None:
    bucket = aiven_bucket(tmp_path / "bucket", "plain")
    (old,) = bucket.iterdir()
    other = Uuid(bytes(15) + b"\x07")
    newer = tmp_path / f"plain-{other}"
    shutil.copytree(old, newer)
    for path in newer.rglob("*.rsm-manifest"):
        document = json.loads(path.read_bytes())
        metadata = document["remoteLogSegmentMetadata"]
        metadata["remoteLogSegmentId"]["topicIdPartition"]["topicId"] = str(other)
        metadata["eventTimestampMs"] = 1 << 45
        path.write_text(json.dumps(document))
    with serving(bucket, tmp_path / "state", **FAST_REFRESH) as archive, Client(archive.address) as client:
        assert fetched(client, "plain", 0)
        newer.rename(bucket / newer.name)
        renamed = f"plain.{old.name[-22:]}"
        until("the name", lambda: client.list_offsets(renamed, -1).offset == PLAIN_END)
        ids = {item.name: item.topic_id.bytes for item in client.call(3, 12, topics=None).topics}
        assert ids["plain"] == other.raw
        assert fetch_until(client, renamed, PLAIN_END) == fetch_until(client, "plain", PLAIN_END)
        (bucket / newer.name).rename(newer)
        until("it is back", lambda: client.list_offsets(renamed, -1).error_code != 0)
        assert archive.row("plain")["topic_id"] == old.name[-22:]


def test_partitions_appear_and_disappear_with_their_objects(tmp_path: Path) -> None:
    bucket = aiven_bucket(tmp_path / "bucket", "plain")
    (topic,) = bucket.iterdir()
    shutil.copytree(topic / "0", tmp_path / "2")
    with serving(bucket, tmp_path / "state", **FAST_REFRESH) as archive, Client(archive.address) as client:

        def ends() -> list[int]:
            return [row["log_end"] for row in archive.status()["partitions"] if row["topic"] == "plain"]

        assert ends() == [PLAIN_END]
        (tmp_path / "2").rename(topic / "2")
        until("three", lambda: ends() == [PLAIN_END, 0, PLAIN_END])
        assert client.fetch("plain", 0, 1).high_watermark == 0
        (topic / "2").rename(tmp_path / "2")
        until("one again", lambda: ends() == [PLAIN_END])
        assert fetched(client, "plain", 0)


def test_consumers_wait_at_a_gap_until_it_is_repaired_or_accepted(tmp_path: Path) -> None:
    """The lost segment has the marker of the transaction that begins at offset 1."""
    partition = with_an_abort_at_2(tmp_path, (0, 2), (2, 3), (3, 4))
    bucket = in_folder(tmp_path / "bucket").bucket
    write_head(bucket, partition.topic_id)
    with serving(tmp_path / "bucket", tmp_path / "state", **FAST_REFRESH) as archive, Client(archive.address) as client:

        def fetch(offset: int, isolation: int = 0) -> bytes:
            got = client.fetch("orders", offset, isolation_level=isolation, max_wait=200)
            assert got.error_code == 0
            return bytes(got.records or b"")

        def lose_segment() -> list[tuple[Path, Path]]:
            return moved(tmp_path / "bucket", tmp_path / "lost", f"{2:020d}-*")

        taken = lose_segment()
        assert not client.fetch("orders", 2, max_wait=200).records  # a poll skips a partition whose head is unchanged
        until("the gap", lambda: any("consumers wait" in item["detail"] for item in archive.status()["problems"]))
        assert bytes(fetched(client, "orders", 0, isolation_level=1).records) == partition.log(0, 1)
        assert (fetch(1, isolation=1), fetch(2)) == (b"", b"")
        assert bytes(fetched(client, "orders", 3).records) == partition.log(3, 4)
        for where, path in taken:
            path.rename(where)
        until("the repair", lambda: fetch(2).startswith(partition.log(2, 3)))

        lose_segment()
        write_head(bucket, partition.topic_id, gaps=(Gap(start=2, stop=3, reason="test"),))
        until("the acceptance", lambda: fetch(2) == partition.log(3, 4))
        assert not archive.status()["problems"]


def write_head(bucket: Bucket, topic_id: Uuid, **fields: object) -> None:
    """Give the partition a head of own mode. It has no entries yet, so the listing decides."""
    head = Head(topic="orders", topic_id=topic_id, partition=0, epoch=0, incarnation=topic_id, updated_ms=0, **fields)
    update_head(bucket.store, bucket.keys, lambda _: head, topic="orders", topic_id=topic_id, partition=0)


def test_offline_status_has_the_partitions_and_topics_without_objects(tmp_path: Path) -> None:
    partition = with_an_abort_at_2(tmp_path, (0, 4))
    bucket = in_folder(tmp_path / "bucket").bucket
    topics = [
        ("orders", partition.topic_id, 3, 0),
        ("orders", Uuid(b"n" * 16), 1, 2**42),
        ("idle", Uuid(b"i" * 16), 2, 0),
    ]
    for name, topic_id, count, created_ms in topics:
        file = TopicFile(topic=name, topic_id=topic_id, partitions=count, config={}, created_ms=created_ms, epoch=0)
        put_topic(bucket.store, bucket.keys, file)
    with serving(tmp_path / "bucket", tmp_path / "state") as archive:
        shown = archive.status()
    stopped = offline_status(load(CommandLineOptions(state=tmp_path / "state")))
    expected, found = (
        sorted((row["topic"], row["topic_id"], row["partition"]) for row in document["partitions"])
        for document in (shown, stopped)
    )
    assert (len(expected), found, stopped["problems"]) == (6, expected, [])


def test_consumers_wait_at_a_gap_in_a_bucket_of_the_plugin(tmp_path: Path) -> None:
    bucket = aiven_bucket(tmp_path / "bucket", "plain")
    taken = moved(bucket, tmp_path / "lost", f"{60:020d}-*")
    with serving(bucket, tmp_path / "state", **FAST_REFRESH) as archive, Client(archive.address) as client:
        assert fetch_until(client, "plain", 60) == local("plain", "plain", 60)
        after = bytes(fetched(client, "plain", 120).records)
        assert next(iter(iter_batches(after)))[1].base_offset == 120
        for isolation in (0, 1):
            for offset in (60, 119):
                got = client.fetch("plain", offset, isolation_level=isolation, max_wait=200)
                assert (got.error_code, bytes(got.records or b"")) == (0, b"")
        assert archive.row("plain")["gaps"] == [[60, 120]]
        (problem,) = archive.status()["problems"]
        assert (problem["where"], problem["kind"]) == ("plain-0", "lost in bucket")
        assert "seek to offset 120" in problem["detail"]
        assert client.list_offsets("plain", -3).error_code == 0
        for where, path in taken:
            path.rename(where)
        assert fetch_until(client, "plain", PLAIN_END) == local("plain", "plain", PLAIN_END)
        until("the repair", lambda: not archive.row("plain")["gaps"])
        moved(bucket, tmp_path / "lost", f"{60:020d}-*.log")
        until("the gap", lambda: archive.row("plain")["gaps"] or None)
    stopped = offline_status(load(CommandLineOptions(state=tmp_path / "state")))
    assert [item["kind"] for item in stopped["problems"]] == ["lost in bucket"]
    assert stopped["partitions"][0]["gaps"] == [[60, 120]]


def test_consumers_follow_the_wal_while_its_records_become_segments(tmp_path: Path) -> None:
    wal = WalArchive(in_folder(tmp_path / "bucket").bucket)
    log = wal.logs[0]
    log.append(b"a")
    log.append(b"aborted", producer=7)
    first = wal.write_object()
    with serving(tmp_path / "bucket", tmp_path / "state", **FAST_REFRESH) as archive, Client(archive.address) as client:
        got = fetched(client, "t", 0, isolation_level=1)
        assert (bytes(got.records), got.last_stable_offset, got.high_watermark) == (log.read(0, 1), 1, 2)
        client.send_fetch([("t", 0, 2, 1 << 20)], max_wait=60_000)
        log.end_transaction(7, commits=False)
        second = wal.write_object()
        assert client.fetched()[0].error_code == 0
        for has_rolled in (False, True):
            if has_rolled:
                wal.roll()
                wal.fill()
                wal.write_record(first=wal.last)
                wal.bucket.store.delete([first, second])
            assert fetch_until(client, "t", log.end) == log.read()
            aborted = fetched(client, "t", 1, isolation_level=1).aborted_transactions
            assert [(item.producer_id, item.first_offset) for item in aborted] == [(7, 1)]
        assert client.list_offsets("t", log_time_ms := wal.now_ms - 5_000).timestamp == log_time_ms
        assert not archive.status()["problems"]
    assert not list((tmp_path / "state").glob(".tierd-scratch-*"))
    wal.roll()
    wal.fill()
    with serving(tmp_path / "bucket", tmp_path / "state") as archive, Client(archive.address) as client:
        assert fetch_until(client, "t", log.end) == log.read()


def test_tierer_is_restarted_after_it_exits(tmp_path: Path) -> None:
    bucket = aiven_bucket(tmp_path / "bucket", "plain")
    with serving(bucket, tmp_path / "state", **FAST_REFRESH) as archive, Client(archive.address) as client:
        assert fetched(client, "plain", 0)
        taken = moved(bucket, tmp_path / "later", "*180-*")
        until("the end", lambda: client.list_offsets("plain", -1).offset == 180)
        archive.run(_kill(archive))
        for where, path in sorted(taken, key=lambda item: item[0].suffix == ".rsm-manifest"):
            path.rename(where)
        until("another", lambda: archive.tierer.restarts and archive.tierer.ready)
        until("the end", lambda: client.list_offsets("plain", -1).offset == PLAIN_END)
        assert fetched(client, "plain", 180)


async def _kill(archive: InProcessArchive) -> None:
    archive.tierer._child.kill()


def test_missing_bucket_is_reported_and_cached_data_is_served(tmp_path: Path) -> None:
    bucket = aiven_bucket(tmp_path / "bucket", "plain")
    with serving(bucket, tmp_path / "state", **FAST_REFRESH) as archive, Client(archive.address) as client:
        assert fetched(client, "plain", 0)
        bucket.rename(tmp_path / "elsewhere")
        until("trouble", lambda: archive.tierer.problem)
        assert client.list_offsets("plain", -1).offset == PLAIN_END
        assert fetched(client, "plain", 0), "it is in the cache"
        (tmp_path / "elsewhere").rename(bucket)
        until("no trouble", lambda: archive.tierer.problem is None)


@pytest.mark.parametrize("variant", ["zstd", "enc", "txn-enc"])
def test_compressed_and_encrypted_buckets_are_served(variant: str, tmp_path: Path) -> None:
    bucket = aiven_bucket(tmp_path / "bucket", variant)
    (folder,) = bucket.iterdir()
    topic = folder.name[:-23]
    stop = max(parse_manifest(path.read_bytes(), "").next_base for path in bucket.rglob("*.rsm-manifest"))
    key = tmp_path / "key1.pem"
    key.write_bytes((golden("aiven") / "keys" / "private.pem").read_bytes())
    sets = {"remote__encryption__key__files": str(key), "listener__allow__anonymous": "true"}
    with serving(bucket, tmp_path / "state", **sets) as archive, Client(archive.address) as client:
        assert fetch_until(client, topic, stop, isolation_level=1) == local(variant, topic, stop)
        assert client.list_offsets(topic, -2).leader_epoch == 0


def test_missing_key_is_reported(tmp_path: Path) -> None:
    bucket = aiven_bucket(tmp_path / "bucket", "enc", "plain")
    with serving(bucket, tmp_path / "state") as archive, Client(archive.address) as client:
        assert "encrypted with key1" in until("trouble", lambda: archive.tierer.problem)
        assert fetched(client, "plain", 0)


@pytest.mark.s3
def test_s3_bucket_is_served(weed_server: SeaweedServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    remote_bucket = in_s3(weed_server, "archive")
    root = golden("aiven") / "bucket-txn"
    for path in root.rglob("*.*"):
        data = path.read_bytes()
        remote_bucket.bucket.store.put(path.relative_to(root).as_posix(), data, crc32c=crc.crc32c(data))
    for name, value in remote_bucket.env.items():
        monkeypatch.setenv(name, value)
    before = sorted(remote_bucket.objects())
    sets = {key.replace(".", "__"): value for key, value in remote_bucket.settings.items()}
    with serving(remote_bucket.url, tmp_path / "state", **sets) as archive, Client(archive.address) as client:
        assert fetch_until(client, "txn", TXN_END, isolation_level=1) == local("txn", "txn", TXN_END)
    assert sorted(remote_bucket.objects()) == before


def test_empty_prefix_is_rejected(tmp_path: Path) -> None:
    """A mistyped URL would otherwise look like an empty archive."""
    with pytest.raises(StartRefused, match="check --remote"), serving(tmp_path / "misspelt", tmp_path / "state"):
        raise AssertionError("it has started")
    assert not (tmp_path / "misspelt").exists()
    bucket = in_folder(tmp_path / "bucket").bucket
    create_archive(bucket.store, bucket.keys, Archive(archive_id=Uuid(bytes(16)), created_ms=0))
    with serving(tmp_path / "bucket", tmp_path / "other") as archive:
        assert archive.status()["partitions"] == []


def test_state_directory_is_bound_to_one_mode(tmp_path: Path) -> None:
    bucket = aiven_bucket(tmp_path / "bucket", "plain")
    with serving(bucket, tmp_path / "state") as archive:
        assert isinstance(archive.broker, Broker)
    options = CommandLineOptions(data=(tmp_path / "data",), state=tmp_path / "state", listen="127.0.0.1:0")
    opened = LocalStorage(load(options, need_data=True))
    try:
        with pytest.raises(StartRefused, match="used in archive mode"):
            opened.open()
    finally:
        opened.close(clean=False)


@pytest.mark.parametrize(
    ("given", "path"),
    [
        (CommandLineOptions(mode="archive", remote="file:/b"), "state"),
        (CommandLineOptions(mode="archive", state=Path("/s")), "remote.url"),
        (CommandLineOptions(mode="archive", state=Path("/s"), remote="file:/b", data=(Path("/d"),)), "data"),
    ],
)
def test_archive_mode_needs_state_and_remote_but_no_data(given: CommandLineOptions, path: str) -> None:
    with pytest.raises(SettingsError) as caught:
        load(given, need_data=True)
    assert [problem.path for problem in caught.value.problems] == [path]
