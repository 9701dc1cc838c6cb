"""The control socket handlers of `tierd why` and `tierd retention`."""

from dataclasses import replace

from tierd.base.clock import format_utc
from tierd.base.errors import RemoteUnavailable, TierdError, UsageError
from tierd.base.text import printable
from tierd.broker.common.tasks import iter_yielding
from tierd.broker.maintenance.space_keeper import expired_segments
from tierd.broker.monitoring.status import find_archive_lag_ms, local_waiting, query_statuses, yields_to_source
from tierd.broker.partitions.partition import Partition
from tierd.broker.transactions.state_machine import TransactionError
from tierd.config.cleanup_policy import SourcePolicy, list_omitted
from tierd.daemon.control.compaction import describe_unrewritten
from tierd.daemon.control.context import CommandContext
from tierd.daemon.control_socket import Progress, Request, Response
from tierd.daemon.status.queries import all_failures, list_excluded_topics, query_outage
from tierd.daemon.tierer import messages as m
from tierd.daemon.topics.commands import query_policies
from tierd.daemon.topics.description import UnknownTopic, group_exempt_topics
from tierd.remote.format.failures import Operation
from tierd.remote.format.views import Waiting, WaitReason
from tierd.status.problems import build_failure_row
from tierd.tiering.retention.preview import RetentionPreview, preview_untiered
from tierd.tiering.why import Explanation, explain_local_segment, explain_upload, explanation_document

# --- The control socket handler of `tierd why`.


class WhyHandler:
    """Combines the explanations of the broker, the tierer and the source of a mirror. Event loop thread only."""

    def __init__(self, context: CommandContext) -> None:
        self._context = context
        self._broker = context.broker
        self._tierer = context.tierer

    async def handle(self, request: Request, progress: Progress) -> Response:
        """Handle `tierd why`: explain what blocks a partition's next upload, eviction and remote delete.

        The request is {topic, partition}.
        """
        topic, number = str(request["topic"]), int(request["partition"])
        partitions = self._broker.partitions
        partition = partitions.get(topic, number)
        topic_state = partitions.topic(topic)
        offline = None if topic_state is None else topic_state.offline.get(number)
        source = self._broker.source
        if source is not None:
            source.refresh()
        failures = [row for row in (await all_failures(self._broker, self._tierer))[0] if row.affects(topic, number)]
        unarchived = next((row for row in failures if row.operation is Operation.ARCHIVE and row.topic), None)
        if offline is not None:
            answers: m.Explanations = (Explanation(reason="offline", detail=offline.reason), None, None)
        elif unarchived is not None and (partition is None or partition.archived):
            answers = await self._explain_if_known(partition)
            detail = printable(unarchived.error)
            copy = Explanation(reason="unarchived", detail=detail, awaits_bucket=unarchived.awaits_bucket)
            answers = (copy, *answers[1:])
        elif partition is None and source is not None and topic in source.progress.topic_errors:
            error = printable(source.progress.topic_errors[topic])
            answers = (Explanation(reason=WaitReason.SOURCE, detail=error), None, None)
        elif (partition is None or partition.archived or source is not None) and (
            excluded := await self._explain_exclusion(topic)
        ):
            _, local, remote = await self._explain_if_known(partition)
            archived = partition.remote if partition is not None and partition.archived else None
            if remote is None and archived and archived.size_bytes:
                remote = replace(excluded, detail=f"retention applies only to archived topics: {excluded.detail}")
            answers = (excluded, local, remote)
        elif partition is None:
            raise UsageError(f"there is no partition {topic}-{number}; `tierd status` lists the partitions")
        else:
            answers = await self._explain(partition)
        if partition is not None and yields_to_source(None if answers[0] is None else answers[0].reason):
            answers = (self._explain_source(partition) or answers[0], *answers[1:])
        age_ms = None if partition is None else await self._unarchived_age_ms(partition)
        outage = await query_outage(self._tierer)
        names = ("copy", "local", "remote")
        documents = {name: explanation_document(why, outage) for name, why in zip(names, answers, strict=True)}
        rewrites = None
        if partition is not None and self._tierer is not None:
            rewrites = await self._tierer.query(m.explain_rewrites(partition.id))
        rows = [build_failure_row(failure, outage) for failure in failures]
        return Response(
            {
                **documents,
                **describe_unrewritten(rewrites),
                "oldest_unarchived_ms": age_ms,
                "failures": rows,
                "outage": outage and str(outage),
            }
        )

    def _explain_source(self, partition: Partition) -> Explanation | None:
        waiting = None if self._broker.source is None else self._broker.source.explain_lag(partition)
        return None if waiting is None else Explanation(reason=waiting.reason, detail=waiting.detail)

    async def _explain_exclusion(self, topic: str) -> Explanation | None:
        """Explain a topic that watch mode or mirror mode does not select."""
        for excluded in await list_excluded_topics(self._broker, self._tierer) or ():
            if excluded.topic == topic and excluded.reason in ("excluded", "not included"):
                return Explanation(reason="excluded", detail=f"{excluded.detail}; to archive it, {excluded.remedy}")
        return None

    async def _unarchived_age_ms(self, partition: Partition) -> int | None:
        statuses = None if self._tierer is None else await query_statuses(self._tierer)
        status = None if statuses is None else statuses.get(partition.id)
        return find_archive_lag_ms(partition, status, self._broker.source, self._broker.partitions.clock.now_ms())

    async def _explain_if_known(self, partition: Partition | None) -> m.Explanations:
        """Return the partition's three `tierd why` explanations, or three Nones if the partition is unknown.

        The tierer may not know a partition that it cannot archive.
        """
        try:
            return (None, None, None) if partition is None else await self._explain(partition)
        except UsageError:
            return None, None, None

    async def _explain(self, partition: Partition) -> m.Explanations:
        waiting = local_waiting(partition, has_tier=self._tierer is not None)
        if waiting is not None and partition.remote is None:
            return self._explain_locally(partition, waiting)
        try:
            copy, local, remote = await self._context.call_tierer(m.explain_partition(partition.id))
        except RemoteUnavailable as error:
            return self._explain_locally(partition, Waiting(WaitReason.UNKNOWN, str(error)))
        if copy is not None and copy.reason == WaitReason.OPEN_TRANSACTION:
            copy = replace(copy, detail=f"{copy.detail}; {await self._describe_transaction(partition)}")
        return copy, local, remote

    def _explain_locally(self, partition: Partition, waiting: Waiting) -> m.Explanations:
        """Explain the partition from the broker's state alone, without the tierer."""
        view = partition.view()
        local = explain_local_segment(
            view, (), now_ms=self._broker.partitions.clock.now_ms(), blocker=None, waiting=waiting
        )
        return explain_upload(view, waiting, view.closed), local, None

    async def _describe_transaction(self, partition: Partition) -> str:
        """Describe the oldest open transaction: its transactional id, start time and timeout."""
        oldest = partition.log.first_open
        if oldest is None:
            return "the transaction has ended in the meantime"
        first, producer_id = oldest
        try:
            transactions = await self._broker.components.transactions.list_all()
        except TransactionError:
            return "the transaction coordinator is unavailable"
        for name, txn in transactions.items():
            if txn.producer_id == producer_id and txn.started_ms is not None and not txn.is_complete:
                started, deadline = format_utc(txn.started_ms), format_utc(txn.started_ms + txn.timeout_ms)
                return f"transactional id {name}, open since {started}, aborted at {deadline} at the latest"
        return (
            "no coordinator knows this transaction, so it will not time out; end it with kafka-transactions.sh "
            f"abort --topic {partition.name.topic} --partition {partition.name.partition} --start-offset {first}"
        )


