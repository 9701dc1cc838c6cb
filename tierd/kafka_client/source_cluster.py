"""The interface for reading whole record batches from a Kafka cluster. `batch_client` implements it over the network.

Offsets, leader epochs and broker ids that the cluster does not report are None.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple, Protocol

from tierd.base.errors import TierdError
from tierd.base.ids import Uuid
from tierd.protocol.codes import ErrorCode


class RequestFailed(TierdError):
    """A request failed as a whole, and may be repeated. The message names the broker and contains no secret."""


class AuthenticationFailed(RequestFailed):
    """The broker rejected the credentials or the TLS handshake, or its certificate is not trusted."""


class LoginUnavailable(RequestFailed):
    """No login was attempted, because the service that issues tokens has provided none."""


class UnsupportedRequest(RequestFailed):
    """The broker does not have the API, or no version of it that the client has."""


def error_name(code: int) -> str:
    return next((error.name for error in ErrorCode if error == code), f"error {code}")


class SourcePartition(NamedTuple):
    topic: str
    topic_id: Uuid
    """As in the cluster's metadata: NO_ID if it has no topic ids."""
    partition: int

    def __str__(self) -> str:
        return f"{self.topic}-{self.partition}"


class Broker(NamedTuple):
    host: str
    port: int
    rack: str | None = None


class PartitionMetadata(NamedTuple):
    leader: int | None
    leader_epoch: int | None
    error: int = 0
    in_sync: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class TopicMetadata:
    topic_id: Uuid
    partitions: Mapping[int, PartitionMetadata]
    is_internal: bool = False
    error: int = 0


@dataclass(frozen=True, slots=True)
class ClusterMetadata:
    cluster_id: str | None
    brokers: Mapping[int, Broker]
    topics: Mapping[str, TopicMetadata]


class OffsetKind(Enum):
    LOG_START = "log start offset"
    LOCAL_START = "local log start offset"
    """The offsets below it are only in the broker's own tiered storage."""
    LAST_STABLE = "last stable offset"
    HIGH_WATERMARK = "high watermark"


class EpochOffset(NamedTuple):
    """An offset with its leader epoch, or an error."""

    offset: int | None
    leader_epoch: int | None = None
    error: int = 0


class FetchPosition(NamedTuple):
    offset: int
    current_leader_epoch: int | None = None
    last_fetched_epoch: int | None = None
    """The epoch of the batch before *offset*. Kafka 2.8 and later check it; other brokers may ignore it."""


class AbortedTransaction(NamedTuple):
    producer_id: int
    first_offset: int


class FetchedPartition(NamedTuple):
    error: int = 0
    high_watermark: int | None = None
    last_stable_offset: int | None = None
    log_start_offset: int | None = None
    records: memoryview = memoryview(b"")
    """Whole batches in any message format, with unchecked CRCs. The view is writable, belongs to the caller, and keeps
    the whole response in memory. The first batch may begin before the fetch offset."""
    aborted: Sequence[AbortedTransaction] = ()
    """In no particular order. It may include transactions that begin after *records*."""
    diverging_epoch: EpochOffset | None = None
    """If the log diverges from `last_fetched_epoch`: the largest epoch up to that one, and its end offset."""
    preferred_read_replica: int | None = None


class FetchResult(NamedTuple):
    partitions: Mapping[SourcePartition, FetchedPartition]
    """A partition without records, an error or changed offsets may be absent."""
    throttle_ms: int = 0
    """The client delays its next Fetch to this broker by this time."""
    checks_epochs: bool = True
    """Whether the broker has compared `last_fetched_epoch` with its log."""
    transfer_ms: float = 0
    """The time from the first byte of the response to its last."""


class SourceCluster(Protocol):
    """All methods run on one event loop, may be cancelled, and raise RequestFailed. Backoff belongs to the caller.

    Broker ids are those of the last `fetch_metadata`. An `error` is an ErrorCode, or a code that is newer than those.
    No result comes from another topic of the same name: such a partition has an error, as does a deleted one
    (UNKNOWN_TOPIC_ID, INCONSISTENT_TOPIC_ID or UNKNOWN_TOPIC_OR_PARTITION). This needs a cluster with topic ids.
    """

    async def fetch_metadata(self, names: list[str] | None = None) -> ClusterMetadata:
        """Return the topics *names*, or all that the client may describe, from any one broker, which may lag behind."""

    def switch_metadata_server(self) -> None:
        """Have `fetch_metadata` try the other brokers before the one that it has used."""

    def avoid_metadata_servers(self, broker_ids: Collection[int]) -> None:
        """Have `fetch_metadata` try these brokers last, because each could take a request timeout."""

    async def fetch_topics(self, broker_id: int, names: Collection[str]) -> ClusterMetadata:
        """Return what one broker knows of these topics. A topic that is absent or denied has an error."""

    async def list_offsets(
        self, broker_id: int, kind: OffsetKind, partitions: Mapping[SourcePartition, int | None]
    ) -> Mapping[SourcePartition, EpochOffset]:
        """Query the leader. *partitions* has the current leader epochs, and the result has each of its keys."""

    async def describe_configs(
        self, broker_id: int, topics: Collection[str], names: Collection[str]
    ) -> Mapping[str, Mapping[str, str | None]]:
        """Return the effective values of the settings *names*. A topic that is denied or unknown is omitted."""

    async def probe(
        self,
        broker_id: int,
        partitions: Mapping[SourcePartition, tuple[FetchPosition, int]],
        max_wait_ms: int,
        max_bytes: int,
    ) -> FetchResult:
        """Send one Fetch at read_uncommitted, without a session or a rack. Each partition has its own size limit.

        Only the first partition that has records may exceed the limits. A throttled response has no partitions.
        A partition also has no records and no error if a read of the broker's tiered storage is slow or throttled.
        """

    async def fetch(
        self,
        broker_id: int,
        changes: Mapping[SourcePartition, FetchPosition | None],
        max_wait_ms: int,
        max_bytes: int,
        lane: int = 0,
    ) -> FetchResult:
        """Apply *changes* to the lane's set of partitions, and fetch that set at read_committed.

        A position adds or moves a partition, and None removes it. The changes hold even if the call fails. Positions
        never advance by themselves. The broker responds at once while any partition has an error, a diverging epoch or
        a preferred read replica, so remove such a partition. The first batch may exceed *max_bytes*.

        A lane is a connection with its own session. Only one call per lane may be in progress. It does not delay the
        other methods. It fails if the broker has closed the connection since the last call.
        """

    async def open_lane(self, broker_id: int, lane: int) -> None:
        """Connect and log in. Lane 0 does not need this."""

    async def close_lane(self, broker_id: int, lane: int) -> None:
        """End the session and the connection of a lane that has no call in progress. It never fails."""

    def change_properties(self, properties: Mapping[str, str]) -> None:
        """Log in again with these client properties before the next requests. Raises UsageError."""

    def close(self) -> None:
        """Close all connections at once. Calls in progress fail."""
