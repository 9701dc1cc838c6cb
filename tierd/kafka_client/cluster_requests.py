"""The admin requests that librdkafka lacks: groups of every type, share offsets, quotas, and ACLs of every type.

Group offsets with metadata need them too. confluent-kafka appends a NUL to the metadata that it commits, and reads past
the end of metadata that has none. Kafka Streams, which keeps its stream time there, cannot decode either result.
"""

import asyncio
import json
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from tierd.base.errors import UsageError
from tierd.base.ids import TopicPartition
from tierd.base.text import printable
from tierd.kafka_client.connection_settings import UnsupportedProperty
from tierd.kafka_client.group_offset_client import OffsetFetchEntry
from tierd.kafka_client.source_cluster import RequestFailed, UnsupportedRequest, error_name
from tierd.protocol.codes import ApiKey, ErrorCode
from tierd.remote.format.acl_quota_files import AclRow, QuotaRow
from tierd.remote.format.kafka_snapshots import ReadState, UserRow

if TYPE_CHECKING:
    from tierd.kafka_client.cluster_connections import KioClient

AccessResponses = Mapping[str, Sequence[Any] | RequestFailed]
"""The rows of each table of a `KafkaAccessFile`."""

SHARE: Final = "share"
STREAMS: Final = "streams"
NO_START_OFFSET: Final = -1
"""Kafka's response for a share partition without stored state, and in some releases if it cannot read that state."""

_OFFSET_COMMIT: Final = ApiKey.OFFSET_COMMIT, range(3, 10)
_OFFSET_FETCH: Final = ApiKey.OFFSET_FETCH, range(2, 8)
_FIND_COORDINATOR: Final = ApiKey.FIND_COORDINATOR, range(1, 4)
_LIST_GROUPS: Final = ApiKey.LIST_GROUPS, range(1, 6)
_DESCRIBE_ACLS: Final = ApiKey.DESCRIBE_ACLS, range(1, 4)
_CREATE_ACLS: Final = ApiKey.CREATE_ACLS, range(1, 4)
_DESCRIBE_QUOTAS: Final = ApiKey.DESCRIBE_CLIENT_QUOTAS, range(2)
_ALTER_QUOTAS: Final = ApiKey.ALTER_CLIENT_QUOTAS, range(2)
_DESCRIBE_USERS: Final = ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS, range(1)
_DESCRIBE_SHARE_OFFSETS: Final = 90, range(1)
_ALTER_SHARE_OFFSETS: Final = 91, range(1)

_ACL_FIELDS: Final = (
    *("resource_type", "resource_pattern_type", "resource_name"),
    *("principal", "host", "operation", "permission_type"),
)
_ANY: Final = 1
_GROUP_KEY: Final = 0
_NO_EPOCH: Final = -1
_NO_MEMBER: Final = {"generation_id_or_member_epoch": _NO_EPOCH, "member_id": "", "group_instance_id": None}
_ROWS_PER_REQUEST: Final = 1000
"""A KRaft controller refuses to write more than 10,000 records at once."""
_MECHANISMS: Final = {1: "SCRAM-SHA-256", 2: "SCRAM-SHA-512"}
_STATES: Final[Mapping[int, ReadState]] = {
    ErrorCode.TOPIC_AUTHORIZATION_FAILED: ReadState.DENIED,
    ErrorCode.GROUP_AUTHORIZATION_FAILED: ReadState.DENIED,
    ErrorCode.CLUSTER_AUTHORIZATION_FAILED: ReadState.DENIED,
    ErrorCode.SECURITY_DISABLED: ReadState.NO_AUTHORIZER,
    ErrorCode.UNSUPPORTED_VERSION: ReadState.UNSUPPORTED,
}


class UnsupportedLogin(RequestFailed):
    """Only librdkafka can connect with the client properties."""


class ErrorResponse(RequestFailed):
    """Kafka has responded with the error `code`."""

    def __init__(self, code: int, message: str) -> None:
        super().__init__(message)
        self.code = code


