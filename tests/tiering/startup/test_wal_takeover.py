"""Races and crashes of a start that finds a write-ahead log."""

import asyncio
from contextlib import closing, suppress
from itertools import count

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa

from kit.builders.wal import WalBuilder
from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.own_tierer import KEYS, TiererHarness, run_identity
from tierd.base.errors import RemoteUnavailable, StartRefused
from tierd.config.state_files import WAL_STAGING
from tierd.config.topic_settings import MIB
from tierd.reader.wal import conversion
from tierd.remote.format import claims
from tierd.remote.format.heads import read_head
from tierd.remote.format.segment.keyring import NO_KEYS, KeyRing
from tierd.remote.stores.factory import Bucket
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.tiering.interface.repairs import RepairKind, select_repairs


class Crash(Exception):
    pass


class Site:
    """A bucket whose owner has logged three objects of two records."""

    def __init__(self, root, ring=NO_KEYS):
        root.mkdir(exist_ok=True)
        self.root, self.clock, self.ring = root, FakeClock(), ring
        self.store = MemoryStore(self.clock)
        self.wal = WalBuilder(Bucket(self.store, KEYS, "memory:", ring))
        (self.log,) = self.wal.create_topic()
        self.wal.claim(writes_wal=True)
        self.objects = [self.write() for _ in range(3)]

    def write(self):
        self.log.append(b"a", b"b")
        return self.wal.write_object()

    def start(self, state, directory_id, **options):
        async def run():
            harness = TiererHarness(self.root, self.store, self.clock, state, ring=self.ring)
            try:
                return await harness.open(run_identity(directory_id), local_epoch=-1, recover=True, **options)
            finally:
                with closing(harness.catalog):  # a Crash can also interrupt the shutdown
                    await harness.close()

        return asyncio.run(run())

    def recover(self, state="new", **options):
        return self.start(state, state, lost_host=True, **options)

    def before_put(self, fragment, action):
        """Run *action* once, before the first write of a key that has *fragment*."""

        def before(operation, key):
            if operation == "put" and fragment in key:
                self.store.before = lambda operation, key: None
                action()

        self.store.before = before

    def crash_after(self, writes):
        numbers = count()

        def before(operation, key):
            if operation == "put" and next(numbers) >= writes:
                raise Crash

        self.store.before = before


@pytest.mark.slow
@pytest.mark.parametrize("successor", ["new", pytest.param("other", marks=pytest.mark.full)])
def test_recovery_continues_after_a_crash_at_each_write(tmp_path, successor):
    for writes in count():
        site = Site(tmp_path / str(writes))
        site.log.log_start = 1
        site.write()
        site.store.delete([site.objects[1]])
        site.crash_after(writes)
        with suppress(Crash):
            site.recover()
            break
        site.store.before = lambda operation, key: None
        remote = site.recover(successor).remotes[site.log.part]
        assert (remote.log_start, remote.copied_to, remote.never_uploaded) == (1, 8, ((2, 4),)), writes
        assert remote.size_bytes == len(site.log.read(0, 2) + site.log.read(4))
    assert writes > 8


def test_clone_finds_what_the_owner_logs_until_it_is_fenced(tmp_path):
    site = Site(tmp_path)
    site.log.log_start = site.log.end  # so that the clone lacks nothing at first
    site.log.update_head(log_start=site.log.end)
    site.before_put("/owner/", site.write)
    assert site.start("clone", "d").remotes[site.log.part].copied_to == 8
    assert claims.read_newest_claim(site.store, KEYS).wal_last == site.wal.last


def test_object_that_arrives_during_the_recovery_is_void(tmp_path):
    site = Site(tmp_path)
    found = site.wal.last
    site.before_put(".rsm-manifest", site.write)
    assert site.recover().remotes[site.log.part].copied_to == 6
    assert claims.read_newest_claim(site.store, KEYS).wal_last == found


def test_second_successor_stops_the_first(tmp_path):
    site = Site(tmp_path)
    site.before_put(".rsm-manifest", lambda: site.recover("second"))
    with pytest.raises(StartRefused, match="another tierd took over"):
        site.recover("first")
    remote = site.recover("third").remotes[site.log.part]
    assert (remote.copied_to, remote.size_bytes) == (6, len(site.log.read()))


