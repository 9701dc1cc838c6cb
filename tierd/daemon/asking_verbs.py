"""What the control socket does for `tierd why`, `cost` and `retention --dry-run`, as JSON values; nothing changes."""

import asyncio
from collections.abc import Callable
from dataclasses import asdict, replace

from tierd.base.clock import utc
from tierd.base.errors import RemoteUnavailable, TierdError, Usage
from tierd.broker.broker import Broker
from tierd.broker.partition import Partition
from tierd.broker.retention import going
from tierd.broker.status import local_waiting
from tierd.broker.transactions.machine import Refused
from tierd.broker.turns import in_turns
from tierd.daemon.bucket_verbs import unless
from tierd.daemon.failures import all_failures
from tierd.ipc.calls import Reply
from tierd.ipc.calls import Request as TiererRequest
from tierd.remote.failures import Operation, printable
from tierd.remote.view import Waiting, WaitReason
from tierd.tiering import messages as m
from tierd.tiering.costs import cost_document
from tierd.tiering.link import TierLink
from tierd.tiering.outlook import Outlook, outlook_of_untiered
from tierd.tiering.usage import month_of
from tierd.tiering.why import Why, document, why_local, why_uncopied
from tierd.web.control import Handler, Progress, Request
from tierd.web.control import Outcome as Answer

Answers = tuple[Why | None, Why | None, Why | None]

_ANSWER_S = 5.0
"""So long status waits for what the tierer knows of the bucket."""
_A_TURN = 100
"""Partitions looked at before the loop serves others again."""


