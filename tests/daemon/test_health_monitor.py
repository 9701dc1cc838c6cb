"""status, /health and /metrics report the same problems."""

import asyncio
import errno
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import pytest

from broker.client import Client, batch
from broker.file_tier import FileTier
from broker.running import RunningBroker, settings
from kit.builders.certificates import CertificateAuthority
from kit.builders.status_documents import status_document
from kit.fakes.clock import FakeClock
from kit.harnesses.daemon_ops import until
from tierd.base.clock import SystemClock
from tierd.base.errors import Archived, CorruptFile, RemoteUnavailable
from tierd.broker.monitoring.problems import list_problems
from tierd.broker.monitoring.status import build_status
from tierd.broker.partitions.data_dirs import DataDir
from tierd.config.listeners import Endpoint, Tls
from tierd.config.location_types import HostPort
from tierd.daemon.http.metrics import Health, HealthState
from tierd.daemon.status.health_monitor import HealthMonitor
from tierd.daemon.tierer import messages
from tierd.daemon.tierer.client import Heartbeat, HeartbeatTimeouts, TiererCounters
from tierd.reader.verify.last_result import VerifyFailure, record_failure
from tierd.remote.format.failures import Operation
from tierd.remote.format.views import Claim, ClaimState
from tierd.status.problems import Outage
from tierd.status.summary import summarize
from tierd.storage.fs import ballast
from tierd.storage.fs.disk_space import DiskSpace, WriteRefusal
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.watch.model.replicas import PinSpace


@pytest.fixture
def tier(tmp_path: Path) -> FileTier:
    return FileTier(tmp_path / "bucket-file")


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock()


@pytest.fixture
def broker(tmp_path: Path, tier: FileTier, clock: FakeClock) -> Iterator[RunningBroker]:
    started = RunningBroker(settings(tmp_path, remote=True), tier, clock)
    started.start()
    yield started
    started.stop()


@pytest.fixture
def client(broker: RunningBroker) -> Iterator[Client]:
    with Client(broker.address) as connected:
        yield connected


def reports(broker: RunningBroker) -> tuple[list[dict[str, str]], Health, dict[str, float | None]]:
    """Return the problems in status, the health, and the `tierd_problems` values."""
    monitor = HealthMonitor(broker.broker, None)
    document = broker.run(broker.broker.status())
    samples = broker.run(asyncio.wait_for(monitor.samples(), 60))
    counted = {sample.labels[0]: sample.value for sample in samples if sample.name == "tierd_problems"}
    problems: list[dict[str, str]] = document["problems"]  # type: ignore[assignment]
    return problems, broker.call(monitor.health), counted


def test_healthy_broker_reports_no_problems(broker: RunningBroker, client: Client) -> None:
    client.create("t")
    problems, health, counted = reports(broker)
    assert problems == []
    assert (health.state, health.reasons) == (HealthState.OK, ())
    assert counted
    assert not any(counted.values())


def test_problems_appear_in_status_health_and_metrics(broker: RunningBroker, client: Client) -> None:
    client.create("t", 8)
    for number in range(7):
        broker.log("t", number).failed = "an fsync failed"
    broker.log("t", 7).compaction.problem = "the CRC does not match"
    problems, health, counted = reports(broker)
    assert [row["where"] for row in problems] == [f"t-{number}" for number in range(8)]
    assert problems[0]["detail"] == "rejects writes: an fsync failed; restart tierd to recover the log"
    assert (counted["failed"], counted["uncleanable"]) == (7, 1)
    assert health.state is HealthState.DEGRADED
    assert "t-7: compaction failed: the CRC does not match" in health.reasons
    assert "2 more problems of kind 'failed'" in health.reasons
    for number in range(7):
        broker.log("t", number).failed = None


@pytest.mark.parametrize(("hours", "state"), [(5, HealthState.DEGRADED), (7, HealthState.OK)])
def test_health_degrades_hours_before_pins_fill_the_disk(broker: RunningBroker, hours: int, state: HealthState) -> None:
    space = PinSpace(
        directory="/kafka", free_bytes=9, sole_copy_bytes=1, limit="disk", left_bytes=9,
        time_left_ms=hours * 3_600_000, is_half_used=False,
    )  # fmt: skip
    heartbeat = Heartbeat(AsyncMock(return_value=messages.Health(pin_space=(space,))), Mock(), HeartbeatTimeouts())
    unavailable = AsyncMock(side_effect=RemoteUnavailable("down"))
    tierer = Mock(
        heartbeat=heartbeat,
        problem=None,
        restarts=0,
        counters=TiererCounters(),
        status=unavailable,
        query=AsyncMock(return_value=None),
    )
    monitor = HealthMonitor(broker.broker, tierer)
    broker.run(monitor.refresh())
    assert broker.call(monitor.health).state is state
    values = {sample.name: sample.value for sample in broker.run(monitor.samples()) if sample.labels == ("/kafka",)}
    assert values == {"tierd_pin_space_low": int(hours < 6), "tierd_pin_time_left_seconds": hours * 3_600}


