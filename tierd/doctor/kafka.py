"""Checks the connection to the watched Kafka cluster and the permissions that watch mode needs. They only read."""

from collections.abc import Collection, Mapping

from tierd.base.text import counted
from tierd.config.topic_names import _SCHEMAS_TOPIC
from tierd.config.watch import Watch, is_topic_selected
from tierd.doctor.results import Result, Status, failed, list_names, not_checked, passed, warned
from tierd.doctor.runner import REQUEST_TIMEOUT_S
from tierd.tiering.kafka_metadata.metadata_client import ClusterListing, MetadataClient, Unreadable

CONNECTION_REMEDY = "check that Kafka is running, and check watch.bootstrap and the security settings in watch.client"
MAX_GROUPS = 1000


class KafkaProbes:
    """Call `check_connection` first. Methods raise ClusterUnavailable."""

    def __init__(self, watch: Watch, local_topics: Collection[str] | None, local_cluster_id: str | None) -> None:
        """*local_topics* and *local_cluster_id* come from the broker's log directories, and are None if unknown."""
        self._watch = watch
        self._local_topics = local_topics
        self._local_cluster_id = local_cluster_id
        self._client = MetadataClient(watch.client_properties(), REQUEST_TIMEOUT_S)
        self.listing = ClusterListing(cluster_id=None, topics={})

    def check_connection(self) -> Result:
        listing = self._client.list_cluster(reconnect=False)
        cluster_id = listing.cluster_id
        address = ",".join(map(str, self._watch.bootstrap))
        if self._local_cluster_id not in (None, cluster_id):
            return failed(
                f"{address} is cluster {cluster_id}, but the log directories belong to {self._local_cluster_id}",
                "correct watch.bootstrap",
            )
        self.listing = listing
        return passed(f"connected to cluster {cluster_id} at {address}")

    def check_cluster(self) -> Result:
        if self.listing.may_list_all_groups:
            return passed("Describe is allowed on the cluster")
        return warned(
            "Describe is denied on the cluster, so groups that tierd may not describe are skipped silently",
            "grant Describe on the cluster to the user in watch.client",
        )

    def check_topics(self) -> Result:
        names = self._topics()
        responses = self._client.describe_topics(names) if names else {}
        result = judge_access("Describe", "topic", responses, "their records are not archived", is_required=True)
        if result.status is Status.PASS and self._local_topics is None:
            return not_checked("only the log directories reveal denied topics", "run as root or as the service's user")
        return result

    def check_topic_settings(self) -> Result:
        names = self._topics()
        responses = self._client.describe_configs(names) if names else {}
        return judge_access("DescribeConfigs", "topic", responses, "their settings are not archived")

    def check_schemas(self) -> Result:
        risk = f"{_SCHEMAS_TOPIC} is not archived, so its schemas would be lost with the cluster"
        if _SCHEMAS_TOPIC not in {*(self._local_topics or ()), *self.listing.topics}:
            return passed(f"found no topic {_SCHEMAS_TOPIC}")
        if not self._watch.wants(_SCHEMAS_TOPIC):
            return warned(risk, "remove the pattern that matches it from watch.topics.exclude")
        if _SCHEMAS_TOPIC not in self.listing.topics:
            return warned(risk, "grant Describe on it to the user in watch.client")
        return passed(f"{_SCHEMAS_TOPIC} is selected for archiving")

    def check_groups(self) -> Result:
        responses = self._client.fetch_offsets(sorted(self.listing.groups)[:MAX_GROUPS])
        return judge_access("Describe", "group", responses, "their offsets are not archived")

    def _topics(self) -> list[str]:
        """Kafka does not list the topics that the user may not describe, but their directories reveal them."""
        names = {*(self._local_topics or ()), *self.listing.topics}
        return [name for name in names if is_topic_selected(name, self._watch.include, self._watch.exclude)]


def judge_access(
    operation: str, kind: str, responses: Mapping[str, object], consequence: str, *, is_required: bool = False
) -> Result:
    """Judge the responses, by resource name, to requests that need *operation* on a *kind* of resource."""
    if denied := [name for name, response in responses.items() if response is Unreadable.DENIED]:
        return (failed if is_required else warned)(
            f"{operation} is denied on {counted(len(denied), kind)} ({list_names(denied)}); {consequence}",
            f"grant {operation} on them to the user in watch.client"
            + (", or add them to watch.topics.exclude" if kind == "topic" else ""),
        )
    if unknown := [name for name, response in responses.items() if response is Unreadable.FAILED]:
        return not_checked(
            f"Kafka returned an error for {list_names(unknown)}", "run again when the cluster is healthy"
        )
    if not responses:
        return not_checked(f"found no {kind} to test {operation} on", f"run again when a {kind} exists")
    return passed(f"{operation} is allowed on {counted(len(responses), kind)}")
