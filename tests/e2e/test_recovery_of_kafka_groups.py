"""`serve --recover` on watch mode's archive: no group skips input or returns after its deletion, and the ACLs stay."""

import json
import time

import pytest
from confluent_kafka.admin import (
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    AdminClient,
    NewTopic,
    ResourcePatternType,
    ResourceType,
)

from e2e.test_restore import position
from kit.builders.kafka_access import ACLS, put_access
from kit.builders.watch_archive import GROUP, WatchArchive
from kit.harnesses.cli import tierd
from kit.servers.daemon import running

pytestmark = pytest.mark.e2e

OPEN = "--set=listener.allow.anonymous=true", "--set=authorizer.enable=true", "--set=super.users=User:ANONYMOUS"
ANY_ACL = AclBindingFilter(
    ResourceType.ANY, None, ResourcePatternType.ANY, None, None, AclOperation.ANY, AclPermissionType.ANY
)


def test_group_repeats_the_input_of_an_aborted_transaction(tmp_path, capsys):
    archive, now_ms = WatchArchive(tmp_path / "bucket"), int(time.time() * 1000)
    payments, sums = map(archive.add_topic, ("payments", "sums"))
    for _ in range(3):
        payments.data(now_ms)
    sums.data(now_ms)
    sums.data(now_ms, producer=(7, 0))
    archive.upload()
    archive.put_settings(*(archive.settings_of(name, {}) for name in archive.logs))
    put_access(archive)
    for done in (1, 2, 3):
        archive.commit(now_ms + done, ends={"payments": 3, "sums": done}, payments=done)
    with running(tmp_path / "data", archive.url, "--recover", "--take-over", *OPEN) as daemon:
        assert position(daemon.address, GROUP, "payments") == {"payments": 1}
        admin = AdminClient({"bootstrap.servers": daemon.address})
        admin.create_topics([NewTopic("replicated", 1, 3)])["replicated"].result(60)
        assert {(acl.name, acl.principal) for acl in admin.describe_acls(ANY_ACL).result(60)} == {
            (name, principal) for _, _, name, principal, *_ in ACLS
        }
        status = tierd(capsys, "status", "--data", tmp_path / "data", "--json").out
    assert all(text in status for text in ("aborted in sums-0", "results are not exact", "imported 3 ACLs"))


def test_group_that_was_deleted_after_a_promotion_stays_deleted(tmp_path):
    archive, now_ms = WatchArchive(tmp_path / "bucket"), int(time.time() * 1000)
    archive.add_topic("payments").data(now_ms - 60_000)
    archive.upload()
    archive.put_settings(archive.settings_of("payments", {}))
    archive.commit(now_ms - 30_000, ends={"payments": 1}, payments=1)
    archive.report(1, payments=now_ms - 10_000)
    for host, groups in (("first", [GROUP]), ("second", [])):
        with running(tmp_path / host, archive.url, "--recover", "--take-over") as daemon:
            admin = AdminClient({"bootstrap.servers": daemon.address})
            assert [group.group_id for group in admin.list_consumer_groups().result(60).valid] == groups
            for group in groups:
                admin.delete_consumer_groups([group])[group].result(60)
            daemon.stop()


def test_duplicate_upload_after_the_cut_is_not_left_to_look_unique(tmp_path, capsys):
    archive, now_ms = WatchArchive(tmp_path / "bucket"), int(time.time() * 1000)
    payments = archive.add_topic("payments")
    for age_ms in (60_000, 5_000):
        payments.data(now_ms - age_ms)
        archive.upload()
    payments.upload(archive.store, (1, 2))
    archive.put_settings(archive.settings_of("payments", {}))
    archive.report(1, payments=now_ms - 30_000)
    assert len(list(tmp_path.glob("bucket/p/payments-*/0/*1-*.log"))) == 2
    with running(tmp_path / "data", archive.url, "--recover", "--take-over") as daemon:
        assert daemon.partition("payments")["log_end"] == 1
    rows = json.loads(tierd(capsys, "verify", "--remote", archive.url, "--json").out)["partitions"]
    assert [[(found["start"], found["stop"]) for found in row["ranges"]] for row in rows] == [[(0, 1)], [(1, 2)]]
