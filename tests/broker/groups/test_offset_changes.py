"""Committed offsets on their way through the cuts of the write-ahead log, and back."""

from types import SimpleNamespace

from kit.builders.wal import WalBuilder
from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import PartitionId, Uuid
from tierd.broker.groups.offset_backup import OffsetBackup, OffsetChanges
from tierd.reader.wal.group_offsets import read_wal_groups
from tierd.reader.wal.tail import read_wal_tail
from tierd.remote.crc import crc32c
from tierd.remote.format.views import Claim, ClaimState
from tierd.remote.object_keys import Keys, Series
from tierd.remote.stores.factory import Bucket
from tierd.tiering.wal.record_keeper import WalGroupTracker

from .harness import CoordinatorHarness, commit, error_of_commit, run
from .test_offset_backup import offsets


class Owner:
    claim = Claim(state=ClaimState.HELD, epoch=0)

    def __init__(self, harness):
        self.harness, self.error = harness, None
        self.bucket = Bucket(MemoryStore(FakeClock()), Keys("p/"), "memory:")
        self.wal, self.tracker = WalBuilder(self.bucket), WalGroupTracker()
        self.changes = OffsetChanges(harness.coordinator, harness.log, lambda: {PartitionId(Uuid(b"o" * 16), 0): 1})
        self.backup = OffsetBackup(harness.coordinator, harness.log, self, 60_000, sync_wal=self.cut)

    async def cut(self, *, is_full=False):
        await self.changes.prepare_cut()
        (self.section,) = self.changes.on_cut(is_full=is_full).encode_sections()
        await self.tracker.build_sections(SimpleNamespace(sections=[self.section]), {})
        if self.error is None:
            self.key = self.wal.write_object(groups=self.section.data)
            self.changes.on_confirmed(None, self.wal.last)
            self.tracker.on_confirmed(self.wal.last)
        return self.error

    async def commit(self, topic, offset):
        await error_of_commit(self.harness, commit(9, offset, topic=topic))
        await self.cut()

    async def save_groups(self, raw):
        self.bucket.store.put(self.bucket.keys.numbered(Series.GROUPS, 0, 0), raw, crc32c=crc32c(raw))
        self.tracker.on_file_stored(raw, 0)

    def recover(self):
        found = read_wal_groups(self.bucket, read_wal_tail(self.bucket, ()), ())
        return found and (sorted(offsets(found.encode())["g"]), found.is_complete)


def test_a_cut_has_only_the_unconfirmed_changes_and_a_missing_one_is_reported():
    async def scenario():
        earlier = CoordinatorHarness()
        await error_of_commit(earlier, commit(9, 5))
        owner = Owner(earlier.restart())
        await owner.cut(is_full=True)
        owner.error = RemoteUnavailable("no response")
        await owner.commit("t2", 6)
        owner.error = None
        await owner.cut()
        changed = owner.key
        assert offsets(owner.section.data) == {"g": [("t2", 0, 6)]}
        await owner.cut()
        assert (offsets(owner.section.data), owner.section.is_change) == ({}, False)
        assert owner.recover() == ([("t1", 0, 5), ("t2", 0, 6)], True)
        owner.bucket.store.delete([changed])
        assert owner.recover() == ([("t1", 0, 5)], False)

    run(scenario())


def test_a_group_file_waits_for_a_cut_and_releases_its_objects():
    async def scenario():
        owner = Owner(CoordinatorHarness())
        await owner.cut(is_full=True)
        await owner.commit("t1", 5)
        owner.error = RemoteUnavailable("no response")
        assert await owner.backup.step() is owner.error
        assert owner.tracker.is_needed(owner.wal.last)
        owner.error = None
        await owner.backup.step()
        assert owner.recover() is None
        released = owner.wal.last
        owner.bucket.store.delete([info.key for info in owner.bucket.store.list(owner.bucket.keys.wal_folder)])
        await owner.commit("t2", 6)
        assert (owner.tracker.is_needed(released), owner.tracker.is_needed(owner.wal.last)) == (False, True)
        assert owner.recover() == ([("t1", 0, 5), ("t2", 0, 6)], True)

    run(scenario())
