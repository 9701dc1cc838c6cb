"""Downloads the pages of the heads that pinning may read, because pinning must not wait for the bucket. Blocking.

Pinning compares a head's entries with Kafka's files and with the pins. The older pages are downloaded on first use.
"""

from collections import defaultdict
from collections.abc import Iterable

from tierd.archive.inventory.head_summary import HeadSummary
from tierd.base.ids import TopicPartition
from tierd.remote.metadata.displaced_topics import is_displaced
from tierd.remote.metadata.heads import ALL_OFFSETS
from tierd.watch.pins.pin_manager import PinManager


def download_compared_pages(manager: PinManager, heads: Iterable[HeadSummary]) -> None:
    """Call this before pinning can see the *heads*. Thread-safe. Raises CorruptFile and RemoteUnavailable."""
    starts = _find_local_starts(manager)
    pages = [
        page
        for head in heads
        for page in head.list_undownloaded(
            0 if is_displaced(head.topic, head.topic_id) else starts[TopicPartition(head.topic, head.partition)]
        )
    ]
    manager.context.bucket.transfers.map(lambda page: page.download(), pages)


def _find_local_starts(manager: PinManager) -> defaultdict[TopicPartition, int]:
    """Return the lowest offset that pinning compares, by name: discarded pins and new topics have other ids."""
    if not manager.scanned_ms:
        return defaultdict(int)
    pins, starts = manager.pins, defaultdict[TopicPartition, int](lambda: ALL_OFFSETS)
    found = [(replica.name, min((*replica.expired, *replica.bases))) for replica in manager.broker.replicas.values()]
    found += pins.list_first_bases()
    # The leader epochs that are kept with stranded pins may reach further back than their records.
    found += [(name, 0) for stranded in pins.stranded() if (name := pins.name_of(stranded.part))]
    for name, offset in found:
        starts[name] = min(starts[name], offset)
    return starts
