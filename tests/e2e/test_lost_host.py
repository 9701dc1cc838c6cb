"""Disaster recovery: `serve --recover` continues from the bucket after a host and all its disks are lost."""

import os
import re
import shutil
from pathlib import Path

import confluent_kafka
import pytest
from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    AdminClient,
    ConfigResource,
    ResourcePatternType,
    ResourceType,
)

from kit.clients import traffic
from kit.harnesses import bucket, daemon_ops
from kit.harnesses.bucket import BucketFixture
from kit.servers.daemon import Daemon
from kit.servers.seaweedfs import SeaweedServer
from tierd.remote.format.acl_quota_files import parse_access
from tierd.remote.format.group_offsets import parse_groups
from tierd.tiering.snapshots.backups import read_access_backup, read_groups_backup

pytestmark = pytest.mark.e2e

QUICK = (
    "remote.wal.interval.ms=0",  # test_wal_recovery.py has the cases with one
    "remote.head.interval.ms=100",
    "remote.groups.interval.ms=100",
    "segment.bytes=1MiB",
    "group.initial.rebalance.delay.ms=0",
)


def host(place: Path, name: str, remote_bucket: BucketFixture, *flags: str) -> Daemon:
    settings = [*QUICK, *(f"{key}={value}" for key, value in remote_bucket.settings.items())]
    sets = [word for setting in settings for word in ("--set", setting)]
    return Daemon(place / name, remote_bucket.url, None, (*sets, *flags), remote_bucket.env)


def commit(daemon: Daemon, group: str, topic: str, offset: int) -> None:
    consumer = confluent_kafka.Consumer({"bootstrap.servers": daemon.address, "group.id": group})
    try:
        consumer.commit(offsets=[confluent_kafka.TopicPartition(topic, 0, offset, "so far")], asynchronous=False)
    finally:
        consumer.close()


def consume_offsets(daemon: Daemon, group: str, topic: str, count: int) -> list[int]:
    """Return the offsets of the next *count* records the group consumes."""
    settings = {"bootstrap.servers": daemon.address, "group.id": group, "auto.offset.reset": "error"}
    consumer = confluent_kafka.Consumer(settings)
    got: list[int] = []

    def more() -> bool:
        message = consumer.poll(1)
        if message is not None:
            assert message.error() is None, message.error()
            got.append(message.offset())
        return len(got) == count

    try:
        consumer.subscribe([topic])
        daemon_ops.until(f"{count} records for {group}", more)
    finally:
        consumer.close()
    return got


def config(daemon: Daemon, topic: str) -> dict[str, str]:
    resource = ConfigResource(ConfigResource.Type.TOPIC, topic)
    admin = AdminClient({"bootstrap.servers": daemon.address})
    found = admin.describe_configs([resource])[resource].result(60)
    return {name: entry.value for name, entry in found.items()}


def backed_up_groups(remote_bucket: BucketFixture) -> set[str]:
    """Return the groups in the newest group backup."""
    raw = read_groups_backup(remote_bucket.bucket)
    return set() if raw is None else {group.group for group in parse_groups(raw, "the newest").groups}


def backdate_owner(folder: Path) -> None:
    """Make the owner appear to have written nothing for an hour."""
    for path in (folder / "tierd").rglob("*"):
        if path.is_file():
            os.utime(path, (path.stat().st_mtime - 3600,) * 2)


def destroy_host(daemon: Daemon) -> None:
    daemon.kill()
    shutil.rmtree(daemon.data)
    shutil.rmtree(daemon_ops.state_dir_of(daemon))


