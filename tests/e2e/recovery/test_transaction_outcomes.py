"""After a recovery, the logs decide the outcome of each transaction, and outrank the coordinator."""

import shutil
from unittest.mock import patch

import confluent_kafka
import pytest

from broker.client import batch
from e2e.disks import connect
from kit.clients import transactions
from kit.clients.transactions import WAIT_S
from kit.harnesses.daemon_ops import until
from kit.harnesses.recovery_host import (
    begin,
    commit_input,
    copy_sparse,
    end_transaction,
    identify_producer,
    require_fenced,
    send_offset,
    wait_for_markers,
)
from tierd.protocol.codes import ApiKey, ErrorCode

pytestmark = pytest.mark.e2e

full = pytest.mark.full
WITHOUT_MARKERS_IN_B = """
import runpy
from tierd.broker.transactions.markers import ErrorCode, MarkerWriter
append, failure = MarkerWriter._append, (ErrorCode.KAFKA_STORAGE_ERROR, None)
MarkerWriter._append = lambda self, name, marker: failure if name.topic == "b" else append(self, name, marker)
runpy.run_module("tierd", run_name="__main__")
"""


def test_new_producer_commits_at_once_after_a_rollback(host):
    """The coordinator of the snapshot would issue the epoch that the log has, and the batch would be a duplicate."""
    transactions.write(host.create_producer(), "a", [b"1"], commit=True)
    host.take_snapshot()
    transactions.write(host.create_producer(), "a", [b"2"], commit=True)
    wait_for_markers(host)
    host.cut()
    host.roll_back()
    transactions.write(host.create_producer(), "a", [b"3"], commit=True)
    wait_for_markers(host)
    assert host.read("a") == [b"1", b"2", b"3"]
    assert (host.daemon.status()["problems"], host.list_reports()) == ([], [])


@pytest.mark.parametrize("is_logged", [True, pytest.param(False, marks=full)])
def test_transaction_that_spans_a_rollback_cannot_commit(host, is_logged):
    """If its first part is not logged, the only evidence is the claim of a run that the snapshot does not know."""
    producer = host.create_producer()
    host.take_snapshot()
    begin(producer, b"first part", "a")
    if is_logged:
        host.cut()
    host.roll_back()
    producer.produce("b", b"second part")
    require_fenced(producer)
    assert (host.read("a"), host.read("b")) == ([], [])


@pytest.mark.parametrize("reboots", [False, True])
def test_rollback_that_the_bucket_does_not_show_is_a_recovery(host, reboots):
    """With a reboot, it is the same as a power failure."""
    host.add_cached_topic()
    producer = host.create_producer()
    begin(producer, b"first part", "a")
    host.take_live_snapshot()
    producer.produce("b", b"second part")
    assert producer.flush(WAIT_S) == 0
    if reboots:
        host.reboot()
    host.roll_back()
    require_fenced(producer)
    assert host.list_gaps() == ([] if reboots else [("b", 0, 1)])
    assert ("power failure" in str(host.daemon.status())) is reboots
    assert host.read("a") == []


def test_rollback_that_only_a_later_claim_shows_is_reported(host):
    assert host.daemon.stop() == 0
    host.take_snapshot()
    with connect(host.daemon) as client:
        client.produce("a", batch(1))
    host.reboot()
    host.roll_back()
    assert "later run, so the last records of a-0, b-0, in-0 may be lost" in str(host.daemon.status()["warnings"])


@full
def test_open_transaction_of_a_later_epoch_is_aborted_after_a_rollback(host):
    begin(host.create_producer(), b"in the snapshot", "a")
    host.take_snapshot()
    begin(host.create_producer(), b"in the WAL", "a")
    host.cut()
    host.roll_back()
    transactions.write(host.create_producer(), "a", [b"later"], commit=True)
    wait_for_markers(host)
    assert host.read("a") == [b"later"]


def test_commit_whose_response_is_lost_with_the_host_cannot_be_aborted(host):
    producer = host.create_producer()
    begin(producer, b"committed", "a")
    identity = identify_producer(host)
    assert end_transaction(host, identity) == 0
    wait_for_markers(host)
    host.cut()
    host.replace()
    require_fenced(producer)
    assert host.read("a") == [b"committed"]

    host.lose(host.state)
    host.start()
    with connect(host.daemon) as client:
        resumed = client.call(ApiKey.INIT_PRODUCER_ID, 4, transaction_timeout=60_000, **identity)
    assert resumed.error_code == ErrorCode.PRODUCER_FENCED


def test_only_a_loss_of_logs_fences_producers(host):
    host.replace()
    producer = host.create_producer()
    begin(producer, b"kept", "a", "b")
    host.daemon.kill()
    assert host.start().stop() == 0
    host.reboot()
    host.start().kill()
    host.start()
    host.lose(host.state)
    host.start()
    producer.commit_transaction(WAIT_S)
    wait_for_markers(host)
    assert (host.read("a"), host.read("b"), host.list_reports()) == ([b"kept"], [b"kept"], [])


@full
def test_power_failure_fences_no_producer_if_all_topics_are_flushed(host):
    for topic in ("in", "a", "b"):
        host.daemon.run_command("topics", "alter", topic, "--set", "tierd.acks.durability=disk")
    producer = host.create_producer()
    begin(producer, b"kept", "a")
    host.reboot()
    host.start()
    producer.commit_transaction(WAIT_S)
    wait_for_markers(host)
    assert host.read("a") == [b"kept"]