def test_failed_upload_is_retried_and_a_backlog_becomes_a_gap(tmp_path):
    def fail():
        raise RemoteUnavailable("no response")

    site = Site(tmp_path)
    site.log.has_backlog = True
    site.write()
    site.before_put(".indexes", fail)
    skipped = select_repairs(site.recover().repairs, RepairKind.SKIP_OFFSETS)
    assert [(repair.start, repair.stop) for repair in skipped] == [(6, 8)]


def test_recovery_continues_while_its_attempts_make_progress(tmp_path, monkeypatch):
    def fail_every_other_commit(operation, key):
        if operation == "put" and key.endswith(".rsm-manifest") and next(commits) % 2:
            raise RemoteUnavailable("no response")

    monkeypatch.setattr(conversion, "SEGMENT_BYTES", 1)
    site, commits = Site(tmp_path), count()
    for _ in range(5):
        site.write()
    site.store.before = fail_every_other_commit
    assert site.recover().remotes[site.log.part].copied_to == 16


def test_wal_may_be_larger_than_the_free_space(tmp_path, monkeypatch):
    def measure(operation, key):
        with suppress(FileNotFoundError):
            staged_bytes.append(sum(path.stat().st_size for path in (tmp_path / "new" / WAL_STAGING).glob("*/*")))

    monkeypatch.setattr(PosixDisk, "free_bytes", lambda disk, path: 8 * MIB)
    site, staged_bytes = Site(tmp_path), []
    logs = site.wal.create_topic("large", 4)
    for _ in range(20):
        for log in logs:
            log.append(bytes(MIB // 4))
        site.wal.write_object()
    site.store.before = measure
    remotes = site.recover().remotes
    assert [remotes[log.part].size_bytes for log in logs] == [len(log.read()) for log in logs]
    assert 0 < max(staged_bytes) < 8 * MIB


def test_missing_segment_is_taken_from_the_wal(tmp_path):
    site = Site(tmp_path)
    site.recover()
    site.store.delete([info.key for info in site.store.list(KEYS.prefix) if info.key.endswith(".log")])
    assert site.recover("other").remotes[site.log.part].size_bytes == len(site.log.read())
    (key,) = (info.key for info in site.store.list(KEYS.prefix) if info.key.endswith(".log"))
    (entry,) = read_head(site.store, KEYS, "t", site.log.part.topic_id, 0).head.entries
    assert str(entry.segment_id) in key


def test_encrypted_wal_needs_its_key_and_stays_encrypted(tmp_path):
    ring = KeyRing({"k": rsa.generate_private_key(65537, 2048)}, "k")
    site = Site(tmp_path, ring)
    site.wal.write_object()  # without records
    for unusable in (NO_KEYS, KeyRing({"k": rsa.generate_private_key(65537, 2048)})):
        site.ring = unusable
        with pytest.raises(StartRefused, match=r"cannot recover the write-ahead log.*key 'k'"):
            site.recover()
        assert claims.read_newest_claim(site.store, KEYS).epoch == site.wal.epoch
    site.ring = ring
    site.recover()
    (entry,) = read_head(site.store, KEYS, "t", site.log.part.topic_id, 0).head.entries
    assert (entry.next_base, entry.key_id) == (6, "k")


def test_objects_with_only_deleted_records_need_no_key(tmp_path):
    site = Site(tmp_path, KeyRing({"k": rsa.generate_private_key(65537, 2048)}, "k"))
    site.ring, site.wal._secret = NO_KEYS, (None, None)
    site.wal.claim(writes_wal=True)
    site.log.log_start = site.log.end
    site.write()
    assert site.recover().remotes[site.log.part].copied_to == 8


def test_lost_range_warns_of_partial_transactions(tmp_path, caplog):
    site = Site(tmp_path)
    site.store.delete([site.objects[1]])
    site.recover()
    assert "transactions may be incomplete" in caplog.text