class AskingVerbs:
    """Loop thread only."""

    def __init__(self, broker: Broker, link: TierLink | None, tiered: Callable[[], TierLink]) -> None:
        """*tiered* gives the tierer, or raises what the verb ends with."""
        self._broker = broker
        self._link = link
        self._tiered = tiered

    def handlers(self) -> dict[str, Handler]:
        return {"retention": self._retention, "cost": self._cost, "why": self._why}

    async def _ask(self, request: TiererRequest[Reply]) -> Reply:
        link = self._tiered()
        return await unless(link.call(request), lambda: link.heart.silence)

    async def _cost(self, request: Request, progress: Progress) -> Answer:
        """{month}: None is this one."""
        if self._link is None:
            raise Usage("this tierd runs without a bucket: nothing costs anything")
        link, settings = self._link, self._broker.settings
        month = request.get("month") or month_of(self._broker.partitions.clock.now_ms())
        used = await unless(link.call(m.GetUsage(month)), lambda: link.heart.silence)
        stored = () if settings.is_archive else await self._ask(m.GetStored())
        storage_class = settings.remote.s3.storage_class.log  # nearly all bytes are these
        return Answer(cost_document(settings.prices, used, stored, month=month, storage_class=storage_class))

    async def _retention(self, request: Request, progress: Progress) -> Answer:
        """{within_ms, topic}: what goes up to *within_ms* from now."""
        within_ms, topic = int(request["within_ms"]), request.get("topic")
        trouble, (outlooks, unread) = None, await self._untiered(within_ms, topic)
        if self._link is not None:
            found = await self._ask(m.PreviewRetention(within_ms, topic))
            trouble = found.trouble
            outlooks += found.outlooks
        if topic is not None and not outlooks and self._broker.partitions.topic(topic) is None:
            raise Usage(f"there is no topic {topic!r}")  # nor anything left of a deleted one
        outlooks.sort(key=lambda one: (one.topic, one.part.partition))
        document = {
            "running": True,
            "now_ms": self._broker.partitions.clock.now_ms(),
            "within_ms": within_ms,
            "trouble": trouble,
            "unread": unread,
            "partitions": [one.document() for one in outlooks],
        }
        return Answer(document)

    async def _untiered(self, within_ms: int, topic: str | None) -> tuple[list[Outlook], list[str]]:
        """Of partitions that the bucket does not hold: what the broker's own pass lets go, and which it cannot read."""
        found, unread = [], []
        async for partition in in_turns(list(self._broker.partitions), _A_TURN):
            if topic is not None and partition.name.topic != topic:
                continue
            try:
                found.append(self._outlook(partition, within_ms))
            except (TierdError, OSError) as error:
                unread.append(f"{partition}: {error}")
        return [one for one in found if one is not None and not one.is_empty], unread

    def _outlook(self, partition: Partition, within_ms: int) -> Outlook | None:
        if partition.deleted or partition.offline or partition.remote is not None:
            return None
        if self._link is not None and partition.tiered:
            return None
        view, now_ms = partition.view(), self._broker.partitions.clock.now_ms()
        leaving = going(view, now_ms, now_ms + within_ms)
        return outlook_of_untiered(view, leaving, now_ms=now_ms, within_ms=within_ms)

    # --- why ----------------------------------------------------------------------------------------------------------
    async def _why(self, request: Request, progress: Progress) -> Answer:
        """{topic, partition}: why the next segment is not copied, the oldest local one on the disk, the oldest remote
        one in the bucket."""
        topic, number = str(request["topic"]), int(request["partition"])
        partitions = self._broker.partitions
        partition = partitions.get(topic, number)
        known = partitions.topic(topic)
        away = None if known is None else known.offline.get(number)
        failures = [one for one in (await all_failures(self._broker, self._link))[0] if one.affects(topic, number)]
        unarchived = next((one for one in failures if one.operation is Operation.ARCHIVE and one.topic), None)
        if away is not None:
            answers: Answers = (Why(reason="offline", detail=away.reason), None, None)
        elif unarchived is not None and (partition is None or partition.archived):
            answers = await self._answers_if_known(partition)
            answers = (Why(reason="unarchived", detail=printable(unarchived.error)), *answers[1:])
        elif partition is None:
            raise Usage(f"there is no partition {topic}-{number}")
        else:
            answers = await self._answers(partition)
        names = ("copy", "local", "remote")
        documents = {name: document(why) for name, why in zip(names, answers, strict=True)}
        return Answer({**documents, "failures": [failure.row() for failure in failures]})

    async def _answers_if_known(self, partition: Partition | None) -> Answers:
        """The tierer may not know a partition that it cannot archive."""
        try:
            return (None, None, None) if partition is None else await self._answers(partition)
        except Usage:
            return None, None, None

    async def _answers(self, partition: Partition) -> Answers:
        waiting = local_waiting(partition, has_tier=self._link is not None)
        if waiting is not None and partition.remote is None:
            return self._alone(partition, waiting)
        try:
            found = await self._ask(m.ExplainPartition(partition.id))
        except RemoteUnavailable as error:
            return self._alone(partition, Waiting(WaitReason.UNKNOWN, str(error)))
        copy, local = found.copy, found.local
        if copy is not None and copy.reason == "pinned":
            copy = replace(copy, detail=f"{copy.detail}; {await self._transaction(partition)}")
        return copy, local, found.remote

    def _alone(self, partition: Partition, waiting: Waiting) -> Answers:
        view = partition.view()
        local = why_local(view, (), now_ms=self._broker.partitions.clock.now_ms(), trouble=None, waiting=waiting)
        return why_uncopied(view, waiting, view.closed), local, None

    async def _transaction(self, partition: Partition) -> str:
        """Whose it is, since when, and when it ends at the latest."""
        oldest = partition.log.first_open
        if oldest is None:
            return "it has ended by now"
        first, producer_id = oldest
        try:
            every = await self._broker.parts.transactions.listed()
        except Refused:
            return "its coordinator cannot be asked now"
        for name, one in every.items():
            if one.producer_id == producer_id and one.started_ms is not None and not one.decided:
                ends = utc(one.started_ms + one.timeout_ms)
                return f"transactional id {name}, open since {utc(one.started_ms)}, aborted at {ends} at the latest"
        return (
            f"no coordinator knows of it, so nobody will end it: kafka-transactions.sh abort --topic "
            f"{partition.name.topic} --partition {partition.name.partition} --start-offset {first} does"
        )


async def conditions(link: TierLink | None, *, archive: bool) -> dict[str, object] | None:
    """What is to be said of the bucket as a whole; None when nobody knows."""
    if link is None or archive or not link.ready:
        return None
    try:
        async with asyncio.timeout(_ANSWER_S):
            found = await link.call(m.GetConditions())
    except (RemoteUnavailable, TimeoutError):
        return None
    return {"notes": list(found.notes), "delete_refused": [asdict(one) for one in found.refused]}


async def fleet(link: TierLink | None) -> list[dict[str, object]]:
    """What the tierds beside a Kafka cluster have said of themselves; empty where the logs are a tierd's own."""
    if link is None or not link.polls_bucket or not link.ready:
        return []
    try:
        async with asyncio.timeout(_ANSWER_S):
            found = await link.call(m.GetFleet())
    except (RemoteUnavailable, TimeoutError):
        return []
    return [
        {**asdict(one), "owns": sorted(name for name, node in found.owners.items() if node == one.node)}
        for one in found.nodes
    ]
