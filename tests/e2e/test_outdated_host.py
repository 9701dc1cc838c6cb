"""A host whose directories were removed or rolled back is repaired at startup, and assigns no known offset again."""

import shutil
import uuid
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    AdminClient,
    ResourcePatternType,
    ResourceType,
)

from kit.checkers.compressed_objects import expand
from kit.clients import traffic
from kit.fault_injection.tcp_proxy import TcpProxy
from kit.harnesses import bucket, daemon_ops
from kit.servers.daemon import WITHOUT_WAL, Daemon, StartupFailed, running
from kit.servers.seaweedfs import SeaweedServer

pytestmark = pytest.mark.e2e

DATA, STATE = "data", "data.tierd"
SETS = (
    WITHOUT_WAL,
    *("--set", "offsets.topic.num.partitions=2"),
    *("--set", "authorizer.enable=true"),
    *("--set", "allow.everyone.if.no.acl.found=true"),
)


@pytest.fixture
def tierd(tmp_path: Path) -> Iterator[Daemon]:
    with running(tmp_path / DATA, f"file:{tmp_path / 'bucket'}", *SETS) as daemon:
        yield daemon


@pytest.fixture
def s3_tierd(tmp_path: Path, weed_server: SeaweedServer, s3_link: TcpProxy) -> Iterator[Daemon]:
    """A daemon that reaches its own S3 bucket through `s3_link`."""
    remote = bucket.in_s3(weed_server, f"outdated-{uuid.uuid4().hex}")
    sets = (*SETS, "--set", "remote.s3.region=us-east-1", "--set", f"remote.s3.endpoint={s3_link.endpoint}")
    with running(tmp_path / DATA, remote.url, *sets, env=remote.env) as daemon:
        yield daemon


def write(tierd: Daemon, topic: str, start: int, stop: int) -> list[traffic.Message]:
    """Produce records, and assert that they get the offsets [start, stop)."""
    sent = list(traffic.stream(topic, start, stop, 100))
    traffic.produce_confluent(tierd.address, topic, sent)
    assert tierd.partition(topic)["log_end"] == stop
    return sent


def commit(tierd: Daemon, group: str, offset: int) -> None:
    with closing(Consumer({"bootstrap.servers": tierd.address, "group.id": group})) as consumer:
        consumer.commit(offsets=[TopicPartition("t", 0, offset)], asynchronous=False)


def list_groups(tierd: Daemon) -> dict[str, int]:
    admin, offsets = AdminClient({"bootstrap.servers": tierd.address}), {}
    for group in admin.list_consumer_groups().result(60).valid:
        with closing(Consumer({"bootstrap.servers": tierd.address, "group.id": group.group_id})) as consumer:
            offsets[group.group_id] = consumer.committed([TopicPartition("t", 0)], timeout=60)[0].offset
    return offsets


def delete_group(tierd: Daemon, group: str) -> None:
    admin = AdminClient({"bootstrap.servers": tierd.address})
    admin.delete_consumer_groups([group])[group].result(60)


def change_acls(tierd: Daemon, add: str, remove: str | None = None) -> None:
    def describe(topic: str) -> tuple:
        access = AclOperation.READ, AclPermissionType.ALLOW
        return ResourceType.TOPIC, topic, ResourcePatternType.LITERAL, "User:ada", "*", *access

    admin = AdminClient({"bootstrap.servers": tierd.address})
    futures = [*admin.create_acls([AclBinding(*describe(add))]).values()]
    futures += admin.delete_acls([AclBindingFilter(*describe(remove))]).values() if remove else ()
    for future in futures:
        future.result(60)


def list_acls(tierd: Daemon) -> set[str]:
    admin = AdminClient({"bootstrap.servers": tierd.address})
    everything = ResourceType.ANY, None, ResourcePatternType.ANY, None, None, AclOperation.ANY, AclPermissionType.ANY
    return {acl.name for acl in admin.describe_acls(AclBindingFilter(*everything)).result(60)}


def take_snapshot(root: Path) -> None:
    for name in (DATA, STATE):
        shutil.copytree(root / name, root / "snapshot" / name, ignore=shutil.ignore_patterns("*.sock", "ballast"))


