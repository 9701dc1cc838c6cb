"""Chooses the topics of a restore and their names, and collects the reasons for refusing it."""

from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from contextlib import contextmanager
from dataclasses import dataclass, replace
from difflib import get_close_matches

from tierd.base.errors import ArchiveNotFound, StartRefused, TierdError, TopicNotArchived, UsageError
from tierd.base.ids import Uuid
from tierd.config.topic_names import MAX_CHARS, find_unmatched
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.inventory.archive_contents import ArchiveContents
from tierd.reader.inventory.deleted_records import DeletedRange, describe_deleted_records, describe_deleted_topic
from tierd.recovery.restore.journal import PlannedTopic, RestoreRequest
from tierd.remote.format.topic_files import TopicFile
from tierd.remote.format.views import ArchivedTopic
from tierd.remote.stores.factory import advise_on_empty_location
from tierd.storage.format.file_names import is_topic


# --- Chooses the topics of a restore and their names, and finds the deleted data that it leaves out.
@dataclass(frozen=True, slots=True)
class LeftOut:
    """Deleted records that the request covers, and that are still recoverable."""

    name: str
    """The name under which --include-deleted restores them."""
    topic_id: Uuid
    tombstone: TopicFile | None
    """None unless the whole topic is deleted."""
    ranges: Sequence[DeletedRange]
    messages: Sequence[str]


@dataclass(frozen=True, slots=True)
class TopicSelection:
    topics: Sequence[ArchivedTopic]
    excluded_ids: frozenset[Uuid]
    left_out: tuple[LeftOut, ...] = ()
    notes: tuple[str, ...] = ()


def select_topics(
    contents: ArchiveContents, request: RestoreRequest, planned: Sequence[PlannedTopic]
) -> TopicSelection:
    """Select the topics to restore.

    *planned* has the topics of an interrupted run. They are kept if its cut has chosen them, if deletions are included,
    or if one of their names has passed to another topic. Raises UsageError, StartRefused.
    """
    with_deleted = _name_as_of(contents, request.until_ms)
    found = with_deleted if request.include_deleted else contents.live
    is_renamed = any(item.name in found and found[item.name].topic_id != item.source for item in planned)
    if planned and (request.live_only or request.include_deleted or is_renamed):
        chosen = [_find_planned(contents, item) for item in planned]
    else:
        _check_names(contents, request, found)
        chosen = [found[name] for name in sorted(found) if _is_requested(request, found[name])]
    if not chosen:
        raise UsageError("--exclude-topic leaves no topic to restore")
    notes = [note for topic in chosen for note in _describe_choice(contents, topic)]
    if not request.live_only:  # it restores each topic without the id in its name
        notes += (f"topic {item.name} is restored as {_shorten(item)}" for item in chosen if len(item.name) > MAX_CHARS)
        chosen = [replace(topic, name=_shorten(topic)) for topic in chosen]
    for topic in chosen:
        if not is_topic(topic.original_name):
            raise UsageError(
                f"cannot restore topic {topic.name!r}: it is not a valid Kafka topic name; omit it with --exclude-topic"
            )
    excluded_ids = frozenset(topic.topic_id for name, topic in found.items() if request.excludes(name))
    left_out = tuple(_left_out(contents, request, chosen, with_deleted))
    selection = TopicSelection(chosen, excluded_ids, left_out, tuple(notes))
    if planned and request.live_only:
        return omit_topics(selection, {item.topic_id for item in found.values()} - {item.source for item in planned})
    return selection


def find_named_ids(selection: TopicSelection, absent_ids: Set[Uuid], request: RestoreRequest) -> frozenset[Uuid]:
    """Return the topics that did not exist at the cut, but come back because *request* names them exactly.

    If another topic had the name at the cut, it refers to that one.
    """
    taken = {topic.original_name for topic in selection.topics if topic.topic_id not in absent_ids}
    named = (topic for topic in selection.topics if topic.name in request.wanted and topic.name not in taken)
    return frozenset(topic.topic_id for topic in named if topic.topic_id in absent_ids)


def omit_topics(selection: TopicSelection, absent_ids: Set[Uuid]) -> TopicSelection:
    """Leave out the topics that did not exist at the cut, for `--live-only`. Raises UsageError if none remains."""
    live = [topic for topic in selection.topics if topic.topic_id not in absent_ids]
    if not live:
        raise UsageError(
            "none of the selected topics existed at the cut; name them, add --no-live-only, or give an earlier --until"
        )
    return replace(selection, topics=live, excluded_ids=selection.excluded_ids.union(absent_ids))


def use_original_names(selection: TopicSelection, named_ids: Set[Uuid]) -> TopicSelection:
    """Give the topics that existed at the cut their original names. Those in *named_ids* keep the requested ones."""
    topics = [
        replace(topic, name=_shorten(topic) if topic.topic_id in named_ids else topic.original_name)
        for topic in selection.topics
    ]
    return replace(selection, topics=topics)


def _is_requested(request: RestoreRequest, topic: ArchivedTopic) -> bool:
    """Return whether *request* selects *topic*.

    With `--live-only`, a name refers to whichever topic had it at the cut.
    """
    names = (topic.name, topic.original_name) if request.live_only else (topic.name,)
    return any(map(request.wants, names)) and not any(map(request.excludes, names))


def _shorten(topic: ArchivedTopic) -> str:
    """Return the topic's name, cut before its id suffix if that has made it too long for Kafka."""
    suffix = topic.name.removeprefix(topic.original_name)
    return topic.original_name[: MAX_CHARS - len(suffix)] + suffix if suffix else topic.name


