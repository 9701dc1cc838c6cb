"""Numbered snapshots of a Kafka cluster's metadata, which several writers share (LAYOUT.md, "Kafka snapshots").

Calls block. All of them may raise RemoteUnavailable.
"""

import logging
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

from tierd.base.errors import CorruptFile
from tierd.remote import crc
from tierd.remote.errors import NotFound
from tierd.remote.metadata.corrupt_read_retry import retry_if_corrupt
from tierd.remote.metadata.json_document import NewerFormat
from tierd.remote.object_keys import KafkaSeries, KafkaSnapshotKey, Keys
from tierd.remote.store import ObjectStore

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, order=True)
class ListedSnapshot:
    sequence: int
    key: str
    modified_ms: int
    """On the bucket's clock."""


def list_snapshots(store: ObjectStore, keys: Keys, series: KafkaSeries, first: int = 0) -> list[ListedSnapshot]:
    """List the files of a series from sequence *first* on, oldest first."""
    after = keys.kafka_snapshot(series, first - 1) if first else None
    listed = ((keys.parse(info.key), info) for info in store.list(keys.kafka_folder(series), start_after=after))
    return sorted(
        ListedSnapshot(key.sequence, info.key, info.modified_ms)
        for key, info in listed
        if isinstance(key, KafkaSnapshotKey)
    )


def read_snapshots[T](
    store: ObjectStore, listed: Sequence[ListedSnapshot], parse: Callable[[bytes, str], T]
) -> Iterator[T]:
    """Yield the readable files among *listed*, newest first. Corrupt ones are logged. Raises NewerFormat."""

    def read(key: str) -> T:
        return parse(store.get(key), key)

    for snapshot in reversed(listed):
        try:
            yield retry_if_corrupt(partial(read, snapshot.key))
        except NotFound:
            continue  # pruned since the listing
        except NewerFormat:
            raise
        except CorruptFile as error:
            log.error("skipping a corrupt snapshot of Kafka's metadata: %s", error)


def put_snapshot(store: ObjectStore, keys: Keys, series: KafkaSeries, sequence: int, raw: bytes) -> ListedSnapshot:
    """Create a file. Raises PreconditionFailed if another writer has created it."""
    key = keys.kafka_snapshot(series, sequence)
    return ListedSnapshot(sequence, key, store.put(key, raw, crc32c=crc.crc32c(raw), if_none_match=True).modified_ms)
