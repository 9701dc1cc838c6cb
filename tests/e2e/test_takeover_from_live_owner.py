"""A takeover keeps every record that the previous owner has archived, whenever that owner's requests arrive."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

from compat.installation import check_out
from kit.clients import traffic
from kit.fault_injection.s3_fault_plan import FaultPlan
from kit.fault_injection.s3_proxy import S3FaultProxy
from kit.harnesses import daemon_ops
from kit.servers.daemon import WITHOUT_WAL, Daemon

pytestmark = [pytest.mark.e2e, pytest.mark.s3]


class Gate(FaultPlan):
    """While it is closed, it holds back the PUT requests whose path contains *part*."""

    def __init__(self, part):
        super().__init__(1, 0)
        self._part, self.opened, self.held = part, threading.Event(), []
        self.opened.set()

    def draw(self, request):
        if request.method == "PUT" and self._part in request.path and not self.opened.is_set():
            self.held.append(request.path)
            self.opened.wait(60)


@pytest.fixture
def host(tmp_path, minio_server, minio_bucket):
    """Return a function that creates a daemon behind a gate."""
    bucket = minio_bucket.with_prefix(tmp_path.name)

    def create(name, gate, *flags, env=None):
        proxy = stack.enter_context(closing(S3FaultProxy(minio_server.endpoint, gate)))
        settings = bucket.via_proxy(proxy.endpoint).config(tmp_path / f"{name}.toml")
        daemon = Daemon(tmp_path / name, bucket.url, extra=[*settings, *flags], env=bucket.env | (env or {}))
        stack.callback(daemon.kill)
        stack.callback(gate.opened.set)
        return daemon

    with ExitStack() as stack:
        yield create


def produce(daemon, topic, start, stop, writer):
    """The values name their *writer*, so that the records of two owners at one offset differ."""
    sent = list(traffic.stream(f"{topic}{writer}", start, stop, 100))
    traffic.produce_confluent(daemon.address, topic, sent)
    return sent


def assert_archived(daemon, records):
    daemon_ops.copy(daemon, roll=True)
    daemon_ops.evict(daemon)
    for topic, sent in records.items():
        assert list(traffic.consume_confluent(daemon.address, topic, 0, len(sent))) == sent
    report = json.loads(daemon.run_command("verify", "--deep", "--json").stdout)
    assert {row["topic"]: row["copied_to"] for row in report["partitions"]} == {t: len(s) for t, s in records.items()}
    return report


def topics_with_excluded_segments(daemon):
    rows = json.loads(daemon.run_command("verify", "--json").stdout)["partitions"]
    return {row["topic"] for row in rows if "took the partition over at offset 10" in str(row["ranges"])}


@pytest.mark.parametrize("release", [None, pytest.param("d57b784e", marks=pytest.mark.full)])
def test_records_evicted_during_a_takeover_stay_in_the_archive(tmp_path, host, release):
    old = host("old", Gate("nothing"), env=release and check_out(release, tmp_path / "release")).start()
    sent = produce(old, "t", 0, 10, "old")
    daemon_ops.copy(old, roll=True)
    sent += produce(old, "t", 10, 20, "old")
    gate = Gate("tierd/owner/")
    gate.opened.clear()
    new = host("new", gate, "--recover", "--take-over")
    with ThreadPoolExecutor(1) as thread:
        starting = thread.submit(new.start)
        daemon_ops.until("the new owner has listed the bucket", lambda: bool(gate.held))
        daemon_ops.copy(old, roll=True)
        daemon_ops.evict(old)
        gate.opened.set()
        starting.result()
    assert old.partition("t")["local_start"] == new.partition("t")["log_end"] == 20
    sent += produce(new, "t", 20, 30, "new")
    assert assert_archived(new, {"t": sent})["verdict"] == "OK"


@pytest.mark.parametrize("release", [None, pytest.param("d57b784e", marks=pytest.mark.full)])
def test_taking_a_bucket_back_after_late_manifests_leaves_no_gap(tmp_path, host, release):
    counts, gate = {"t0": 3, "t1": 0, "t2": 30}, Gate(".rsm-manifest")
    old = host(
        "old", gate, *([] if release else [WITHOUT_WAL]), env=release and check_out(release, tmp_path / "release")
    ).start()
    records = {topic: produce(old, topic, 0, 10, "old") for topic in counts}
    daemon_ops.copy(old, roll=True)
    late = {topic: produce(old, topic, 10, 20, "old") for topic in counts}
    gate.opened.clear()
    old.run_command("copy", "--roll")
    daemon_ops.until("the manifests are held back", lambda: len(gate.held) == len(counts))
    new = host("new", Gate("nothing"), "--recover", "--take-over").start()
    for topic, count in counts.items():
        records[topic] += produce(new, topic, 10, 10 + count, "new") if count else late[topic]
    daemon_ops.copy(new, roll=True)
    gate.opened.set()
    daemon_ops.until("verify names the late segments", lambda: topics_with_excluded_segments(new) == set(counts))
    daemon_ops.until("the old owner is fenced", lambda: old.status()["claim"] == "lost")
    if release is None:
        assert [old.partition(topic)["copied_to"] for topic in counts] == [10, 10, 10]
    assert (old.stop(), new.stop()) == (0, 0)

    old.extra, old.env = [*old.extra, "--take-over"], new.env
    old.start()
    assert [old.partition(topic)["log_end"] for topic in counts] == [13, 20, 40]
    for topic, sent in records.items():
        sent += produce(old, topic, len(sent), len(sent) + 5, "back")
    assert_archived(old, records)