def _name_as_of(contents: ArchiveContents, until_ms: int | None) -> dict[str, ArchivedTopic]:
    """Return the live and the recoverable topics by name.

    With *until_ms*, a name belongs to the last topic that was created under it before then. If that is a deleted one,
    it displaces the live topic, which did not exist yet.
    """
    topics = contents.recoverable | contents.live
    if until_ms is None:
        return topics
    older = (topic for topic in contents.recoverable.values() if topic.created_ms < until_ms)
    owners = {contents.tombstones[item.topic_id].topic: item for item in sorted(older, key=lambda t: t.created_ms)}
    for name, owner in owners.items():
        if (current := topics[name]).created_ms >= until_ms:
            del topics[owner.name]
            topics[name] = replace(owner, name=name)
            if name not in contents.live:
                topics[f"{name}.{current.topic_id}"] = replace(current, name=f"{name}.{current.topic_id}")
    return topics


def _find_planned(contents: ArchiveContents, planned: PlannedTopic) -> ArchivedTopic:
    live = (topic for topic in contents.live.values() if topic.topic_id == planned.source)
    deleted = contents.inventory.deleted_topics.get(planned.source) if contents.include_deleted else None
    if (topic := deleted or next(live, None)) is None:
        url = contents.inventory.bucket.url
        state = f"is no longer in {url}; restore to another directory"
        if planned.source in contents.tombstones and not contents.include_deleted:
            state = "has been deleted since; restore to another directory with --include-deleted"
        raise StartRefused(f"cannot resume: topic {planned.name!r} {state}")
    return replace(topic, name=planned.name)


def _check_names(contents: ArchiveContents, request: RestoreRequest, found: Mapping[str, ArchivedTopic]) -> None:
    url = contents.inventory.bucket.url
    unknown = find_unmatched((*request.wanted, *request.excluded), found)
    if found:
        if unknown:
            raise TopicNotArchived(_explain_missing_topic(contents, unknown[0], found))
        return
    explained = filter(None, map(contents.explain_deleted, (*unknown, *sorted(contents.recoverable))))
    deleted = next(explained, None)
    if contents.recoverable:
        raise StartRefused(f"{url} contains only deleted topics, which `tierd ls` lists: {deleted}")
    raise ArchiveNotFound(f"{url} contains no topic to restore; {deleted or advise_on_empty_location(url)}")


def _explain_missing_topic(contents: ArchiveContents, name: str, found: Mapping[str, ArchivedTopic]) -> str:
    bucket = contents.inventory.bucket
    renamed = next((item.name for item in found.values() if name == f"{item.name}.{item.topic_id}"), None)
    if renamed is None and (explanation := contents.explain_deleted(name) or contents.explain_unarchived(name)):
        return explanation
    close = [renamed] if renamed else get_close_matches(name, found, n=1)
    return f"{bucket.url} has no topic {name!r}" + (f": did you mean {close[0]}?" if close else "")


def _describe_choice(contents: ArchiveContents, topic: ArchivedTopic) -> Iterator[str]:
    yield from contents.describe_unknown_loss(topic)
    if topic.topic_id in contents.tombstones and (newer := contents.live.get(topic.name)) is not None:
        yield f"topic {topic.name}: the newer topic of this name (id {newer.topic_id}) is not restored"


def _left_out(
    contents: ArchiveContents,
    request: RestoreRequest,
    chosen: Sequence[ArchivedTopic],
    with_deleted: Mapping[str, ArchivedTopic],
) -> Iterator[LeftOut]:
    def may_precede_cut(segment: RemoteSegment) -> bool:
        return request.until_ms is None or (segment.smallest_timestamp_ms or 0) < request.until_ms

    for topic in () if request.include_deleted else chosen:
        if ranges := contents.deleted_ranges(topic, may_precede_cut):
            sentences = describe_deleted_records(topic.name, ranges, contents.now_ms)
            messages = [f"{sentence}; NOT RESTORED without --include-deleted" for sentence in sentences]
            yield LeftOut(topic.name, topic.topic_id, None, ranges, messages)
    chosen_ids, chosen_names = {topic.topic_id for topic in chosen}, {topic.name for topic in chosen}
    for name, topic in sorted(with_deleted.items()):
        file = contents.tombstones.get(topic.topic_id)
        if file is None or topic.topic_id in chosen_ids or any(map(request.excludes, (name, file.topic))):
            continue
        if request.wants(file.topic) and (ranges := contents.deleted_ranges(topic, may_precede_cut)):
            flags = "--include-deleted" + (f" --topic {name}" if request.wanted and name != file.topic else "")
            state = describe_deleted_topic(file, ranges, contents.now_ms)
            which = f"topic {name}" if file.topic not in contents.live else f"an earlier topic named {file.topic}"
            is_noted = file.topic in chosen_names  # by `find_not_covered`
            messages = [] if is_noted else [f"{which} {state}; NOT RESTORED without {flags}"]
            yield LeftOut(name, topic.topic_id, file, ranges, messages)


# --- Collects the reasons for which a recovery is refused, so that the operator learns all of them from one attempt.
class Refusals:
    def __init__(self, errors: Iterable[TierdError] = ()) -> None:
        self.errors = list(errors)

    @contextmanager
    def collect(self) -> Iterator[None]:
        """Continue after the block if it raises StartRefused."""
        try:
            yield
        except StartRefused as error:
            self.errors.append(error)

    def join(self) -> TierdError:
        """Return the first error, whose type decides the exit code, with the lines of the others added."""
        first, *others = self.errors
        if others:
            first.args = ("\n".join(map(str, self.errors)),)
        return first

    def raise_all(self) -> None:
        if self.errors:
            raise self.join()
