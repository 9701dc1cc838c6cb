"""The controller_mutation_rate quota (KIP-599), which limits the rate of partition creation and deletion."""

from collections.abc import Callable, Mapping
from typing import Any, Final

from tierd.base.ids import Uuid
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.quotas.manager import ClientQuotaManager
from tierd.broker.security.api_authorization import Fields, Handler, Response, split, with_fields
from tierd.broker.security.topic_checks import NO_TOPIC_CONFIG
from tierd.wire.api_versions import ApiKey
from tierd.wire.errors import ErrorCode
from tierd.wire.header import RequestHeader

_NEVER: Final = 1 << 15
STRICT_FROM: Final = {
    int(ApiKey.CREATE_TOPICS): 6,
    int(ApiKey.DELETE_TOPICS): 5,
    int(ApiKey.CREATE_PARTITIONS): 3,
    int(ApiKey.METADATA): _NEVER,
}
"""The first version of each API that can be rejected with THROTTLING_QUOTA_EXCEEDED. Earlier versions, and automatic
topic creation, succeed and are throttled afterwards."""
_THROTTLED: Final[Fields] = {
    "error_code": ErrorCode.THROTTLING_QUOTA_EXCEEDED,
    "error_message": "The throttling quota has been exceeded.",
}
_NOT_CREATED: Final[Fields] = {**_THROTTLED, "topic_id": None, **NO_TOPIC_CONFIG}


class MutationQuota:
    def __init__(self, quotas: ClientQuotaManager, partitions: PartitionManager, default_partitions: int) -> None:
        self._quotas = quotas
        self._partitions = partitions
        self._default_partitions = default_partitions

    def wrap(self, table: Mapping[ApiKey, Handler]) -> dict[ApiKey, Handler]:
        """Return the handlers of *table* that create or delete partitions, each wrapped in the quota check."""
        apis = {
            ApiKey.CREATE_TOPICS: (self._count_created, "topics", lambda row: {"name": row.name, **_NOT_CREATED}),
            ApiKey.CREATE_PARTITIONS: (self._count_added, "results", lambda row: {"name": row.name, **_THROTTLED}),
            ApiKey.DELETE_TOPICS: (self._count_deleted, "responses", _not_deleted),
        }
        wrapped = {key: self._with_quota(table[key], *arguments) for key, arguments in apis.items()}
        return {**wrapped, ApiKey.METADATA: self._with_auto_create_quota(table[ApiKey.METADATA])}

    def _charge(self, header: RequestHeader, count: int, *, strict: bool) -> bool:
        return self._quotas.record_mutations(count, header.session, header.client_id, strict=strict)

    def _with_quota(
        self, handler: Handler, partitions: Callable[[Any], int], rows: str, to_error: Callable[[Any], Fields]
    ) -> Handler:
        async def handle(header: RequestHeader, request: Any) -> Response:
            if not self._quotas.any or getattr(request, "validate_only", False):
                response: Response = await handler(header, request)
                return response
            field = "topics" if hasattr(request, "topics") else "topic_names"
            strict = header.version >= STRICT_FROM[header.api_key]
            topics = getattr(request, field)
            allowed, throttled = await split(topics, lambda row: self._charge(header, partitions(row), strict=strict))
            response = await handler(header, with_fields(request, **{field: tuple(allowed)}))
            return {**response, rows: [*response[rows], *map(to_error, throttled)]}

        return handle

    def _with_auto_create_quota(self, handler: Handler) -> Handler:
        """Charge the topics that a Metadata request created, after the fact."""

        async def handle(header: RequestHeader, request: Any) -> Response:
            limited = self._quotas.any and request.topics
            absent = {row.name for row in request.topics if self._partitions.topic(row.name) is None} if limited else ()
            response: Response = await handler(header, request)
            for row in response["topics"] if absent else ():
                if row["name"] in absent and not row["error_code"]:
                    self._charge(header, len(row["partitions"]), strict=False)
            return response

        return handle

    def _count_created(self, row: Any) -> int:
        return len(row.assignments) or (self._default_partitions if row.num_partitions < 0 else row.num_partitions)

    def _count_added(self, row: Any) -> int:
        topic = self._partitions.topic(row.name)
        return 0 if topic is None else max(row.count - topic.row.partitions, 0)

    def _count_deleted(self, row: Any) -> int:
        topic_id = getattr(row, "topic_id", None)
        if topic_id is not None:
            topic = self._partitions.topic_by_id(Uuid(topic_id.bytes))
        else:
            topic = self._partitions.topic(getattr(row, "name", row))
        return 0 if topic is None else topic.row.partitions


def _not_deleted(row: Any) -> Fields:
    return {"name": getattr(row, "name", row), "topic_id": getattr(row, "topic_id", None), **_THROTTLED}
