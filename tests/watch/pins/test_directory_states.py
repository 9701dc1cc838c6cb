"""Pins and reads of Kafka directories without topic ids, with `.swap` files, or with preallocated or truncated logs."""

import struct

import pytest

from kit.builders.logs import SMALL, DataDirectory, slice_bytes
from kit.builders.logs_without_topic_id import START_MS, make_batch, make_v1_message, recreate, write_segments
from kit.builders.watched_log_dir import stable_to
from tierd.base.ids import NO_ID, PartitionId, Uuid
from tierd.storage.external.followed_log import FollowedLog, FollowedLogPool
from tierd.storage.format import file_names
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.metadata_files import encode_partition_metadata
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.watch.broker_state import BrokerState
from tierd.watch.log_dir_scanner import ScanResult, scan_log_dirs
from tierd.watch.model.replicas import ClusterTopic, EndOffsets, Placement
from tierd.watch.partition_updates import describe_replica
from tierd.watch.pins.pin_directory import DescriptorHolder, HardLinkHolder
from tierd.watch.pins.pin_store import PinStore

pytestmark = pytest.mark.on_disk

ASSIGNED, KAFKA_ID = Uuid(b"a" * 16), Uuid(b"k" * 16)
BOUNDS = [0, 10, 20, 30, 35]
ENDS = EndOffsets(high_watermark=35, last_stable=35, leader_epoch=0)


@pytest.fixture
def directory(tmp_path):
    directory = write_segments(tmp_path / "data" / "t-0", BOUNDS)
    (directory.parent / file_names.META_PROPERTIES).touch()
    return directory


@pytest.fixture
def pins(directory, tmp_path):
    pins = PinStore(PosixDisk(), HardLinkHolder(PosixDisk()))
    pins.load(directory.parent, tmp_path / "pins")
    return pins


@pytest.fixture
def read_followed(tmp_path):
    home = DataDirectory(tmp_path / "reader").open()

    def read_followed(replica):
        log = FollowedLog(
            FollowedLogPool(home.context, home.path, lambda _: None), replica.name, replica.id.topic_id, SMALL
        )
        log.follow(describe_replica(replica, None, ENDS, 1))
        found, offset = b"", 0
        while piece := slice_bytes(log, offset):
            found, offset = found + piece, max(header.next_offset for _, header in iter_batches(piece))
        log.close()
        return found

    yield read_followed
    home.close(clean=False)


def scan_replica(directory, assigned_ids=None):
    scan = scan_log_dirs(
        ScanResult(), [directory.parent], wanted=lambda _: True, now_ms=0, assigned_ids=assigned_ids or {}
    )
    (replica,) = scan.replicas.by_id.values()
    return replica


def scan_assigned(directory):
    return scan_replica(directory, {scan_replica(directory).id.topic_id: ASSIGNED})


def encode(start, stop, encode_one=make_batch):
    return b"".join(map(encode_one, range(start, stop)))


def read_pins(pinned):
    return b"".join(
        (pinned.directory / file_names.log_file(segment.base)).read_bytes()[: segment.size_bytes]
        for segment in pinned.closed
    )


def test_assigned_id_follows_the_directory(directory):
    provisional = scan_replica(directory)
    assigned_ids = {provisional.id.topic_id: ASSIGNED}
    assert provisional.is_provisional
    assert not scan_replica(directory, assigned_ids).is_provisional

    (directory / file_names.PARTITION_METADATA).write_bytes(encode_partition_metadata(KAFKA_ID))
    upgraded = scan_replica(directory, assigned_ids)
    assert (upgraded.id, upgraded.kafka_topic_id) == (PartitionId(ASSIGNED, 0), KAFKA_ID)

    recreated = scan_replica(recreate(directory, BOUNDS), assigned_ids)
    assert recreated.is_provisional
    assert recreated.id != provisional.id


