"""Debezium continues after the manual's recovery of a cluster with SCRAM and ACLs."""

import pytest
from confluent_kafka.admin import NewTopic

from drill import clusters, debezium
from drill.clusters import WAIT_S
from drill.manual import Operator
from kit.harnesses import daemon_ops
from kit.harnesses.daemon_ops import until
from kit.harnesses.replay import Target
from kit.servers.mirror_daemon import MirrorDaemon

pytestmark = [pytest.mark.e2e, pytest.mark.kafka, pytest.mark.full, pytest.mark.timeout(1800)]

ROWS_BEFORE_LOSS = 5


def archive_cluster(home, mysql_port):
    """Return the URL of the archive, and the last row that the connector had sent."""
    with clusters.formatted(home / "kafka", 1, None) as (cluster, endpoint):
        cluster.start()
        clusters.set_passwords(endpoint, ["admin", "tierd"])
        clusters.create_acls(endpoint)
        admin = clusters.connect_admin(endpoint)
        admin.create_topics([NewTopic("temporary", 1)])["temporary"].result(WAIT_S)
        login = ["--client-config", str(endpoint.write_client_config(home, "tierd"))]
        mirror = MirrorDaemon(home / "mirror", f"file:{home / 'bucket'}", extra=login, bootstrap=endpoint.sasl)
        try:
            mirror.start(timeout_s=WAIT_S)
            with debezium.running_connector(home / "connect", endpoint, mysql_port):
                until("rows arrive", lambda: len(debezium.read_row_ids(endpoint)) >= ROWS_BEFORE_LOSS, timeout_s=WAIT_S)
                admin.delete_topics(["temporary"])["temporary"].result(WAIT_S)
                deleted_at = debezium.read_row_ids(endpoint)[-1]
                until(
                    "the cut follows", lambda: debezium.read_row_ids(endpoint)[-1] > deleted_at + 20, timeout_s=WAIT_S
                )
                daemon_ops.copy(mirror, roll=True)
            return mirror.remote, debezium.read_row_ids(endpoint)[-1]
        finally:
            mirror.kill()


def test_connector_continues_without_a_new_snapshot(tmp_path):
    with debezium.running_mysql(tmp_path / "mysql") as mysql_port:
        url, last_row = archive_cluster(tmp_path, mysql_port)
        home = tmp_path / "recovered"
        with clusters.formatted(home / "kafka", 1, None) as (cluster, endpoint):
            cluster.start()
            clusters.set_passwords(endpoint, ["admin"])
            operator = Operator(home, endpoint, url)
            operator.recover(["tierd"])
            target = Target(endpoint.plaintext)
            history = target.read(debezium.HISTORY_TOPIC, "read_uncommitted")
            with debezium.running_connector(home / "connect", endpoint, mysql_port):
                until("new rows arrive", lambda: debezium.read_row_ids(endpoint)[-1] > last_row, timeout_s=WAIT_S)
            operator.finish()

            row_ids = debezium.read_row_ids(endpoint)
            assert set(row_ids) == set(range(1, row_ids[-1] + 1))
            assert row_ids.count(1) == 1
            assert target.read(debezium.HISTORY_TOPIC) == history
            assert "temporary" not in target.topics()
            assert target.settings(debezium.ROWS_TOPIC)["retention.ms"] == "86400000"
            assert clusters.list_acls(endpoint) == clusters.build_acls()
