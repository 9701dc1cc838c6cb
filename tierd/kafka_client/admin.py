"""The connection to a Kafka cluster: client construction, error text, and the admin requests that all callers need.

Caching and retry policy belong to the callers.
"""

import gc
import logging
import struct
import threading
import weakref
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from concurrent.futures import Future
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import confluent_kafka
from confluent_kafka import IsolationLevel, KafkaError, KafkaException, TopicCollection
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ClusterMetadata,
    ConfigEntry,
    ConfigResource,
    ListOffsetsResultInfo,
    OffsetSpec,
)

from tierd.base.errors import TierdError, UsageError
from tierd.base.ids import TopicPartition, Uuid
from tierd.base.text import printable
from tierd.kafka_client.client_properties import normalize_properties, redact
from tierd.kafka_client.java_login import JAAS, OAUTH
from tierd.kafka_client.tls import TlsConfig, is_tls_property, load_broker_tls, load_token_endpoint_tls
from tierd.kafka_client.tokens import TokenUnavailable, create_token_cache, is_token_login

if TYPE_CHECKING:
    from tierd.kafka_client.offset_query_client import OffsetQueryClient, OffsetResults

log = logging.getLogger(__name__)


TIMEOUT_S: Final = 10.0
"""The timeout of one request."""
DENIED: Final = (
    KafkaError.TOPIC_AUTHORIZATION_FAILED,
    KafkaError.GROUP_AUTHORIZATION_FAILED,
    KafkaError.CLUSTER_AUTHORIZATION_FAILED,
    KafkaError.TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
)
_NO_RESPONSE: Final = (KafkaError._TIMED_OUT, KafkaError._MSG_TIMED_OUT, KafkaError._TRANSPORT)
_LIST_BATCH: Final = 300
"""The partitions in one call of librdkafka's `list_offsets`, whose CPU time grows with the square of that number."""
_MAX_ERROR_CHARS: Final = 600
_RETIREMENT_S: Final = 60.0
"""How much longer than the request timeout a client is kept after a renewal has replaced it."""
_COLLECTION_DELAY_S: Final = 1.0


class ClusterUnavailable(TierdError): ...


class DescribedTopic(NamedTuple):
    id: Uuid
    """NO_ID if the cluster has no topic ids."""
    partitions: int
    replication_factor: int


