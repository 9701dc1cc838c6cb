"""Reads the metadata that verification needs: heads, claims, topic files, listings and manifests. Blocking."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, Uuid
from tierd.remote.errors import NotFound
from tierd.remote.metadata.archive_id import Archive, read_archive
from tierd.remote.metadata.claims import OwnerClaim, list_claimed_epochs, read_claim
from tierd.remote.metadata.head_pages import HeadEntry
from tierd.remote.metadata.heads import list_heads, read_head
from tierd.remote.metadata.topic_files import TopicFile, list_topic_keys, read_topic
from tierd.remote.object_keys import ObjectKind, SegmentName
from tierd.remote.segment.manifest import Manifest, parse_manifest
from tierd.remote.segment.user_metadata import SegmentExtras, from_metadata
from tierd.remote.store import ObjectInfo
from tierd.remote.store_factory import Bucket
from tierd.tiering.catalog.overlap_resolution import RunStart
from tierd.tiering.catalog.segment_loader import list_segments, row_from_head
from tierd.tiering.verify.partition_check import CorruptManifest, PartitionListing, SegmentToVerify


@dataclass(frozen=True, slots=True, order=True)
class PartitionKey:
    """Identifies a partition. Partitions are verified in the sort order of this class."""

    topic: str
    topic_id: Uuid
    partition: int

    @property
    def part(self) -> PartitionId:
        return PartitionId(self.topic_id, self.partition)

    def __str__(self) -> str:
        return f"{self.topic}-{self.partition}"


@dataclass(frozen=True, slots=True, kw_only=True)
class BucketListing:
    """The bucket-level metadata, which is read before any partition is verified."""

    archive: Archive | None
    partitions: tuple[PartitionKey, ...]
    """Sorted. Deleted topics are excluded, because their remaining objects are pending deletion."""
    claims: tuple[OwnerClaim, ...] = ()
    problems: tuple[str, ...] = field(default=())
    """The errors of the metadata objects that failed to parse. Each includes the object key."""
    files: Mapping[Uuid, TopicFile] = field(default_factory=dict)
    """The topic files, including tombstones."""
    unreadable_topics: frozenset[Uuid] = frozenset()
    """Topics whose file is among the `problems`."""


def list_bucket(bucket: Bucket) -> BucketListing:
    """Read the bucket's archive id, claims and topic files, and list its partitions. Raises RemoteUnavailable."""
    store, keys = bucket.store, bucket.keys
    problems: list[str] = []
    archive = None
    try:
        archive = read_archive(store, keys)
    except CorruptFile as error:
        problems.append(str(error))
    claims = []
    for epoch in list_claimed_epochs(store, keys):
        try:
            claim = read_claim(store, keys, epoch)
        except CorruptFile as error:
            problems.append(str(error))
        else:
            claims += [claim] if claim is not None else []
    files: dict[Uuid, TopicFile] = {}
    unreadable = set()
    for key in list_topic_keys(store, keys):
        try:
            file = read_topic(store, keys, key.topic, key.topic_id)
        except CorruptFile as error:
            problems.append(str(error))
            unreadable.add(key.topic_id)
        else:
            files |= {} if file is None else {key.topic_id: file}
    deleted = {topic_id for topic_id, file in files.items() if file.deleted_ms is not None}
    partitions = {partition for partition in _list_partitions(bucket) if partition.topic_id not in deleted}
    return BucketListing(
        archive=archive,
        partitions=tuple(sorted(partitions)),
        claims=tuple(claims),
        problems=tuple(problems),
        files=files,
        unreadable_topics=frozenset(unreadable),
    )


def _list_partitions(bucket: Bucket) -> Iterator[PartitionKey]:
    store, keys = bucket.store, bucket.keys
    for head in list_heads(store, keys):
        yield PartitionKey(head.topic, head.topic_id, head.partition)
    for folder in store.list_folders(keys.prefix):
        topic = keys.parse_topic_folder(folder)
        for inner in store.list_folders(folder) if topic is not None else ():
            number = inner[len(folder) : -1]
            if topic is not None and number.isascii() and number.isdigit():
                yield PartitionKey(*topic, int(number))


def list_partition(bucket: Bucket, key: PartitionKey, claims: Sequence[OwnerClaim]) -> PartitionListing:
    """Read a partition's head, its listing, and the manifests that the head lacks. Raises RemoteUnavailable."""
    store, keys = bucket.store, bucket.keys
    head, problem = None, None
    try:
        stored = read_head(store, keys, key.topic, key.topic_id, key.partition)
        head = None if stored is None else stored.head
    except CorruptFile as error:
        problem = str(error)
    entries = {entry.segment_id: entry for entry in head.entries} if head is not None else {}
    found = [
        _describe_segment(bucket, listed.name, listed.objects, entries.pop(listed.name.segment_id, None))
        for listed in list_segments(store, keys, keys.partition_folder(key.topic, key.topic_id, key.partition))
    ]
    for entry in entries.values():  # in the head, but without any object
        name = SegmentName(key.topic, key.topic_id, key.partition, entry.base, entry.segment_id)
        found.append(_describe_segment(bucket, name, {}, entry))
    runs = [(claim.epoch, claim.first_append(key.part)) for claim in claims]
    return PartitionListing(
        part=key.part,
        topic=key.topic,
        head=head,
        head_problem=problem,
        segments=tuple(segment for segment in found if isinstance(segment, SegmentToVerify)),
        corrupt_manifests=tuple(manifest for manifest in found if isinstance(manifest, CorruptManifest)),
        runs=tuple(RunStart(epoch, first) for epoch, first in runs if first is not None),
    )


def _describe_segment(
    bucket: Bucket, name: SegmentName, objects: Mapping[ObjectKind, ObjectInfo], entry: HeadEntry | None
) -> SegmentToVerify | CorruptManifest | None:
    """Describe a listed segment from its head *entry*, or else from its manifest.

    Return None for incomplete objects that the head does not list. They are an upload in progress, or orphans.
    """
    stem = bucket.keys.stem(name)
    if entry is not None:
        row = row_from_head(bucket.keys, name, entry)
        return SegmentToVerify(name=name, stem=stem, row=row, objects=objects, entry=entry)
    if len(objects) < len(ObjectKind):
        return None
    try:
        manifest, extras = read_manifest(bucket, stem)
    except NotFound:
        return None
    except CorruptFile as error:
        return CorruptManifest(name.base, str(error))
    manifest_entry = entry_of_manifest(manifest, extras)
    row = replace(row_from_head(bucket.keys, name, manifest_entry), owner_epoch=extras.epoch)
    return SegmentToVerify(name=name, stem=stem, row=row, objects=objects, manifest=(manifest, extras))


def read_manifest(bucket: Bucket, stem: str) -> tuple[Manifest, SegmentExtras]:
    """Raises NotFound, CorruptFile, RemoteUnavailable."""
    key = stem + ObjectKind.MANIFEST
    info, raw = bucket.store.get_with_info(key)
    return parse_manifest(raw, key), from_metadata(info.metadata)


def entry_of_manifest(manifest: Manifest, extras: SegmentExtras) -> HeadEntry:
    return HeadEntry(
        base=manifest.base,
        next_base=manifest.next_base,
        segment_id=manifest.segment_id,
        size_bytes=manifest.size_bytes,
        index_sizes=tuple(part.length for part in manifest.layout.parts()),
        largest_timestamp_ms=manifest.largest_timestamp_ms,
        records=extras.records,
        log_crc=extras.log_crc,
        indexes_crc=extras.indexes_crc,
        epochs=manifest.epochs,
    )
