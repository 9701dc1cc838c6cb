"""Finds the archived topics that `tierd replay` reads, none of which may be a topic that it writes. Blocking."""

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress

from tierd.base.errors import StartRefused, UsageError
from tierd.base.text import ShellCommand, printable
from tierd.config.topic_names import find_name_error
from tierd.config.topic_precedence import is_internal
from tierd.query.records.selection import Selection
from tierd.recovery.replay.progress import ReplayKey, parse_history
from tierd.recovery.replay.request import ReplayResult
from tierd.recovery.replay.target_cluster import read_progress
from tierd.recovery.replay.target_settings import TargetTopic
from tierd.recovery.replay.topic_replay import ReplayContext
from tierd.remote.format.claims import read_archive
from tierd.remote.format.kafka_snapshots import KafkaTopicSettings, read_kafka_topic_settings
from tierd.remote.format.topic_files import TopicIdFile, read_topic_ids
from tierd.remote.format.views import ArchivedTopic


def resolve_sources(
    context: ReplayContext,
    results: Sequence[ReplayResult],
    existing: Mapping[str, TargetTopic],
    cluster_id: str,
    *,
    refuses_identical: bool,
) -> None:
    """Where a source is a target, replace it with the source of earlier runs. Otherwise, with *refuses_identical*, set
    the result's error.

    *existing* has the targets and the progress topic, if they exist. Raises TargetError and RemoteUnavailable.
    """
    archive, cluster, request = context.archive, context.cluster, context.request
    written = {result.target for result in results} & existing.keys()
    sources = {result.topic: archive.topic(result.topic) for result in results}
    suspects = {name: source for name, source in sources.items() if source.original_name in written}
    if not (suspects := _find_identical(context, suspects, existing, cluster_id)):
        return
    targets = [existing[source.original_name] for source in suspects.values()]
    # A killed run can be fenced only once its source is known, so this does not wait for open transactions.
    progress_topic = existing.get(request.progress_topic)
    records = {} if progress_topic is None else read_progress(cluster, progress_topic, [item.name for item in targets])
    end_offsets = cluster.end_offsets(targets)

    def resolve(result: ReplayResult, source: ArchivedTopic, target: TargetTopic) -> None:
        name, ends = target.name, end_offsets[target.name]
        replays = parse_history(
            records.get(name, ()), name, target.topic_id, is_unwritten=not any(ends.values())
        ).replays
        if is_other_log(source, ends, replays):
            return
        if result.target != name:
            raise StartRefused(f"this replay would both read and write topic {name}; omit it with --exclude-topic")
        older = archive.namesakes(result.topic)
        resumed = find_resumed(older, replays, request.selection) if result.topic == name else None
        if resumed is None:
            raise explain_self_replay(name, older, {file.topic_id for file in archive.inventory.deleted})
        context.warn(
            f"the archived topic {name} is now the target itself; the source is {resumed.name}, as in earlier runs"
        )
        result.topic = archive.topic(resumed.name).name

    for result in results:
        if (source := suspects.get(result.topic)) is not None:
            with result.catch() if refuses_identical else suppress(StartRefused):
                resolve(result, source, existing[source.original_name])


def _find_identical(
    context: ReplayContext, sources: Mapping[str, ArchivedTopic], targets: Mapping[str, TargetTopic], cluster_id: str
) -> dict[str, ArchivedTopic]:
    """Return the *sources* that have the identity of the target with their original name."""
    if not sources:
        return {}
    bucket = context.archive.inventory.bucket
    with bucket.transfers.group() as group:
        reading = group.submit(read_archive, bucket.store, bucket.keys)
        describing = group.submit(read_kafka_topic_settings, bucket.store, bucket.keys)
        files = list(
            group.imap(lambda item: read_topic_ids(bucket.store, bucket.keys, item.original_name), sources.values())
        )
        archived_id = None if (owner := reading.result()) is None else owner.kafka_cluster
        described = {} if (settings := describing.result()) is None else settings.by_id()
    return {
        name: source
        for (name, source), (assigned, _) in zip(sources.items(), files, strict=True)
        if has_same_identity(
            source, targets[source.original_name], assigned, cluster_id, archived_id, described.get(source.topic_id)
        )
    }


