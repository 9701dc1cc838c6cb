"""Builds an in-memory bucket with one topic of many partitions, each with a head and copies of recorded segments."""

import json
from collections import Counter
from dataclasses import replace

from kit.builders.aiven_buckets import KEYS, recorded_bucket
from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from tierd.reader.catalog.segment_loader import entry_of_manifest
from tierd.remote.crc import crc32c
from tierd.remote.format.heads import HEAD, Head
from tierd.remote.format.segment.manifest import from_metadata, parse_manifest
from tierd.remote.object_keys import ObjectKind


def small_partitions(partitions: int, segments: int = 1) -> MemoryStore:
    """Return a store with the first *segments* (up to 4) of the `plain` recording in each partition, under KEYS."""
    source, recorded = recorded_bucket("plain")
    store = MemoryStore(FakeClock())
    for partition in range(partitions):
        entries = []
        for segment in recorded.segments[:segments]:
            objects = {kind: source.get(segment.stem + kind) for kind in ObjectKind}
            document = json.loads(objects[ObjectKind.MANIFEST])
            identity = document["remoteLogSegmentMetadata"]["remoteLogSegmentId"]["topicIdPartition"]
            identity["topicPartition"]["partition"] = partition
            objects[ObjectKind.MANIFEST] = json.dumps(document).encode()
            for kind, raw in objects.items():
                store.put(KEYS.segment(replace(segment.name, partition=partition), kind), raw, crc32c=crc32c(raw))
            entries.append(entry_of_manifest(parse_manifest(objects[ObjectKind.MANIFEST], ""), from_metadata(None)))
        topic_id = recorded.segments[0].part.topic_id
        head = Head(
            topic="plain", topic_id=topic_id, partition=partition, epoch=0, incarnation=topic_id, updated_ms=0,
            copied_to=entries[-1].next_base, entries=tuple(entries),
        )  # fmt: skip
        HEAD.put(store, KEYS.head("plain", topic_id, partition), head)
    return store


class RequestLog:
    """Records the requests to a store."""

    def __init__(self, store: MemoryStore) -> None:
        self._requests: list[tuple[str, str]] = []
        store.before = lambda operation, key: self._requests.append((operation, key))

    @property
    def lists(self) -> int:
        return sum(operation.startswith("list") for operation, _ in self._requests)

    @property
    def gets(self) -> Counter[str]:
        """The number of GETs by key."""
        return Counter(key for operation, key in self._requests if operation.startswith("get"))
