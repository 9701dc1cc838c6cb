"""ACLs over a socket: creation, filters, deletion, persistence and immediate effect, also on the fast paths."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from broker.client import Client, batch
from broker.running import RunningBroker, running
from tierd.base.session import Principal
from tierd.broker.security.acl_binding import CLUSTER_OPERATIONS, TOPIC_OPERATIONS, AclBinding
from tierd.broker.security.authorizer import Authorizer
from tierd.config.listeners import AccessSettings
from tierd.protocol.codes import ApiKey, ErrorCode, Operation, PatternType, PermissionType, ResourceType
from tierd.storage.format.batch_header import TRANSACTIONAL

ANYBODY, HOST = "User:ANONYMOUS", "127.0.0.1"
ADMIN_HOST = "127.0.0.2"
ENFORCED = AccessSettings(authorizer=True)
ALLOW, DENY = PermissionType.ALLOW, PermissionType.DENY


def rule(
    kind: ResourceType,
    name: str,
    operation: Operation = Operation.ALL,
    permission: PermissionType = ALLOW,
    *,
    pattern: PatternType = PatternType.LITERAL,
    principal: str = ANYBODY,
    host: str = "*",
) -> AclBinding:
    return AclBinding(kind, pattern, name, principal, host, operation, permission)


ADMIN_ACLS = [
    rule(kind, name, host=ADMIN_HOST)
    for kind, name in ((ResourceType.CLUSTER, "kafka-cluster"), (ResourceType.TOPIC, "*"), (ResourceType.GROUP, "*"))
]


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[RunningBroker]:
    """Clients that connect from ADMIN_HOST may do everything, and others nothing."""
    with running(tmp_path, access=ENFORCED) as broker:
        add_acls(broker, *ADMIN_ACLS)
        yield broker


def authorizer(broker: RunningBroker) -> Authorizer:
    found = broker.broker.components.authorizer
    assert found is not None
    return found


def add_acls(broker: RunningBroker, *acls: AclBinding) -> None:
    broker.run(authorizer(broker).add(acls))


def created(client: Client, *acls: AclBinding) -> list[ErrorCode]:
    rows = [
        {
            "resource_type": acl.kind,
            "resource_name": acl.name,
            "resource_pattern_type": acl.pattern,
            "principal": acl.principal,
            "host": acl.host,
            "operation": acl.operation,
            "permission_type": acl.permission,
        }
        for acl in acls
    ]
    return [row.error_code for row in client.call(ApiKey.CREATE_ACLS, 3, creations=rows).results]


def _filter(**fields: Any) -> dict[str, Any]:
    open_ = {
        "resource_type_filter": ResourceType.ANY,
        "resource_name_filter": None,
        "pattern_type_filter": PatternType.ANY,
        "principal_filter": None,
        "host_filter": None,
        "operation": Operation.ANY,
        "permission_type": PermissionType.ANY,
    }
    return {**open_, **fields}


def found(client: Client, **fields: Any) -> set[AclBinding]:
    answer = client.call(ApiKey.DESCRIBE_ACLS, 3, **_filter(**fields))
    assert answer.error_code == ErrorCode.NONE
    return {
        AclBinding.from_row(
            (
                row.resource_type,
                row.pattern_type,
                row.resource_name,
                acl.principal,
                acl.host,
                acl.operation,
                acl.permission_type,
            )
        )
        for row in answer.resources
        for acl in row.acls
    }


A = rule(ResourceType.TOPIC, "a", Operation.READ)
AB = rule(
    ResourceType.TOPIC, "a", Operation.WRITE, DENY, pattern=PatternType.PREFIXED, principal="User:bob", host="10.0.0.1"
)
STAR = rule(ResourceType.TOPIC, "*", Operation.DESCRIBE, principal="User:*")
GROUP = rule(ResourceType.GROUP, "a", Operation.READ)
FOUR = (A, AB, STAR, GROUP)


@pytest.mark.parametrize(
    ("fields", "wanted"),
    [
        ({}, {A, AB, STAR, GROUP}),
        ({"resource_type_filter": ResourceType.GROUP}, {GROUP}),
        ({"resource_name_filter": "a"}, {A, AB, GROUP}),
        ({"resource_name_filter": "a", "pattern_type_filter": PatternType.LITERAL}, {A, GROUP}),
        ({"resource_name_filter": "ab", "pattern_type_filter": PatternType.MATCH}, {AB, STAR}),
        ({"resource_name_filter": "ab"}, set()),
        ({"principal_filter": "User:bob"}, {AB}),
        ({"host_filter": "10.0.0.1"}, {AB}),
        ({"operation": Operation.READ}, {A, GROUP}),
        ({"permission_type": DENY}, {AB}),
    ],
)
def test_describe_and_delete_filter_on_every_field(
    broker: RunningBroker, fields: dict[str, Any], wanted: set[AclBinding]
) -> None:
    with Client(broker.address, ADMIN_HOST) as client:
        assert created(client, *FOUR, A) == [ErrorCode.NONE] * 5
        assert found(client, **fields) - set(ADMIN_ACLS) == wanted
        answer = client.call(ApiKey.DELETE_ACLS, 3, filters=[_filter(**fields)])
        assert len(answer.filter_results[0].matching_acls) >= len(wanted)
        assert not authorizer(broker).acls & wanted
        assert authorizer(broker).acls >= set(FOUR) - wanted


def test_acl_changes_survive_restart(tmp_path: Path) -> None:
    with running(tmp_path, access=ENFORCED) as broker:
        add_acls(broker, *ADMIN_ACLS, *FOUR)
    with running(tmp_path, access=ENFORCED) as broker, Client(broker.address, ADMIN_HOST) as client:
        assert found(client) == {*ADMIN_ACLS, *FOUR}
        client.call(ApiKey.DELETE_ACLS, 3, filters=[_filter(principal_filter="User:bob")])
    with running(tmp_path, access=ENFORCED) as broker, Client(broker.address, ADMIN_HOST) as client:
        assert found(client) == {*ADMIN_ACLS, *FOUR} - {AB}


@pytest.mark.parametrize(
    "wrong",
    [
        rule(ResourceType.ANY, "x"),
        rule(ResourceType.TOPIC, ""),
        rule(ResourceType.CLUSTER, "another"),
        rule(ResourceType.TOPIC, "x", Operation.ANY),
        rule(ResourceType.TOPIC, "x", permission=PermissionType.ANY),
        rule(ResourceType.TOPIC, "x", pattern=PatternType.MATCH),
        rule(ResourceType.TOPIC, "x", principal="bob"),
    ],
)
def test_invalid_acl_is_rejected_and_valid_ones_are_created(broker: RunningBroker, wrong: AclBinding) -> None:
    with Client(broker.address, ADMIN_HOST) as client:
        assert created(client, A, wrong) == [ErrorCode.NONE, ErrorCode.INVALID_REQUEST]
        assert found(client) == {*ADMIN_ACLS, A}


def test_acl_apis_are_disabled_without_an_authorizer(tmp_path: Path) -> None:
    with running(tmp_path) as broker, Client(broker.address) as client:
        assert created(client, A) == [ErrorCode.SECURITY_DISABLED]
        answer = client.call(ApiKey.DESCRIBE_ACLS, 3, **_filter())
        assert answer.error_code == ErrorCode.SECURITY_DISABLED
        asked = {"include_topic_authorized_operations": True, "include_cluster_authorized_operations": True}
        answer = client.call(ApiKey.METADATA, 10, topics=[{"name": "x", "topic_id": None}], **asked)
        assert answer.topics[0].topic_authorized_operations == TOPIC_OPERATIONS
        assert answer.cluster_authorized_operations == CLUSTER_OPERATIONS
        answer = client.call(ApiKey.METADATA, 10, topics=[{"name": "x", "topic_id": None}])
        assert answer.topics[0].topic_authorized_operations == answer.cluster_authorized_operations == -(1 << 31)


def test_acl_change_applies_to_the_next_request(broker: RunningBroker) -> None:
    with Client(broker.address, ADMIN_HOST) as admin, Client(broker.address) as client:
        admin.create("t")
        add_acls(
            broker,
            rule(ResourceType.TOPIC, "t", Operation.WRITE, host=HOST),
            rule(ResourceType.TOPIC, "t", Operation.READ),
        )
        for _ in range(3):
            assert client.produce("t", batch(1)).error_code == ErrorCode.NONE
            assert client.fetch("t", 0).error_code == ErrorCode.NONE
        created(admin, rule(ResourceType.TOPIC, "t", Operation.ALL, DENY, host=HOST))
        assert client.produce("t", batch(1)).error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED
        assert client.fetch("t", 0).error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED
        assert admin.fetch("t", 0).error_code == ErrorCode.NONE
        admin.call(ApiKey.DELETE_ACLS, 3, filters=[_filter(permission_type=DENY)])
        assert client.produce("t", batch(1)).error_code == ErrorCode.NONE
        assert client.fetch("t", 0).error_code == ErrorCode.NONE


def test_denied_topic_does_not_affect_other_topics(broker: RunningBroker) -> None:
    with Client(broker.address, ADMIN_HOST) as admin, Client(broker.address) as client:
        admin.create("mine")
        admin.create("theirs")
        add_acls(broker, rule(ResourceType.TOPIC, "mi", pattern=PatternType.PREFIXED))
        data = [{"name": name, "partition_data": [{"index": 0, "records": batch(1)}]} for name in ("theirs", "mine")]
        answer = client.call(ApiKey.PRODUCE, 9, transactional_id=None, acks=-1, timeout=5000, topic_data=data)
        codes = {topic.name: topic.partition_responses[0].error_code for topic in answer.responses}
        assert codes == {"theirs": ErrorCode.TOPIC_AUTHORIZATION_FAILED, "mine": ErrorCode.NONE}
        rows = client.fetch_many([("theirs", 0, 0, 1000), ("mine", 0, 0, 1000)])
        assert [(row.error_code, bool(row.records)) for row in rows] == [
            (ErrorCode.TOPIC_AUTHORIZATION_FAILED, False),
            (ErrorCode.NONE, True),
        ]
        assert broker.log("theirs").log_end == 0


def test_produce_requires_permission_on_the_transactional_id(broker: RunningBroker) -> None:
    with Client(broker.address, ADMIN_HOST) as admin, Client(broker.address) as client:
        admin.create("t")
        add_acls(broker, rule(ResourceType.TOPIC, "t"))
        fields = {"attributes": TRANSACTIONAL, "producer_id": 5, "producer_epoch": 0, "base_sequence": 0}
        records = batch(1, **fields)
        row = client.produce("t", records, version=12, transactional_id="tx")
        assert row.error_code == ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
        assert broker.log("t").log_end == 0


def test_unauthorized_write_txn_markers_fails_each_partition(broker: RunningBroker) -> None:
    marker = {
        "producer_id": 1,
        "producer_epoch": 0,
        "transaction_result": False,
        "coordinator_epoch": 0,
        "topics": [{"name": "t", "partition_indexes": [0, 1]}],
    }
    with Client(broker.address, ADMIN_HOST) as admin, Client(broker.address) as client:
        outcomes = []
        for asker in (client, admin):
            answer = asker.call(ApiKey.WRITE_TXN_MARKERS, 1, markers=[marker])
            outcomes.append([part.error_code for part in answer.markers[0].topics[0].partitions])
        assert outcomes[0] == [ErrorCode.CLUSTER_AUTHORIZATION_FAILED] * 2
        assert outcomes[1] == [ErrorCode.UNKNOWN_TOPIC_OR_PARTITION] * 2


def test_authorizing_many_topics_does_not_block_other_clients(broker: RunningBroker) -> None:
    names = [{"name": f"t{number}", "topic_id": None} for number in range(20_000)]
    with Client(broker.address) as client, Client(broker.address) as other:
        client.send(ApiKey.METADATA, 12, topics=names, allow_auto_topic_creation=True)
        for _ in range(3):
            other.call(ApiKey.API_VERSIONS, 3, client_software_name="x", client_software_version="1")
        answer = client.receive(ApiKey.METADATA, 12)
        assert {topic.error_code for topic in answer.topics} == {ErrorCode.TOPIC_AUTHORIZATION_FAILED}
        assert len(answer.topics) == 20_000


@pytest.mark.parametrize("version", [12, 18])
def test_fetch_session_is_reauthorized_on_every_request(broker: RunningBroker, version: int) -> None:
    """Partitions cached in the session are authorized again on each request."""
    with Client(broker.address, ADMIN_HOST) as admin, Client(broker.address) as client:
        for name in ("t", "u"):
            admin.create(name)
            admin.produce(name, batch(1))
        add_acls(broker, rule(ResourceType.TOPIC, "t", Operation.READ))
        ids = {row.name: row.topic_id for row in admin.call(ApiKey.METADATA, 12, topics=None).topics}
        want = {"partition": 0, "fetch_offset": 0, "partition_max_bytes": 1000, "current_leader_epoch": -1}
        topics = [{"topic": name, "topic_id": ids[name], "partitions": [want]} for name in ("t", "u")]
        limits = {"replica_id": -1, "max_wait": 0, "min_bytes": 1, "max_bytes": 10_000, "isolation_level": 0}
        first = client.call(ApiKey.FETCH, version, session_epoch=0, topics=topics, **limits)
        denied = ErrorCode.TOPIC_AUTHORIZATION_FAILED
        assert sorted(codes(first)) == [ErrorCode.NONE, denied]
        seen = []
        for epoch in range(1, 5):
            if epoch == 2:
                add_acls(broker, rule(ResourceType.TOPIC, "u", Operation.READ))
            if epoch == 3:
                add_acls(broker, rule(ResourceType.TOPIC, "*", Operation.READ, DENY))
            asked = {"session_id": first.session_id, "session_epoch": epoch, "topics": ()}
            seen.append(codes(client.call(ApiKey.FETCH, version, **asked, **limits)))
        assert denied in seen[0]
        assert seen[1] == [ErrorCode.NONE] * 2
        assert seen[2] == seen[3] == [denied] * 2


def codes(answer: Any) -> list[ErrorCode]:
    assert answer.error_code == ErrorCode.NONE
    return [part.error_code for topic in answer.responses for part in topic.partitions]


def test_super_users_need_no_acls(tmp_path: Path) -> None:
    held = AccessSettings(authorizer=True, super_users=(Principal.parse(ANYBODY),))
    with running(tmp_path, access=held) as broker, Client(broker.address) as client:
        assert created(client, rule(ResourceType.TOPIC, "t", permission=DENY)) == [ErrorCode.NONE]
        client.create("t")
        assert client.produce("t", batch(1)).error_code == ErrorCode.NONE
