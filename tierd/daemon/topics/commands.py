"""Control socket handlers for `tierd topics`. Changes go through `TopicManager`, like those of Kafka's admin APIs.

`alter topic` and `delete topic` take two requests. The first, a dry run, returns the preview with the topic's id and
overrides. The second repeats those, and is refused if they are no longer current.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from tierd.base.errors import TierdError, UsageError
from tierd.base.ids import NO_ID, Uuid
from tierd.broker.api.topics import delete_group_offsets
from tierd.broker.broker import Broker
from tierd.broker.common.tasks import iter_yielding
from tierd.broker.partitions.manager import Topic
from tierd.broker.partitions.registry import TopicRow
from tierd.broker.topics.manager import ReplicaPolicy, TopicError
from tierd.config.modes import describe_mode
from tierd.config.topic_changes import find_risks, shortens_local_retention, shortens_retention
from tierd.config.topic_definitions import BY_NAME, LimitConflict
from tierd.config.topic_precedence import is_internal
from tierd.config.topic_settings import TopicSettings
from tierd.daemon.control_socket import Handler, Progress, Request, Response
from tierd.daemon.tierer import messages as m
from tierd.daemon.tierer.client import TiererClient
from tierd.daemon.topics.description import (
    Policies,
    UnknownTopic,
    describe_topic,
    explain_exemptions,
    explain_unread_settings,
    index_kafka_topics,
    list_changes,
    summarize_topic,
)
from tierd.daemon.topics.read_only_modes import require_own_mode
from tierd.protocol.codes import ErrorCode
from tierd.remote.format.kafka_snapshots import KafkaTopicFile
from tierd.tiering.retention.preview import ChangedLog, ChangePreview, RemovedRange, preview_change

_Document = dict[str, Any]
_TOPICS_PER_TURN = 100
_BUCKET_TIMEOUT_S = 5


class TopicCommands:
    """Lists, describes and changes topics, and audits the changes. Event loop thread only."""

    def __init__(self, broker: Broker, tierer: TiererClient | None) -> None:
        self._broker = broker
        self._tierer = tierer
        self._topics = broker.topics
        self._partitions = broker.partitions
        self._defaults = broker.partitions.defaults
        self._mode = broker.settings.mode

    def handlers(self) -> dict[str, Handler]:
        return {
            "list topics": self._list,
            "describe topic": self._describe,
            "create topic": self._change_handler(self._create),
            "alter topic": self._change_handler(self._alter),
            "delete topic": self._change_handler(self._delete),
        }

    async def _list(self, request: Request, progress: Progress) -> Response:
        policies = await query_policies(self._tierer, self._mode)
        rows = sorted((topic.row for topic in self._partitions.topics()), key=lambda row: row.name)
        notes = explain_exemptions(rows, self._defaults, self._mode, policies)
        kafka = await self._read_kafka_topics(None, notes) if describe_mode(self._mode).has_source else None
        in_kafka = index_kafka_topics(kafka)
        topics = [
            summarize_topic(row, self._defaults, self._mode, policies, in_kafka.get(row.id))
            async for row in iter_yielding(rows, _TOPICS_PER_TURN)
        ]
        return Response({"running": True, "mode": self._mode, "notes": notes, "topics": topics})

    async def _describe(self, request: Request, progress: Progress) -> Response:
        """The request is {name, kafka}. *kafka* asks for Kafka's own settings, which are read from the bucket."""
        topic = self._partitions.topic(request["name"])
        if topic is None:
            raise UnknownTopic(request["name"])
        policies = await query_policies(self._tierer, self._mode)
        notes = explain_exemptions([topic.row], self._defaults, self._mode, policies)
        needs_kafka = request["kafka"] and not describe_mode(self._mode).accepts_writes and not topic.internal
        kafka = await self._read_kafka_topics(topic.id, notes) if needs_kafka else None
        document = describe_topic(topic.row, self._defaults, self._mode, policies, kafka)
        return Response({"running": True, "mode": self._mode, "notes": notes, **document})

    async def _read_kafka_topics(self, topic_id: Uuid | None, notes: list[str]) -> KafkaTopicFile | None:
        """Return Kafka's settings of one topic or of all. If the bucket cannot be read, add the cause to *notes*."""
        if self._tierer is None:
            return None
        try:
            async with asyncio.timeout(_BUCKET_TIMEOUT_S):
                return await self._tierer.call_while_responsive(m.get_kafka_topic(topic_id))
        except (TierdError, TimeoutError) as error:
            notes.append(explain_unread_settings(error))
            return None

    def _change_handler(self, change: Callable[[Request], Awaitable[_Document]]) -> Handler:
        """Wrap *change*, so that it is completed and audited even if the command is interrupted."""

        async def run(request: Request) -> Response:
            name = request["name"]
            require_own_mode(self._mode)
            if is_internal(name):
                raise UsageError(f"{name} is an internal topic, which only tierd itself creates and changes")
            try:
                return Response({"name": name, "dry_run": request["dry_run"], **await change(request)})
            except TopicError as error:
                raise UsageError(_explain(error)) from error
            except OSError as error:
                raise TierdError(f"cannot change topic {name}: {error}") from error

        changes = self._partitions.changes
        return lambda request, _: run(request) if request["dry_run"] else changes.run_shielded(run(request))

    async def _create(self, request: Request) -> _Document:
        """The request is {name, partitions, replication_factor, config, if_not_exists, dry_run}."""
        name, config, settings = request["name"], request["config"], self._broker.settings
        partitions = settings.num_partitions if request["partitions"] is None else request["partitions"]
        try:
            ReplicaPolicy.of(settings, self._partitions.registry).check(request["replication_factor"], ())
            if request["dry_run"]:
                checked = self._topics.check(name, partitions, config)
                await self._topics.check_archivable(name)
                row = TopicRow(id=NO_ID, name=name, partitions=partitions, created_ms=0, config=checked)
            else:
                row = (await self._topics.create(name, partitions, config)).row
                self._audit("create topic", {"topic": name})
        except TopicError as error:
            existing = self._partitions.topic(name)
            if error.code is not ErrorCode.TOPIC_ALREADY_EXISTS or existing is None or not request["if_not_exists"]:
                raise
            return {"changed": False, **describe_topic(existing.row, self._defaults, self._mode)}
        return {"changed": True, **describe_topic(row, self._defaults, self._mode)}

    async def _alter(self, request: Request) -> _Document:
        """The request is {name, partitions, config, reset, if_exists, dry_run, previewed}."""
        if (topic := self._find(request)) is None:
            return self._preview_document(None, None, Impact())
        row = topic.row
        config = {name: text for name, text in row.config.items() if name not in request["reset"]} | request["config"]
        partitions = row.partitions if request["partitions"] is None else request["partitions"]
        is_incomplete = request["partitions"] is not None and not topic.is_complete and not row.adopted
        grows, reconfigures = partitions != row.partitions or is_incomplete, config != row.config
        if reconfigures:
            await self._topics.reconfigure(topic, config, check_only=True)
        if grows:
            await self._topics.add_partitions(row.name, partitions, check_only=request["dry_run"])
        if request["dry_run"]:
            return await self._preview_alter(topic, row, config, partitions) | {"changed": grows or reconfigures}
        if grows:
            self._audit("add partitions", {"topic": row.name})
        if reconfigures:
            await self._topics.reconfigure(topic, config, replaces=row.config)
            names = [*request["config"], *request["reset"]]
            self._audit("alter settings", {"resource": f"TOPIC:{row.name}", "settings": names})
        return {}

    async def _preview_alter(
        self, topic: Topic, row: TopicRow, config: Mapping[str, str], partitions: int
    ) -> _Document:
        """Return a preview of what altering a topic would do.

        *row* is the state of *topic* on which *config* is based.
        """
        old, new = (self._defaults.resolve(row.name, side, adopted=row.adopted) for side in (row.config, config))
        before, after = (self._defaults.in_force(row.name, side, adopted=row.adopted) for side in (row.config, config))
        deletes, evicts = shortens_retention(old, new), shortens_local_retention(old, new)
        impact = await find_impact(topic, new, self._tierer, now_ms=self._now_ms()) if deletes or evicts else Impact()
        return self._preview_document(row, new, impact) | {
            "partitions": partitions,
            "changes": list_changes(before, after),
            "risks": list(find_risks(old, new)),
            "shortens_retention": deletes,
            "shortens_local_retention": evicts,
        }

    async def _delete(self, request: Request) -> _Document:
        """The request is {name, if_exists, dry_run, previewed}."""
        if (topic := self._find(request)) is None:
            return self._preview_document(None, None, Impact())
        if request["dry_run"]:
            row, settings = topic.row, topic.settings
            self._topics.check_deletable(topic)
            impact = await find_impact(topic, settings, self._tierer, now_ms=self._now_ms(), delete_all=True)
            risks = ["the topic is deleted with all its records and its consumer group offsets"]
            return self._preview_document(row, settings, impact) | {"changed": True, "risks": risks}
        await self._topics.delete(topic)
        self._audit("delete topic", {"topic": topic.name})
        await delete_group_offsets(topic, self._broker.components.coordinator.delete_topic_offsets)
        return {}

    def _find(self, request: Request) -> Topic | None:
        """Return the topic, or None if it may be missing. Raise TierdError if it differs from the previewed one."""
        name = request["name"]
        topic = self._partitions.topic(name)
        if request["dry_run"]:
            if topic is None and not request["if_exists"]:
                raise UnknownTopic(name)
            return topic
        if topic is None or str(topic.id) != request["previewed"]["topic_id"]:
            event = "deleted" if topic is None else "deleted and created again"
        elif topic.row.config != request["previewed"]["overrides"]:
            event = "reconfigured"
        else:
            return topic
        raise TierdError(f"topic {name} was {event} after the preview, so nothing was changed; repeat the command")

    def _now_ms(self) -> int:
        return self._partitions.clock.now_ms()

    def _audit(self, event: str, details: Mapping[str, object]) -> None:
        if (audit := self._broker.components.audit) is not None:
            audit.control_command(event, details)

    def _preview_document(self, row: TopicRow | None, settings: TopicSettings | None, impact: Impact) -> _Document:
        """Return the keys that the results of `alter` and `delete` share. *row* is None for a missing topic."""
        is_tiered = settings is not None and settings.remote_storage_enable
        return {
            "topic_id": row and str(row.id),
            "changed": False,
            "overrides": row and dict(row.config),
            "partitions_before": row and row.partitions,
            "partitions": row and row.partitions,
            "changes": [],
            "risks": [],
            "shortens_retention": False,
            "shortens_local_retention": False,
            "delete_delay_ms": settings.tierd_delete_delay_ms if settings and is_tiered else None,
            "has_wal": is_tiered and self._broker.wal is not None,
            **asdict(impact),
        }


