"""`tierd replay` into a single Kafka broker with the default `transaction.state.log.replication.factor` of 3."""

import json

import pytest

from kit.fault_injection.killed_replay import run_killed
from kit.harnesses.cli import tierd
from kit.harnesses.replay import SourceTopic, Target
from kit.servers import kafka

pytestmark = pytest.mark.kafka

SEGMENTS, SEGMENT_RECORDS, GROUP_OFFSET = 4, 30, 75


def test_dry_run_detects_the_cluster_and_at_least_once_survives_kills(tmp_path, capsys):
    source = SourceTopic(tmp_path / "bucket")
    for _ in range(SEGMENTS):
        source.fill(SEGMENT_RECORDS, value_bytes=1000)
    source.commit({"billing": {0: GROUP_OFFSET}})
    values = [record.value for record in source.records[0]]
    with kafka.running(tmp_path / "kafka", {"transaction.state.log.replication.factor": "3"}) as broker:
        target = Target(broker.address)
        words = ["replay", "t", "--remote", source.url, "--bootstrap", broker.address, "--groups", "--timeout", "90s"]
        for options in (["--dry-run"], []):
            refused = tierd(capsys, *words, *options)
            assert refused.code == 1, refused
            assert "transaction.state.log.replication.factor" in refused.err
            assert "--at-least-once" in refused.err
        words.append("--at-least-once")
        assert tierd(capsys, *words, "--dry-run").code == 0
        assert not target.topics().keys() - {"__consumer_offsets"}

        run_killed("records_delivered", 2, *words)  # only the empty checkpoint precedes these records
        assert [record.value for record in target.read("t")[0]] == values[:SEGMENT_RECORDS]
        run_killed("committed", 1, *words)
        done = tierd(capsys, *words, "--json")
        assert done.code == 0, done
        assert json.loads(done.out)["earlier_records"] == SEGMENT_RECORDS
        received = [record.value for record in target.read("t")[0]]
        assert received == values[:SEGMENT_RECORDS] + values
        assert received[target.committed("billing", "t")[0] :] == values[GROUP_OFFSET:]
        broker.kill()
