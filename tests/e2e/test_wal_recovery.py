"""Starts of a daemon whose bucket has more in the write-ahead log than in its segments."""

import json
import shutil
import uuid
from contextlib import ExitStack

import pytest

from broker.client import batch
from compat.installation import check_out
from e2e.disks import connect, read_all, sets
from kit.clients import transactions
from kit.fault_injection.s3_fault_plan import Fault, FaultPlan
from kit.fault_injection.s3_proxy import s3_fault_proxy
from kit.harnesses import daemon_ops
from kit.harnesses.bucket import in_folder, in_s3
from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import until
from kit.harnesses.kafka_metadata import commit
from kit.servers.daemon import START_S, Daemon, run_tierd
from tierd.protocol.codes import ApiKey
from tierd.reader.segments import producer_state
from tierd.reader.segments.producer_state import load_seed
from tierd.reader.wal.group_offsets import read_wal_groups
from tierd.reader.wal.plan import plan_conversion
from tierd.reader.wal.tail import read_wal_tail
from tierd.storage.format.batch_header import parse_header

pytestmark = pytest.mark.e2e

WAL = sets(remote_wal_interval_ms="250")
RECOVER = ("--recover", "--take-over")


class Site:
    """A `file:` bucket and the hosts that use it."""

    def __init__(self, root, stack):
        self.root, self.folder, self._stack = root, root / "bucket", stack
        self.folder.mkdir()
        self.bucket, self.url = in_folder(self.folder).bucket, f"file:{self.folder}"
        self._options, self._env = [*transactions.SMALL], {}

    def use_s3(self, server, link):
        remote = in_s3(server, f"wal-{uuid.uuid4().hex[:8]}")
        self.bucket, self.url, self._env = remote.bucket, remote.url, remote.env
        self._options += sets(remote_s3_region="us-east-1", remote_s3_endpoint=link.endpoint)

    def start(self, host, *extra, env=None, timeout_s=START_S):
        (self.root / host).mkdir(exist_ok=True)
        daemon = Daemon(self.root / host / "data", self.url, None, [*self._options, *extra], env or self._env)
        self._stack.callback(daemon.kill)
        return daemon.start(timeout_s=timeout_s)

    def start_owner(self):
        daemon = self.start("old", *WAL)
        daemon_ops.create(daemon, "t")
        return daemon

    def write(self, daemon, **fields):
        """Append ten records to `t`, and return the file of the object that has them."""
        with connect(daemon) as client:
            response = client.produce("t", batch(10, **fields))
        assert response.error_code == 0
        return self.wait_until_logged("t", response.base_offset + 10)

    def wait_until_logged(self, topic, end):
        def find():
            tail = read_wal_tail(self.bucket, ())
            is_logged = any((row.topic, row.logged_end) == (topic, end) for row in tail.state.values())
            return is_logged and self.folder / self.bucket.keys.wal_object(tail.last)

        return until("the records are in the WAL", find)

    def commit(self, daemon, group, offset):
        def find():
            tail = read_wal_tail(self.bucket, ())
            found = read_wal_groups(self.bucket, tail, ())
            logged = [(one.group, one.offsets[0].offset) for one in found.file.groups] if found else []
            return (group, offset) in logged and self.folder / self.bucket.keys.wal_object(tail.last)

        commit(daemon.address, group, {"t": offset})
        return until("the offset is in the WAL", find)

    def save(self, host):
        shutil.copytree(
            self.root / host, self.root / "saved", ignore=shutil.ignore_patterns("*.sock", "ballast", "*.daemon.log")
        )

    def roll_back(self, host):
        """The data directory keeps its inode, and thus its identity."""
        for path in [*(self.root / host / "data").iterdir(), self.root / host / "data.tierd"]:
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        shutil.copytree(self.root / "saved", self.root / host, dirs_exist_ok=True)

    def list_fences(self):
        claims = sorted(self.folder.glob("tierd/owner/*.json"))
        return [json.loads(path.read_text())["wal_last"] is None for path in claims]


@pytest.fixture
def site(tmp_path):
    with ExitStack() as stack:
        yield Site(tmp_path, stack)


def offsets(daemon):
    with connect(daemon) as client:
        return read_all(client, "t", 0, daemon.partition("t")["log_end"])


def losses(daemon):
    return [tuple(row["offsets"]) for row in daemon.status()["problems"] if row["kind"] == "lost"]


def unverified(daemon):
    return [(row["start"], row["stop"], row["reason"]) for row in daemon.status()["unverified"]]