@pytest.mark.parametrize("kind", ["file", pytest.param("s3", marks=[pytest.mark.s3, pytest.mark.full])])
def test_new_host_continues_from_the_end_of_the_archive(
    tmp_path: Path, kind: str, request: pytest.FixtureRequest
) -> None:
    if kind == "file":
        remote_bucket = bucket.in_folder(tmp_path / "bucket")
    else:
        server: SeaweedServer = request.getfixturevalue("weed_server")
        remote_bucket = bucket.in_s3(server, "lost-host")
    first = host(tmp_path, "first", remote_bucket)
    second = host(tmp_path, "second", remote_bucket)
    try:
        first.start()
        daemon_ops.create(first, "t", retention_ms="-1", max_message_bytes="2000000")
        daemon_ops.create(first, "empty", cleanup_policy="compact")
        daemon_ops.create(first, "gone")
        sent = daemon_ops.fill(first, "t", 2)
        daemon_ops.copy(first, roll=True)
        daemon_ops.delete(first, "gone")
        lost = traffic.stream("lost", len(sent), len(sent) + 20, 100)  # never uploaded
        traffic.produce_confluent(first.address, "t", lost)
        commit(first, "slow", "t", len(sent) - 10)
        commit(first, "quick", "t", len(sent) + 20)
        daemon_ops.until("the group file", lambda: backed_up_groups(remote_bucket) == {"slow", "quick"})
        daemon_ops.until(
            "the tombstone", lambda: not first.status()["problems"] and "gone" not in daemon_ops.topics(first)
        )
        before, epoch = config(first, "t"), first.status()["epoch"]
        destroy_host(first)

        if remote_bucket.folder is not None:
            backdate_owner(remote_bucket.folder)
            second.extra = host(tmp_path, "", remote_bucket, "--recover").extra
            assert "run `tierd serve --recover --take-over " in daemon_ops.expect_startup_refused(second)
        second.extra = host(tmp_path, "", remote_bucket, "--recover", "--take-over").extra
        second.start()
        log_text = second.log.read_text()
        assert "restored consumer group offsets from the bucket groups=2 offsets=2" in log_text
        assert second.status()["set_aside"] == 0
        assert not re.findall(
            r"(?:warning|error) +(?:storage|broker)\.(?!groups.offset_backup: lowered).*", log_text
        ), "nothing was lost on this disk"
        assert daemon_ops.topics(second) >= {"t", "empty"}
        assert "gone" not in daemon_ops.topics(second)
        assert config(second, "t") == before
        assert config(second, "empty")["cleanup.policy"] == "compact"
        row = second.partition("t")
        assert (row["log_start"], row["local_start"], row["log_end"]) == (0, len(sent), len(sent))
        assert second.status()["epoch"] > epoch
        daemon_ops.read_back(second, "t", sent)

        recovered = len(sent)
        sent += daemon_ops.fill(second, "t", 2, start=recovered)
        assert consume_offsets(second, "slow", "t", 15) == list(range(recovered - 10, recovered + 5))
        assert consume_offsets(second, "quick", "t", 5) == list(range(recovered, recovered + 5))
        daemon_ops.read_back(second, "t", sent)
        assert second.stop() == 0
    finally:
        first.kill()
        second.kill()


def test_acls_are_recovered_before_access_is_granted(tmp_path: Path) -> None:
    remote_bucket = bucket.in_folder(tmp_path / "bucket")
    closed = ("--set", "authorizer.enable=true", "--set", "super.users=User:ANONYMOUS")
    first = host(tmp_path, "first", remote_bucket, *closed)
    second = host(tmp_path, "second", remote_bucket, "--recover", "--take-over")
    rule = AclBinding(
        ResourceType.TOPIC,
        "t",
        ResourcePatternType.LITERAL,
        "User:ada",
        "*",
        AclOperation.READ,
        AclPermissionType.ALLOW,
    )
    everything = AclBindingFilter(
        ResourceType.ANY, None, ResourcePatternType.ANY, None, None, AclOperation.ANY, AclPermissionType.ANY
    )
    try:
        first.start()
        daemon_ops.create(first, "t")
        admin = AdminClient({"bootstrap.servers": first.address})
        admin.create_acls([rule])[rule].result(60)
        daemon_ops.until("the access file", lambda: _acl_count(remote_bucket) == 1)
        destroy_host(first)
        assert "authorizer.enable=true" in daemon_ops.expect_startup_refused(second)
        second.extra = host(tmp_path, "", remote_bucket, "--recover", "--take-over", *closed).extra
        second.start()
        admin = AdminClient({"bootstrap.servers": second.address})
        assert admin.describe_acls(everything).result(60) == [rule]
    finally:
        first.kill()
        second.kill()


def _acl_count(remote_bucket: BucketFixture) -> int:
    """Return the number of ACLs in the bucket."""
    raw = read_access_backup(remote_bucket.bucket)
    return 0 if raw is None else len(parse_access(raw, "the newest").acls)
