"""What `tierd restore` applies and reports of ACLs, share groups and replicas, and the verdict of a dry run."""

import json
from contextlib import closing
from types import SimpleNamespace

import pytest

from cli.commands.test_kafka_recovery import Restore
from kit.builders.kafka_access import put_access, put_share_group
from kit.builders.watch_archive import START_MS
from tierd.base.ids import Uuid
from tierd.broker.partitions.registry import Registry
from tierd.broker.topics.manager import ReplicaPolicy
from tierd.recovery.restore import kafka_target
from tierd.remote.format.heads import Gap
from tierd.remote.object_keys import KafkaSeries


@pytest.fixture
def restore(capsys, tmp_path):
    return Restore(capsys, tmp_path)


def test_access_is_applied_only_on_request(restore):
    put_access(restore.archive)
    assert restore("--acls").code == 2
    planned = restore("--kafka", "--acls", "--dry-run").out
    assert "would be applied: 3 ACLs and 2 quotas" in planned
    assert "alice, bob" in planned
    assert "archived but not applied: 3 ACLs, 2 quotas, 2 SCRAM users" in restore("--kafka").out
    assert b"alice" not in (restore.to / "bootstrap.checkpoint").read_bytes()


def test_repeated_restore_has_each_acl_once(restore):
    put_access(restore.archive)
    add_topic_with_hole(restore.archive)
    assert [restore("--kafka", "--acls", "--no-consistent").code for _ in range(2)] == [1, 1]
    assert (restore.to / "bootstrap.checkpoint").read_bytes().count(b"alice") == 4


@pytest.mark.parametrize("fault", ["renamed", "cannot read"])
def test_unsafe_acls_are_refused_before_anything_is_written(restore, fault):
    archive = restore.archive
    put_access(archive)
    if fault == "renamed":
        archive.add_topic("payments", created_ms=START_MS * 2, topic_id=Uuid(b"n" * 16)).data(START_MS)
        archive.upload()
    else:
        archive.put(archive.keys.kafka_snapshot(KafkaSeries.ACCESS, 2), b"corrupt")
    result = restore("--kafka", "--acls", "--no-consistent")
    assert (result.code, fault in result.err) == (4, True)
    assert not list(restore.to.glob("*-0"))


def test_groups_that_are_not_recovered_are_named(restore, monkeypatch):
    put_share_group(restore.archive, orders=1)
    out = restore("--dry-run").out
    assert "tierd's broker does not support them: workers" in out
    assert ": hidden\n" in out
    assert restore.json("--kafka", "--dry-run")["share_groups"]["restored"] == ["workers"]
    monkeypatch.setattr(kafka_target, "_FEATURE_LEVEL", 99)  # as if the feature were absent
    assert restore.json("--kafka")["share_groups"]["not_restored"] == ["workers"]
    assert not list(restore.to.glob("__*"))


def test_similar_topics_share_their_lines(restore):
    archive = restore.archive
    archive.put_settings(*(archive.settings_of(name, {"retention.ms": "5"}) for name in archive.logs))
    lines = restore().out.splitlines()
    assert lines[0].startswith("topics idle, orders, payments: not applied: retention.ms=5 (")
    alter = f'tierd topics alter --state {restore.to}.tierd --set retention.ms=5ms -- "${{topic:?}}"'
    assert any(line.endswith(f"do {alter}; done") for line in lines)
    assert any(line.startswith("WARNING: 3 topics get 1 replica instead of 3") for line in lines)
    with closing(Registry.open(restore.to.with_suffix(".tierd") / "registry.sqlite")) as registry:
        ReplicaPolicy.of(SimpleNamespace(node_id=1, accept_any_replication_factor=False), registry).check(3, ())


def add_topic_with_hole(archive):
    log = archive.add_topic("holed")
    for _ in range(3):
        log.data(START_MS)
    log.upload(archive.store, (0, 1), (2, 3))
    return log


@pytest.mark.parametrize("is_accepted", [False, True])
def test_dry_run_predicts_the_exit_code(restore, is_accepted):
    log = add_topic_with_hole(restore.archive)
    restore.archive.put_head(log, gaps=(Gap(start=1, stop=2, reason="lost"),) if is_accepted else ())
    planned = restore("--no-consistent", "--dry-run", "--json")
    assert json.loads(planned.out)["ok"] is is_accepted
    last = restore("--no-consistent", "--dry-run").out.splitlines()[-1]
    assert last.startswith("would be restored" if is_accepted else "FAILURE")
    assert restore("--no-consistent").code == planned.code == (0 if is_accepted else 1)