def roll_back(root: Path, *names: str) -> None:
    """Put the snapshot back in place, so that the directories keep their identity."""
    for name in names:
        for path in (root / name).iterdir():
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        shutil.copytree(root / "snapshot" / name, root / name, dirs_exist_ok=True)


def restart(tierd: Daemon) -> None:
    assert tierd.stop() == 0
    tierd.start()


def list_losses(tierd: Daemon) -> list[tuple[str, list[int]]]:
    return [(problem["where"], problem["offsets"]) for problem in tierd.status()["problems"]]


def notes(tierd: Daemon) -> str:
    return "\n".join(tierd.status()["warnings"] or ())


@pytest.mark.parametrize("ending", ["stop", pytest.param("kill", marks=pytest.mark.full)])
def test_removed_directories_leave_a_gap_and_groups_return(tierd: Daemon, tmp_path: Path, ending: str) -> None:
    sent = write(tierd, "t", 0, 20)
    commit(tierd, "g", 7)
    daemon_ops.copy(tierd, roll=True)
    write(tierd, "t", 20, 30)
    restart(tierd)
    assert (list_losses(tierd), notes(tierd)) == ([], "")
    tierd.stop() if ending == "stop" else tierd.kill()
    for directory in (tmp_path / DATA / "t-0", *(tmp_path / DATA).glob("__consumer_offsets-*")):
        shutil.rmtree(directory)

    tierd.start()
    assert list_groups(tierd) == {"g": 7}
    assert "offsets of 1 consumer group: restored" in notes(tierd)
    later = write(tierd, "t", 30, 35)
    commit(tierd, "g", 3)
    restart(tierd)
    assert list_groups(tierd) == {"g": 3}, "the backup is applied only once"
    assert list_losses(tierd) == [("t-0", [20, 30])]
    daemon_ops.read_back(tierd, "t", sent)
    daemon_ops.read_back(tierd, "t", later)
    tierd.run_command("gaps", "accept", "t-0", "--why", "removed")
    assert list_losses(tierd) == []


def test_removed_directories_are_reported_without_a_bucket(tmp_path: Path) -> None:
    with running(tmp_path / DATA, None, *SETS) as tierd:
        write(tierd, "t", 0, 20)
        commit(tierd, "g", 7)
        assert tierd.stop() == 0
        for directory in (tmp_path / DATA / "t-0", *(tmp_path / DATA).glob("__consumer_offsets-*")):
            shutil.rmtree(directory)
        tierd.start()
        write(tierd, "t", 20, 25)
        losses = [("__consumer_offsets-1", [0, 1]), ("t-0", [0, 20])]
        assert list_losses(tierd) == losses
        assert tierd.stop() == 0
        assert sorted(list_losses(tierd)) == losses
        tierd.start()
        tierd.run_command("gaps", "accept", "__consumer_offsets-1", "--why", "removed")
        assert list_losses(tierd) == losses[1:]


@pytest.mark.parametrize(
    ("names", "is_running"),
    [
        ((DATA, STATE), True),
        ((DATA,), False),
        pytest.param((DATA, STATE), False, marks=pytest.mark.full),
        pytest.param((DATA,), True, marks=pytest.mark.full),
        pytest.param((STATE,), True, marks=pytest.mark.full),
        pytest.param((STATE,), False, marks=pytest.mark.full),
    ],
)
def test_rolled_back_host_takes_the_later_state(
    tierd: Daemon, tmp_path: Path, names: tuple[str, ...], is_running: bool
) -> None:
    sent = write(tierd, "t", 0, 10)
    for topic in ("deleted", "replaced"):
        write(tierd, topic, 0, 5)
    commit(tierd, "moved", 3)
    commit(tierd, "deleted", 4)
    change_acls(tierd, "revoked")
    daemon_ops.copy(tierd, roll=True)
    if not is_running:
        assert tierd.stop() == 0
    take_snapshot(tmp_path)
    if not is_running:
        tierd.start()
    sent += write(tierd, "t", 10, 20)
    for topic in ("deleted", "replaced"):
        daemon_ops.delete(tierd, topic)
    new = {topic: write(tierd, topic, 0, 20) for topic in ("new", "replaced")}
    commit(tierd, "moved", 10)
    commit(tierd, "new", 5)
    delete_group(tierd, "deleted")
    change_acls(tierd, "granted", "revoked")
    daemon_ops.copy(tierd, roll=True)
    assert tierd.stop() == 0

    roll_back(tmp_path, *names)
    tierd.start()
    assert "outdated" in notes(tierd)
    for _ in range(2):
        assert daemon_ops.topics(tierd) - {"__consumer_offsets"} == {"t", "new", "replaced"}
        assert list_groups(tierd) == {"moved": 10, "new": 5}
        assert list_acls(tierd) == {"granted"}
        assert list_losses(tierd) == []
        daemon_ops.copy(tierd)
        restart(tierd)
    for topic, messages in {"t": sent, **new}.items():
        daemon_ops.read_back(tierd, topic, messages + write(tierd, topic, 20, 25))


