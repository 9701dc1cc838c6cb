"""Old versions of the write-ahead log: which deletes are damage, and what a purge removes."""

import pytest

from kit.builders.versioned_archive import DAY_MS, KEYS, VersionedArchive
from tierd.reader.versions.damage_search import find_damage
from tierd.reader.versions.intact_time import IntactTimeSearch
from tierd.remote.format.wal.objects import WAL_RECORD, WalRecord
from tierd.remote.object_keys import WalPosition

OBJECTS = [KEYS.wal_object(WalPosition(1, sequence)) for sequence in range(3)]


@pytest.fixture
def archive():
    archive = VersionedArchive()
    write_record(archive, first=0)
    for key in OBJECTS:
        archive.put(key, key.encode())
    write_record(archive, first=1)
    return archive


def write_record(archive, *, first):
    archive.clock.advance(600_000)
    archive.put(KEYS.wal_record, WAL_RECORD.encode(WalRecord(first=WalPosition(1, first))))
    archive.clock.advance(600_000)


def find_damaged_keys(archive):
    return [item.key for item in find_damage(archive.bucket, archive.store)]


def find_unrepaired_key(archive):
    search = IntactTimeSearch(archive.bucket, archive.store, ())
    search.run()
    return search.result and search.result.key


def test_released_object_is_no_damage_and_is_purged(archive):
    archive.store.delete(OBJECTS[:1])
    archive.clock.advance(2 * DAY_MS)
    assert not archive.purge().damage
    assert [versions[0].key for versions in archive.store.list_versions(KEYS.wal_folder)] == OBJECTS[1:]


@pytest.mark.parametrize("is_deleted", [True, False])
def test_change_of_a_needed_object_is_damage_and_its_release_is_the_repair(archive, is_deleted):
    if is_deleted:
        archive.store.delete([OBJECTS[1]])
    else:
        archive.put(OBJECTS[1], b"other")
    assert find_unrepaired_key(archive) == OBJECTS[1]
    write_record(archive, first=2)
    assert (find_damaged_keys(archive), find_unrepaired_key(archive)) == ([OBJECTS[1]], None)
    archive.clock.advance(2 * DAY_MS)
    archive.purge()
    assert len(archive.store.history[OBJECTS[1]]) == 2


def test_rolled_back_record_is_damage(archive):
    write_record(archive, first=0)
    assert find_damaged_keys(archive) == [KEYS.wal_record]
