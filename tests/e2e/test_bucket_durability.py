"""What the write-ahead log keeps when a host is lost or replaced, with real daemons on MinIO."""

import os
import random
import shutil
import signal
import time
from contextlib import suppress

import pytest

from broker.client import Client, batch
from kit.clients import transactions
from kit.fault_injection.s3_providers import GoogleCloudStorage
from kit.fault_injection.s3_proxy import s3_fault_proxy
from kit.harnesses.daemon_ops import alter, copy, expect_startup_refused, state_dir_of, until, wait_reason
from kit.servers.daemon import Daemon, run_tierd
from kit.workloads import transaction_ledger as ledger
from tierd.protocol.codes import ErrorCode

pytestmark = [pytest.mark.e2e, pytest.mark.s3]

RECOVER = ("--recover", "--take-over")
HOUR_MS = 3_600_000


@pytest.fixture
def host(tmp_path, minio_bucket):
    """Return a function that creates a daemon with empty disks."""
    bucket = minio_bucket.with_prefix(tmp_path.name)

    def create(name, *flags, interval_ms=HOUR_MS, proxy=None):
        settings = (bucket if proxy is None else bucket.via_proxy(proxy.endpoint)).config(tmp_path / f"{name}.toml")
        extra = [*settings, *transactions.SMALL, "--set", f"remote.wal.interval.ms={interval_ms}", *flags]
        return Daemon(tmp_path / name, bucket.url, extra=extra, env=bucket.env)

    return create


def connect(daemon):
    host, port = daemon.address.rsplit(":", 1)
    return Client((host, int(port)))


def send_signal(daemon, number):
    for pid in (daemon.pid, *daemon.tierer_pids()):
        os.kill(pid, number)


def create_ledger_topics(daemon):
    """They roll often, so that segments are uploaded between the cuts."""
    with connect(daemon) as client:
        for topic in ledger.TOPICS:
            assert client.create(topic, ledger.PARTITIONS, tierd_archive_max_age_ms="1500").error_code == 0
        client.create(ledger.SOURCE)
        assert client.produce(ledger.SOURCE, batch(ledger.MAX_TRANSACTIONS)).error_code == 0
    copy(daemon)


def lose_host_under_load(daemon, load_s):
    """Return the producers and the time of the loss."""
    producers = [ledger.LedgerProducer(daemon.address, daemon.data.with_suffix(f".{number}")) for number in range(3)]
    try:
        until("each producer has committed", lambda: all(producer.count_commits() >= 4 for producer in producers))
        end_s = time.monotonic() + load_s
        until("the load has run", lambda: all(one.count_commits() for one in producers) and time.monotonic() >= end_s)
        send_signal(daemon, signal.SIGKILL)
        lost_s = time.monotonic()
        daemon.kill()
    finally:
        for producer in producers:
            producer.kill()
    shutil.rmtree(daemon.data)
    shutil.rmtree(state_dir_of(daemon))
    return producers, lost_s


@pytest.mark.parametrize(("rounds", "max_load_s"), [(2, 2), pytest.param(20, 9, marks=pytest.mark.full)])
def test_lost_host_loses_only_the_transactions_after_the_last_cut(host, start, rounds, max_load_s):
    interval_ms = 1_000
    rng = random.Random(rounds)
    daemon = start(host("host0", interval_ms=interval_ms))
    create_ledger_topics(daemon)
    earlier = {}
    for number in range(1, rounds + 1):
        producers, lost_s = lose_host_under_load(daemon, rng.uniform(1.5, max_load_s))
        daemon = start(host(f"host{number}", *RECOVER, interval_ms=interval_ms))
        copy(daemon)  # The markers with which the recovery aborts open transactions must reach the bucket too.
        found = ledger.read_transactions(daemon.address)
        assert {name: found[name] for name in earlier} == earlier
        for producer in producers:
            first_lost_s = ledger.check_ledger(daemon.address, producer, found[producer.name])
            print(
                producer.name,
                "recovered:",
                len(found[producer.name]),
                "seconds lost:",
                lost_s - (first_lost_s or lost_s),
            )
            if first_lost_s is not None:
                assert lost_s - first_lost_s <= interval_ms / 1000 + 5
        earlier = found
    copy(daemon, roll=True)
    daemon.run_command("verify", "--deep")