def tiered_log(broker: RunningBroker, client: Client) -> None:
    """Create topic `t`, whose first offsets are only in the bucket."""
    assert client.create("t").error_code == 0
    for _ in range(3):
        assert client.produce("t", batch(3)).error_code == 0
        broker.call(broker.log("t").roll)
    end = broker.log("t").log_end
    broker.copy_and_evict("t", end)
    assert broker.log("t").local_start == end


def test_problem_is_reported_as_soon_as_remote_reads_are_rejected(
    broker: RunningBroker, client: Client, tier: FileTier, clock: FakeClock
) -> None:
    tiered_log(broker, client)
    tier.error = RemoteUnavailable
    assert client.fetch("t", 0).error_code == 0
    assert reports(broker)[0] == []
    clock.advance(29_000)
    assert client.fetch("t", 0).error_code == 0
    clock.advance(2_000)
    assert client.fetch("t", 0).error_code == 56
    problems, health, counted = reports(broker)
    assert [row["kind"] for row in problems] == ["refused"]
    assert health.state is HealthState.DEGRADED
    assert counted["refused"] == 1
    clock.advance(31_000)  # the problem expires when no client fetches any more
    assert reports(broker)[0] == []


@pytest.mark.slow
def test_hanging_remote_read_is_rejected_like_a_failing_one(
    broker: RunningBroker, client: Client, tier: FileTier, clock: FakeClock
) -> None:
    tiered_log(broker, client)
    tier.gate = asyncio.Event()
    for _ in range(4):
        assert client.fetch("t", 0, max_wait=10).error_code == 0
        clock.advance(10_000)
    assert client.fetch("t", 0, max_wait=10).error_code == 56
    assert [row["kind"] for row in reports(broker)[0]] == ["refused"]
    broker.call(tier.gate.set)
    assert client.fetch("t", 0).records


def test_corrupt_remote_data_is_reported_until_a_read_succeeds(
    broker: RunningBroker, client: Client, tier: FileTier
) -> None:
    tiered_log(broker, client)
    tier.error = lambda text: CorruptFile("an object", 7, text)  # type: ignore[assignment]
    assert client.fetch("t", 0).error_code == 56
    tier.error = None
    problems, _, counted = reports(broker)
    assert [(row["kind"], row["where"]) for row in problems] == [("unreadable", "t-0")]
    assert problems[0]["detail"].startswith("offset 0: an object: byte 7")
    assert counted["unreadable"] == 1
    assert client.fetch("t", 0).records
    assert reports(broker)[0] == []


def list_unreadable(broker: RunningBroker, clock: FakeClock) -> list[str]:
    """Return the details of the problems `unreadable` a minute later."""
    clock.advance(60_000)
    broker.run(broker.broker.unreadable_monitor.step())
    problems = broker.call(lambda: list_problems(broker.partitions))
    return [problem.detail for problem in problems if problem.kind == "unreadable"]


def corrupt(where: str) -> Any:
    return lambda text: CorruptFile(where, 7, text)


@pytest.mark.parametrize("error", [corrupt("an object"), RemoteUnavailable, Archived])
def test_corrupt_remote_data_is_reported_until_it_is_repaired(
    broker: RunningBroker, client: Client, tier: FileTier, clock: FakeClock, error: Any
) -> None:
    tiered_log(broker, client)
    tier.error = corrupt("an object")
    assert client.fetch("t", 0).error_code == 56
    tier.error = error
    assert list_unreadable(broker, clock)
    reads = tier.reads
    broker.run(broker.broker.unreadable_monitor.step())
    tier.error = None
    assert (tier.reads, [row["kind"] for row in reports(broker)[0]]) == (reads, ["unreadable"])
    assert not list_unreadable(broker, clock)
    assert tier.open_slices == 0


def test_repair_of_one_object_does_not_hide_another(broker: RunningBroker, client: Client, tier: FileTier) -> None:
    tiered_log(broker, client)
    for offset in (0, 6):
        tier.error = corrupt(f"object {offset}")
        assert client.fetch("t", offset).error_code == 56
    tier.error = None
    assert client.fetch("t", 6).records
    assert [row["detail"][:18] for row in reports(broker)[0]] == ["offset 0: object 0"]


def test_read_without_the_transaction_index_does_not_vouch_for_it(
    broker: RunningBroker, client: Client, tier: FileTier
) -> None:
    tiered_log(broker, client)
    tier.error = corrupt("an index")
    assert client.fetch("t", 0, isolation_level=1).error_code == 56
    tier.error = None
    assert client.fetch("t", 0).records
    assert [row["kind"] for row in reports(broker)[0]] == ["unreadable"]