@pytest.mark.parametrize("cluster_topic_id", [NO_ID, KAFKA_ID])
def test_replica_is_led_only_once_it_has_an_id(directory, cluster_topic_id):
    topic = ClusterTopic(id=cluster_topic_id, compacted=False, partitions={0: Placement(1, frozenset({1}))})
    known = BrokerState(1, topics={"t": topic})
    assert known.is_in_sync(scan_replica(directory))
    assert not known.leads(scan_replica(directory))
    assert known.leads(scan_assigned(directory))


@pytest.mark.parametrize("holder", [HardLinkHolder, DescriptorHolder])
def test_provisional_pins_move_to_the_assigned_id(directory, pins, holder):
    pins.holder = holder(pins.disk)
    provisional = scan_replica(directory)
    pins.pin(provisional)
    inode = (directory / file_names.log_file(0)).stat().st_ino
    (directory / file_names.log_file(0)).unlink()
    replica = scan_assigned(directory)
    pins.transfer(provisional.id, replica)
    pins.pin(replica, ends=stable_to(35))
    pinned = pins.segments(replica.id)
    assert (pins.parts, pinned.unconfirmed) == ((replica.id,), frozenset())
    assert read_pins(pinned) == encode(0, 30)
    assert [path.name for path in pinned.directory.parent.iterdir()] == [str(replica.id)]
    if holder is HardLinkHolder:
        assert (pinned.directory / file_names.log_file(0)).stat().st_ino == inode
    pins.unpin(replica.id, [(0, 30)])


def test_recreated_directory_is_neither_pinned_nor_served_under_the_old_id(directory, pins, read_followed):
    replica = scan_assigned(directory)
    assert read_followed(replica) == encode(0, 35)
    recreate(directory, BOUNDS)
    pins.pin(replica)
    assert pins.parts == ()
    assert read_followed(replica) == b""


def leave_last_rename(directory):
    (directory / file_names.log_file(10)).rename(directory / f"{file_names.log_file(10)}.swap")


def leave_replaced_segments(directory):
    (directory / f"{file_names.log_file(0)}.swap").write_bytes(encode(0, 20))
    (directory / file_names.log_file(0)).rename(directory / f"{file_names.log_file(0)}.deleted")


def preallocate(directory):
    for base in (10, 30):
        with (directory / file_names.log_file(base)).open("ab") as file:
            file.write(bytes(4096))


@pytest.mark.parametrize("change", [leave_last_rename, leave_replaced_segments, preallocate])
def test_every_record_is_pinned_and_served(directory, pins, read_followed, change):
    change(directory)
    replica = scan_assigned(directory)
    for _ in range(2):
        pins.pin(replica, ends=stable_to(35))
        pinned = pins.segments(replica.id)
        assert (read_pins(pinned), pinned.unconfirmed, pinned.lost) == (encode(0, 30), frozenset(), ())
    assert read_followed(replica) == encode(0, 35)


def test_active_segment_in_format_v1_is_served(directory, read_followed):
    write_segments(directory, BOUNDS, encode=make_v1_message)
    assert read_followed(scan_assigned(directory)) == encode(0, 35, make_v1_message)


@pytest.mark.parametrize(
    ("remaining", "indexed", "lost"), [(4, True, (14, 20)), (None, True, (10, 20)), (4, False, None)]
)
def test_loss_that_indexes_prove_is_recorded(directory, pins, remaining, indexed, lost):
    if indexed:
        (directory / file_names.index_file(10)).touch()
        (directory / file_names.time_index_file(10)).write_bytes(struct.pack(">qi", START_MS + 19, 9))
    if remaining is None:
        (directory / file_names.log_file(10)).unlink()
    else:
        (directory / file_names.log_file(10)).write_bytes(encode(10, 10 + remaining))
    replica = scan_assigned(directory)
    pins.pin(replica, ends=stable_to(35))
    assert pins.segments(replica.id).lost == (() if lost is None else (lost,))
