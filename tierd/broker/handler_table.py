"""Builds the table that maps API keys to handlers. The dispatcher routes Produce, Fetch and ApiVersions itself.

The group and transaction handlers provide their own tables. `tierd.wire.api_versions` lists the supported versions.
"""

from collections.abc import Callable

from tierd.broker.api.configs import AlterConfigs, DescribeConfigs, ListConfigResources
from tierd.broker.api.describe_cluster import DescribeCluster, DescribeQuorum, DescribeTopicPartitions
from tierd.broker.api.leadership import ElectLeaders, OffsetForLeaderEpoch
from tierd.broker.api.log_dirs import (
    AlterPartitionReassignments,
    AlterReplicaLogDirs,
    DescribeLogDirs,
    ListPartitionReassignments,
)
from tierd.broker.api.metadata import MetadataHandler
from tierd.broker.api.producers import DescribeProducers, WriteTxnMarkers
from tierd.broker.api.topics import CreatePartitions, CreateTopics, DeleteTopics
from tierd.broker.common.handler_types import ControlHandler
from tierd.broker.components import BrokerComponents
from tierd.broker.fetch.list_offsets import ListOffsets
from tierd.broker.groups.admin_handlers import GroupAdminHandlers
from tierd.broker.groups.broker_adapters import SingleNodeLocator, with_durable_appends
from tierd.broker.groups.classic_member_adapter import ClassicMemberAdapter
from tierd.broker.groups.consumer_group_handlers import ConsumerGroupHandlers
from tierd.broker.groups.membership_handlers import GroupHandlers
from tierd.broker.groups.offset_topic_ids import OffsetTopicIdAdapter
from tierd.broker.network.acceptor import AdvertisedAddress
from tierd.broker.network.sasl.credential_handlers import CredentialHandlers
from tierd.broker.quotas.handlers import QuotaHandlers
from tierd.broker.quotas.partition_mutations import MutationQuota
from tierd.broker.security import cluster_checks, group_checks
from tierd.broker.security.acl_handlers import AclHandlers
from tierd.broker.security.admin_audit import with_auditing
from tierd.broker.security.api_authorization import ApiCheck, with_authorization
from tierd.broker.security.read_only_mode import with_read_only
from tierd.broker.security.topic_checks import TopicChecks
from tierd.broker.security.transaction_checks import TransactionChecks
from tierd.broker.topics.replication import ReplicaPolicy
from tierd.broker.transactions.handlers import TransactionHandlers
from tierd.config.modes import mode_of
from tierd.wire.acl_codes import Operation, ResourceType
from tierd.wire.api_versions import ApiKey
from tierd.wire.header import RequestHeader

_Handlers = dict[ApiKey, ControlHandler]


def build_handlers(components: BrokerComponents, cluster_id: str, advertised: AdvertisedAddress) -> _Handlers:
    """Return all handlers, wrapped with the quota, read-only, ACL and audit checks that are configured."""
    table = {
        **_topic_handlers(components, advertised),
        **_record_handlers(components),
        **_cluster_handlers(components, cluster_id, advertised),
        **_group_handlers(components, advertised),
        **_transaction_handlers(components),
        **CredentialHandlers(components.users).table(),
        **AclHandlers(components.authorizer).table(),
        **QuotaHandlers(components.quotas).table(),
    }
    table |= MutationQuota(components.quotas, components.partitions, components.settings.num_partitions).wrap(table)
    if not mode_of(components.settings).accepts_writes:
        table = with_read_only(table, build_authorization_checks(components))
    if components.authorizer is not None:
        table = with_authorization(table, build_authorization_checks(components), components.authorizer)
    table = OffsetTopicIdAdapter(components.partitions).wrap(table)
    return table if components.audit is None else with_auditing(table, components.audit, components.partitions)


def build_authorization_checks(components: BrokerComponents) -> dict[ApiKey, ApiCheck]:
    """Return the authorization check of each API."""
    topics = TopicChecks(components.partitions, auto_create=components.settings.auto_create_topics)
    return {
        **topics.table(),
        **cluster_checks.table(),
        **group_checks.table(),
        **TransactionChecks(components.partitions).table(),
    }


