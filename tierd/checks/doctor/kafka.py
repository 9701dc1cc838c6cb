"""Checks the connection to the archived Kafka cluster and the permissions that tierd needs there. They only read."""

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import closing
from functools import cached_property

from tierd.base.text import counted, printable
from tierd.checks.doctor.results import (
    REQUEST_TIMEOUT_S,
    Result,
    Status,
    failed,
    judge_expiry,
    list_names,
    not_checked,
    passed,
    warned,
)
from tierd.config.modes import KafkaSource
from tierd.config.source_cluster import is_topic_selected
from tierd.config.topic_names import OFFSETS_TOPIC, SCHEMAS_TOPIC, is_pattern
from tierd.config.topic_settings import HOUR_MS
from tierd.config.units import show_bytes, show_ms
from tierd.kafka_client.client_properties import load_source_properties, normalize_properties
from tierd.kafka_client.cluster_requests import SHARE
from tierd.kafka_client.key_stores import load_certificate
from tierd.kafka_client.source_survey import survey_source
from tierd.kafka_client.tls import load_broker_tls
from tierd.protocol.codes import ErrorCode
from tierd.remote.format.commit_history import INEXACT_OFFSETS
from tierd.remote.format.kafka_snapshots import ReadState
from tierd.remote.format.node_reports import NodeReport
from tierd.status.mirror_progress import SourceRetention
from tierd.tiering.snapshots.commit_source import FetchedOffsetsTopic, OffsetsTopicDenied
from tierd.tiering.snapshots.metadata_client import ClusterListing, MetadataClient, TopicConfig, Unreadable
from tierd.tiering.snapshots.metadata_merge import CLUSTER_PERMISSIONS, describe_unread_access, merge_access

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


# --- The checks of a mirror's source cluster, in addition to those that it shares with watch mode. They only read.
_MIN_RETENTION_MS = 6 * HOUR_MS
_FETCH_ERRORS: Mapping[int | None, Unreadable | None] = {
    ErrorCode.NONE: None,
    ErrorCode.TOPIC_AUTHORIZATION_FAILED: Unreadable.DENIED,
}


class MirrorProbes(KafkaProbes):
    table = "mirror"

    def list_checks(self) -> dict[str, Callable[[], Result]]:
        return {**super().list_checks(), "kafka fetch": self.check_fetch, "kafka expiry": self.check_retention}

    def check_topics(self) -> Result:
        """Kafka does not list denied topics, but reports the denial for a name that an include pattern spells out."""
        named = (name for name in self._source.include if not is_pattern(name) and self._source.wants(name))
        names = {*self._topics(), *named}
        responses = self._client.describe_topics(names) if names else {}
        result = judge_access("Describe", "topic", responses, "they are not archived", self.table, is_required=True)
        if result.status is Status.FAIL:
            return result
        if not (selected := self._topics()):
            remedy = "correct mirror.topics.include and mirror.topics.exclude, or grant Describe on the topics"
            return warned("no topic of the source is selected", remedy)
        partitions = counted(sum(self.listing.topics[name] for name in selected), "partition")
        return passed(f"selected {counted(len(selected), 'topic')} with {partitions}: {list_names(selected)}")

    def check_fetch(self) -> Result:
        """Check that the topics can be fetched. It uses the mirror's own client, which the other checks do not."""
        surveys = survey_source(self._properties, self._source.wants, sample=False)
        responses = {name: _FETCH_ERRORS.get(survey.fetch_error, Unreadable.FAILED) for name, survey in surveys.items()}
        return judge_access("Read", "topic", responses, "they are not archived", self.table, is_required=True)

    def check_commits(self) -> Result:
        return probe_offsets_topic(self._properties, self.listing.cluster_id, has_groups=bool(self.listing.groups))

    def check_retention(self) -> Result:
        names = self._topics()
        responses = self._client.describe_configs(names) if names else {}
        limits = {
            name: SourceRetention.parse({**config.inherited, **config.overrides})
            for name, config in responses.items()
            if isinstance(config, TopicConfig)
        }
        return judge_retention(limits)

    def _topics(self) -> list[str]:
        """The local logs say nothing here: the source may have deleted their topics."""
        return [name for name in self.listing.topics if self._source.wants(name)]


def judge_retention(limits: Mapping[str, SourceRetention]) -> Result:
    """The source's retention is the time for which the mirror may be down."""
    if not limits:
        return not_checked("the retention of no topic is known", "run again when a topic's settings can be read")
    times = sorted((limit.retention_ms, name) for name, limit in limits.items() if limit.retention_ms is not None)
    sizes = sorted((limit.retention_bytes, name) for name, limit in limits.items() if limit.retention_bytes is not None)
    found = [f"the shortest retention.ms is {show_ms(value)} ({name})" for value, name in times[:1]]
    found += [f"the smallest retention.bytes is {show_bytes(value)} ({name})" for value, name in sizes[:1]]
    if times and times[0][0] < _MIN_RETENTION_MS:
        remedy = "raise it, unless the mirror is never down for that long, or exclude the topic"
        return warned(f"{'; '.join(found)}; a longer outage of the mirror loses records", remedy)
    return passed("; ".join(found) or "the source deletes no records by retention")


# --- Checks whether a consistent recovery would give the groups exact offsets.
def judge_offsets_topic(operation: str, table: str, *, is_denied: bool, exists: bool, has_groups: bool) -> Result:
    """Judge the access to `__consumer_offsets`. *operation* is the permission that the mode needs on the topic."""
    if is_denied:
        remedy = f"grant {operation} on it to the user in {table}.client"
        return warned(f"{INEXACT_OFFSETS}: {operation} is denied on {OFFSETS_TOPIC}", remedy)
    if exists:
        return passed(f"{operation} is allowed on {OFFSETS_TOPIC}")
    if has_groups:
        remedy = "lower remote.groups.interval.ms, because a recovery then uses the last snapshot"
        return warned(f"{INEXACT_OFFSETS}: the cluster has groups, but does not show {OFFSETS_TOPIC}", remedy)
    return passed(f"the cluster has no {OFFSETS_TOPIC} yet")


def probe_offsets_topic(properties: Mapping[str, str], cluster_id: str | None, *, has_groups: bool) -> Result:
    """Fetch the end of each partition with the mirror's own client. Raises RequestFailed."""

    async def probe() -> tuple[int, int]:
        with closing(FetchedOffsetsTopic(properties, lambda: cluster_id)) as source:
            topic = await source.describe()
            fetched = await source.read({number: end.high_watermark for number, end in topic.ends.items()})
        return topic.partition_count, len(fetched)

    try:
        partitions, readable = asyncio.run(probe())
    except OffsetsTopicDenied:
        return judge_offsets_topic("Read", "mirror", is_denied=True, exists=True, has_groups=has_groups)
    if readable < partitions:
        remedy = f"run again when the cluster is healthy; while this lasts, {INEXACT_OFFSETS}"
        return not_checked(f"only {readable} of the {partitions} partitions of {OFFSETS_TOPIC} can be read", remedy)
    return judge_offsets_topic("Read", "mirror", is_denied=False, exists=partitions > 0, has_groups=has_groups)


def judge_reports(reports: Iterable[NodeReport]) -> Result | None:
    """Return a warning if a node has reported a problem, such as a hanging transaction."""
    for report in reports:
        if report.commit_history is not None and (problem := report.commit_history.problem) is not None:
            remedy = f"remove the cause, and check `tierd status` on node {report.node}"
            return warned(f"{INEXACT_OFFSETS}: {printable(problem)}", remedy)
    return None