@pytest.mark.parametrize("remedy", ["repair", "replace", "evict"])
def test_corrupt_local_file_is_reported_until_it_is_repaired_or_evicted(
    broker: RunningBroker, client: Client, tier: FileTier, clock: FakeClock, remedy: str
) -> None:
    client.create("t")
    for _ in range(3):
        client.produce("t", batch(3))
    log = broker.log("t")
    broker.call(log.roll)
    broker.call(lambda: tier.hold(log, 9))
    with (log.directory / f"{0:020}.log").open("r+b", buffering=0) as file:
        intact = file.read()
        os.pwrite(file.fileno(), bytes(12), 0)
        assert client.fetch("t", 4).error_code == 56
        assert list_unreadable(broker, clock)
        if remedy == "repair":
            os.pwrite(file.fileno(), intact, 0)
        elif remedy == "replace":
            (log.directory.parent / "backup").write_bytes(intact)
            (log.directory.parent / "backup").replace(file.name)
        else:
            broker.copy_and_evict("t", 9)
    assert not list_unreadable(broker, clock)


def test_partition_whose_state_is_unreadable_is_reported_until_it_can_be_read(
    broker: RunningBroker, client: Client, tier: FileTier, clock: FakeClock
) -> None:
    client.create("t")
    partition = broker.partitions.get("t", 0)
    assert partition is not None
    with patch.object(type(partition.log), "view", side_effect=CorruptFile("an index", 0, "too short")):
        broker.call(lambda: partition.notify_tierer(tier))
        assert list_unreadable(broker, clock)
    tier.views.clear()
    assert not list_unreadable(broker, clock)
    assert tier.views


def test_written_partition_that_the_tierer_has_not_loaded_is_not_blocked(
    broker: RunningBroker, client: Client, tier: FileTier
) -> None:
    client.create("t")
    client.produce("t", batch(3))
    tier.status = AsyncMock(return_value={})  # type: ignore[method-assign]
    (row,) = broker.run(broker.broker.status())["partitions"]
    assert (row["log_end"], row["waiting"]["reason"]) == (3, "loading")
    assert summarize(status_document(partitions=[row])).topics["t"].state == "ok"


def fetch_frozen(client: Client, tier: FileTier, offset: int) -> None:
    tier.error = Archived
    assert client.fetch("t", offset).error_code == 56
    tier.error = None


@pytest.mark.parametrize("gives_up", [False, True])
def test_frozen_segment_is_no_damage_and_is_reported_while_a_consumer_needs_it(
    broker: RunningBroker, client: Client, tier: FileTier, clock: FakeClock, gives_up: bool
) -> None:
    tiered_log(broker, client)
    for _ in range(3):
        fetch_frozen(client, tier, 0)
        clock.advance(240_000)
        (problem,), _, counted = reports(broker)
        assert (problem["kind"], counted["frozen"], counted["unreadable"]) == ("frozen", 1, 0)
        assert "--thaw" in problem["detail"]
    if gives_up:
        clock.advance(61_000)
    else:
        assert client.fetch("t", 0).records
    assert reports(broker)[0] == []


def test_frozen_segment_does_not_hide_a_corrupt_one(broker: RunningBroker, client: Client, tier: FileTier) -> None:
    tiered_log(broker, client)
    tier.error = lambda text: CorruptFile("an object", 7, text)  # type: ignore[assignment]
    assert client.fetch("t", 0).error_code == 56
    fetch_frozen(client, tier, 1)
    assert [row["kind"] for row in reports(broker)[0]] == ["frozen", "unreadable"]


def test_expired_certificate_is_reported(tmp_path: Path) -> None:
    authority = CertificateAuthority(tmp_path / "tls")
    old, good = authority.sign("old", days=-1), authority.sign("good")
    listeners = {
        name: Endpoint(
            address=HostPort("127.0.0.1", 0),
            security_protocol="SSL",
            tls=Tls(certificate=item.certificate, key=item.key),
        )
        for name, item in (("OLD", old), ("GOOD", good))
    }
    broker = RunningBroker(settings(tmp_path, listeners=listeners), None, SystemClock())
    broker.start()
    try:
        monitor = HealthMonitor(broker.broker, None)
        health = broker.call(monitor.health)
        assert (health.state, health.reasons) == (
            HealthState.DEGRADED,
            ("the certificate of listener OLD has expired",),
        )
        name = "tierd_tls_certificate_expiry_timestamp_seconds"
        found = {item.labels[0]: item.value for item in broker.run(monitor.samples()) if item.name == name}
        assert found["OLD"] is not None
        assert found["GOOD"] == pytest.approx(found["OLD"] + 3 * 86_400, abs=60)
    finally:
        broker.stop()