def test_replaced_owner_acknowledges_nothing(host, start):
    old = start(host("old"))
    with connect(old) as client:
        client.create("t", tierd_acks_durability="bucket")
        assert client.produce("t", batch(), timeout=60_000).error_code == 0
        send_signal(old, signal.SIGSTOP)
        try:
            new = start(host("new", *RECOVER))
        finally:
            send_signal(old, signal.SIGCONT)
        with suppress(ConnectionError):  # The response and the closing of the connection follow the same discovery.
            assert client.produce("t", batch(5), timeout=60_000).error_code
        assert client.closed()
    with connect(new) as client:
        assert client.produce("t", batch(), timeout=60_000).base_offset == 3


def test_copy_releases_held_segments_and_pause_stops_acknowledgements(host, start):
    daemon = start(host("host"))
    with connect(daemon) as client:
        client.create("plain", tierd_archive_max_age_ms="1000")
        producer = transactions.producer(daemon.address, "x")
        transactions.write(producer, "plain", [b"a"], commit=True)
        until("the segment waits for a cut", lambda: wait_reason(daemon, "plain") == "wal")
        assert "write-ahead log" in daemon.run_command("why", "plain-0").stdout
        copy(daemon, roll=True)
        assert daemon.partition("plain")["copied_to"] == 2

        client.create("t", tierd_acks_durability="bucket")
        daemon.run_command("pause")
        assert client.produce("t", batch(), timeout=1_000).error_code == ErrorCode.REQUEST_TIMED_OUT
        daemon.run_command("resume")
        until("consumers see the records", lambda: client.list_offsets("t", -1).offset == 3)


def test_recovery_without_the_wal_keeps_the_settings_and_rejects_writes(host, start, tmp_path):
    old = start(host("old"))
    with connect(old) as client:
        client.create("t", tierd_acks_durability="bucket", max_message_bytes="1000")
        assert client.produce("t", batch(), timeout=60_000).error_code == 0
    old.stop()
    old.extra = host("old", interval_ms=0).extra
    assert "remote.wal.interval.ms" in expect_startup_refused(old)
    assert "topic t:" in old.run_command("config", "check", "--remote", old.remote, *old.extra, expect=2).stderr

    words = ("restore", "--remote", old.remote, "-c", str(tmp_path / "old.toml"), "--to", str(tmp_path / "restored"))
    assert run_tierd(*words, env=old.env, timeout_s=120).returncode == 0
    check_writes_need_another_setting(start(Daemon(tmp_path / "restored")))
    check_writes_need_another_setting(start(host("new", *RECOVER, interval_ms=0)))


def check_writes_need_another_setting(daemon):
    with connect(daemon) as client:
        assert client.list_offsets("t", -1, isolation_level=1).offset == 3
        assert client.produce("t", batch()).error_code == ErrorCode.POLICY_VIOLATION
        assert "remote.wal.interval.ms" in str(daemon.status()["problems"])
        alter(daemon, "t", tierd_acks_durability="disk")
        assert client.produce("t", batch(100)).error_code == ErrorCode.MESSAGE_TOO_LARGE
        assert client.produce("t", batch()).base_offset == 3


@pytest.mark.full
def test_server_that_ignores_conditions_is_refused(host, start, minio_server):
    with s3_fault_proxy(minio_server.endpoint, provider=GoogleCloudStorage()) as proxy:
        refused = host("host", "--set", "defaults.tierd.acks.durability=bucket", proxy=proxy)
        assert "it requires a server with conditional writes" in expect_startup_refused(refused)
        with connect(start(host("host", proxy=proxy))) as client:
            assert "conditional writes" in client.create("t", tierd_acks_durability="bucket").error_message