def test_offsets_that_only_a_claim_or_a_group_file_knows_are_not_reused(tierd: Daemon, tmp_path: Path) -> None:
    write(tierd, "t", 0, 10)
    daemon_ops.copy(tierd, roll=True)
    take_snapshot(tmp_path)
    write(tierd, "new", 0, 8)
    restart(tierd)
    write(tierd, "t", 10, 15)
    commit(tierd, "g", 15)
    daemon_ops.copy(tierd)
    assert tierd.stop() == 0
    roll_back(tmp_path, DATA, STATE)
    tierd.start()
    assert list_losses(tierd) == [("new-0", [0, 8]), ("t-0", [10, 15])]
    assert list_groups(tierd) == {"g": 15}
    write(tierd, "t", 15, 20)


@pytest.mark.parametrize("catalog", ["kept", "lost", pytest.param("rebuilt", marks=pytest.mark.full)])
def test_contradicted_head_deletes_nothing(tierd: Daemon, tmp_path: Path, catalog: str) -> None:
    sent = write(tierd, "t", 0, 10)
    daemon_ops.copy(tierd, roll=True)
    daemon_ops.evict(tierd)
    assert tierd.stop() == 0
    (head,) = (tmp_path / "bucket").glob("tierd/partitions/t-*/0.json")
    head.write_bytes(head.read_bytes().replace(b'"log_start":0', b'"log_start":10'))
    for path in (tmp_path / STATE).glob("catalog.sqlite*") if catalog == "lost" else ():
        path.unlink()
    if catalog == "rebuilt":
        tierd.run_command("rebuild")
    tierd.start()
    daemon_ops.copy(tierd)
    assert daemon_ops.head(tmp_path / "bucket", "t")["log_start"] == 0
    assert "rewrote the head of t-0" in notes(tierd)
    daemon_ops.read_back(tierd, "t", sent)


def test_altered_checkpoint_and_identity_objects_are_restored(tierd: Daemon, tmp_path: Path) -> None:
    sent = write(tierd, "t", 0, 10)
    daemon_ops.copy(tierd, roll=True)
    assert tierd.stop() == 0
    checkpoint = tmp_path / DATA / "log-start-offset-checkpoint"
    checkpoint.write_text(checkpoint.read_text().replace("t 0 0", "t 0 10"))
    archive = tmp_path / "bucket" / "tierd" / "archive.json"
    content = archive.read_bytes()
    archive.unlink()
    tierd.start()
    assert archive.read_bytes() == content
    assert "restored the log start offset of t-0" in notes(tierd)
    assert tierd.stop() == 0
    claim = max(archive.parent.glob("owner/*.json"))
    claim.write_bytes(b"{")
    tierd.start()
    assert claim.name in notes(tierd)
    daemon_ops.read_back(tierd, "t", sent)


