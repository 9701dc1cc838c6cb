"""Finds topic files that are missing from the bucket or out of date. No I/O.

Records stay readable without a topic file, but a restore then lacks settings and empty partitions, and brings back a
topic that was deleted.
"""

from collections.abc import Container, Iterable, Iterator, Mapping

from tierd.archive.catalog.topic_state import TopicState
from tierd.archive.verify.listing import BucketListing
from tierd.base.ids import Uuid
from tierd.base.text import counted
from tierd.remote.metadata.topic_files import TopicFile
from tierd.remote.object_keys import Keys


def check_topic_files(
    keys: Keys, listing: BucketListing, unwritten: Iterable[TopicState] = (), ended: Container[Uuid] = ()
) -> Iterator[str]:
    """One warning per topic. *unwritten*: the topic changes that a local catalog has not yet written to the bucket.

    *ended* are the topics whose heads show that Kafka has deleted them. A short-lived one never gets a file.
    """
    if listing.archive is None:
        return  # Aiven's plugin writes no topic files
    local = {topic.topic_id: topic for topic in unwritten}
    partitions = {(topic.topic, topic.topic_id): 0 for topic in local.values()}
    partitions |= {(key.topic, key.topic_id): key.partition + 1 for key in listing.partitions}
    for (name, topic_id), count in sorted(partitions.items()):
        if topic_id in ended and topic_id not in listing.files:
            continue
        if topic_id not in listing.unreadable_topics and (problem := _problem(topic_id, count, listing.files, local)):
            yield f"topic {name}: {keys.topic_file(name, topic_id)} {problem}"


def _problem(
    topic_id: Uuid, partitions: int, files: Mapping[Uuid, TopicFile], local: Mapping[Uuid, TopicState]
) -> str | None:
    file, topic = files.get(topic_id), local.get(topic_id)
    if file is not None and file.deleted_ms is not None:
        return None
    if topic is not None and topic.deleted_ms is not None:
        return "does not record that the topic was deleted; a restore would bring the topic back"
    if file is None:
        return "is missing; a restore would lack the topic's settings and its partitions without archived records"
    expected = max(partitions, 0 if topic is None else topic.partitions)
    if file.partitions < expected:
        return f"is out of date: it records {counted(file.partitions, 'partition')}, the topic has at least {expected}"
    if topic is not None and dict(topic.config) != dict(file.config):
        return "is out of date: it does not have the topic's current settings"
    return None
