"""Finds the archived history of a topic of the source, and decides what its unarchived records mean. No I/O."""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from tierd.archive.verify.findings import Verdict
from tierd.base.clock import format_timestamp
from tierd.base.ids import Uuid
from tierd.config.topic_precedence import LOCAL_ONLY_TOPICS
from tierd.remote.metadata.topic_histories import next_history_id
from tierd.tools.source_check.inputs import ArchiveSummary, Origin, SourceTopic
from tierd.tools.source_check.results import SourceFinding, State, TopicResult

PENDING = SourceFinding(State.BEHIND, Verdict.WARNING)
"""The meaning of the unarchived records of a topic that is being archived."""


def require_equal(topic: TopicResult) -> TopicResult:
    """Make every difference a FAILURE. A topic is compared by name before it is deleted, which would lose the rest."""

    def judge(findings: Sequence[SourceFinding]) -> list[SourceFinding]:
        return [item if item.state is State.EQUAL else replace(item, verdict=Verdict.FAILURE) for item in findings]

    partitions = [replace(item, findings=judge(item.findings)) for item in topic.partitions]
    return replace(topic, findings=judge(topic.findings), partitions=partitions)


def find_archived_id(topic: SourceTopic, archive: ArchiveSummary) -> Uuid | None:
    """Return the id of the newest history of *topic* in the archive. An earlier topic of that name is none."""
    found = next((item for item in _list_candidates(topic, archive) if archive.names.get(item) == topic.name), None)
    while found is not None and (refetched := next_history_id(found)) in archive.names:
        found = refetched
    return found


def _list_candidates(topic: SourceTopic, archive: ArchiveSummary) -> Iterator[Uuid]:
    """Yield the ids under which the topic may be archived, best evidence first."""
    settings = archive.settings.get(topic.name, ())
    for entry in settings:
        if entry.topic_id is not None and entry.deleted_ms is None and entry.kafka_topic_id == topic.topic_id:
            yield entry.topic_id
    histories = archive.histories.get(topic.name, ())
    if topic.topic_id is not None:
        yield from (history.topic_id for history in reversed(histories) if history.kafka_topic_id == topic.topic_id)
        yield topic.topic_id
    # Only the name is left, if either side has no id from Kafka.
    if topic.topic_id is None:
        named = [topic_id for topic_id, name in archive.names.items() if name == topic.name]
    else:
        named = [history.topic_id for history in histories[-1:] if history.kafka_topic_id is None]
    ended = {entry.topic_id for entry in settings if entry.deleted_ms is not None or entry.kafka_topic_id is not None}
    yield from (topic_id for topic_id in named[-1:] if topic_id not in ended)
    for entry in settings:  # an upgrade is giving the source topic ids
        if entry.topic_id is not None and entry.deleted_ms is None and None in (entry.kafka_topic_id, topic.topic_id):
            yield entry.topic_id


def find_exclusion(topic: SourceTopic, archive: ArchiveSummary) -> SourceFinding | None:
    """Return why the topic is not archived, if every current instance reports a reason."""
    if topic.name in LOCAL_ONLY_TOPICS:
        return SourceFinding(State.NOT_SELECTED, Verdict.OK, "internal to Kafka")
    reasons = [item.explain_exclusion(topic.name, is_compacted=topic.is_compacted) for item in archive.selections]
    return SourceFinding(State.NOT_SELECTED, Verdict.OK, reasons[0] or "") if reasons and all(reasons) else None


def explain_absence(topic: SourceTopic, archive: ArchiveSummary, first_ms: int | None) -> SourceFinding:
    """Classify a topic that is neither in the archive nor known to be excluded.

    *first_ms* is the timestamp of its oldest record. Kafka does not tell when a topic was created, and a producer can
    backdate records, so an old timestamp proves no loss.
    """
    settings = archive.settings.get(topic.name, ())
    is_listed = any(entry.deleted_ms is None and entry.kafka_topic_id == topic.topic_id for entry in settings)
    is_older = first_ms is not None and archive.listed_ms is not None and first_ms < archive.listed_ms
    is_newer = first_ms is not None and archive.listed_ms is not None and first_ms >= archive.listed_ms
    if not archive.selections:
        detail = "not in the archive, which does not record whether the topic is selected"
        if is_newer:
            return SourceFinding(
                State.BEHIND, Verdict.WARNING, f"newer than the archive, and {detail}", since_ms=first_ms
            )
        remedy = "; a daemon of this release records that" if archive.origin in (Origin.MIRROR, Origin.WATCH) else ""
        return SourceFinding(State.UNKNOWN, Verdict.WARNING, detail + remedy)
    if topic.cleanup_policy is None and not all(selection.compacted for selection in archive.selections):
        detail = "not in the archive, which leaves out compacted topics; its cleanup policy needs DescribeConfigs"
        return SourceFinding(State.UNKNOWN, Verdict.WARNING, detail)
    if is_older and not is_listed:
        assert first_ms is not None
        return SourceFinding(
            State.UNKNOWN,
            Verdict.WARNING,
            f"selected, but not in the archive, although it has a record dated {format_timestamp(first_ms)}; unless "
            "the topic is new, check that the daemon's Kafka user may describe it",
        )
    return SourceFinding(State.BEHIND, Verdict.WARNING, "not in the archive yet", since_ms=first_ms)