@pytest.mark.parametrize("end", [20, 30], ids=["same end", "behind"])
def test_erasure_is_repeated_after_a_rollback(tierd: Daemon, tmp_path: Path, end: int) -> None:
    erased = write(tierd, "t", 0, 10)
    daemon_ops.copy(tierd, roll=True)
    erased += write(tierd, "t", 10, 20)
    assert tierd.stop() == 0
    take_snapshot(tmp_path)
    tierd.start()
    erased += write(tierd, "t", 20, end)
    tierd.run_command("erase", "t", "--yes")
    assert tierd.stop() == 0

    roll_back(tmp_path, DATA, STATE)
    tierd.start()
    later = write(tierd, "t", end, end + 5)
    daemon_ops.until("the erasure", lambda: not (tmp_path / STATE / "erasures.json").exists())
    daemon_ops.copy(tierd, roll=True)
    daemon_ops.read_back(tierd, "t", later)
    assert (list_losses(tierd), "repeated the erasure" in notes(tierd)) == ([], True)
    assert tierd.stop() == 0
    files = [path for name in (DATA, STATE, "bucket") for path in (tmp_path / name).rglob("*") if path.is_file()]
    assert [path for path in files if any(message.value in expand(path.read_bytes()) for message in erased)] == []


@pytest.mark.s3
@pytest.mark.parametrize("names", [pytest.param((DATA,), marks=pytest.mark.full), (DATA, STATE)], ids=["data", "host"])
def test_erased_records_do_not_outlast_a_start_without_the_bucket(
    tmp_path: Path, s3_tierd: Daemon, s3_link: TcpProxy, names: tuple[str, ...]
) -> None:
    tierd = s3_tierd
    erased = write(tierd, "t", 0, 3)
    assert tierd.stop() == 0
    take_snapshot(tmp_path)
    tierd.start()
    tierd.run_command("erase", "t", "--yes")
    write(tierd, "t", 3, 6)
    daemon_ops.copy(tierd, roll=True)
    assert tierd.stop() == 0

    roll_back(tmp_path, *names)
    tierd.forget_runtime_files()
    s3_link.cut()
    tierd.start()
    if STATE in names:
        write(tierd, "t", 3, 5)  # into the segment of the erased records
    else:
        assert tierd.partition("t")["log_start"] == 3
    s3_link.restore()
    daemon_ops.until("the repair", lambda: "repeated the erasure" in tierd.log.read_text())
    daemon_ops.until("the reset", lambda: "resetting the local log" in tierd.log.read_text())
    daemon_ops.until("the erasure", lambda: not (tmp_path / STATE / "erasures.json").exists())
    assert tierd.stop() == 0
    contents = [path.read_bytes() for name in (DATA, STATE) for path in (tmp_path / name).rglob("*") if path.is_file()]
    assert not any(message.value in content for message in erased for content in contents)
    assert len(list((tmp_path / STATE).glob("set-aside/t-0/*.log*"))) == len(names) - 1


