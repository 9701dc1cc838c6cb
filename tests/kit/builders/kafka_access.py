"""Adds ACLs, quotas, users and share groups to a `WatchArchive`."""

from dataclasses import replace

from kit.builders.watch_archive import START_MS, WatchArchive
from tierd.remote.format.group_offsets import (
    GroupFile,
    GroupInventory,
    GroupOffset,
    GroupOffsets,
    KafkaGroupFile,
    encode_kafka_groups,
)
from tierd.remote.format.kafka_snapshots import AccessTable, KafkaAccessFile, ReadState, encode_kafka_access
from tierd.remote.object_keys import KafkaSeries

ACLS = (
    (2, 3, "*", "User:alice", "*", 2, 3),
    (2, 4, "pay", "User:alice", "*", 2, 2),
    (3, 3, "*", "User:alice", "*", 2, 3),
)
"""Alice may use all groups, and all topics except those that start with `pay`."""
QUOTAS = (
    ('{"client-id": null, "user": "alice"}', "producer_byte_rate", 1e6),
    ('{"ip": "127.0.0.2"}', "connection_creation_rate", 50.0),
)
ACCESS = KafkaAccessFile(
    taken_ms=START_MS,
    acls=AccessTable(ReadState.READ, ACLS, START_MS),
    quotas=AccessTable(ReadState.READ, QUOTAS, START_MS),
    users=AccessTable(ReadState.READ, (("alice", "SCRAM-SHA-256"), ("bob", "SCRAM-SHA-256")), START_MS),
)


def put_access(archive: WatchArchive, acls=ACLS, quotas=QUOTAS) -> None:
    file = replace(ACCESS, acls=replace(ACCESS.acls, rows=acls), quotas=replace(ACCESS.quotas, rows=quotas))
    archive.put(archive.keys.kafka_snapshot(KafkaSeries.ACCESS, 1), encode_kafka_access(file))


def put_share_group(archive: WatchArchive, **starts: int) -> None:
    """Archive the start offsets of the share group `workers`, and that the group `hidden` was denied."""
    rows = (GroupOffset(name, archive.logs[name].topic_id, 0, at, None, "", START_MS) for name, at in starts.items())
    shares = (GroupOffsets("workers", tuple(rows)),)
    inventory = GroupInventory(share_groups=shares, unarchived={"hidden": ReadState.DENIED})
    file = KafkaGroupFile(GroupFile(START_MS, ()), inventory=inventory)
    archive.put(archive.keys.kafka_snapshot(KafkaSeries.GROUPS, 1), encode_kafka_groups(file))