def _explain(error: TopicError) -> str:
    """Add a remedy in terms of the command line to Kafka's message."""
    if error.code is ErrorCode.TOPIC_ALREADY_EXISTS:
        return f"{error} Change it with `tierd topics alter`, or pass --if-not-exists."
    if isinstance(conflict := error.__cause__, LimitConflict):
        kind = BY_NAME[conflict.total].kind
        option = "--" + conflict.local.removesuffix(".ms").replace(".", "-")
        local = f"{conflict.local} ({kind.show(kind.read_kafka(conflict.local_value))})"
        total = f"{conflict.total} ({kind.show(kind.read_kafka(conflict.total_value))})"
        return (
            f"{local} exceeds {total}; lower {option} in the same command, or pass "
            f"{option} -2 to follow the total limit"
        )
    return str(error)


# --- Collects the local and remote records that a change to a topic would delete or evict.
_PARTITIONS_PER_TURN = 50


@dataclass(slots=True)
class Impact:
    """The ranges that a change removes, by partition."""

    deleted: list[RemovedRange] = field(default_factory=list)
    evicted: list[RemovedRange] = field(default_factory=list)
    unknown: list[str] = field(default_factory=list)
    """Why partitions could not be previewed. Unless this is empty, the ranges are incomplete."""


async def find_impact(
    topic: Topic, settings: TopicSettings, tierer: TiererClient | None, *, now_ms: int, delete_all: bool = False
) -> Impact:
    """Preview the topic with *settings*, or its deletion. Event loop thread only."""
    impact = Impact(unknown=[f"partition {n} is offline: {outage.reason}" for n, outage in topic.offline.items()])
    partitions = [topic.partitions[number] for number in sorted(topic.partitions)]
    for at in range(0, len(partitions), _PARTITIONS_PER_TURN):
        await asyncio.sleep(0)
        logs = []
        for partition in partitions[at : at + _PARTITIONS_PER_TURN]:
            try:
                logs.append(ChangedLog(replace(partition.view(), settings=settings), partition.log.active_view()))
            except (TierdError, OSError) as error:
                impact.unknown.append(f"cannot read {partition}: {error}")
        previews: Sequence[ChangePreview]
        if tierer is None or not topic.settings.remote_storage_enable:
            previews = [preview_change(log, (), now_ms=now_ms, delete_all=delete_all) for log in logs]
        else:
            try:
                previews = await tierer.call_while_responsive(m.preview_change(tuple(logs), delete_all=delete_all))
            except TierdError as error:
                impact.unknown.append(str(error))
                break
        impact.deleted += [preview.deleted for preview in previews if preview.deleted is not None]
        impact.evicted += [preview.evicted for preview in previews if preview.evicted is not None]
    return impact


# --- Gets the cleanup policies of Kafka's topics from the tierer, for the commands that show retention.
async def query_policies(tierer: TiererClient | None, mode: str) -> Policies:
    """All policies are unknown while the tierer does not respond."""
    if tierer is None or not describe_mode(mode).has_source:
        return {}
    return await tierer.query(m.get_source_policies()) or {}
