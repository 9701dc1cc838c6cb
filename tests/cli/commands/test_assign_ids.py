"""Adopted directories without topic ids, and `tierd assign-ids`."""

import json
import logging
from functools import partial

import pytest

from broker.client import Client
from broker.partitions.test_missing_topic_id import commit, committed
from broker.running import running
from kit.builders.kafka_log_dirs import CLUSTER_ID, ImportHarness, expected, v2, write_partition
from kit.fakes.clock import FakeClock
from kit.harnesses.cli import tierd
from kit.servers import daemon
from kit.servers.archive_daemon import tree
from tierd.config.model import RemoteSettings
from tierd.daemon.offline import assign_ids
from tierd.daemon.startup.data_directories import find_bucket_ids, find_catalog_ids
from tierd.protocol.codes import ApiKey
from tierd.storage.fs.node_and_topic_ids import read_topic_id
from tierd.storage.fs.posix_disk import PosixDisk


@pytest.fixture
def importing(capsys, tmp_path):
    importer = ImportHarness(capsys, tmp_path)
    for name in ("t-0", "t-1"):
        write_partition(importer.source, name, [0, 10, 20, 30], with_id=False)
    return importer


def assign(importing, *options):
    output = tierd(importing.capsys, "assign-ids", "--data", importing.source, "--json", *options)
    return output.code, json.loads(output.out)["topics"]


def ids(importing):
    return {str(read_topic_id(importing.source / name)) for name in ("t-0", "t-1")}


def test_id_of_an_imported_history_is_reused(importing):
    assert importing.run()[0] == 0
    before = tree(importing.root)
    code, (planned,) = assign(importing, "--remote", importing.remote, "--dry-run")
    assert (code, tree(importing.root)) == (0, before)
    assert assign(importing, "--remote", importing.remote) == (0, [planned])
    assert (planned["origin"], planned["partitions"], ids(importing)) == ("bucket", [0, 1], {planned["topic_id"]})
    assert (importing.bucket / f"t-{planned['topic_id']}").is_dir()
    assert assign(importing, "--remote", importing.remote) == (0, [])


def test_id_that_kafka_added_later_is_replaced_by_the_archived_one(importing):
    assert importing.run()[0] == 0
    for names in (("t-0", "t-1"), ("t-1",)):  # the second time, as after an interruption
        for name in names:
            write_partition(importing.source, name, [0, 10, 20, 30])
        code, (result,) = assign(importing, "--remote", importing.remote)
        assert (code, len(result["partitions"]), ids(importing)) == (0, len(names), {result["topic_id"]})
        assert (importing.bucket / f"t-{result['topic_id']}").is_dir()


def test_other_records_get_a_new_id_and_are_never_matched_by_name(importing):
    assert importing.run()[0] == 0
    assert list(find_bucket_ids(RemoteSettings(url=importing.remote), PosixDisk(), FakeClock(), "t")) == []
    assert list(find_catalog_ids(importing.state / "catalog.sqlite", "t")) == []
    for name in ("t-0", "t-1"):
        write_partition(importing.source, name, [0, 30], partial(v2, content="other"), with_id=False)
    code, (result,) = assign(importing, "--remote", importing.remote)
    assert (code, result["origin"], "does not continue" in result["warning"]) == (0, "new", True)
    assert not (importing.bucket / f"t-{result['topic_id']}").exists()


@pytest.mark.parametrize("written", [0, 1])
def test_interrupted_run_is_finished_with_the_same_id(importing, monkeypatch, written):
    publish, calls = assign_ids.write_atomically, []

    def crash(*arguments):
        if len(calls) == written:
            raise OSError("power failure")
        calls.append(publish(*arguments))

    with monkeypatch.context() as patch:
        patch.setattr(assign_ids, "write_atomically", crash)
        assert tierd(importing.capsys, "assign-ids", "--data", importing.source, "--remote", importing.remote).code == 1
    assert assign(importing, "--remote", importing.remote)[0] == 0
    (history,) = json.loads((importing.bucket / "tierd" / "ids" / "t.json").read_bytes())["histories"]
    assert ids(importing) == {history["topic_id"]}


def test_duplicate_partition_is_refused_and_other_topics_proceed(importing):
    write_partition(importing.root / "second", "t-1", [0, 10], with_id=False)
    other = write_partition(importing.root / "second", "u-0", [0, 10], with_id=False)
    code, (refused, done) = assign(importing, "--data", importing.root / "second", "--state", importing.state)
    assert (code, "same partition" in refused["error"], ids(importing)) == (1, True, {"None"})
    assert str(read_topic_id(other)) == done["topic_id"]


def test_groups_work_without_an_id_of_the_offsets_topic(tmp_path, caplog):
    data = tmp_path / "data"
    write_partition(data, "t-0", [0, 10], with_id=False)
    for number in (0, 2):
        write_partition(data, f"__consumer_offsets-{number}", [0, 0], with_id=False)
    with running(tmp_path) as broker, Client(broker.address) as client:
        assert commit(client, 4) == 0
    errors = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    assert (len(errors), "tierd assign-ids" in errors[0]) == (1, True)
    with running(tmp_path) as broker, Client(broker.address) as client:
        assert committed(client) == 4
    assert list(data.glob("*/partition.metadata")) == []

    for number in (0, 1, 2):  # as Kafka does after an upgrade
        (data / f"__consumer_offsets-{number}" / "partition.metadata").write_text(f"version: 0\ntopic_id: {CLUSTER_ID}")
    with running(tmp_path) as broker, Client(broker.address) as client:
        assert committed(client) == 4


@pytest.mark.e2e
def test_zookeeper_directory_is_archived_after_assign_ids(importing):
    meta = f"version=0\r\nbroker.id=1001\r\ncluster.id={CLUSTER_ID}\r\n".encode()
    (importing.source / "meta.properties").write_bytes(meta)
    importing.bucket.mkdir()
    run = partial(tierd, importing.capsys)
    assert "tierd assign-ids" in run("status", "--data", importing.source).out
    with daemon.running(importing.source, importing.remote) as server:
        output = run("copy", "--wait", "--data", importing.source)
        assert (output.code, "tierd assign-ids" in output.out + output.err) == (3, True)
        assert "tierd assign-ids" in server.status()["problems"][0]["detail"]
        assert run("assign-ids", "--data", importing.source).code == 4
        assert server.stop() == 0
        assert assign(importing)[0] == 0
        server.start()
        host, _, port = server.address.rpartition(":")
        with Client((host, int(port))) as client:
            cluster = client.call(ApiKey.METADATA, 12, topics=[], allow_auto_topic_creation=False)
            assert (cluster.cluster_id, cluster.controller_id) == (CLUSTER_ID, 1001)
            assert client.produce("t", v2([0], content="new")).base_offset == 30
        assert run("copy", "--wait", "--roll", "--data", importing.source).code == 0
    assert importing.restored() == {"t-0": [*expected(range(30)), (30, b"new0")], "t-1": expected(range(30))}
    assert (importing.source / "meta.properties").read_bytes() == meta
