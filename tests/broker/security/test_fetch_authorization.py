"""Fetch sessions and the fetch fast path are authorized on every request."""

from pathlib import Path
from typing import Any

from broker.client import Client, batch
from broker.running import RunningBroker, running
from tierd.base.ids import Uuid
from tierd.base.session import Principal, Session
from tierd.broker.security.acl_binding import CLUSTER_NAME, AclBinding, AclFilter
from tierd.config.listeners import AccessSettings
from tierd.protocol.codes import ErrorCode, Operation, PatternType, PermissionType, ResourceType
from tierd.remote.format.topic_files import displaced_name

DENIED = AclBinding(
    ResourceType.TOPIC, PatternType.LITERAL, "t", "User:ANONYMOUS", "*", Operation.READ, PermissionType.DENY
)
BROKERS = AclBinding(
    ResourceType.CLUSTER,
    PatternType.LITERAL,
    CLUSTER_NAME,
    "User:b",
    "*",
    Operation.CLUSTER_ACTION,
    PermissionType.ALLOW,
)


def with_authorizer(tmp_path: Path, **settings: Any) -> Any:
    return running(tmp_path, access=AccessSettings(authorizer=True, allow_without_acl=True), **settings)


def fetched(client: Client, session: int = 0, epoch: int = 0, *, replica: int = -1) -> Any:
    want = {
        "partition": 0,
        "current_leader_epoch": -1,
        "fetch_offset": 0,
        "last_fetched_epoch": -1,
        "log_start_offset": -1,
        "partition_max_bytes": 1 << 20,
    }
    topics = [{"topic": "t", "partitions": [want]}]
    ids = {"replica_id": replica, "session_id": session, "session_epoch": epoch, "topics": topics}
    limits = {"max_wait": 0, "min_bytes": 1, "max_bytes": 1 << 20, "isolation_level": 0}
    return client.call(1, 12, forgotten_topics_data=(), rack_id="", **ids, **limits)


def code(answer: Any) -> int:
    return int(answer.error_code) or int(answer.responses[0].partitions[0].error_code)


def test_fake_replica_id_cannot_evict_fetch_sessions(tmp_path: Path) -> None:
    with (
        with_authorizer(tmp_path, fetch_session_slots=1) as broker,
        Client(broker.address) as one,
        Client(broker.address) as two,
    ):
        one.create("t")
        one.produce("t", batch(1))
        broker.run(broker.broker.components.authorizer.add([BROKERS]))
        session = fetched(one).session_id
        assert session
        taken = fetched(two, replica=7)
        assert (code(taken), taken.session_id) == (0, 0)
        assert code(fetched(one, session, 1)) == 0


def test_moved_records_keep_the_acls_of_their_topic(tmp_path: Path) -> None:
    first, second = Uuid(b"1" * 16), Uuid(b"2" * 16)
    moved = {displaced_name("t", first): first, f"t.{second}": second}
    with with_authorizer(tmp_path) as broker:
        authorizer = broker.broker.components.authorizer
        broker.run(authorizer.add([DENIED]))
        rights = authorizer.permissions(Session(Principal("User", "ANONYMOUS")))
        for name, topic_id in moved.items():
            assert rights.may_read(name)
            broker.run(broker.broker.topics.create(name, 1, {}, topic_id))
            assert not rights.may_read(name)
        lookalike = f"t.{first}"
        broker.run(broker.broker.topics.create(lookalike, 1, {}))
        assert rights.may_read(lookalike)


def test_fetch_fast_path_rechecks_permissions_and_topic(tmp_path: Path) -> None:
    with with_authorizer(tmp_path) as broker, Client(broker.address) as client, Client(broker.address) as other:
        client.create("t")
        client.produce("t", batch(1))
        session = fetched(client).session_id
        plain = [other.fetch("t", 0).records for _ in range(3)]
        assert plain[0] == plain[1] == plain[2]
        assert code(fetched(client, session, 1)) == 0
        assert code(fetched(client, session, 2)) == 0

        broker.run(broker.broker.components.authorizer.add([DENIED]))
        assert code(fetched(client, session, 3)) == ErrorCode.TOPIC_AUTHORIZATION_FAILED
        assert other.fetch("t", 0).error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED
        broker.run(broker.broker.components.authorizer.remove([AclFilter(kind=ResourceType.TOPIC)]))
        assert code(fetched(client, session, 4)) == 0

        recreated(broker)
        assert other.fetch("t", 0).records in (None, b"")
        client.produce("t", batch(1, size=30))
        answer = other.fetch("t", 0)
        assert answer.error_code == 0
        assert bytes(answer.records) != bytes(plain[0])

        client.produce("t", batch(3))
        gone = [{"name": "t", "partitions": [{"partition_index": 0, "offset": 1}]}]
        client.call(21, 2, topics=gone, timeout=5000)
        assert other.fetch("t", 0).error_code == ErrorCode.OFFSET_OUT_OF_RANGE


def recreated(broker: RunningBroker) -> None:
    with Client(broker.address) as admin:
        admin.call(20, 6, topics=[{"name": "t", "topic_id": None}], timeout=5000)
        assert admin.create("t").error_code == 0
