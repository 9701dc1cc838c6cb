"""Finding the topic id of a partition directory without `partition.metadata`."""

import shutil
from functools import partial
from pathlib import Path

import pytest

from kit.clients.traffic import consume_confluent, digest, produce_confluent, stream
from kit.fakes.clock import FakeClock
from kit.servers.daemon import running
from tierd.base.ids import TopicPartition, Uuid
from tierd.config.model import RemoteSettings
from tierd.daemon.startup.data_directories import TopicIdLookup, find_bucket_ids, find_catalog_ids, find_sibling_ids
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.remote_segment import TopicState
from tierd.remote.format.topic_files import TopicFile, put_topic
from tierd.remote.stores.factory import open_store
from tierd.storage.fs.node_and_topic_ids import write_topic_id
from tierd.storage.fs.posix_disk import PosixDisk

TP = TopicPartition("t", 1)
ONE, TWO = Uuid(bytes(range(16))), Uuid(bytes(range(1, 17)))


def look_up(**sources: object) -> Uuid | None:
    return TopicIdLookup(list(sources.items()))(TP)  # type: ignore[arg-type]


def test_first_source_with_a_unique_id_wins() -> None:
    def broken(_: str) -> list[Uuid]:
        raise OSError("no answer")

    assert look_up(empty=lambda _: [], broken=broken, first=lambda _: [ONE], later=lambda _: [TWO]) == ONE
    assert look_up(ambiguous=lambda _: [ONE, TWO], later=lambda _: [TWO]) is None
    assert look_up(empty=lambda _: []) is None


def test_id_is_taken_from_the_other_partitions(tmp_path: Path) -> None:
    source = partial(find_sibling_ids, [tmp_path])
    for name in ("t-0", "t-1", "t-2", "other-0", "t-x-0"):
        (tmp_path / name).mkdir()
    write_topic_id(tmp_path / "other-0", PosixDisk(), TWO)
    write_topic_id(tmp_path / "t-x-0", PosixDisk(), TWO)
    assert look_up(source=source) is None
    write_topic_id(tmp_path / "t-2", PosixDisk(), ONE)
    assert look_up(source=source) == ONE
    write_topic_id(tmp_path / "t-0", PosixDisk(), TWO)
    assert look_up(source=source) is None


def state(topic: str, topic_id: Uuid, deleted_ms: int | None = None) -> TopicState:
    return TopicState(topic=topic, topic_id=topic_id, partitions=2, config={}, created_ms=1, deleted_ms=deleted_ms)


def test_id_is_taken_from_the_catalog(tmp_path: Path) -> None:
    path = tmp_path / "catalog.sqlite"
    assert look_up(source=partial(find_catalog_ids, path)) is None
    assert not path.exists()
    catalog = Catalog.open(path)
    catalog.set_topic(state("t", ONE, deleted_ms=5))
    catalog.set_topic(state("t-x", TWO))
    catalog.close()
    assert look_up(source=partial(find_catalog_ids, path)) is None
    catalog = Catalog.open(path)
    catalog.set_topic(state("t", TWO))
    catalog.close()
    assert look_up(source=partial(find_catalog_ids, path)) == TWO
    path.write_bytes(b"no database" * 100)
    assert look_up(source=partial(find_catalog_ids, path)) is None


def test_id_is_taken_from_the_bucket(tmp_path: Path) -> None:
    remote = RemoteSettings(url=f"file:{tmp_path / 'bucket'}")
    (tmp_path / "bucket").mkdir()
    source = partial(find_bucket_ids, remote, PosixDisk(), FakeClock())
    assert look_up(source=partial(find_bucket_ids, RemoteSettings(), PosixDisk(), FakeClock())) is None
    assert look_up(source=source) is None
    assert remote.url is not None
    bucket = open_store(remote.url, remote, disk=PosixDisk(), clock=FakeClock())
    for topic, topic_id, deleted_ms in (("t", ONE, 5), ("t-x", TWO, None), ("t", TWO, None)):
        put_topic(
            bucket.store,
            bucket.keys,
            TopicFile(
                topic=topic, topic_id=topic_id, partitions=2, config={}, created_ms=1, deleted_ms=deleted_ms, epoch=1
            ),
        )
    assert look_up(source=source) == TWO


@pytest.mark.e2e
def test_partition_is_served_after_losing_its_metadata_file_and_the_registry(tmp_path: Path) -> None:
    sent = list(stream("t", 0, 500, 200))
    with running(tmp_path / "data", None, "--set", "num.partitions=2") as tierd:
        produce_confluent(tierd.address, "t", sent)
        assert tierd.stop() == 0
    shutil.rmtree(tmp_path / "data.tierd")
    (tmp_path / "data" / "t-0" / "partition.metadata").unlink()
    with running(tmp_path / "data") as tierd:
        assert tierd.status()["unidentified"] == []
        assert digest(consume_confluent(tierd.address, "t", 0, 500)) == digest(sent)
        assert tierd.stop() == 0