@pytest.mark.parametrize("is_lost", [True, pytest.param(False, marks=full)])
def test_commit_waits_for_an_offline_partition(host, is_lost):
    def try_commit():
        assert end_transaction(host, identify_producer(host)) == ErrorCode.COORDINATOR_NOT_AVAILABLE

    producer = host.create_producer()
    host.isolate("b")
    begin(producer, b"both", "a", "b")
    assert host.daemon.stop() == 0
    host.run_without_second_disk(try_commit)
    if is_lost:
        host.lose(host.disks[1])
        host.start("--lost", str(host.disks[1]))
        require_fenced(producer)
    else:
        host.start()
        producer.commit_transaction(WAIT_S)
        wait_for_markers(host)
    assert (host.list_gaps(), host.list_reports()) == ([], [])
    assert host.read("a") == host.read("b") == ([] if is_lost else [b"both"])


def decide_commit_without_b(host):
    """Leave the daemon stopped, with a decided commit whose marker is missing in `b`."""
    producer = host.create_producer()
    host.isolate("b")
    begin(producer, b"decided", "a", "b")
    assert host.daemon.stop() == 0
    with patch.object(host.daemon, "program", ("-c", WITHOUT_MARKERS_IN_B)):
        host.start()
    producer.commit_transaction(WAIT_S)
    assert host.daemon.stop() == 0
    return producer


@pytest.mark.parametrize("is_offline", [pytest.param(False, marks=full), True])
def test_recovery_completes_a_decided_commit_in_the_surviving_logs(host, is_offline):
    producer = decide_commit_without_b(host)
    shutil.rmtree(host.disks[0] / "in-0")
    if is_offline:
        host.run_without_second_disk()
    host.start()
    assert (host.read("a"), host.read("b")) == ([b"decided"], [b"decided"])
    assert host.daemon.status()["problems"] == []
    producer.begin_transaction()
    producer.produce("a", b"fenced")
    require_fenced(producer)


@pytest.mark.parametrize(
    ("outcome", "lost"),
    [
        ("commit", ["b"]),
        ("commit", ["b", "__transaction_state"]),
        pytest.param("commit", ["a", "b"], marks=full),
        pytest.param("abort", ["b"], marks=full),
        ("open", ["b"]),
    ],
)
def test_marker_that_awaits_the_bucket_decides_the_lost_logs(host, outcome, lost):
    """The bucket has the transaction's records, but only the surviving logs have its markers."""
    host.daemon.run_command("topics", "alter", "b", "--set", "tierd.acks.durability=bucket")
    producer = host.create_producer()
    begin(producer, b"1", "a")
    commit_input(host, producer, 10)
    host.isolate(*lost)
    begin(producer, b"2", "a", "b")
    send_offset(host, producer, 20)
    host.cut()
    host.daemon.run_command("pause")
    if outcome != "open":
        with pytest.raises(confluent_kafka.KafkaException):
            (producer.commit_transaction if outcome == "commit" else producer.abort_transaction)(0.5)
        until("the markers are written", lambda: host.daemon.partition("a")["last_stable"] == 4)
    host.lose(host.disks[1])
    host.start("--lost", str(host.disks[1]))
    host.daemon.run_command("resume")
    is_committed = outcome == "commit"
    assert host.read("b") == [b"2"] * is_committed
    assert host.read("a") == [b"1", b"2"][: 1 + (is_committed and "a" not in lost)]
    assert transactions.committed_offset(host.address, "in", "g") == (20 if is_committed else 10)
    if lost == ["b"]:
        assert host.list_reports() == []


@full
def test_outdated_decision_does_not_commit_a_later_transaction(host):
    producer = decide_commit_without_b(host)
    (state_log,) = host.root.glob("*/__transaction_state-0")
    copy_sparse([state_log], host.root / "saved")
    host.start()
    begin(producer, b"open", "a", "b")
    assert host.daemon.stop() == 0
    shutil.rmtree(state_log)
    (host.root / "saved").rename(state_log)
    host.start()
    assert (host.read("a"), host.read("b")) == ([b"decided"], [b"decided"])
    require_fenced(producer)


@full
def test_coordinator_that_is_offline_during_a_recovery_is_fenced_when_it_returns(host):
    producer = host.create_producer()
    host.isolate("__transaction_state")
    begin(producer, b"half lost", "a", "b")
    host.kill()
    shutil.rmtree(host.disks[0] / "a-0")
    host.run_without_second_disk()
    host.start()
    require_fenced(producer)
    assert host.read("b") == []


def test_transaction_that_is_aborted_after_lost_offsets_stays_aborted_after_a_failback(host):
    """The host is lost before the head has its empty segment for those offsets. The failback adds that segment."""
    host.take_live_snapshot()
    begin(host.create_producer(), "aborted", "a")
    host.cut()
    with connect(host.daemon) as client:
        client.produce("a", batch(1))
    host.roll_back()
    until("the empty segment is in the catalog", lambda: host.daemon.partition("a")["copied_to"] == 2)
    begin(producer := host.create_producer(), "committed", "a")
    producer.commit_transaction(WAIT_S)
    wait_for_markers(host)
    host.cut()
    shutil.rmtree(host.root / "snapshot")
    host.take_live_snapshot()
    host.kill()
    next(host.bucket.glob("tierd/partitions/a-*/0.json")).unlink()
    host.replace()
    host.roll_back("--take-over")
    assert host.read("a") == [b"committed"]
    assert host.daemon.stop() == 0
    host.replace()
    assert host.read("a") == [b"committed"]
    host.daemon.run_command("verify", "--deep")
