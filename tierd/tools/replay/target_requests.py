"""Sends the target cluster the requests that librdkafka lacks, with the retries and errors of the others. Blocking."""

from collections.abc import Callable, Iterable, Mapping

from confluent_kafka import KafkaError, KafkaException

from tierd.kafka_client.cluster_requests import ClusterRequests, ErrorResponse, ListedGroup, UnsupportedLogin
from tierd.kafka_client.source_cluster import AuthenticationFailed, RequestFailed, UnsupportedRequest
from tierd.tools.replay.target_cluster import TargetCluster, TargetError

_STATES_WITHOUT_MEMBERS = ("Empty", "Dead", "")


class TargetRequests:
    """A client for the requests to the target that librdkafka lacks. It connects on first use."""

    def __init__(self, cluster: TargetCluster) -> None:
        self._cluster = cluster
        self._client = ClusterRequests({**cluster.properties, "bootstrap.servers": cluster.servers}, cluster.timeout_s)

    def call[T](self, action: str, request: Callable[[ClusterRequests], T]) -> T:
        """Like `TargetCluster.call`. Raises TargetError."""
        return self._cluster.call(action, lambda: self.send_once(request))

    def send_once[T](self, request: Callable[[ClusterRequests], T]) -> T:
        """Raises KafkaException."""
        try:
            return request(self._client)
        except RequestFailed as failure:
            raise KafkaException(KafkaError(_find_code(failure), str(failure))) from None

    def list_groups(self) -> Mapping[str, ListedGroup]:
        """Return the groups of every type. Raises TargetError unless all brokers respond."""

        def list_all(client: ClusterRequests) -> Mapping[str, ListedGroup]:
            listing = client.list_groups()
            if listing.failures:
                raise listing.failures[0]
            return listing.groups

        return self.call("list the groups", list_all)

    def find_active(self, groups: Iterable[str]) -> set[str]:
        """Return those that are known to have members. The cluster refuses to set their offsets in any case."""
        names = set(groups)
        try:
            listed = self.list_groups() if names else {}
        except TargetError:
            return set()
        return {name for name in names & listed.keys() if listed[name].state not in _STATES_WITHOUT_MEMBERS}


def _find_code(failure: RequestFailed) -> int:
    if isinstance(failure, ErrorResponse):
        return failure.code
    if isinstance(failure, UnsupportedRequest | UnsupportedLogin):
        return KafkaError._UNSUPPORTED_FEATURE
    return KafkaError._AUTHENTICATION if isinstance(failure, AuthenticationFailed) else KafkaError._TRANSPORT