@pytest.mark.s3
def test_outdated_host_serves_without_the_bucket_and_is_repaired_later(
    tmp_path: Path, s3_tierd: Daemon, s3_link: TcpProxy
) -> None:
    tierd = s3_tierd
    sent = write(tierd, "t", 0, 10)
    for group in ("moved", "rewound", "deleted"):
        commit(tierd, group, 3)
    change_acls(tierd, "revoked")
    write(tierd, "gone", 0, 4)
    daemon_ops.copy(tierd, roll=True)
    assert tierd.stop() == 0
    take_snapshot(tmp_path)
    tierd.start()
    daemon_ops.delete(tierd, "gone")
    sent += write(tierd, "t", 10, 20)
    new = write(tierd, "new", 0, 5)
    write(tierd, "hidden", 0, 6)
    for group in ("moved", "rewound", "deleted"):
        commit(tierd, group, 10)
    change_acls(tierd, "granted", "revoked")
    daemon_ops.copy(tierd, roll=True)
    assert tierd.stop() == 0

    roll_back(tmp_path, DATA, STATE)
    tierd.forget_runtime_files()
    s3_link.cut()
    tierd.start()
    traffic.produce_confluent(tierd.address, "t", traffic.stream("other", 10, 25, 100))
    write(tierd, "hidden", 0, 2)
    orphaned = write(tierd, "gone", 4, 7)
    commit(tierd, "rewound", 1)
    delete_group(tierd, "deleted")
    change_acls(tierd, "offline")
    starts = tierd.log.read_text().count(": ready ")
    s3_link.restore()
    daemon_ops.until("the repeated startup", lambda: tierd.log.read_text().count(": ready ") > starts)

    assert list_groups(tierd) == {"moved": 10, "rewound": 1}
    assert list_acls(tierd) == {"granted", "offline"}
    daemon_ops.read_back(tierd, "new", new)
    daemon_ops.read_back(tierd, "t", sent)
    assert list((tmp_path / STATE / "set-aside" / "t-0").glob("*.log"))
    write(tierd, "t", 25, 30)
    reused = [("hidden-0", [0, 6]), ("t-0", [10, 20]), ("t-0", [20, 25])]
    assert sorted(list_losses(tierd)) == [("gone-0", [4, 7]), *reused]
    assert "gone" not in daemon_ops.topics(tierd)
    (kept,) = (tmp_path / STATE / "set-aside" / "gone-0").glob("*.log*")
    assert all(message.value in kept.read_bytes() for message in orphaned)
    (hidden,) = (problem["detail"] for problem in tierd.status()["problems"] if problem["topic"] == "hidden")
    assert len(tierd.run_command(*hidden.split("`")[1].split()[1:]).stdout.splitlines()) >= 6

    advice = {(row["topic"], *row["offsets"]): row["detail"].split("`")[-2] for row in tierd.status()["problems"]}
    assert advice["gone", 4, 7] == advice["t", 20, 25] == "tierd gaps accept"
    acknowledge = advice["t", 10, 20].split()[1:]
    assert "would be acknowledged: offsets 10 to 19" in tierd.run_command(*acknowledge, "--dry-run").stdout
    assert len(list_losses(tierd)) == 4
    assert len(tierd.run_command(*acknowledge).stdout.splitlines()) == 1
    assert "acknowledged: offsets 0 to 5" in tierd.run_command(*advice["hidden", 0, 6].split()[1:]).stdout
    assert "nothing to acknowledge" in tierd.run_command(*acknowledge, expect=2).stderr
    restart(tierd)
    assert (sorted(list_losses(tierd)), tierd.status()["unverified"]) == ([("gone-0", [4, 7]), ("t-0", [20, 25])], [])
    assert "accepted" not in tierd.run_command("gaps", "list").stdout
    for topic in ("t", "gone"):
        tierd.run_command("gaps", "accept", f"{topic}-0", "--why", "rolled back")
    restart(tierd)
    assert list_losses(tierd) == []
    daemon_ops.read_back(tierd, "t", sent)


@pytest.mark.s3
def test_clients_of_a_known_rollback_wait_for_the_bucket(tmp_path: Path, s3_tierd: Daemon, s3_link: TcpProxy) -> None:
    tierd = s3_tierd
    write(tierd, "t", 0, 10)
    commit(tierd, "g", 3)
    daemon_ops.copy(tierd, roll=True)
    assert tierd.stop() == 0
    take_snapshot(tmp_path)
    tierd.start()
    write(tierd, "t", 10, 20)
    commit(tierd, "g", 15)
    daemon_ops.copy(tierd, roll=True)
    assert tierd.stop() == 0

    roll_back(tmp_path, DATA, STATE)
    s3_link.cut()
    tierd.start()
    config = {"bootstrap.servers": tierd.address, "reconnect.backoff.max.ms": 200}
    producer, delivered = Producer(config | {"enable.idempotence": True}), []
    producer.produce("t", b"new", on_delivery=lambda error, message: delivered.append(error or message.offset()))
    with closing(Consumer(config | {"group.id": "g", "auto.offset.reset": "earliest"})) as consumer:
        consumer.subscribe(["t"])
        assert (consumer.poll(2), producer.flush(0)) == (None, 1)
        s3_link.restore()
        assert (consumer.poll(120).offset(), producer.flush(120), delivered) == (15, 0, [20])
    assert list_losses(tierd) == []


