"""The small text files of a log directory are read as Kafka reads them."""

import pytest

from tierd.base.errors import CorruptFile, StartRefused
from tierd.base.ids import TopicPartition, Uuid
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.daemon.startup.data_directories import with_adopted_node_id
from tierd.storage.format.metadata_files import (
    EpochEntry,
    parse_epochs,
    parse_meta_properties,
    parse_partition_metadata,
    read_checkpoint,
)
from tierd.storage.fs.node_and_topic_ids import load_or_assign_identity, read_identity, read_topic_id
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.storage.logdir.offset_checkpoints import OffsetCheckpoints

ID = "pg2V57h6Q-ieqnbLpTHdaA"
T0, T1 = TopicPartition("t", 0), TopicPartition("t", 1)


@pytest.mark.parametrize(
    "raw",
    [
        b"0\r\n2\r\nt 0 5\r\nt 1 7\r\n",
        b"0\r2\rt 0 5\rt 1 7\r",
        b"0\n2\nt\t0  5 \nt 1 7",
        b"0\n4\nt 0 1\nt 0 5\nt 1 7\nt 2 -1\n",
    ],
)
def test_checkpoint_variants(tmp_path, raw):
    (tmp_path / "c").write_bytes(raw)
    files = OffsetCheckpoints(tmp_path, PosixDisk())
    assert files.read("c") == {T0: 5, T1: 7}
    files.strike("c", T0)
    assert read_checkpoint(tmp_path / "c") == {T1: 7}


@pytest.mark.parametrize("raw", [b"1\n0\n", b"0\n2\nt 0 5\n", b"0\n1\nt 0\n", b"0\n1\nt 0 " + b"9" * 5000 + b"\n"])
def test_corrupt_checkpoints_are_refused(tmp_path, raw):
    (tmp_path / "c").write_bytes(raw)
    with pytest.raises(CorruptFile):
        read_checkpoint(tmp_path / "c")


def test_epochs_and_partition_metadata_with_crlf():
    assert parse_epochs(b"0\r\n2\r\n0 0\r\n3 10\r\n") == [EpochEntry(0, 0), EpochEntry(3, 10)]
    for text in (f"version: 0\r\ntopic_id: {ID}", f"version: 1\ntopic_id:  {ID}\r\nnew: field\r\n"):
        assert parse_partition_metadata(text.encode()) == Uuid.parse(ID)


@pytest.mark.parametrize("raw", [b"", b"version: 0\ntopic_id: " + b"A" * 22])
def test_empty_file_and_zero_id_are_no_topic_id(tmp_path, raw):
    (tmp_path / "partition.metadata").write_bytes(raw)
    assert read_topic_id(tmp_path) is None


@pytest.mark.parametrize(
    "raw", [b"#\r\n#Mo M\xe4r 04\r\nversion=0\r\nbroker.id=1001\r\n", b"broker.id = 1001\nnode.id=3\n"]
)
def test_zookeeper_meta_properties(raw):
    meta = parse_meta_properties(raw)
    assert (meta.version, meta.node_id, meta.cluster_id, meta.directory_id) == (0, 1001, None, None)


@pytest.mark.parametrize("cluster", ["", f"cluster.id={ID}\n"])
def test_adoption_leaves_zookeeper_meta_properties_unchanged(tmp_path, cluster):
    text = f"version=0\nbroker.id=1001\n{cluster}"
    (tmp_path / "meta.properties").write_text(text)
    first = load_or_assign_identity(tmp_path, PosixDisk(), 1001, None)
    assert (tmp_path / "meta.properties").read_text() == text
    assert first.directory_id is not None
    assert first.cluster_id == ID if cluster else first.cluster_id
    assert load_or_assign_identity(tmp_path, PosixDisk(), 1001, None) == read_identity(tmp_path) == first
    with pytest.raises(StartRefused, match=r"node\.id = 1001"):
        load_or_assign_identity(tmp_path, PosixDisk(), 1, None)

    (tmp_path / "meta.properties").write_text(f"{text}directory.id={ID}\n")  # as Kafka 3.7 and later add it
    assert load_or_assign_identity(tmp_path, PosixDisk(), 1001, None) == first
    (tmp_path / "meta.properties").unlink()
    fresh = load_or_assign_identity(tmp_path, PosixDisk(), 1, None)
    assert fresh.directory_id != first.directory_id
    assert read_identity(tmp_path) == fresh


def test_broker_id_is_the_default_node_id(tmp_path):
    (tmp_path / "meta.properties").write_text("version=0\nbroker.id=1001\n")
    assert with_adopted_node_id(load(CommandLineOptions(data=(tmp_path,)))).node_id == 1001
    assert with_adopted_node_id(load(CommandLineOptions(data=(tmp_path,), node_id=1))).node_id == 1