def test_recovery_without_the_setting_has_records_producers_transactions_and_groups(site):
    old = site.start_owner()
    daemon_ops.create(old, "txn")
    producer = {"producer_id": 77, "producer_epoch": 0}
    site.write(old, base_sequence=0, **producer)
    commit(old.address, "kept", {"t": 1})
    commit(old.address, "deleted", {"t": 2})
    daemon_ops.copy(old, roll=True)
    site.write(old, base_sequence=10, **producer)
    with connect(old) as client:
        client.call(ApiKey.DELETE_GROUPS, 2, groups_names=["deleted"])
    site.commit(old, "moved", 15)
    writer = transactions.producer(old.address, "one")
    transactions.write(writer, "txn", [b"aborted"], commit=False)
    transactions.write(writer, "txn", [b"committed"], commit=True)
    writer.begin_transaction()
    writer.produce("txn", b"open")
    writer.flush()
    site.wait_until_logged("txn", 5)
    old.kill()

    new = site.start("new", *RECOVER)
    with connect(new) as client:
        assert client.produce("t", batch(10, base_sequence=10, **producer)).base_offset == 10
    assert offsets(new) == list(range(20))
    assert transactions.values(new.address, "txn") == [b"committed"]
    groups = [transactions.committed_offset(new.address, "t", group) for group in ("kept", "moved", "deleted")]
    assert groups == [1, 15, -1001]
    assert (new.status()["problems"], unverified(new)) == ([], [])
    shown = run_tierd("cat", "txn", "--remote", site.url, env={}, timeout_s=60)
    assert (shown.returncode, "committed" in shown.stdout, "open" in shown.stdout) == (0, True, False)
    new.run_command("verify", "--deep")


@pytest.mark.full
def test_damaged_objects_are_reported(site):
    old = site.start_owner()
    first, second, _ = (site.write(old) for _ in range(3))
    site.commit(old, "a", 5).unlink()
    site.commit(old, "b", 6)
    last = site.write(old)
    old.kill()
    second.unlink()
    last.write_bytes(first.read_bytes())
    (site.folder / site.bucket.keys.wal_record).unlink()

    new = site.start("new", *RECOVER)
    assert losses(new) == [(10, 20)]
    assert unverified(new) == [(30, 31, "wal end")]
    assert "may process records twice" in json.dumps(new.status())
    new.run_command("gaps", "accept", "t-0", "--why", "test")
    assert offsets(new) == [*range(10), *range(20, 30)]


@pytest.mark.full
def test_lost_end_is_not_assigned_again_and_deleted_records_stay_deleted(site):
    old = site.start_owner()
    site.write(old)
    with connect(old) as client:
        topics = [{"name": "t", "partitions": [{"partition_index": 0, "offset": 4}]}]
        client.call(ApiKey.DELETE_RECORDS, 2, topics=topics, timeout=5000)
    last = site.write(old)
    old.kill()
    last.write_bytes(last.read_bytes()[:-5])
    new = site.start("new", *RECOVER)
    assert (new.partition("t")["log_start"], new.partition("t")["log_end"], losses(new)) == (4, 20, [(10, 20)])


def evict_transactions(site, daemon):
    """Leave three segments only in the bucket. An aborted transaction spans the first two; return the second's log."""
    writer = transactions.producer(daemon.address, "writer")
    writer.begin_transaction()
    writer.produce("t", b"aborted")
    writer.flush()
    site.wait_until_logged("t", 1)
    daemon.run_command("copy", "--roll", expect=None)  # the open transaction holds the upload back
    writer.abort_transaction()
    for value, end in ((b"second", 4), (b"third", 6)):
        transactions.write(writer, "t", [value], commit=True)
        site.wait_until_logged("t", end)
        daemon_ops.copy(daemon, roll=True)
    daemon_ops.evict(daemon)
    assert daemon_ops.bases(site.folder, "t") == [0, 1, 4]
    return next(site.folder.glob(f"t-*/0/{1:020}*.log"))


@pytest.mark.parametrize("damage", ["missing", pytest.param("corrupt", marks=pytest.mark.full)])
def test_evicted_segment_is_rebuilt_from_the_wal_and_cannot_be_accepted_as_lost(site, damage):
    daemon = site.start_owner()
    path = evict_transactions(site, daemon)
    original = path.read_bytes()
    daemon.run_command("pause")
    if damage == "missing":
        path.unlink()
    else:
        path.write_bytes(original[:-1] + b"?")
    daemon.run_command("verify", "--deep", "--heal", expect=None)
    until("the loss is reported", lambda: daemon.partition("t")["waiting"])
    (advice,) = (problem["detail"] for problem in daemon.status()["problems"] if problem["kind"] == "lost in bucket")
    assert "refused if tierd can rebuild them from the write-ahead log" in advice
    assert "write-ahead log" in daemon.run_command("gaps", "accept", "t", "--why", "test", expect=2).stderr
    daemon.run_command("resume")
    daemon.run_command("verify", "--deep", "--heal", expect=None)
    until("the segment is repaired", lambda: daemon.partition("t")["waiting"] is None)
    assert original in [found.read_bytes() for found in path.parent.glob(f"{1:020}*.log")]
    assert transactions.values(daemon.address, "t") == [b"second", b"third"]
    assert unverified(daemon) == []