class KafkaAdmin:
    """An admin client with connections of its own, which it opens on first use.

    All calls block, and may be concurrent. A request for several topics or partitions returns a result or
    a KafkaError for each.
    """

    def __init__(self, properties: Mapping[str, str], timeout_s: float, source: str) -> None:
        """*properties* include `bootstrap.servers`. Errors name *source* as their origin. Raises UsageError."""
        self.properties, self.timeout_s, self._source = normalize_properties(properties), timeout_s, source
        self._tokens = create_token_cache(self.properties) if self.properties["bootstrap.servers"] else None
        self._changed_properties: deque[Mapping[str, str]] = deque(maxlen=1)
        self._opening = threading.Lock()
        self.connection_error: KafkaError | None = None
        """The last connection failure of any client of this object. `poll` updates it."""
        self._outdated_error: KafkaError | None = None
        """The `connection_error` that a successful request has followed."""
        self.throttle_s = 0.0
        """The longest delay that a broker has imposed since the caller reset this. `poll` updates it."""
        self._client: AdminClient | None = None
        self._client_tls: TlsConfig | None = None
        self._client_properties = self.properties
        self._client_servers = ""
        self._offset_client: OffsetQueryClient | None = None
        self._has_warned_of_fallback = False

    def open(self) -> AdminClient:
        """Return the underlying client. Raises like `create_client`.

        Keep the reference until its requests have ended. Another thread may replace the client, and the requests of a
        destroyed one never end.
        """
        with self._opening:
            self._apply_changed_properties()
            client = self._client
            if client is None:
                return self._replace_client(self.properties["bootstrap.servers"])
            if self._load_tls() is self._client_tls and self.properties is self._client_properties:
                return client
            renewed = self._replace_client(self._client_servers)
            # Hold a reference, because the requests of other threads never end once the client is destroyed.
            _call_later(self.timeout_s + _RETIREMENT_S, lambda: client)
            return renewed

    def change_properties(self, properties: Mapping[str, str]) -> None:
        """Have later requests use new connections with these valid *properties*. This does not block."""
        self._changed_properties.append(properties)

    def _apply_changed_properties(self) -> None:
        if self._changed_properties:
            self.properties = normalize_properties(add_admin_defaults(self._changed_properties.pop()))
            self._tokens = create_token_cache(self.properties)
            self._offset_client = self.connection_error = None

    def reconnect(self, addresses: Iterable[str]) -> None:
        """Replace the connections. The new ones may also start at these brokers. Raises like `create_client`."""
        with self._opening:
            self._replace_client(",".join([self.properties["bootstrap.servers"], *addresses]))

    def _replace_client(self, servers: str) -> AdminClient:
        tls = self._load_tls()
        client = self.create_client(AdminClient, {**self.properties, "bootstrap.servers": servers})
        self._set_client(client)
        self._client_tls, self._client_servers = tls, servers
        self._client_properties = self.properties
        return client

    def _set_client(self, client: AdminClient | None) -> None:
        previous = None if self._client is None else weakref.ref(self._client)
        self._client = client
        if previous is not None and previous() is not None:
            _call_later(self.timeout_s + _RETIREMENT_S + _COLLECTION_DELAY_S, partial(_collect, previous))

    def _load_tls(self) -> TlsConfig | None:
        reloader = load_broker_tls(self.properties)
        return None if reloader is None else reloader.current_config()

    def close(self) -> None:
        """Drop the connections. The next request opens new ones. Call it before discarding this object."""
        self._set_client(None)
        self._offset_client = self.connection_error = None

    def create_client[T](self, kind: Callable[[Any], T], properties: Mapping[str, str]) -> T:
        """Create a producer, consumer or admin client, which keeps the certificates of this moment.

        Raises UsageError if librdkafka rejects *properties*, and KafkaException if there is no token for the login.
        """
        settings: dict[str, Any] = {**_select_for_librdkafka(properties), "error_cb": self._on_error}
        settings["throttle_cb"] = self._on_throttle
        tls = self._load_tls()
        try:
            if (tokens := self._tokens) is not None:
                tokens.get(self.timeout_s)  # the constructor would wait for ten seconds, and hide the cause
                settings["oauth_cb"] = lambda _: (*tokens.get(), "", tokens.extensions)  # called without poll
            if tls is None:
                return kind(settings)
            with tls.open_for_librdkafka() as tls_settings:
                return kind(settings | tls_settings)
        except TokenUnavailable as error:
            raise KafkaException(KafkaError(KafkaError._AUTHENTICATION, str(error))) from None
        except KafkaException as error:
            reason = self.format_error(error.args[0])
            raise UsageError(f"{self._source}: {reason}; correct or remove that client property") from None
        except TypeError, ValueError, AttributeError:
            raise UsageError(f"{self._source}: one of the properties takes a Python object, not text") from None

    def _on_error(self, error: KafkaError) -> None:
        if error.code() == KafkaError._AUTHENTICATION and self._tokens is not None and self._tokens.failure:
            self.connection_error = KafkaError(error.code(), self._tokens.failure)
        elif error.code() != KafkaError._ALL_BROKERS_DOWN:
            self.connection_error = error

    def _on_throttle(self, event: confluent_kafka.ThrottleEvent) -> None:
        self.throttle_s = max(self.throttle_s, event.throttle_time)

    def poll(self) -> None:
        """Process the connection errors that librdkafka has queued."""
        if (client := self._client) is not None:
            client.poll(0)

    def format_error(self, error: KafkaError) -> str:
        """Return the text of *error* without secrets or control characters."""
        return printable(redact(error.str(), self.properties).strip().removesuffix("."), _MAX_ERROR_CHARS)

    def find_cause(self, error: KafkaError) -> KafkaError | None:
        """Return the connection failure, such as a wrong password, that explains a request without a response."""
        if error.code() not in _NO_RESPONSE:
            return None
        self.poll()
        return self.connection_error

    def explain_unavailable(self, error: KafkaError) -> ClusterUnavailable:
        servers, cause = self.properties["bootstrap.servers"], self.find_cause(error)
        if cause is not None and cause is not self._outdated_error:
            return ClusterUnavailable(f"cannot connect to the Kafka cluster at {servers}: {self.format_error(cause)}")
        earlier = "" if cause is None else f"; an earlier connection error was: {self.format_error(cause)}"
        return ClusterUnavailable(
            f"no response from the Kafka cluster at {servers}: {self.format_error(error)}{earlier}"
        )

    def fetch_metadata(self, topic: str | None = None) -> ClusterMetadata:
        """Return the metadata of all topics, or of one. Raises KafkaException.

        This also refreshes the leaders. Otherwise `list_offsets` keeps querying a cached leader, whatever its errors.
        """
        metadata = self.open().list_topics(topic, self.timeout_s)
        self.poll()
        self._outdated_error = self.connection_error
        if (offset_client := self._offset_client) is not None:
            offset_client.update_leaders(metadata, has_all_topics=topic is None)
        return metadata

    def describe_topics(self, names: Collection[str]) -> dict[str, DescribedTopic | KafkaError]:
        """Unlike the metadata, the errors distinguish a topic that does not exist from one that is denied."""
        client = self.open()
        responses = client.describe_topics(TopicCollection(list(names)), request_timeout=self.timeout_s)
        results = {name: attempt(response.result) for name, response in responses.items()}
        return {name: topic if isinstance(topic, KafkaError) else _summarize(topic) for name, topic in results.items()}

    def describe_configs(self, names: Collection[str]) -> dict[str, Mapping[str, ConfigEntry] | KafkaError]:
        resources = [ConfigResource(ConfigResource.Type.TOPIC, name) for name in names]
        client = self.open()
        responses = client.describe_configs(resources, request_timeout=self.timeout_s)
        return {resource.name: attempt(response.result) for resource, response in responses.items()}

    def alter_configs(
        self, changes: Mapping[str, Mapping[str, str | None]], *, validate_only: bool
    ) -> dict[str, KafkaError | None]:
        """Change some settings of each topic, and leave the others. A value of None removes the topic's own one."""

        def to_resource(topic: str) -> ConfigResource:
            entries = [_to_config_change(name, value) for name, value in changes[topic].items()]
            return ConfigResource(ConfigResource.Type.TOPIC, topic, incremental_configs=entries)

        resources = list(map(to_resource, changes))
        client = self.open()
        responses = client.incremental_alter_configs(
            resources, validate_only=validate_only, request_timeout=self.timeout_s
        )
        return {resource.name: attempt(response.result) for resource, response in responses.items()}

    def list_offsets(
        self,
        partitions: Collection[TopicPartition],
        spec: Callable[[], OffsetSpec] = OffsetSpec.latest,
        isolation: IsolationLevel = IsolationLevel.READ_UNCOMMITTED,
    ) -> OffsetResults:
        """Query all leaders at once."""
        if (client := self._open_offset_client()) is None:
            return self._list_offsets_with_librdkafka(partitions, spec, isolation)
        unknown = [name for name in partitions if not client.is_known(name)]
        refreshed = attempt(self.fetch_metadata) if unknown else None
        results = client.list_offsets(partitions, spec()._value, isolation)
        return results | dict.fromkeys(unknown, refreshed) if isinstance(refreshed, KafkaError) else results

    def _open_offset_client(self) -> OffsetQueryClient | None:
        """Return None if only librdkafka can connect with the properties."""
        from tierd.kafka_client.offset_query_client import OffsetQueryClient

        with self._opening:
            self._apply_changed_properties()
            try:
                self._offset_client = self._offset_client or OffsetQueryClient(self.properties, self.timeout_s)
            except UsageError as error:  # not remembered, because a TLS file may be unreadable only for now
                if not self._has_warned_of_fallback:
                    log.warning("listing offsets with librdkafka, which can crash after a timeout: %s", error)
                self._has_warned_of_fallback = True
                return None
            return self._offset_client

    def _list_offsets_with_librdkafka(
        self, partitions: Iterable[TopicPartition], spec: Callable[[], OffsetSpec], isolation: IsolationLevel
    ) -> OffsetResults:
        """List offsets with librdkafka's admin client. This can crash the process; see `offset_query_client`."""
        remaining = (confluent_kafka.TopicPartition(name.topic, name.partition) for name in partitions)
        responses: dict[confluent_kafka.TopicPartition, Future[ListOffsetsResultInfo]] = {}
        client = self.open()
        while specs := {name: spec() for name in islice(remaining, _LIST_BATCH)}:
            responses |= client.list_offsets(specs, isolation_level=isolation, request_timeout=self.timeout_s)
        return {TopicPartition(name.topic, name.partition): _await_offset(item) for name, item in responses.items()}


