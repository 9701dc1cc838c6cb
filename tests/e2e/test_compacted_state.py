"""Every reader warns if it ends before a record for which compaction has removed an earlier one."""

import json
import time

import pytest
from confluent_kafka import Producer

from kit.clients import transactions
from kit.harnesses import daemon_ops
from kit.harnesses.cli import tierd
from kit.servers.daemon import running

pytestmark = pytest.mark.e2e


def test_result_that_ends_early_warns_of_replaced_values(tmp_path, capsys):
    url = f"file:{tmp_path / 'bucket'}"
    with running(tmp_path / "data", url, *transactions.SMALL, "--set", "log.cleaner.backoff.ms=100") as daemon:
        producer = Producer({"bootstrap.servers": daemon.address})

        def write(key):
            """Return the timestamp of the record, which gets its own segment."""
            before_ms = time.time_ns() // 10**6
            daemon_ops.until("the segment is old enough", lambda: time.time_ns() // 10**6 > before_ms + 2)
            now_ms = time.time_ns() // 10**6
            producer.produce("t", b"value", key, timestamp=now_ms)
            assert producer.flush(60) == 0
            return now_ms

        compacted = {"cleanup_policy": "compact", "min_cleanable_dirty_ratio": "0", "segment_ms": "1"}
        daemon_ops.create(daemon, "t", remote_storage_enable="false", **compacted)
        _, _, replaced_ms, _ = map(write, "baac")
        daemon_ops.until("it is compacted", lambda: len(transactions.read(daemon.address, "t")) == 3)
        daemon_ops.alter(daemon, "t", remote_storage_enable="true")
        daemon_ops.copy(daemon, roll=True)
        for key in "de":
            after_upload_ms = write(key)
            daemon_ops.copy(daemon, roll=True)

        for until_ms, is_affected in ((replaced_ms, True), (after_upload_ms, False), (after_upload_ms + 1, False)):
            selection = "--remote", url, "--until", str(until_ms)
            assert ("WARNING: t-0: compaction" in tierd(capsys, "cat", "t", *selection).err) == is_affected
            for command in (
                ("export", "t", "--format", "jsonl", "--to", tmp_path / f"export-{until_ms}"),
                ("replay", "t", "--bootstrap", daemon.address, "--to-topic", f"copy-{until_ms}"),
                ("restore", "--topic", "t", "--to", tmp_path / f"restore-{until_ms}"),
            ):
                for options in (["--dry-run"], []):
                    result = tierd(capsys, *command, *selection, *options, "--json")
                    assert result.code == 0, result
                    kinds = [note["kind"] for note in json.loads(result.out)["not_covered"]]
                    assert ("compacted_state" in kinds) == ("WARNING: t-0: compaction" in result.err) == is_affected