def classify_failure(failure: RequestFailed) -> ReadState:
    if isinstance(failure, ErrorResponse):
        return _STATES.get(failure.code, ReadState.FAILED)
    if isinstance(failure, UnsupportedLogin):
        return ReadState.UNSUPPORTED_LOGIN
    return ReadState.UNSUPPORTED if isinstance(failure, UnsupportedRequest) else ReadState.FAILED


def try_request[T](request: Callable[[], T]) -> T | RequestFailed:
    """Call *request*, and return its failure instead of raising it."""
    try:
        return request()
    except RequestFailed as failure:
        return failure


class ListedGroup(NamedTuple):
    type: str
    """`classic`, `consumer`, SHARE, STREAMS or a later one."""
    state: str = ""
    """Such as `Empty` or `Stable`. Kafka reports it from release 2.6 on."""
    protocol_type: str = ""

    @property
    def commits_offsets(self) -> bool:
        """Kafka Connect's workers and schema registries use their groups only to coordinate."""
        return self.type in ("classic", "consumer", STREAMS) and self.protocol_type not in ("connect", "sr")

    @property
    def is_known(self) -> bool:
        return self.type in ("classic", "consumer", STREAMS, SHARE)


class GroupListing(NamedTuple):
    groups: Mapping[str, ListedGroup]
    failures: Sequence[RequestFailed] = ()
    """Of the brokers that did not list their groups."""

    def select(self, group_type: str) -> set[str]:
        return {name for name, group in self.groups.items() if group.type == group_type}


