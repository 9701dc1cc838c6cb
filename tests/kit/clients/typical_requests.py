"""A typical request of every served API, with the topics, groups and transactions that it needs."""

import time
from itertools import count
from uuid import UUID

from broker.client import Client, batch
from kit.clients.transactions import RETRIABLE_ERRORS
from tierd.protocol.codes import ApiKey

TOPIC = "t"
_TIMEOUT_MS = 10_000
_TOPIC_RESOURCE, _LITERAL, _READ, _ALLOW, _SCRAM_SHA_256 = 2, 3, 3, 3, 1
_SUBSCRIPTION = b"\0\0\0\0\0\x01\0\x01t\xff\xff\xff\xff"
_ACL_FILTER = {
    "resource_type_filter": _TOPIC_RESOURCE,
    "resource_name_filter": TOPIC,
    "pattern_type_filter": _LITERAL,
    "principal_filter": "User:u",
    "host_filter": "*",
    "operation": _READ,
    "permission_type": _ALLOW,
}
_COMMITTED = [{"partition_index": 0, "committed_offset": 1, "committed_metadata": "m", "committed_leader_epoch": 0}]


class TypicalRequests:
    """A method with the name of an API returns the fields of all its versions. A request that changes something gets
    a new object, so that no request depends on an earlier one."""

    def __init__(self, client: Client, node_id: int, log_dir: str) -> None:
        self._client, self.node_id, self._log_dir = client, node_id, log_dir
        self.begin("lasting")
        self._topic = self._create_topic(TOPIC)
        self._written = self._create_topic("written")
        self._changed = self._create_topic("changed")
        assert client.produce(TOPIC, batch()).error_code == 0
        for kind in (0, 1):  # Kafka creates its internal topics now.
            self._call(ApiKey.FIND_COORDINATOR, 3, key="k", key_type=kind)
        self._group = self._create_offsets()
        self._transaction = self._begin_transaction()

    def begin(self, prefix: str) -> None:
        """Begin the names of new objects with *prefix*."""
        self._prefix, self._numbers = prefix, count()

    def build(self, key: ApiKey) -> dict:
        return getattr(self, key.name.lower())()

    # --- records and topics ------------------------------------------------------------------------------------------
    def produce(self):
        data = [{**self._written, "partition_data": [{"index": 0, "records": batch()}]}]
        return {"transactional_id": None, "acks": -1, "timeout": _TIMEOUT_MS, "topic_data": data}

    def fetch(self):
        row = {"partition": 0, "fetch_offset": 1, "partition_max_bytes": 1 << 20, "current_leader_epoch": -1}
        topics = [{**self._topic, "partitions": [row]}]
        return {"max_wait": 1, "min_bytes": 1, "max_bytes": 1 << 20, "isolation_level": 1, "topics": topics,
                "rack_id": "r", "replica_id": -1}  # fmt: skip

    def list_offsets(self):
        topics = [{"name": TOPIC, "partitions": [{"partition_index": 0, "timestamp": -1}]}]
        return {"replica_id": -1, "topics": topics, "isolation_level": 1, "timeout": _TIMEOUT_MS}

    def metadata(self):
        options = {"include_cluster_authorized_operations": True, "include_topic_authorized_operations": True}
        return {"topics": [self._topic], "allow_auto_topic_creation": False, **options}

    def offset_for_leader_epoch(self):
        row = {"partition": 0, "current_leader_epoch": -1, "leader_epoch": 0}
        return {"replica_id": -1, "topics": [{"topic": TOPIC, "partitions": [row]}]}

    def create_topics(self):
        topic = {"name": self._new_name(), "num_partitions": 1, "replication_factor": 1}
        configs = [{"name": "retention.ms", "value": "100000"}]
        return {"topics": [{**topic, "configs": configs}], "timeout": _TIMEOUT_MS, "validate_only": True}

    def delete_topics(self):
        name = self._create_topic(self._new_name())["name"]
        return {"topic_names": [name], "topics": [{"name": name}], "timeout": _TIMEOUT_MS}

    def create_partitions(self):
        assignments = [{"broker_ids": [self.node_id]}]
        topics = [{"name": self._create_topic(self._new_name())["name"], "count": 2, "assignments": assignments}]
        return {"topics": topics, "timeout": _TIMEOUT_MS, "validate_only": True}

    def delete_records(self):
        return {"topics": [{"name": TOPIC, "partitions": [{"partition_index": 0, "offset": 0}]}], "timeout": 1000}

    def describe_topic_partitions(self):
        cursor = {"topic_name": TOPIC, "partition_index": 0}
        return {"topics": [{"name": TOPIC}], "response_partition_limit": 1, "cursor": cursor}

    def describe_producers(self):
        return {"topics": [{"name": TOPIC, "partition_indexes": [0]}]}

    # --- groups ------------------------------------------------------------------------------------------------------
    def find_coordinator(self):
        return {"key": "k", "key_type": 1, "coordinator_keys": ["k"]}

    def offset_commit(self):
        topics = [{**self._topic, "partitions": _COMMITTED}]
        return {**self._sync_member(), "retention_time": -1, "topics": topics}

    def offset_fetch(self):
        group = {"group_id": self._group, "topics": [{**self._topic, "partition_indexes": [0]}]}
        return {**group, "groups": [group], "require_stable": True}

    def offset_delete(self):
        return {"group_id": self._create_offsets(), "topics": [{"name": TOPIC, "partitions": [{"partition_index": 0}]}]}

    def join_group(self):
        return {
            "group_id": self._new_name(),
            "session_timeout": 600_000,
            "rebalance_timeout": _TIMEOUT_MS,
            "member_id": "",
            "group_instance_id": "i",
            "protocol_type": "consumer",
            "protocols": [{"name": "range", "metadata": _SUBSCRIPTION}],
            "reason": "r",
        }

    def sync_group(self):
        member = self._join_member()
        assignments = [{"member_id": member["member_id"], "assignment": b"a"}]
        return {**member, "protocol_type": "consumer", "protocol_name": "range", "assignments": assignments}

    def heartbeat(self):
        return self._sync_member()

    def leave_group(self):
        member = self._sync_member()
        return {**member, "members": [{**member, "reason": "r"}]}

    def describe_groups(self):
        return {"groups": [self._sync_member()["group_id"]], "include_authorized_operations": True}

    def list_groups(self):
        return {"states_filter": ["Empty"], "types_filter": ["classic"]}

    def delete_groups(self):
        return {"groups_names": [self._create_offsets()]}

    def consumer_group_heartbeat(self):
        return {
            "group_id": self._new_name(),
            "member_id": "m",
            "member_epoch": 0,
            "instance_id": "i",
            "rack_id": "r",
            "rebalance_timeout": 600_000,
            "subscribed_topic_names": [TOPIC],
            "subscribed_topic_regex": "none.*",
            "server_assignor": "uniform",
            "topic_partitions": [],
        }

    def consumer_group_describe(self):
        return {"group_ids": [self._join_consumer()], "include_authorized_operations": True}

    # --- transactions ------------------------------------------------------------------------------------------------
    def init_producer_id(self):
        return {**self._init_producer(), "transaction_timeout": 600_000}

    def add_partitions_to_txn(self):
        fields = {**self._init_producer(), "topics": [{"name": "written", "partitions": [0]}]}
        return {f"v3_and_below_{name}": value for name, value in fields.items()} | {"transactions": [fields]}

    def add_offsets_to_txn(self):
        return {**self._init_producer(), "group_id": self._new_name()}

    def txn_offset_commit(self):
        request = {**self._sync_member(), **self._init_producer()}
        self._call(ApiKey.ADD_OFFSETS_TO_TXN, 3, **request)
        return {**request, "topics": [{"name": TOPIC, "partitions": _COMMITTED}]}

    def end_txn(self):
        return {**self._begin_transaction(), "committed": True}

    def write_txn_markers(self):
        topics = [{"name": "written", "partition_indexes": [0]}]
        producer = {"producer_id": 1_000_000 + next(self._numbers), "producer_epoch": 1, "coordinator_epoch": 1}
        return {"markers": [{**producer, "transaction_result": False, "topics": topics, "transaction_version": 1}]}

    def describe_transactions(self):
        return {"transactional_ids": [self._transaction["transactional_id"]]}

    def list_transactions(self):
        return {
            "state_filters": ["Ongoing"],
            "producer_id_filters": [self._transaction["producer_id"]],
            "duration_filter": 0,
            "transactional_id_pattern": self._transaction["transactional_id"],
        }

    # --- the cluster -------------------------------------------------------------------------------------------------
    def api_versions(self):
        return {"client_software_name": "test", "client_software_version": "1"}

    def describe_cluster(self):
        return {"include_cluster_authorized_operations": True, "endpoint_type": 1, "include_fenced_brokers": True}

    def describe_quorum(self):
        return {"topics": [{"topic_name": "__cluster_metadata", "partitions": [{"partition_index": 0}]}]}

    def elect_leaders(self):
        return {"topic_partitions": [{"topic": TOPIC, "partitions": [0]}], "timeout": _TIMEOUT_MS, "election_type": 1}

    def alter_partition_reassignments(self):
        topics = [{"name": "changed", "partitions": [{"partition_index": 0, "replicas": [self.node_id]}]}]
        return {"timeout": _TIMEOUT_MS, "topics": topics, "allow_replication_factor_change": False}

    def list_partition_reassignments(self):
        return {"timeout": _TIMEOUT_MS, "topics": [{"name": TOPIC, "partition_indexes": [0]}]}

    def describe_log_dirs(self):
        return {"topics": [{"topic": TOPIC, "partitions": [0]}]}

    def alter_replica_log_dirs(self):
        return {"dirs": [{"path": self._log_dir, "topics": [{"name": TOPIC, "partitions": [0]}]}]}

    def describe_configs(self):
        resource = {"resource_type": _TOPIC_RESOURCE, "resource_name": TOPIC, "configuration_keys": ["cleanup.policy"]}
        return {"resources": [resource], "include_synonyms": True, "include_documentation": True}

    def alter_configs(self):
        configs = [{"name": "retention.ms", "value": "100000", "config_operation": 0}]
        resources = [{"resource_type": _TOPIC_RESOURCE, "resource_name": "changed", "configs": configs}]
        return {"resources": resources, "validate_only": True}

    incremental_alter_configs = alter_configs

    def list_config_resources(self):
        return {"resource_types": [_TOPIC_RESOURCE]}

    # --- access ------------------------------------------------------------------------------------------------------
    def sasl_handshake(self):
        return {"mechanism": "PLAIN"}

    def sasl_authenticate(self):
        return {"auth_bytes": b"\0u\0p"}

    def describe_user_scram_credentials(self):
        return {"users": [{"name": "nobody"}]}

    def alter_user_scram_credentials(self):
        user = {"name": self._new_name(), "mechanism": _SCRAM_SHA_256}
        secret = {"iterations": 4096, "salt": b"s" * 16, "salted_password": b"p" * 32}
        return {"deletions": [{**user, "name": "nobody"}], "upsertions": [{**user, **secret}]}

    def describe_acls(self):
        return dict(_ACL_FILTER)

    def create_acls(self):
        acl = {name.removesuffix("_filter"): value for name, value in _ACL_FILTER.items()}
        return {"creations": [{**acl, "resource_pattern_type": _LITERAL}]}

    def delete_acls(self):
        return {"filters": [_ACL_FILTER]}

    def describe_client_quotas(self):
        return {"components": [{"entity_type": "user", "match_type": 0, "match": "nobody"}], "strict": True}

    def alter_client_quotas(self):
        entity = [{"entity_type": "client-id", "entity_name": "other"}]
        ops = [{"key": "producer_byte_rate", "value": 1e12, "remove": False}]
        return {"entries": [{"entity": entity, "ops": ops}], "validate_only": True}

    # --- what the requests need --------------------------------------------------------------------------------------
    def _new_name(self) -> str:
        return f"{self._prefix}-{next(self._numbers)}"

    def _call(self, key, version, /, **fields):
        deadline = time.monotonic() + 60
        while (response := self._client.call(key, version, **fields)).error_code in RETRIABLE_ERRORS:
            assert time.monotonic() < deadline, response
            time.sleep(0.005)
        assert response.error_code == 0, response
        return response

    def _create_topic(self, name: str) -> dict[str, str | UUID]:
        created = self._client.create(name)
        assert created.error_code == 0, created
        deadline = time.monotonic() + 60
        while self._client.fetch(name, 0, max_wait=0).error_code:  # Kafka's broker learns of it a little later.
            assert time.monotonic() < deadline
        return {"name": name, "topic": name, "topic_id": created.topic_id}

    def _join_member(self) -> dict:
        request = self.join_group()
        joined = self._call(ApiKey.JOIN_GROUP, 5, **request)
        generation = dict.fromkeys(("generation_id", "generation_id_or_member_epoch"), joined.generation_id)
        return {"group_id": request["group_id"], "member_id": joined.member_id, "group_instance_id": "i", **generation}

    def _sync_member(self) -> dict:
        member = self._join_member()
        self._call(ApiKey.SYNC_GROUP, 3, **member, assignments=[{"member_id": member["member_id"], "assignment": b""}])
        return member

    def _create_offsets(self) -> str:
        group, topics = self._new_name(), [{"name": TOPIC, "partitions": _COMMITTED}]
        while error := self._commit(group, topics):
            assert error in RETRIABLE_ERRORS
        return group

    def _commit(self, group, topics) -> int:
        return (
            self._client.call(ApiKey.OFFSET_COMMIT, 8, group_id=group, topics=topics).topics[0].partitions[0].error_code
        )

    def _join_consumer(self) -> str:
        request = self.consumer_group_heartbeat() | {"subscribed_topic_regex": None}
        self._call(ApiKey.CONSUMER_GROUP_HEARTBEAT, 1, **request)
        return request["group_id"]

    def _init_producer(self) -> dict:
        name = self._new_name()
        producer = self._call(ApiKey.INIT_PRODUCER_ID, 4, transactional_id=name, transaction_timeout=600_000)
        return {
            "transactional_id": name,
            "producer_id": producer.producer_id,
            "producer_epoch": producer.producer_epoch,
        }

    def _begin_transaction(self) -> dict:
        producer = self._init_producer()
        self._call(ApiKey.ADD_OFFSETS_TO_TXN, 3, **producer, group_id=self._new_name())
        return producer