def _topic_handlers(components: BrokerComponents, advertised: AdvertisedAddress) -> _Handlers:
    settings, topics, partitions = components.settings, components.topics, components.partitions
    alter, replicas = AlterConfigs(topics, partitions), ReplicaPolicy.of(settings, partitions.registry)
    return {
        ApiKey.CREATE_TOPICS: CreateTopics(
            topics, partitions, replicas=replicas, default_partitions=settings.num_partitions
        ),
        ApiKey.DELETE_TOPICS: DeleteTopics(topics, partitions, deleted=components.coordinator.delete_topic_offsets),
        ApiKey.CREATE_PARTITIONS: CreatePartitions(topics, replicas=replicas),
        ApiKey.DESCRIBE_CONFIGS: DescribeConfigs(partitions, settings, advertised),
        ApiKey.ALTER_CONFIGS: alter,
        ApiKey.INCREMENTAL_ALTER_CONFIGS: alter,
    }


def _record_handlers(components: BrokerComponents) -> _Handlers:
    return {
        ApiKey.LIST_OFFSETS: ListOffsets(components.partitions, components.tier, components.lookup_threads),
        ApiKey.DELETE_RECORDS: components.delete_records,
        ApiKey.DESCRIBE_PRODUCERS: DescribeProducers(components.partitions),
        ApiKey.OFFSET_FOR_LEADER_EPOCH: OffsetForLeaderEpoch(components.partitions),
    }


def _cluster_handlers(components: BrokerComponents, cluster_id: str, advertised: AdvertisedAddress) -> _Handlers:
    settings, partitions, moves = components.settings, components.partitions, components.moves
    node_id = settings.node_id
    metadata = MetadataHandler(
        components.topics,
        partitions,
        node_id=node_id,
        cluster_id=cluster_id,
        advertised=advertised,
        auto_create=settings.auto_create_topics,
        default_partitions=settings.num_partitions,
    )
    return {
        ApiKey.METADATA: metadata,
        ApiKey.DESCRIBE_TOPIC_PARTITIONS: DescribeTopicPartitions(partitions, metadata),
        ApiKey.DESCRIBE_CLUSTER: DescribeCluster(node_id=node_id, cluster_id=cluster_id, advertised=advertised),
        ApiKey.DESCRIBE_QUORUM: DescribeQuorum(node_id=node_id, advertised=advertised),
        ApiKey.DESCRIBE_LOG_DIRS: DescribeLogDirs(partitions, moves, with_remote=settings.log_dirs_with_remote),
        ApiKey.ALTER_REPLICA_LOG_DIRS: AlterReplicaLogDirs(partitions, moves),
        ApiKey.ALTER_PARTITION_REASSIGNMENTS: AlterPartitionReassignments(partitions, node_id),
        ApiKey.ELECT_LEADERS: ElectLeaders(partitions),
        ApiKey.LIST_CONFIG_RESOURCES: ListConfigResources(partitions, node_id),
        ApiKey.LIST_PARTITION_REASSIGNMENTS: ListPartitionReassignments(),
    }


def _group_handlers(components: BrokerComponents, advertised: AdvertisedAddress) -> _Handlers:
    coordinator, topic_ids = components.coordinator, components.topic_ids
    node = SingleNodeLocator(components.settings.node_id, advertised)
    table = {
        **GroupHandlers(
            coordinator,
            topic_ids,
            node,
            verifier=components.transactions,
            classic_members=ClassicMemberAdapter(coordinator, components.consumer_groups, topic_ids),
            topic_filter=_topic_visibility(components),
        ).table(),
        **ConsumerGroupHandlers(
            coordinator, components.consumer_groups, topic_ids, topic_filter=_topic_visibility(components)
        ).table(),
        **GroupAdminHandlers(coordinator, topic_ids).table(),
    }
    return {**with_durable_appends(table, components.offsets)}


def _topic_visibility(components: BrokerComponents) -> Callable[[RequestHeader], Callable[[str], bool]]:
    """Return a factory for the filter that limits a topic listing to what the request's principal may describe."""
    authorizer = components.authorizer
    if authorizer is None:
        return lambda header: lambda topic: True

    def filter_for(header: RequestHeader) -> Callable[[str], bool]:
        rights = authorizer.permissions(header.session)
        return lambda topic: rights.may(Operation.DESCRIBE, ResourceType.TOPIC, topic)

    return filter_for


def _transaction_handlers(components: BrokerComponents) -> _Handlers:
    ids = components.producer_ids
    txn_handlers = TransactionHandlers(
        components.transactions, components.topic_ids, ids.next_id, components.offsets.ensure, ids.prefetch
    )
    return {**txn_handlers.table(), ApiKey.WRITE_TXN_MARKERS: WriteTxnMarkers(components.markers)}
