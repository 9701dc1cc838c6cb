"""The topics that a node in watch or archive mode serves, kept in its catalog for `tierd status` after a stop.

The catalog's other rows do not show them: a partition has none until something of it is in the bucket.
"""

import json
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

from tierd.archive.catalog.catalog import Catalog
from tierd.archive.inventory.archived_topics import NameCandidate, assign_names
from tierd.base.errors import DiskFull
from tierd.base.ids import Uuid
from tierd.remote.status.views import ArchivedTopic

_KEY = "served_topics"


class ServedTopic(NamedTuple):
    topic_id: Uuid
    name: str
    """The name that clients see."""
    partitions: int


def store_served_topics(catalog: Catalog, topics: Iterable[ArchivedTopic]) -> None:
    """Blocking. A full disk leaves this to the next scan, which must not fail, because it releases pins."""
    text = json.dumps(sorted((str(topic.topic_id), topic.name, len(topic.partitions)) for topic in topics))
    if catalog.get(_KEY) != text:
        with suppress(DiskFull):
            catalog.put(_KEY, text)


def load_served_topics(catalog: Catalog) -> list[ServedTopic]:
    if (text := catalog.get(_KEY)) is None:
        return _infer_from_partitions(catalog)
    return [ServedTopic(Uuid.parse(topic_id), name, count) for topic_id, name, count in json.loads(text)]


def _infer_from_partitions(catalog: Catalog) -> list[ServedTopic]:
    """Release 0.4.0 and earlier did not store the topics."""
    counts: dict[tuple[str, Uuid], int] = {}
    newest_ms: dict[Uuid, int] = {}
    for row in catalog.partitions():
        topic_id, last = row.part.topic_id, catalog.last(row.part)
        counts[row.topic, topic_id] = max(row.part.partition + 1, counts.get((row.topic, topic_id), 0))
        newest_ms[topic_id] = max(newest_ms.get(topic_id, 0), last.remote.append_ms if last else 0)
    names = assign_names(NameCandidate(topic, topic_id, newest_ms[topic_id]) for topic, topic_id in counts)
    return [ServedTopic(topic_id, names[topic_id], count) for (_, topic_id), count in counts.items()]