class ClusterRequests:
    """All calls block, raise RequestFailed, and do not retry. Use it from one thread at a time, without an event loop.

    Each call opens and closes its connections, because it has its own event loop.
    """

    def __init__(self, properties: Mapping[str, str], timeout_s: float) -> None:
        """*properties* include `bootstrap.servers`. *timeout_s* applies to each request."""
        self._properties = properties
        self._timeout_s = timeout_s
        self._client: KioClient | None = None
        self.cluster_id: str | None = None
        """If it is set, a call fails if another cluster responds."""

    def list_groups(self) -> GroupListing:
        return self._run(_list_groups)

    def fetch_offsets(self, groups: Collection[str]) -> dict[str, list[OffsetFetchEntry] | RequestFailed]:
        """Return each group's committed offsets."""
        return self._run(lambda client: _fetch_offsets(client, groups))

    def commit_offsets(self, group: str, topic: str, offsets: Mapping[int, tuple[int, str]]) -> None:
        """Commit an offset and its metadata in each partition. The group must have no members."""
        self._run(lambda client: _commit_offsets(client, group, topic, offsets))

    def describe_share_offsets(self, groups: Collection[str]) -> dict[str, dict[TopicPartition, int] | RequestFailed]:
        """Return each group's start offsets, which may be NO_START_OFFSET. A group that does not exist has none."""
        return self._run(lambda client: _describe_share_groups(client, groups))

    def alter_share_offsets(self, group: str, offsets: Mapping[TopicPartition, int]) -> None:
        """Set start offsets, and create the group if necessary. It must have no members."""
        self._run(lambda client: _alter_share_offsets(client, group, offsets))

    def describe_acls(self) -> list[AclRow]:
        types = dict.fromkeys(("resource_type_filter", "pattern_type_filter", "operation", "permission_type"), _ANY)
        names = dict.fromkeys(("resource_name_filter", "principal_filter", "host_filter"))
        rows = []
        for resource in _check(self._send(_DESCRIBE_ACLS, **types, **names)).resources:
            pattern = resource.resource_type, resource.pattern_type, resource.resource_name
            rows += [(*pattern, acl.principal, acl.host, acl.operation, acl.permission_type) for acl in resource.acls]
        return rows

    def create_acls(self, acls: Sequence[AclRow]) -> None:
        """Create the ACLs. After an error, any of them may have been created. One that exists already is no error."""
        for start in range(0, len(acls), _ROWS_PER_REQUEST):
            creations = [dict(zip(_ACL_FIELDS, acl, strict=True)) for acl in acls[start : start + _ROWS_PER_REQUEST]]
            _check_all(self._send(_CREATE_ACLS, creations=creations).results, len(creations))

    def describe_quotas(self) -> list[QuotaRow]:
        rows = []
        for entry in _check(self._send(_DESCRIBE_QUOTAS, components=(), strict=False)).entries or ():
            names = {part.entity_type: part.entity_name for part in entry.entity}
            entity = json.dumps(names, sort_keys=True, ensure_ascii=False)
            rows += [(entity, limit.key, limit.value) for limit in entry.values]
        return rows

    def alter_quotas(self, quotas: Sequence[QuotaRow]) -> None:
        """Set these quotas, and keep all others. After an error, any of them may have been set."""
        changes = defaultdict(list)
        for entity, key, value in quotas:
            changes[entity].append({"key": key, "value": value, "remove": False})
        entries = [{"entity": _to_entity(entity), "ops": ops} for entity, ops in changes.items()]
        for start in range(0, len(entries), _ROWS_PER_REQUEST):
            batch = entries[start : start + _ROWS_PER_REQUEST]
            _check_all(self._send(_ALTER_QUOTAS, entries=batch, validate_only=False).entries, len(batch))

    def describe_users(self) -> list[UserRow]:
        return [
            (result.user, _MECHANISMS.get(info.mechanism, str(info.mechanism)))
            for result in _check(self._send(_DESCRIBE_USERS, users=None)).results
            if result.error_code != ErrorCode.RESOURCE_NOT_FOUND
            for info in _check(result).credential_infos
        ]

    def describe_access(self) -> AccessResponses:
        """Return each failure instead of raising it."""
        acls = try_request(self.describe_acls)
        if isinstance(acls, RequestFailed) and not isinstance(acls, ErrorResponse | UnsupportedRequest):
            return {"acls": acls, "quotas": acls, "users": acls}  # each further request could take another timeout
        quotas = try_request(self.describe_quotas)
        if isinstance(acls, RequestFailed) and classify_failure(acls) is ReadState.DENIED:
            # Both need Describe on the cluster, and a denied request for all users can time out instead of failing.
            return {"acls": acls, "quotas": quotas, "users": acls}
        return {"acls": acls, "quotas": quotas, "users": try_request(self.describe_users)}

    def _send(self, api: tuple[int, range], **fields: Any) -> Any:
        return self._run(lambda client: client.send(api, **fields))

    def _run[T](self, work: Callable[[KioClient], Awaitable[T]]) -> T:
        async def connect_and_work(client: KioClient) -> T:
            try:
                cluster_id = (await client.connect()).cluster_id
                if self.cluster_id not in (None, cluster_id):
                    raise RequestFailed(printable(f"cluster {cluster_id} responded instead of {self.cluster_id}"))
                return await work(client)
            finally:
                client.disconnect()

        return asyncio.run(connect_and_work(self._open()))

    def _open(self) -> KioClient:
        from tierd.kafka_client.cluster_connections import KioClient

        try:
            self._client = self._client or KioClient(self._properties, self._timeout_s)
        except UnsupportedProperty as error:
            raise UnsupportedLogin(f"tierd cannot send this request with the given value of {error.name}") from None
        except UsageError as error:
            raise UnsupportedLogin(str(error)) from None
        return self._client


async def _list_groups(client: KioClient) -> GroupListing:
    groups: dict[str, ListedGroup] = {}
    failures: list[RequestFailed] = []

    async def list_on(broker_id: int) -> None:
        try:
            response = _check(await client.send(_LIST_GROUPS, broker_id, states_filter=(), types_filter=()))
        except RequestFailed as failure:
            failures.append(failure)
            return
        for group in response.groups:
            kind = getattr(group, "group_type", "").lower() or "classic"
            groups[group.group_id] = ListedGroup(kind, getattr(group, "group_state", ""), group.protocol_type)

    await asyncio.gather(*map(list_on, client.broker_ids))
    return GroupListing(groups, failures)


async def _find_coordinator(client: KioClient, group: str) -> int:
    return int(_check(await client.send(_FIND_COORDINATOR, key=group, key_type=_GROUP_KEY)).node_id)


async def _fetch_offsets(
    client: KioClient, groups: Collection[str]
) -> dict[str, list[OffsetFetchEntry] | RequestFailed]:
    results: dict[str, list[OffsetFetchEntry] | RequestFailed] = {}
    for group in groups:
        try:
            coordinator = await _find_coordinator(client, group)
            response = await client.send(_OFFSET_FETCH, coordinator, group_id=group, topics=None, require_stable=False)
            results[group] = _to_group_offsets(response)
        except ErrorResponse as failure:
            results[group] = failure
        except RequestFailed as failure:  # each further request could take another timeout
            return {name: results.get(name, failure) for name in groups}
    return results