@pytest.mark.parametrize("awaits_bucket", [True, False])
def test_outage_replaces_only_a_pending_claim_that_it_causes(broker, awaits_bucket):
    outage = Outage(endpoint="http://s3:9000", since_ms=0, cause="refused")
    heartbeat = Heartbeat(AsyncMock(return_value=messages.Health(outage=outage)), Mock(), HeartbeatTimeouts())
    claim = Claim(state=ClaimState.PENDING, epoch=0, detail="cannot claim: refused", awaits_bucket=awaits_bucket)
    monitor = HealthMonitor(broker.broker, Mock(heartbeat=heartbeat, claim=claim, problem=str(outage)))
    broker.run(monitor.refresh())
    others = () if awaits_bucket else ("uploads are suspended: cannot claim: refused",)
    assert broker.call(monitor.health).reasons == (str(outage), *others)


def test_outage_does_not_hide_a_local_disk_error_with_the_same_text(broker, client):
    client.create("t")
    broker.log("t").failed = OSError(errno.EIO, "Input/output error")
    outage = Outage(endpoint="file:/bucket", since_ms=0, cause="Input/output error")
    (problem,) = broker.run(build_status(broker.broker.partitions, None, outage=outage))["problems"]
    assert problem["detail"] == "rejects writes: [Errno 5] Input/output error; restart tierd to recover the log"


def test_full_state_directory_degrades_the_health(broker, monkeypatch):
    state_dir = broker.broker.settings.state_dir
    monkeypatch.setattr(ballast, "is_full", lambda path: path == state_dir)
    health = broker.call(HealthMonitor(broker.broker, None).health)
    assert (health.state, [reason.partition(":")[0] for reason in health.reasons]) == (
        "degraded",
        [f"{state_dir} is full"],
    )


def test_changes_are_logged_without_a_request(broker, client, caplog, monkeypatch):
    monkeypatch.setattr("tierd.daemon.status.health_monitor._CHECK_INTERVAL_S", 0.01)
    caplog.set_level("INFO", "tierd.daemon")
    client.create("t")
    task = broker.call(lambda: asyncio.ensure_future(HealthMonitor(broker.broker, None).log_changes()))

    def wait_for_lines(count):
        return until(
            "the log", lambda: lines if len(lines := [t for t in caplog.messages if "health" in t]) >= count else None
        )

    broker.log("t").compaction.problem = "wrong\nCRC"
    wait_for_lines(1)
    broker.log("t").compaction.problem = None
    wait_for_lines(2)
    failure, used = VerifyFailure(failed_ms=0, count=1, deep=False), broker.broker.settings
    used.state_dir.mkdir(exist_ok=True)
    record_failure(PosixDisk(), used.state_dir, used.remote.url, failure)
    assert wait_for_lines(3) == [
        r"health changed from ok to degraded: t-0: compaction failed: wrong\nCRC",
        "health changed from degraded to ok",
        f"health changed from ok to degraded: {failure}",
    ]
    broker.call(task.cancel)


@pytest.mark.parametrize(("missing_bytes", "advice"), [(10, "`tierd evict`"), (10_000, "so delete other files")])
def test_advice_on_a_full_disk_can_free_enough(broker, client, monkeypatch, missing_bytes, advice):
    client.create("t")
    client.produce("t", batch(1))
    space = DiskSpace(total_bytes=2**30, free_bytes=broker.broker.settings.disk_reserve_bytes - missing_bytes)
    monkeypatch.setattr(DataDir, "measure", lambda _: space)
    monkeypatch.setattr(DataDir, "find_refusal", lambda _: WriteRefusal("why"))
    (reason,) = broker.call(HealthMonitor(broker.broker, None).health).reasons
    assert advice in reason


@pytest.mark.parametrize("obstacle", [None, "outage", "pause", "failure", "setting"])
def test_free_space_after_eviction_is_exported_only_while_tierd_can_evict(broker, client, monkeypatch, obstacle):
    for topic, is_tiered in (("t", "true"), ("untiered", "false")):
        client.create(topic, remote_storage_enable=is_tiered)
        client.produce(topic, batch(1))
    monkeypatch.setattr(DataDir, "measure", lambda _: DiskSpace(total_bytes=2**30, free_bytes=1000))
    broker.broker.components.space_keeper.evict_bytes = None if obstacle == "setting" else 1
    health = messages.Health(**{name: Mock() for name in ("outage", "pause") if name == obstacle})
    tierer = Mock(heartbeat=Mock(health=health), claim=Mock(state=ClaimState.HELD), problem=None)
    failures = [Mock(operation=Operation.UPLOAD if obstacle == "failure" else Operation.SWEEP)]
    _, sample = broker.run(HealthMonitor(broker.broker, tierer)._eviction_samples(failures))
    assert sample.value == (None if obstacle else 1000 + broker.log("t").size_bytes)