def _await_offset(response: Future[ListOffsetsResultInfo]) -> ListOffsetsResultInfo | KafkaError:
    """Return a partition's offset or error.

    If the request to a leader fails, librdkafka gives its partitions an invalid offset and no error.
    """
    result = attempt(response.result)
    if not isinstance(result, KafkaError) and result.offset == confluent_kafka.OFFSET_INVALID:
        return KafkaError(KafkaError._TRANSPORT, "the partition's leader did not respond")
    return result


def _select_for_librdkafka(properties: Mapping[str, str]) -> dict[str, str]:
    """Remove the normalized properties that tierd implements itself: those of TLS, and of most token logins."""
    selected = {name: value for name, value in properties.items() if name != JAAS and not is_tls_property(name)}
    if any(name.startswith("https.") for name in properties):
        selected["https.ca.pem"] = load_token_endpoint_tls(properties).current_config().trusted_pem.decode()
    if is_token_login(properties):
        return {name: value for name, value in selected.items() if not name.startswith((OAUTH, "https.ca.pem"))}
    if not selected["bootstrap.servers"] and selected.get(f"{OAUTH}token.endpoint.url"):
        selected[f"{OAUTH}token.endpoint.url"] = "none://"  # a client that only validates requests no token
    return selected


def _collect(replaced: weakref.ref[AdminClient]) -> None:
    """Destroy a client that only garbage refers to, such as the traceback of a failed request.

    It would otherwise keep reconnecting, with its old credentials, until the next full collection.
    """
    if replaced() is not None:
        gc.collect()