def _to_group_offsets(response: Any) -> list[OffsetFetchEntry]:
    offsets = []
    for topic in _check(response).topics:
        for row in topic.partitions:
            _check(row)
            epoch = getattr(row, "committed_leader_epoch", _NO_EPOCH)
            epoch = None if epoch == _NO_EPOCH else epoch
            offsets.append(
                OffsetFetchEntry(topic.name, row.partition_index, row.committed_offset, epoch, row.metadata, None)
            )
    return offsets


async def _commit_offsets(client: KioClient, group: str, topic: str, offsets: Mapping[int, tuple[int, str]]) -> None:
    rows = [
        {
            "partition_index": number,
            "committed_offset": offset,
            "committed_leader_epoch": _NO_EPOCH,
            "committed_metadata": metadata,
        }
        for number, (offset, metadata) in offsets.items()
    ]
    topics = [{"name": topic, "partitions": rows}]
    coordinator = await _find_coordinator(client, group)
    response = await client.send(_OFFSET_COMMIT, coordinator, group_id=group, topics=topics, **_NO_MEMBER)
    _check_all([row for result in response.topics for row in result.partitions], len(offsets))


async def _describe_share_groups(
    client: KioClient, groups: Collection[str]
) -> dict[str, dict[TopicPartition, int] | RequestFailed]:
    results: dict[str, dict[TopicPartition, int] | RequestFailed]
    results = dict.fromkeys(groups, RequestFailed("the response omits the group"))
    by_coordinator = defaultdict(list)
    for group in groups:
        try:
            by_coordinator[await _find_coordinator(client, group)].append(group)
        except ErrorResponse as failure:
            results[group] = failure

    async def describe_on(broker_id: int, names: list[str]) -> None:
        wanted = [{"group_id": name, "topics": None} for name in names]
        try:
            response = await client.send(_DESCRIBE_SHARE_OFFSETS, broker_id, groups=wanted)
        except RequestFailed as failure:
            results.update(dict.fromkeys(names, failure))
            return
        results.update((group.group_id, _to_start_offsets(group)) for group in response.groups)

    await asyncio.gather(*(describe_on(*item) for item in by_coordinator.items()))
    return results


def _to_start_offsets(group: Any) -> dict[TopicPartition, int] | RequestFailed:
    try:
        return {
            TopicPartition(topic.topic_name, row.partition_index): _check(row).start_offset
            for topic in _check(group).topics
            for row in topic.partitions
        }
    except ErrorResponse as failure:
        return {} if group.error_code == ErrorCode.GROUP_ID_NOT_FOUND else failure


async def _alter_share_offsets(client: KioClient, group: str, offsets: Mapping[TopicPartition, int]) -> None:
    rows = defaultdict(list)
    for name, offset in offsets.items():
        rows[name.topic].append({"partition_index": name.partition, "start_offset": offset})
    topics = [{"topic_name": topic, "partitions": partitions} for topic, partitions in rows.items()]
    coordinator = await _find_coordinator(client, group)
    response = _check(await client.send(_ALTER_SHARE_OFFSETS, coordinator, group_id=group, topics=topics))
    _check_all([row for topic in response.responses for row in topic.partitions], len(offsets))


def _to_entity(text: str) -> list[dict[str, str | None]]:
    return [{"entity_type": kind, "entity_name": name} for kind, name in json.loads(text).items()]


def _check(result: Any) -> Any:
    """Return a response or a part of one, unless it has an error code."""
    if not result.error_code:
        return result
    name, message = error_name(result.error_code), getattr(result, "error_message", None)
    raise ErrorResponse(int(result.error_code), printable(f"{name}: {message}") if message else name)


def _check_all(results: Sequence[Any], expected: int) -> None:
    for result in results:
        _check(result)
    if len(results) != expected:
        raise RequestFailed(f"the response has {len(results)} results instead of {expected}")