# --- The control socket handler of `tierd retention`.
_PARTITIONS_PER_TURN = 100
"""The number of partitions to examine before yielding to the event loop."""


async def preview_retention(context: CommandContext, request: Request, progress: Progress) -> Response:
    """Handle `tierd retention`: preview what is deleted within `within_ms`. The request is {within_ms, topic}."""
    within_ms, topic = int(request["within_ms"]), request.get("topic")
    previews, unread = await _preview_untiered(context, within_ms, topic)
    blocking_reason = None
    if context.tierer is not None:
        unread += await _list_unknown_policies(context, topic)
        reply = await context.call_tierer(m.preview_retention(within_ms, topic))
        blocking_reason = reply.blocking_reason
        previews += reply.previews
    if topic is not None and not previews and context.broker.partitions.topic(topic) is None:
        raise UnknownTopic(topic)  # not even a deleted one with remaining objects
    previews.sort(key=lambda preview: (preview.topic, preview.part.partition))
    document = {
        "running": True,
        "now_ms": context.broker.partitions.clock.now_ms(),
        "within_ms": within_ms,
        "trouble": blocking_reason,
        "assumed": None,
        "unread": unread,
        "partitions": [preview.document() for preview in previews],
    }
    return Response(document)


async def _list_unknown_policies(context: CommandContext, only: str | None) -> list[str]:
    partitions, mode = context.broker.partitions, context.broker.settings.mode
    policies = await query_policies(context.tierer, mode)
    rows = (topic.row for topic in partitions.topics() if only in (None, topic.name))
    return list_omitted(group_exempt_topics(rows, partitions.defaults, mode, policies)[SourcePolicy.UNKNOWN])


async def _preview_untiered(
    context: CommandContext, within_ms: int, topic: str | None
) -> tuple[list[RetentionPreview], list[str]]:
    """Return the previews of the partitions that are not tiered, and errors for those that cannot be read."""
    previews, unread = [], []
    async for partition in iter_yielding(list(context.broker.partitions), _PARTITIONS_PER_TURN):
        if topic is not None and partition.name.topic != topic:
            continue
        try:
            previews.append(_preview(context, partition, within_ms))
        except (TierdError, OSError) as error:
            unread.append(f"{partition}: {error}")
    return [preview for preview in previews if preview is not None and not preview.is_empty], unread


def _preview(context: CommandContext, partition: Partition, within_ms: int) -> RetentionPreview | None:
    if partition.is_gone or partition.remote is not None:
        return None
    if context.tierer is not None and partition.tiered:
        return None
    view, now_ms = partition.view(), context.broker.partitions.clock.now_ms()
    expiring = expired_segments(view, now_ms, now_ms + within_ms)
    return preview_untiered(view, expiring, now_ms=now_ms, within_ms=within_ms)
