"""Checks the connection to the archived Kafka cluster and the permissions that tierd needs there. They only read."""

from collections.abc import Callable, Collection, Mapping
from functools import cached_property

from tierd.base.text import counted
from tierd.config.modes import KafkaSource
from tierd.config.topic_names import OFFSETS_TOPIC, SCHEMAS_TOPIC
from tierd.config.watch import is_topic_selected
from tierd.doctor.commit_history import judge_offsets_topic
from tierd.doctor.results import Result, Status, failed, judge_expiry, list_names, not_checked, passed, warned
from tierd.doctor.runner import REQUEST_TIMEOUT_S
from tierd.kafka_client.client_properties import load_source_properties, normalize_properties
from tierd.kafka_client.cluster_requests import SHARE
from tierd.kafka_client.key_stores import load_certificate
from tierd.kafka_client.tls import load_broker_tls
from tierd.remote.metadata.kafka_read_state import ReadState
from tierd.tiering.kafka_metadata.access_merge import CLUSTER_PERMISSIONS, describe_unread_access, merge_access
from tierd.tiering.kafka_metadata.metadata_client import ClusterListing, MetadataClient, Unreadable

MAX_GROUPS = 1000


class KafkaProbes:
    """Call `check_connection` first. Methods raise TierdError."""

    table = "watch"
    """The table of the settings that remedies name."""

    def __init__(self, source: KafkaSource, local_topics: Collection[str] | None, local_cluster_id: str | None) -> None:
        """*local_topics* and *local_cluster_id* come from the local directories, and are None if unknown."""
        self._source = source
        self._local_topics = local_topics
        self._local_cluster_id = local_cluster_id
        self.listing = ClusterListing(cluster_id=None, topics={})

    @cached_property
    def _properties(self) -> Mapping[str, str]:
        return load_source_properties(self._source)

    @cached_property
    def _client(self) -> MetadataClient:
        return MetadataClient(self._properties, REQUEST_TIMEOUT_S)

    @property
    def connection_remedy(self) -> str:
        return f"check {self.table}.bootstrap, the credentials and TLS settings in {self.table}.client, and the brokers"

    def list_checks(self) -> dict[str, Callable[[], Result]]:
        """Return the checks that follow `check_connection`."""
        return {
            "kafka topics": self.check_topics,
            "kafka configs": self.check_topic_settings,
            "kafka schemas": self.check_schemas,
            "kafka groups": self.check_groups,
            "kafka commits": self.check_commits,
            "kafka cluster": self.check_cluster,
            "kafka acls": self.check_access,
        }

    def check_certificate(self, now_ms: int) -> Result | None:
        """Return None without a client certificate. It needs no connection."""
        tls = load_broker_tls(normalize_properties(self._properties))
        if tls is None or (certificate := tls.current_config().client_certificate) is None:
            return None
        try:
            expiry_ms = int(load_certificate(certificate).not_valid_after_utc.timestamp() * 1000)
        except ValueError as error:  # OpenSSL is less strict
            return not_checked(f"cannot read the client certificate's expiry: {error}", "check it with `openssl x509`")
        return judge_expiry("the client certificate", expiry_ms, now_ms, "replace its files; no restart is needed")

    def check_connection(self) -> Result:
        listing = self._client.list_cluster(reconnect=False)
        cluster_id = listing.cluster_id
        address = ",".join(map(str, self._source.bootstrap))
        if self._local_cluster_id not in (None, cluster_id):
            return failed(
                f"{address} is cluster {cluster_id}, but the log directories belong to {self._local_cluster_id}",
                f"correct {self.table}.bootstrap",
            )
        self.listing = listing
        return passed(f"connected to cluster {cluster_id} at {address}")

    def check_cluster(self) -> Result:
        if self.listing.may_list_all_groups:
            return passed("Describe is allowed on the cluster")
        return warned(
            "Describe is denied on the cluster, so groups that tierd may not describe are skipped silently",
            f"grant Describe on the cluster to the user in {self.table}.client",
        )

    def check_access(self) -> Result:
        responses = self._client.describe_access()
        file = merge_access(None, responses, now_ms=0)
        if not (unread := file.unread_tables):
            if file.acls.state is ReadState.NO_AUTHORIZER:
                return passed("the cluster has no authorizer; its quotas and user names can be archived")
            return passed("ACLs, quotas and user names can be archived")
        problem = "; ".join(describe_unread_access(file, responses, self.table))
        if needed := {CLUSTER_PERMISSIONS[name] for name, table in unread.items() if table.state is ReadState.DENIED}:
            operations = " and ".join(sorted(needed))
            return warned(problem, f"grant {operations} on the cluster to the user in {self.table}.client")
        if any(table.state is ReadState.FAILED for table in unread.values()):
            return not_checked(problem, "run again when the cluster is healthy")
        return warned(problem, "keep a copy of them elsewhere")

    def check_topics(self) -> Result:
        names = self._topics()
        responses = self._client.describe_topics(names) if names else {}
        result = judge_access(
            "Describe", "topic", responses, "their records are not archived", self.table, is_required=True
        )
        if result.status is Status.PASS and self._local_topics is None:
            return not_checked("only the log directories reveal denied topics", "run as root or as the service's user")
        return result

    def check_topic_settings(self) -> Result:
        names = self._topics()
        responses = self._client.describe_configs(names) if names else {}
        return judge_access("DescribeConfigs", "topic", responses, "their settings are not archived", self.table)

    def check_schemas(self) -> Result:
        risk = f"{SCHEMAS_TOPIC} is not archived, so its schemas would be lost with the cluster"
        if SCHEMAS_TOPIC not in {*(self._local_topics or ()), *self.listing.topics}:
            return passed(f"found no topic {SCHEMAS_TOPIC}")
        if not self._source.wants(SCHEMAS_TOPIC):
            return warned(risk, f"remove the pattern that matches it from {self.table}.topics.exclude")
        if SCHEMAS_TOPIC not in self.listing.topics:
            return warned(risk, f"grant Describe on it to the user in {self.table}.client")
        return passed(f"{SCHEMAS_TOPIC} is selected for archiving")

    def check_groups(self) -> Result:
        responses = self._client.fetch_offsets(sorted(self.listing.groups)[:MAX_GROUPS])
        if shares := self.listing.typed.select(SHARE):
            responses |= self._client.fetch_share_offsets(sorted(shares)[:MAX_GROUPS])
        result = judge_access("Describe", "group", responses, "their offsets are not archived", self.table)
        if result.status is not Status.WARN and (failures := self.listing.typed.failures):
            return warned(
                f"cannot list Streams-protocol groups and share groups: {failures[0]}",
                f"if there are any, check the brokers, and give {self.table}.client a login that mirror mode supports",
            )
        return result

    def check_commits(self) -> Result:
        topic = self._client.describe_topics([OFFSETS_TOPIC])[OFFSETS_TOPIC]
        if topic is Unreadable.FAILED:
            return not_checked(f"Kafka returned an error for {OFFSETS_TOPIC}", "run again when the cluster is healthy")
        return judge_offsets_topic(
            "Describe",
            self.table,
            is_denied=topic is Unreadable.DENIED,
            exists=topic is not None,
            has_groups=bool(self.listing.groups),
        )

    def _topics(self) -> list[str]:
        """Kafka does not list the topics that the user may not describe, but their directories reveal them."""
        names = {*(self._local_topics or ()), *self.listing.topics}
        return [name for name in names if is_topic_selected(name, self._source.include, self._source.exclude)]


def judge_access(
    operation: str,
    kind: str,
    responses: Mapping[str, object],
    consequence: str,
    table: str = "watch",
    *,
    is_required: bool = False,
) -> Result:
    """Judge the responses, by resource name, to requests that need *operation* on a *kind* of resource."""
    if denied := [name for name, response in responses.items() if response is Unreadable.DENIED]:
        return (failed if is_required else warned)(
            f"{operation} is denied on {counted(len(denied), kind)} ({list_names(denied)}); {consequence}",
            f"grant {operation} on them to the user in {table}.client"
            + (f", or add them to {table}.topics.exclude" if kind == "topic" else ""),
        )
    if unknown := [name for name, response in responses.items() if isinstance(response, Unreadable)]:
        return not_checked(
            f"Kafka returned an error for {list_names(unknown)}", "run again when the cluster is healthy"
        )
    if not responses:
        return not_checked(f"found no {kind} to test {operation} on", f"run again when a {kind} exists")
    return passed(f"{operation} is allowed on {counted(len(responses), kind)}")