def test_restart_converts_nothing_and_fences_only_after_a_crash(site):
    daemon = site.start_owner()
    site.write(daemon)
    assert daemon.stop() == 0
    daemon.start().kill()
    daemon.start()
    assert site.list_fences() == [False, False, True, False]
    assert daemon_ops.bases(site.folder, "t") == []
    assert daemon.log.read_text().count("loading the catalog from the whole bucket") == 1


@pytest.mark.full
@pytest.mark.parametrize("is_pending", [False, pytest.param(True, marks=pytest.mark.s3)], ids=["held", "pending"])
@pytest.mark.parametrize("mishap", ["rollback", "directory", "tail"])
def test_host_gets_back_what_its_disk_has_lost(site, mishap, is_pending, request):
    if is_pending:
        link = request.getfixturevalue("s3_link")
        site.use_s3(request.getfixturevalue("weed_server"), link)
    daemon = site.start_owner()
    site.write(daemon)
    site.commit(daemon, "g", 5)
    assert daemon.stop() == 0
    site.save("old")
    site.write(daemon.start())
    site.commit(daemon, "g", 15)
    assert daemon.stop() == 0
    if mishap == "rollback":
        site.roll_back("old")
    elif mishap == "directory":
        shutil.rmtree(daemon.data / "t-0")
    else:
        segment = max((daemon.data / "t-0").glob("*.log"))
        segment.write_bytes(segment.read_bytes()[:-5])
    if is_pending:
        link.cut()
        daemon.start()
        link.restore()
        until("it has started again", lambda: daemon.log.read_text().count(" ready ") == 4)
    else:
        daemon.start()
    assert offsets(daemon) == list(range(20))
    assert transactions.committed_offset(daemon.address, "t", "g") == 15
    assert losses(daemon) == []
    assert is_pending or unverified(daemon) == []


@pytest.mark.full
@pytest.mark.s3
def test_pending_claim_after_a_crash_fences_without_another_start(site, weed_server, s3_link):
    site.use_s3(weed_server, s3_link)
    daemon = site.start_owner()
    site.write(daemon)
    daemon.kill()
    s3_link.cut()
    daemon.start()
    s3_link.restore()
    assert site.write(daemon).name.startswith(f"{2:010}-")
    assert daemon.log.read_text().count(" ready ") == 2


@pytest.mark.full
def test_earlier_owner_that_takes_the_bucket_back_serves_the_records_of_the_wal(site):
    old = site.start_owner()
    site.write(old)
    assert old.stop() == 0
    old = site.start("old")
    with connect(old) as client:
        client.produce("t", batch(30, size=1))
        client.create("other")
        client.produce("other", batch(5))
    old.kill()
    new = site.start("new", *RECOVER, *WAL)
    site.write(new, size=2)
    new.kill()
    old = site.start("old", "--take-over")
    assert transactions.values(old.address, "t")[10:] == [b"vv"] * 10
    assert (len(transactions.values(old.address, "other")), unverified(old)) == (5, [])


@pytest.mark.full
@pytest.mark.parametrize("has_segment", [False, True])
def test_offsets_that_release_0_2_0_has_reused_are_reported(site, has_segment):
    released = check_out("2458e55a", site.root / "release")
    old = site.start_owner()
    site.write(old)
    if has_segment:
        daemon_ops.copy(old, roll=True)
    site.write(old)
    old.kill()
    earlier = site.start("new", *RECOVER, env=released)
    with connect(earlier) as client:
        first = client.produce("t", batch(3, size=1)).base_offset
    assert (first, earlier.stop()) == (10 if has_segment else 0, 0)
    new = site.start("new", *WAL)
    assert unverified(new) == [(first, 20, "wal reused")]
    site.write(new, size=2)
    new.kill()
    assert transactions.values(site.start("third", *RECOVER).address, "t")[first:] == [b"v"] * 3 + [b"vv"] * 10


@pytest.mark.full
def test_relocation_and_rebuild_lose_nothing_that_the_copy_lacks(site):
    daemon = site.start_owner()
    objects = [site.write(daemon) for _ in range(3)]
    assert daemon.stop() == 0
    objects[1].unlink()
    site.folder = site.folder.rename(site.root / "copy")
    site.bucket, site.url = in_folder(site.folder).bucket, f"file:{site.folder}"
    daemon.run_command("relocate", "--remote", site.url)
    daemon.run_command("rebuild")
    daemon = site.start("old", *WAL)
    site.write(daemon)
    daemon.kill()
    assert offsets(site.start("new", *RECOVER)) == list(range(40))


