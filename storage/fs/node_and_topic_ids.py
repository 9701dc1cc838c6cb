"""Reads and assigns the node, cluster and directory ids (`meta.properties`) and topic ids (`partition.metadata`)."""

import hashlib
import os
import time
from dataclasses import replace
from pathlib import Path

from tierd.base.errors import CorruptFile, StartRefused, WrongStartOptions
from tierd.base.files import Disk, path_exists, write_atomically
from tierd.base.ids import ID_BYTES, NO_ID, Uuid
from tierd.storage.format.file_names import META_PROPERTIES, PARTITION_METADATA, TIERD_PROPERTIES
from tierd.storage.format.metadata_files import (
    ZOOKEEPER_VERSION,
    MetaProperties,
    encode_meta_properties,
    encode_partition_metadata,
    parse_meta_properties,
    parse_partition_metadata,
)


def read_identity(directory: Path) -> MetaProperties | None:
    """Return the ids in `meta.properties` and those that tierd assigned, or None. Raises CorruptFile, OSError."""
    meta = _read_meta(directory / META_PROPERTIES)
    assigned = None if meta is None else _read_meta(directory / TIERD_PROPERTIES)
    if meta is None or assigned is None:
        return meta
    # The registry refers to the assigned directory id, so it stays in use if Kafka adds its own later.
    return replace(
        meta,
        cluster_id=meta.cluster_id or assigned.cluster_id,
        directory_id=assigned.directory_id or meta.directory_id,
    )


def kafka_cluster_id(directory: Path) -> str | None:
    """The cluster id in `meta.properties`; None if the file is missing, damaged or has none. Raises OSError."""
    try:
        meta = _read_meta(directory / META_PROPERTIES)
    except CorruptFile:
        return None
    return None if meta is None else meta.cluster_id


def _read_meta(path: Path) -> MetaProperties | None:
    try:
        return parse_meta_properties(path.read_bytes(), str(path))
    except FileNotFoundError:
        return None


def read_matching_identity(directory: Path, node_id: int, cluster_id: str | None) -> MetaProperties | None:
    """Like `read_identity`, but raises StartRefused if the file is corrupt or names another node or cluster."""
    path = directory / META_PROPERTIES
    try:
        found = read_identity(directory)
    except CorruptFile as error:
        raise StartRefused(f"{error}; restore the file, or remove it to give the directory a new id") from error
    if found is None:
        return None
    if found.node_id is not None and found.node_id != node_id:
        raise WrongStartOptions(
            f"{path} belongs to node {found.node_id}, but this is node {node_id}; set node.id = {found.node_id}. "
            "For a single start",
            ["--node-id", str(found.node_id)],
        )
    if cluster_id is not None and found.cluster_id is not None and found.cluster_id != cluster_id:
        raise StartRefused(
            f"{path} belongs to cluster {found.cluster_id}, but this is cluster {cluster_id}; "
            "configure only data directories of one cluster"
        )
    return found


def load_or_assign_identity(directory: Path, disk: Disk, node_id: int, cluster_id: str | None) -> MetaProperties:
    """Return the directory's identity, keeping the ids that Kafka wrote and adding the missing ones.

    The `meta.properties` of a ZooKeeper-mode broker is never changed: that broker refuses to start if the file differs
    between its log directories or names another cluster than ZooKeeper. Missing ids go to `tierd.properties` instead.
    Raises StartRefused if the directory belongs to another node or cluster.
    """
    path = directory / META_PROPERTIES
    found = read_matching_identity(directory, node_id, cluster_id)
    if found is None:
        found = MetaProperties(node_id=None, cluster_id=None, directory_id=None)
        if path_exists(directory / TIERD_PROPERTIES):
            disk.unlink(directory / TIERD_PROPERTIES)
    complete = replace(
        found,
        node_id=node_id,
        cluster_id=found.cluster_id or cluster_id or str(generate_id()),
        directory_id=found.directory_id or generate_id(),
    )
    if complete != found:
        written = time.strftime("%a %b %d %H:%M:%S UTC %Y", time.gmtime())
        target = directory / TIERD_PROPERTIES if found.version == ZOOKEEPER_VERSION else path
        write_atomically(disk, target, encode_meta_properties(complete, written))
    return complete


def generate_id() -> Uuid:
    """Return a random id that does not start with a dash, so that it is not mistaken for a command line option."""
    while True:
        candidate = Uuid(os.urandom(ID_BYTES))
        if not str(candidate).startswith("-"):
            return candidate


def read_topic_id(directory: Path) -> Uuid | None:
    """Return the topic id in `partition.metadata`, or None if the file is missing or corrupt."""
    path = directory / PARTITION_METADATA
    try:
        topic_id = parse_partition_metadata(path.read_bytes(), str(path))
    except FileNotFoundError, CorruptFile:
        return None
    return None if topic_id == NO_ID else topic_id


def placeholder_topic_id(topic: str) -> Uuid:
    """Return a deterministic id for a topic whose real id is unknown. It is never written to `partition.metadata`."""
    return Uuid(hashlib.sha256(b"a topic without an id: " + topic.encode()).digest()[:ID_BYTES])


def write_topic_id(directory: Path, disk: Disk, topic_id: Uuid) -> None:
    """Write `partition.metadata` without fsync: the registry has the id, and the first flush makes the file durable."""
    disk.write_new(directory / PARTITION_METADATA, encode_partition_metadata(topic_id))
