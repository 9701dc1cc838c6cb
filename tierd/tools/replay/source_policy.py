"""Names the targets of `tierd replay`, and decides whether it would read a topic that it writes. No I/O.

A replay that recovers a topic under its own name creates a new topic in the archived cluster. Once that is archived,
the name refers to the target.
"""

from collections.abc import Collection, Mapping, Sequence

from tierd.archive.records.selection import Selection
from tierd.base.errors import StartRefused, UsageError
from tierd.base.shell_command import ShellCommand
from tierd.base.text import printable
from tierd.config.topic_names import find_name_error
from tierd.config.topic_precedence import is_internal
from tierd.remote.metadata.kafka_topic_settings import KafkaTopicSettings
from tierd.remote.metadata.topic_ids import TopicIdFile
from tierd.remote.status.views import ArchivedTopic
from tierd.tools.replay.progress import ReplayKey
from tierd.tools.replay.request import ReplayResult
from tierd.tools.replay.target_policy import TargetTopic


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