# --- Names the targets of `tierd replay`, and decides whether it would read a topic that it writes. No I/O.
# A replay that recovers a topic under its own name creates a new topic in the archived cluster. Once that is archived,
# the name refers to the target.
def default_target(source: ArchivedTopic) -> str:
    """Return the name that the topic had in its cluster. An internal topic keeps its id suffix."""
    return source.name if is_internal(source.original_name) else source.original_name


def check_name(name: str, remedy: str, progress_topic: str | None = None) -> None:
    """Raise UsageError unless a replay may write to a topic of that name."""
    if error := find_name_error(name) or (is_internal(name) and f"{name} is an internal topic"):
        raise UsageError(f"{printable(error, 1_000)}; choose another name with {remedy}")
    if name == progress_topic:
        raise UsageError(f"{name} is the progress topic; choose another name with {remedy}")


def check_names(results: Sequence[ReplayResult], progress_topic: str) -> None:
    """Set the error of each result whose target has an unusable name, or another source too."""
    sources: dict[str, str] = {}
    for result in results:
        with result.catch():
            check_name(result.target, "--to-topic", progress_topic)
            if (other := sources.setdefault(result.target, result.topic)) != result.topic:
                raise UsageError(f"its target {result.target} is that of {other} too; replay it with --to-topic")


def has_same_identity(
    source: ArchivedTopic,
    target: TargetTopic,
    assigned: TopicIdFile,
    cluster_id: str,
    archived_cluster_id: str | None,
    described: KafkaTopicSettings | None = None,
) -> bool:
    """Compare the topic ids. If one side has no id from Kafka, compare the names and the cluster ids instead."""
    kafka_id = source.topic_id
    history = next((item for item in assigned.histories if item.topic_id == source.topic_id), None)
    if history is not None:
        kafka_id, archived_cluster_id = history.kafka_topic_id or kafka_id, history.cluster_id or archived_cluster_id
    described_id = None if described is None else described.kafka_topic_id
    if target.topic_id in (str(source.topic_id), str(kafka_id), str(described_id or kafka_id)):
        return True
    lacks_id = target.topic_id is None or (history is not None and history.kafka_topic_id is None)
    lacks_id |= described is not None and described.deleted_ms is None and described.kafka_topic_id is None
    return lacks_id and (source.name, archived_cluster_id) == (target.name, cluster_id)


def is_other_log(source: ArchivedTopic, end_offsets: Mapping[int, int], replays: Collection[ReplayKey]) -> bool:
    """Whether a target with the identity of *source* is another log: it ends before the archive, or did so when an
    earlier replay began. That is a copy from `restore --keep-ids`, or a re-created topic without an id."""
    is_behind = any(item.log_end > end_offsets.get(number, 0) for number, item in enumerate(source.partitions))
    return is_behind or any(key.topic_id == str(source.topic_id) for key in replays)


def find_resumed(
    older: Collection[ArchivedTopic], replays: Collection[ReplayKey], selection: Selection
) -> ArchivedTopic | None:
    """Return the only one of *older* of which the target has progress. Progress of *selection* takes precedence."""
    for keys in ([key for key in replays if key.selection == selection], replays):
        if found := [topic for topic in older if any(key.topic_id == str(topic.topic_id) for key in keys)]:
            return found[0] if len(found) == 1 else None
    return None


def explain_self_replay(target: str, older: Collection[ArchivedTopic], deleted_ids: Collection[object]) -> StartRefused:
    text = (
        f"the source is the target topic {target} itself, so the replay would duplicate its records; "
        "--to-topic or --topic-prefix names another target"
    )
    commands = [f"`{_build_replay_command(topic, is_deleted=topic.topic_id in deleted_ids)}`" for topic in older]
    if commands:
        text += f". To replay an earlier topic of that name, use {' or '.join(commands)} with the same other options"
    return StartRefused(text)


def _build_replay_command(topic: ArchivedTopic, *, is_deleted: bool) -> ShellCommand:
    return ShellCommand("tierd replay", (topic.name,)).with_options({"--include-deleted": is_deleted})
