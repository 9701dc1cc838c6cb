"""A ZooKeeper-mode Kafka opens its log directories again after tierd has served them."""

import confluent_kafka
import pytest

from kit.clients import traffic
from kit.servers import daemon, kafka

pytestmark = [pytest.mark.kafka, pytest.mark.e2e, pytest.mark.timeout(600)]

GROUP = "billing"


def commit_transaction(address):
    settings = {"bootstrap.servers": address, "transactional.id": "payments"}
    producer = confluent_kafka.Producer(settings)
    producer.init_transactions(60)
    producer.begin_transaction()
    producer.produce(f"new-{address.rpartition(':')[2]}", b"value")
    producer.commit_transaction(60)
    confluent_kafka.Producer(settings).init_transactions(60)  # waits until the markers are written


@pytest.mark.full
@pytest.mark.parametrize("version", [kafka.ZOOKEEPER_VERSIONS[0], "3.9.1"])
def test_kafka_restarts_on_adopted_directories(version, tmp_path):
    first, second = tmp_path / "disk-1", tmp_path / "disk-2"
    sent = list(traffic.stream("t", 0, 50, 100))
    with kafka.running_with_zookeeper(tmp_path, version, {"log.dirs": f"{first},{second}"}) as broker:
        traffic.produce_confluent(broker.address, "t", sent)
        traffic.group_confluent(broker.address, "t", GROUP, 10)
        commit_transaction(broker.address)
        broker.stop()
        with daemon.running(first, None, "--data", str(second), "--state", str(tmp_path / "state")) as tierd:
            assert traffic.digest(traffic.consume_confluent(tierd.address, "t", 0, 50)) == traffic.digest(sent)
            assert traffic.group_confluent(tierd.address, "t", GROUP, 10)[0].offset == 10
            commit_transaction(tierd.address)
            assert tierd.stop() == 0
        broker.start()
        assert traffic.digest(traffic.consume_confluent(broker.address, "t", 0, 50)) == traffic.digest(sent)
        assert traffic.committed_confluent(broker.address, "t", GROUP) == 20
        commit_transaction(broker.address)
        assert "Error loading" not in broker.log.read_text()
