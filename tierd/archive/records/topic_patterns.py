"""Resolves the topic names and patterns of `tierd replay` and `tierd export`, by the rules of `tierd restore`."""

from collections.abc import Callable, Collection, Iterator, Sequence

from tierd.archive.inventory.archive_contents import ArchiveContents
from tierd.archive.records.archive_reader import ArchiveReader
from tierd.base.errors import ArchiveNotFound, TopicNotArchived, UsageError
from tierd.config.topic_names import SCHEMAS_TOPIC, find_unmatched, is_pattern, matches_any
from tierd.config.topic_precedence import is_internal
from tierd.remote.metadata.kafka_topic_settings import read_kafka_topic_settings
from tierd.remote.status.views import ArchivedTopic


def match_topics(
    archive: ArchiveReader,
    wanted: Sequence[str],
    excluded: Sequence[str],
    warn: Callable[[str], None],
    is_reserved: Callable[[str], bool] = lambda _: False,
    *,
    with_namesakes: bool = False,
) -> list[ArchivedTopic]:
    """Return the topics that match *wanted*, or all if that is empty: `_schemas` first, and the others by name.

    One scan covers them all. No pattern matches a topic whose original name *is_reserved*. *warn* receives a note for
    each matching topic that is not returned, unless it is *excluded*. Raises UsageError if a name or wanted pattern
    matches nothing, StartRefused if the archive has no topics, and RemoteUnavailable.

    *with_namesakes* also selects and excludes the earlier topics of a name.
    """
    names = [text for text in wanted if not is_pattern(text)]
    patterns = [text for text in wanted if is_pattern(text)] if wanted else ["*"]
    scanned = None if patterns or excluded else names
    contents, bucket = archive.contents(scanned), archive.inventory.bucket
    chosen = {topic.name: topic for topic in map(archive.topic, names)}
    omitted = dict(_explain_unreadable(contents)) if scanned is None else {}
    for name, topic in contents.readable.items():
        if is_reserved(topic.original_name) and name not in chosen:
            omitted[name] = f"topic {name!r} is left out, because its name is reserved"
        elif matches_any(name, patterns) or (with_namesakes and matches_any(topic.original_name, wanted)):
            chosen[name] = topic
    # The read of a topic notes its deleted predecessors.
    noted = {name for name, topic in contents.recoverable.items() if topic.original_name in chosen}
    for name in sorted(omitted.keys() - noted):
        if matches_any(name, patterns) and not matches_any(name, excluded):
            warn(omitted[name])
    if not (wanted or chosen):
        archive.require_archive()
        raise ArchiveNotFound(f"{bucket.url} contains no topic to read; `tierd ls` lists its contents")
    if unknown := find_unmatched(patterns, chosen):
        raise TopicNotArchived(f"{bucket.url} has no topic that matches {unknown[0]!r}; `tierd ls` lists its topics")
    _check_excluded(excluded, {*contents.readable, *omitted}, warn)
    kept = [topic for name, topic in chosen.items() if not matches_any(name, excluded)]
    if with_namesakes:
        kept = [topic for topic in kept if not matches_any(topic.original_name, excluded)]
    if not kept:
        raise UsageError("--exclude-topic leaves no topic")
    return sorted(kept, key=lambda topic: (topic.name != SCHEMAS_TOPIC, topic.name))


def _check_excluded(excluded: Sequence[str], known: Collection[str], warn: Callable[[str], None]) -> None:
    """A name without a match is probably misspelled. A pattern without one must not stop a scheduled command."""
    for text in find_unmatched(excluded, known):
        message = f"--exclude-topic: the archive has no topic that matches {text!r}"
        if not is_pattern(text):
            raise UsageError(f"{message}; `tierd ls` lists its topics")
        warn(message)


def _explain_unreadable(contents: ArchiveContents) -> Iterator[tuple[str, str]]:
    """Yield the name of each topic that is deleted or has only its settings in the archive, and a message."""
    bucket, readable = contents.inventory.bucket, contents.readable
    yield from ((name, contents.explain_deleted(name) or "") for name in contents.recoverable if name not in readable)
    settings = read_kafka_topic_settings(bucket.store, bucket.keys)
    for item in settings.topics if settings else ():
        if item.deleted_ms is None and item.topic not in readable and not is_internal(item.topic):
            yield item.topic, f"topic {item.topic!r} is left out, because its records were not archived"
