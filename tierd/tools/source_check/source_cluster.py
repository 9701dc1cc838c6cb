"""Reads the topics, offsets and groups of the source with librdkafka's admin client. Blocking. It changes nothing."""

import time
import warnings
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import closing
from functools import partial

from confluent_kafka import IsolationLevel, KafkaError, KafkaException
from confluent_kafka.admin import OffsetSpec

from tierd.base.ids import NO_ID, TopicPartition, Uuid
from tierd.kafka_client.admin import DENIED, KafkaAdmin, omit_errors
from tierd.kafka_client.cluster_requests import NO_START_OFFSET, SHARE, ClusterRequests, GroupListing
from tierd.kafka_client.group_offset_client import GroupOffsetClient, GroupResult
from tierd.kafka_client.source_cluster import RequestFailed
from tierd.tools.source_check.inputs import ReadFailure, SourceGroup, SourceLog, SourceTopic

_ATTEMPTS = 3
_RETRY_S = 0.5
_GROUP_BATCH = 250
_NOT_CLASSIC = "Dead"
"""The state that DescribeGroups reports for a group of any protocol but the classic one."""


class SourceCluster:
    """Every method raises ClusterUnavailable if the cluster as a whole does not respond."""

    def __init__(self, admin: KafkaAdmin) -> None:
        self.admin = admin
        self.requests = ClusterRequests(admin.properties, admin.timeout_s)

    def list_topics(self) -> tuple[str | None, list[str]]:
        """Return the cluster id, and the names of the topics that the user may describe."""
        metadata = self._call(self.admin.fetch_metadata)
        return metadata.cluster_id, sorted(metadata.topics)

    def read_topics(self, names: Collection[str]) -> dict[str, SourceTopic | ReadFailure]:
        """Describe the topics, except those that no longer exist."""
        described = self._query(self.admin.describe_topics, names)
        topics = {name: topic for name, topic in described.items() if not isinstance(topic, KafkaError)}
        configs = self._query(self.admin.describe_configs, topics)
        logs = self._read_logs([TopicPartition(name, n) for name in topics for n in range(topics[name].partitions)])
        found: dict[str, SourceTopic | ReadFailure] = {}
        for name, topic in described.items():
            if isinstance(topic, KafkaError):
                if topic.code() != KafkaError.UNKNOWN_TOPIC_OR_PART:
                    found[name] = self._to_failure(topic)
                continue
            config = configs[name]
            policy = None if isinstance(config, KafkaError) else config.get("cleanup.policy")
            found[name] = SourceTopic(
                name=name,
                topic_id=None if topic.id == NO_ID else topic.id,
                cleanup_policy=None if policy is None else policy.value,
                logs=[logs[TopicPartition(name, number)] for number in range(topic.partitions)],
            )
        return found

    def find_replaced(self, topic_ids: Mapping[str, Uuid | None]) -> set[str]:
        """Return the names of the topics that have been deleted, and possibly created again."""
        replaced = set()
        for name, topic in self._query(self.admin.describe_topics, topic_ids).items():
            if isinstance(topic, KafkaError):
                is_replaced = topic.code() == KafkaError.UNKNOWN_TOPIC_OR_PART
            else:
                is_replaced = topic.id != (topic_ids[name] or NO_ID)
            if is_replaced:
                replaced.add(name)
        return replaced

    def read_first_timestamps(self, partitions: Collection[TopicPartition]) -> dict[TopicPartition, int]:
        """Return the timestamp of the first record of each partition that has one and responds."""
        if not partitions:
            return {}
        found = omit_errors(self.admin.list_offsets(partitions, partial(OffsetSpec.for_timestamp, 0)))
        return {name: first.timestamp for name, first in found.items() if first.timestamp >= 0}

    def read_groups(self) -> tuple[list[SourceGroup], list[str]]:
        """Return the groups of all protocols, and the errors that may hide further ones."""
        client, errors = self.admin.open(), list[str]()
        others = self._list_non_classic_groups(errors)
        listing = self._call(lambda: client.list_consumer_groups(request_timeout=self.admin.timeout_s).result())
        errors += [self.admin.format_error(error) for error in listing.errors if error.code() not in DENIED]
        consumers = {group.group_id for group in listing.valid}
        others = set() if errors else others - consumers
        if others:  # a consumer group that was deleted between the two listings is not in a third
            others &= self._list_non_classic_groups(errors)
        names = sorted(filter(None, consumers | others))  # librdkafka cannot query the empty group id
        results: dict[str, GroupResult] = {}
        with closing(GroupOffsetClient(self.admin.properties, self.admin.timeout_s)) as offsets:
            for start in range(0, len(names), _GROUP_BATCH):
                results |= self._query(offsets.fetch, names[start : start + _GROUP_BATCH])
        groups = [
            SourceGroup(name=name, is_consumer_group=name in consumers, offsets=self._to_offsets(results[name]))
            for name in names
        ]
        shares = self._read_share_groups({group.name for group in groups if group.name in others and not group.offsets})
        return [shares.get(group.name, group) for group in groups], errors

    def _read_share_groups(self, candidates: set[str]) -> dict[str, SourceGroup]:
        """Return the share groups among *candidates*. If their types are unknown, return each with that failure."""
        try:
            listing = self.requests.list_groups() if candidates else GroupListing({})
            if listing.failures:
                raise listing.failures[0]
            names = candidates & listing.select(SHARE)
            results = self.requests.describe_share_offsets(names) if names else {}
        except RequestFailed as failure:
            results = dict.fromkeys(candidates, failure)
        return {
            name: SourceGroup(name=name, is_consumer_group=False, is_share_group=True, offsets=_to_starts(result))
            for name, result in results.items()
        }

    def _list_non_classic_groups(self, errors: list[str]) -> set[str]:
        """List the groups that do not use the classic protocol.

        Only the deprecated `list_groups` includes the groups of the Streams and share protocols.
        """
        try:
            with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
                groups = self.admin.open().list_groups(timeout=self.admin.timeout_s)
        except KafkaException as error:
            if error.args[0].code() == KafkaError._UNSUPPORTED_FEATURE:  # MSK Serverless lacks version 0
                return self._list_all_groups(errors)
            errors.append(self.admin.format_error(error.args[0]))
            return set()
        return {str(group.id) for group in groups if group.state == _NOT_CLASSIC}

    def _list_all_groups(self, errors: list[str]) -> set[str]:
        try:
            listing = self.requests.list_groups()
        except RequestFailed as failure:
            errors.append(str(failure))
            return set()
        errors += map(str, listing.failures)
        return set(listing.groups)

    def _to_offsets(self, result: GroupResult) -> Mapping[TopicPartition, int] | ReadFailure:
        if isinstance(result, KafkaError):
            return {} if result.code() == KafkaError.GROUP_ID_NOT_FOUND else self._to_failure(result)
        if (error := next((entry.error for entry in result if entry.error is not None), None)) is not None:
            return self._to_failure(error)
        return {TopicPartition(entry.topic, entry.partition): entry.offset for entry in result if entry.offset >= 0}

    def _read_logs(self, names: Collection[TopicPartition]) -> dict[TopicPartition, SourceLog | ReadFailure]:
        return {
            name: self._to_failure(log) if isinstance(log, KafkaError) else log
            for name, log in self._query(self._list_bounds, names).items()
        }

    def _list_bounds(self, names: Collection[TopicPartition]) -> dict[TopicPartition, SourceLog | KafkaError]:
        """The offsets are queried in ascending order, so that they stay in order while the log grows.

        The last stable offset is then queried again. Only a transaction keeps it below an earlier high watermark.
        """
        offsets: dict[TopicPartition, list[int]] = {name: [] for name in names}
        found: dict[TopicPartition, SourceLog | KafkaError] = {}
        for spec, isolation in (
            (OffsetSpec.earliest, IsolationLevel.READ_UNCOMMITTED),
            (OffsetSpec.latest, IsolationLevel.READ_COMMITTED),
            (OffsetSpec.latest, IsolationLevel.READ_UNCOMMITTED),
            (OffsetSpec.latest, IsolationLevel.READ_COMMITTED),
        ):
            for name, result in self.admin.list_offsets(list(offsets), spec, isolation).items():
                if isinstance(result, KafkaError) or result.offset < 0:
                    found[name] = result if isinstance(result, KafkaError) else KafkaError(KafkaError._NO_OFFSET)
                    del offsets[name]
                else:
                    offsets[name].append(result.offset)
        for name, (start, stable, stop, later_stable) in offsets.items():
            found[name] = SourceLog(start, stable, stop, has_open_transaction=stable == later_stable < stop)
        return found

    def _query[Key, Value](
        self, query: Callable[[Collection[Key]], Mapping[Key, Value | KafkaError]], keys: Iterable[Key]
    ) -> dict[Key, Value | KafkaError]:
        """Repeat the query for the keys that have failed, because a leader or a coordinator may have moved."""
        found: dict[Key, Value | KafkaError] = {}
        remaining = list(keys)
        for attempt in range(_ATTEMPTS):
            if not remaining:
                break
            if attempt:
                time.sleep(_RETRY_S * attempt)
                self._call(self.admin.fetch_metadata)
            found |= self._call(partial(query, remaining))
            remaining = [key for key in remaining if _may_succeed_later(found[key])]
        return found

    def _call[Value](self, request: Callable[[], Value]) -> Value:
        try:
            return request()
        except KafkaException as error:
            raise self.admin.explain_unavailable(error.args[0]) from error

    def _to_failure(self, error: KafkaError) -> ReadFailure:
        return ReadFailure(self.admin.format_error(error))


def _may_succeed_later(result: object) -> bool:
    return isinstance(result, KafkaError) and result.code() not in DENIED


def _to_starts(result: Mapping[TopicPartition, int] | RequestFailed) -> Mapping[TopicPartition, int] | ReadFailure:
    if isinstance(result, RequestFailed):
        return ReadFailure(str(result))
    return {name: offset for name, offset in result.items() if offset != NO_START_OFFSET}