def test_wal_that_has_disappeared_with_its_record_is_reported(site, capsys):
    old = site.start_owner()
    assert (site.folder / site.bucket.keys.wal_record).exists()
    site.write(old)
    daemon_ops.copy(old, roll=True)
    site.write(old)
    old.kill()
    shutil.rmtree(site.folder / site.bucket.keys.wal_folder)
    (site.folder / site.bucket.keys.wal_record).unlink()
    restore = "restore", "--remote", site.url, "--to", str(site.root / "restored")
    for command in (("verify", "--remote", site.url), restore):
        ended = tierd(capsys, *command)
        assert (ended.code, "is missing or corrupt" in ended.out + ended.err) == (1, True)
    tierd(capsys, *restore, "--skip-missing")
    assert any(path.stat().st_size for path in (site.root / "restored" / "t-0").glob("*.log"))
    assert unverified(site.start("new", *RECOVER)) == [(10, 11, "wal end")]
    assert tierd(capsys, "verify", "--remote", site.url).code == 0


def test_successor_recognizes_every_batch_that_may_have_been_in_flight(site, monkeypatch):
    def send(daemon, sequences):
        batches = (batch(10, size=500, producer_id=77, producer_epoch=0, base_sequence=first) for first in sequences)
        with connect(daemon) as client:
            return [client.produce("t", one).base_offset for one in batches]

    old = site.start("old", *WAL)
    daemon_ops.create(old, "t", tierd_acks_durability="bucket")
    send(old, [0, 10])
    daemon_ops.copy(old, roll=True)
    send(old, [20, 30, 40])
    old.kill()
    assert send(site.start("new", *WAL, *RECOVER), range(0, 60, 10)) == list(range(0, 60, 10))

    monkeypatch.setattr(producer_state, "TAIL_BYTES", 7_000)
    (plan,) = plan_conversion(site.bucket).partitions.values()
    segments = [row.remote for row in plan.stored.segments]
    headers = producer_state.read_recent_batches(site.bucket, segments, load_seed(site.bucket, segments).snapshot)
    assert [parse_header(raw).base_sequence for raw in headers] == [30, 40]


def test_loss_of_the_first_object_is_still_reported_after_a_second_recovery(site):
    old = site.start_owner()
    first, _, third, _ = (site.write(old) for _ in range(4))
    old.kill()
    first.unlink()
    third.write_bytes(b"other")
    site.start("second", *WAL, *RECOVER).stop()
    new = site.start("third", *WAL, *RECOVER)
    assert losses(new) == [(0, 10), (20, 30)]
    new.run_command("gaps", "accept", "t-0", "--why", "test")
    assert offsets(new) == [*range(10, 20), *range(30, 40)]


@pytest.mark.parametrize("has_diverged", [False, True])
def test_failback_quarantines_only_what_the_bucket_lacks(site, has_diverged):
    old = site.start_owner()
    site.write(old)
    daemon_ops.copy(old, roll=True)
    site.write(old)
    active = old.data / "t-0" / f"{10:020}.log"
    logged_bytes = active.stat().st_size
    if has_diverged:
        old.run_command("pause")
        with connect(old) as client:
            assert client.produce("t", batch(5)).base_offset == 20
    old.kill()
    lacking = {f"{20:020}.log": active.read_bytes()[logged_bytes:]} if has_diverged else {}
    new = site.start("new", *RECOVER, *WAL)
    site.write(new)
    assert new.stop() == 0

    old = site.start("old", "--take-over", *WAL)
    assert {path.name: path.read_bytes() for path in daemon_ops.state_dir_of(old).glob("set-aside/t-0/0*")} == lacking
    assert offsets(old) == list(range(30))


@pytest.mark.full
@pytest.mark.s3
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("delay_s", "throttled_share"), [(2, 0), (0, 0.5)])
def test_recovery_continues_while_the_bucket_responds(site, weed_server, delay_s, throttled_share):
    with s3_fault_proxy(weed_server.endpoint) as proxy:
        site.use_s3(weed_server, proxy)
        old = site.start_owner()
        site.write(old)
        site.commit(old, "group", 5)
        old.kill()
        proxy.plan = FaultPlan(1, throttled_share, weights={Fault.SLOW_DOWN: 1})
        proxy.delay_s = delay_s
        new = site.start("new", *RECOVER, *WAL, timeout_s=500)
        proxy.plan.stop()
        proxy.delay_s = 0
        assert offsets(new) == list(range(10))
        assert transactions.committed_offset(new.address, "t", "group") == 5
