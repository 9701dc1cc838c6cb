"""Finds the archived topics that `tierd replay` reads, none of which may be a topic that it writes. Blocking."""

from collections.abc import Mapping, Sequence
from contextlib import suppress

from tierd.base.errors import StartRefused
from tierd.remote.metadata.archive_id import read_archive
from tierd.remote.metadata.kafka_topic_settings import read_kafka_topic_settings
from tierd.remote.metadata.topic_ids import read_topic_ids
from tierd.remote.status.views import ArchivedTopic
from tierd.tools.replay import source_policy
from tierd.tools.replay.progress import parse_history
from tierd.tools.replay.request import ReplayResult
from tierd.tools.replay.target_policy import TargetTopic
from tierd.tools.replay.target_records import read_progress
from tierd.tools.replay.topic_replay import ReplayContext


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
        if source_policy.is_other_log(source, ends, replays):
            return
        if result.target != name:
            raise StartRefused(f"this replay would both read and write topic {name}; omit it with --exclude-topic")
        older = archive.namesakes(result.topic)
        resumed = source_policy.find_resumed(older, replays, request.selection) if result.topic == name else None
        if resumed is None:
            raise source_policy.explain_self_replay(name, older, {file.topic_id for file in archive.inventory.deleted})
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
        if source_policy.has_same_identity(
            source, targets[source.original_name], assigned, cluster_id, archived_id, described.get(source.topic_id)
        )
    }
