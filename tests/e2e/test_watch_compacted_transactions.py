"""A real Kafka drops the index entry of an aborted transaction whose records the bucket already has."""

import json

import pytest
from confluent_kafka import Producer

from kit.clients.traffic import consume_confluent
from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import alter, create, until
from kit.servers.kafka import running
from kit.servers.watch_daemon import WatchDaemon

pytestmark = [pytest.mark.e2e, pytest.mark.kafka, pytest.mark.s3]

CLEANER = {"log.cleaner.enable": "true", "log.cleaner.backoff.ms": "100", "log.initial.task.delay.ms": "0"}
TOPIC = {
    "cleanup_policy": "compact",
    "min_cleanable_dirty_ratio": "0",
    "min_compaction_lag_ms": str(2**40),
    "file_delete_delay_ms": "0",
    "internal_segment_bytes": "2000",
}
FILLER = bytes(1850)
"""A record value so large that only a transaction marker fits in the segment after its batch."""


@pytest.mark.full
def test_aborted_record_stays_hidden(tmp_path, minio_bucket, capsys, monkeypatch):
    bucket = minio_bucket.with_prefix(tmp_path.name)
    for name, value in bucket.env.items():
        monkeypatch.setenv(name, value)

    def run(*words):
        result = tierd(capsys, *words, "--remote", bucket.url, *bucket.set_args)
        assert result.code == 0, result
        return result.out

    with running(tmp_path / "kafka", CLEANER) as kafka:
        create(kafka, "kv", **TOPIC)
        plain = Producer({"bootstrap.servers": kafka.address})
        transactional = Producer({"bootstrap.servers": kafka.address, "transactional.id": "bank"})
        transactional.init_transactions(60)

        def write(producer, key, value):
            producer.produce("kv", value, key)
            assert not producer.flush(60)

        def archive(*options):
            settings = [*bucket.set_args, "--set=watch.topics.include=kv"]
            watcher = WatchDaemon(
                tmp_path / "tierd",
                bucket.url,
                tmp_path / "state",
                settings,
                bucket.env,
                kafka_config=kafka.configuration,
            )
            try:
                watcher.start().run_command("copy", "--wait", *options)
            finally:
                watcher.kill()  # a clean stop would upload the active segment

        write(plain, b"balance", b"100")
        transactional.begin_transaction()
        write(transactional, b"balance", b"ABORTED")
        write(plain, b"other", FILLER[:1800])
        transactional.abort_transaction(60)
        transactional.begin_transaction()  # otherwise the cleaner keeps the producer's last batch, and its entry
        consume_confluent(kafka.address, "kv", 2, 3)  # waits until the marker is written
        archive()
        write(transactional, b"audit", b"1")
        transactional.commit_transaction(60)
        alter(kafka, "kv", min_compaction_lag_ms="0")

        def has_dropped_entry():
            write(plain, b"other", FILLER)
            return not any((kafka.data / "kv-0").glob("*.txnindex*"))

        until("the cleaner has dropped the entry", has_dropped_entry)
        archive("--roll")
        uncommitted = run("cat", "kv", "--key=balance", "--isolation=read_uncommitted", "--json")
        assert [json.loads(line)["value"] for line in uncommitted.splitlines()] == ["100", "ABORTED"]
        assert [json.loads(line)["value"] for line in run("cat", "kv", "--key=balance", "--json").splitlines()] == [
            "100"
        ]
        run("verify", "--deep")
        replayed = run("replay", "kv", "--bootstrap", kafka.address, "--to-topic=copy", "--key=balance", "--json")
        assert json.loads(replayed)["records"] == 1
        copied = consume_confluent(kafka.address, "copy", 0, 1, **{"isolation.level": "read_committed"})
        assert [message.value for message in copied] == [b"100"]
