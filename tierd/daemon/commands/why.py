"""The control socket handler of `tierd why`."""

from dataclasses import replace

from tierd.base.clock import format_utc
from tierd.base.errors import RemoteUnavailable, UsageError
from tierd.base.text import printable
from tierd.broker.monitoring.status import find_archive_lag_ms, local_waiting, query_statuses, yields_to_source
from tierd.broker.partitions.partition import Partition
from tierd.broker.transactions.state_machine import TransactionError
from tierd.daemon.commands.context import CommandContext
from tierd.daemon.status.archiving_failures import all_failures, query_outage
from tierd.daemon.status.excluded_topics import list_excluded_topics
from tierd.remote.status.failures import Operation
from tierd.remote.status.views import Waiting, WaitReason
from tierd.status.outage import build_failure_row
from tierd.tierer import messages as m
from tierd.tiering.admin.why import Explanation, explain_local_segment, explain_upload, explanation_document
from tierd.web.control_socket import Progress, Request, Response

_Explanations = tuple[Explanation | None, Explanation | None, Explanation | None]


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
            answers: _Explanations = (Explanation(reason="offline", detail=offline.reason), None, None)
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
            if (
                remote is None
                and partition is not None
                and partition.archived
                and partition.remote
                and partition.remote.size_bytes
            ):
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
        rows = [build_failure_row(failure, outage) for failure in failures]
        return Response(
            {**documents, "oldest_unarchived_ms": age_ms, "failures": rows, "outage": outage and str(outage)}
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

    async def _explain_if_known(self, partition: Partition | None) -> _Explanations:
        """Return the partition's three `tierd why` explanations, or three Nones if the partition is unknown.

        The tierer may not know a partition that it cannot archive.
        """
        try:
            return (None, None, None) if partition is None else await self._explain(partition)
        except UsageError:
            return None, None, None

    async def _explain(self, partition: Partition) -> _Explanations:
        waiting = local_waiting(partition, has_tier=self._tierer is not None)
        if waiting is not None and partition.remote is None:
            return self._explain_locally(partition, waiting)
        try:
            reply = await self._context.call_tierer(m.ExplainPartition(partition.id))
        except RemoteUnavailable as error:
            return self._explain_locally(partition, Waiting(WaitReason.UNKNOWN, str(error)))
        copy, local = reply.copy, reply.local
        if copy is not None and copy.reason == WaitReason.OPEN_TRANSACTION:
            copy = replace(copy, detail=f"{copy.detail}; {await self._describe_transaction(partition)}")
        return copy, local, reply.remote

    def _explain_locally(self, partition: Partition, waiting: Waiting) -> _Explanations:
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