def _call_later(delay_s: float, function: Callable[[], object]) -> None:
    timer = threading.Timer(delay_s, function)
    timer.daemon = True
    timer.start()


def add_admin_defaults(properties: Mapping[str, str]) -> dict[str, str]:
    return {"client.id": "tierd", "log_level": "0", **properties}


def create_admin(properties: Mapping[str, str], timeout_s: float) -> KafkaAdmin:
    return KafkaAdmin(add_admin_defaults(properties), timeout_s, "invalid client properties")


def describe_names(kind: str, names: Collection[str]) -> str:
    """Name the first of several topics or groups, and count the others."""
    return f"{kind} {printable(min(names))}" + (f" and {len(names) - 1} more" if len(names) > 1 else "")


def _to_config_change(name: str, value: str | None) -> ConfigEntry:
    operation = AlterConfigOpType.DELETE if value is None else AlterConfigOpType.SET
    return ConfigEntry(name, value, incremental_operation=operation)


def attempt[T](function: Callable[..., T], *arguments: object) -> T | KafkaError:
    """Call *function*, and return the error of a KafkaException instead of raising it."""
    try:
        return function(*arguments)
    except KafkaException as failure:
        error: KafkaError = failure.args[0]
        return error


def require[T](result: T | KafkaError) -> T:
    """Return *result*, or raise KafkaException if it is an error."""
    if isinstance(result, KafkaError):
        raise KafkaException(result)
    return result


def omit_errors[T](results: Mapping[TopicPartition, T | KafkaError]) -> dict[TopicPartition, T]:
    return {name: result for name, result in results.items() if not isinstance(result, KafkaError)}


def to_uuid(topic_id: Any) -> Uuid:
    """Convert a topic id by its bits. The text form of confluent-kafka is not Kafka's: it has `+` and `/`."""
    return Uuid(struct.pack(">qq", topic_id.get_most_significant_bits(), topic_id.get_least_significant_bits()))


def _summarize(topic: Any) -> DescribedTopic:
    # During a reassignment, a partition has both its old and its new replicas.
    factor = min((len(partition.replicas) for partition in topic.partitions), default=0)
    return DescribedTopic(to_uuid(topic.topic_id), len(topic.partitions), factor)
