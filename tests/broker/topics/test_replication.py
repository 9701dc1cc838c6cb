"""`tierd.accept.any.replication.factor`, with real clients."""

from pathlib import Path

import pytest
from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient, NewPartitions, NewTopic

from broker.running import running
from kit.clients import traffic
from tierd.broker.topics.manager import ReplicaPolicy, TopicError


@pytest.mark.parametrize("accepts", [False, True])
def test_production_settings(tmp_path: Path, accepts: bool) -> None:
    with running(tmp_path, accept_any_replication_factor=accepts) as broker:
        address = "{}:{}".format(*broker.address)
        admin = AdminClient({"bootstrap.servers": address})
        admin.create_topics([NewTopic("grown", 1)])["grown"].result(60)
        with pytest.raises(KafkaException, match="TOPIC_ALREADY_EXISTS"):
            admin.create_topics([NewTopic("grown", 25, 3)])["grown"].result(60)
        replicated = NewTopic("replicated", 1, 3, config={"min.insync.replicas": "2"})
        results = admin.create_topics([replicated, NewTopic("assigned", 2, replica_assignment=[[2, 3], [3, 4]])])
        results |= admin.create_partitions([NewPartitions("grown", 2, replica_assignment=[[1, 2, 3]])])
        for result in results.values():
            if accepts:
                result.result(60)
            else:
                with pytest.raises(KafkaException, match=r"set tierd\.accept\.any\.replication\.factor=true"):
                    result.result(60)
        found = admin.list_topics(timeout=60).topics
        replicas = {name: [partition.replicas for partition in found[name].partitions.values()] for name in found}
        if not accepts:
            assert replicas == {"grown": [[1]]}
            return
        assert replicas == {"replicated": [[1]], "assigned": [[1], [1]], "grown": [[1], [1]]}
        sent = list(traffic.stream("replicated", 0, 10, 100))
        traffic.produce_confluent(address, "replicated", sent, acks="all")
        assert traffic.consume_confluent(address, "replicated", 0, 10) == sent


@pytest.mark.parametrize(
    ("factor", "assignments"), [(0, []), (-2, []), (-1, [[]]), (-1, [[2, 2]]), (-1, [[-1]]), (-1, [[1], [1, 2]])]
)
def test_requests_that_no_cluster_accepts_are_refused(factor: int, assignments: list[list[int]]) -> None:
    with pytest.raises(TopicError):
        ReplicaPolicy(node_id=1, accepts_any=True).check(factor, assignments)