@pytest.mark.s3
@pytest.mark.parametrize("first", ["consumer", "producer"])
def test_running_clients_reveal_a_rollback_that_the_host_cannot_know(tmp_path, s3_tierd, s3_link, first):
    tierd, delivered = s3_tierd, []
    config = {"bootstrap.servers": tierd.address, "reconnect.backoff.max.ms": 200, "log_level": 0}
    producer = Producer(config | {"enable.idempotence": True})

    def send(count):
        for _ in range(count):
            producer.produce("t", b"x", on_delivery=lambda error, message: delivered.append(error or message.offset()))

    send(10)
    assert producer.flush(60) == 0
    daemon_ops.copy(tierd, roll=True)
    take_snapshot(tmp_path)
    send(10)
    assert producer.flush(60) == 0
    daemon_ops.copy(tierd, roll=True)
    with closing(Consumer(config | {"group.id": "g", "enable.auto.commit": False})) as consumer:
        consumer.assign([TopicPartition("t", 0, 0)])
        assert len(consumer.consume(20, 60)) == 20
        if first == "producer":
            consumer.pause(consumer.assignment())
        tierd.kill()
        roll_back(tmp_path, DATA, STATE)
        tierd.forget_runtime_files()
        s3_link.cut()
        tierd.start()
        send(1 if first == "producer" else 0)
        daemon_ops.until("the partition waits", lambda: "a client is ahead" in tierd.log.read_text())
        send(0 if first == "producer" else 1)
        consumer.resume(consumer.assignment())
        assert (consumer.poll(2), producer.flush(0)) == (None, 1)
        commit(tierd, "ahead", 25)
        s3_link.restore()
        assert (consumer.poll(120).offset(), producer.flush(120), delivered) == (20, 0, list(range(21)))
    assert list_groups(tierd)["ahead"] == 20


@pytest.mark.s3
@pytest.mark.parametrize("is_running", [True, False])
def test_host_that_has_seen_another_owner_does_not_start_without_the_bucket(tmp_path, s3_tierd, s3_link, is_running):
    tierd = s3_tierd
    write(tierd, "t", 0, 10)
    daemon_ops.copy(tierd, roll=True)
    if not is_running:
        assert tierd.stop() == 0
    with running(tmp_path / "other", tierd.remote, *tierd.extra, "--recover", "--take-over", env=tierd.env):
        if is_running:
            daemon_ops.until("the fence is noticed", lambda: "fenced: " in tierd.log.read_text())
            tierd.stop()
        else:
            with pytest.raises(StartupFailed, match="claimed by another data directory"):
                tierd.start()
    s3_link.cut()
    with pytest.raises(StartupFailed, match=r"(?s)exit 5.*had another owner"):
        tierd.start()
    s3_link.restore()
    extra, tierd.extra = tierd.extra, (*tierd.extra, "--take-over")
    assert tierd.start().stop() == 0
    s3_link.cut()
    tierd.extra = extra
    write(tierd.start(), "t", 10, 11)


@pytest.mark.s3
def test_restart_for_a_repair_reports_no_lost_claim(
    tmp_path: Path, weed_server: SeaweedServer, s3_link: TcpProxy
) -> None:
    remote = bucket.in_s3(weed_server, f"outdated-{uuid.uuid4().hex}")
    sets = ("--set", "remote.s3.region=us-east-1", "--set", f"remote.s3.endpoint={s3_link.endpoint}")
    with running(tmp_path / DATA, remote.url, *sets, env=remote.env) as tierd:  # with the write-ahead log
        sent = write(tierd, "t", 0, 10)
        assert tierd.stop() == 0
        take_snapshot(tmp_path)
        sent += write(tierd.start(), "t", 10, 20)
        assert tierd.stop() == 0
        roll_back(tmp_path, DATA, STATE)
        s3_link.cut()
        starts = tierd.start().log.read_text().count(": ready ")
        s3_link.restore()
        daemon_ops.until("the repeated startup", lambda: tierd.log.read_text().count(": ready ") > starts)
        daemon_ops.read_back(tierd, "t", sent)
        alarms = ("claim on the bucket is lost", "another owner", "fenced")
        assert [line for line in tierd.log.read_text().splitlines() if any(map(line.__contains__, alarms))] == []
