"""Whatever another client changes, and however long tierd then runs and purges, the archive before the change stays."""

import pytest

from kit.builders.versioned_archive import DAY_MS, HEAD_KEY, HOUR_MS, KEYS, VersionedArchive
from kit.seeds import seeds
from tierd.reader.versions import damage_search
from tierd.remote.format import documents, head_pages, heads
from tierd.remote.format.heads import HEAD, load_head
from tierd.remote.stores.as_of.store import AsOfStore

STEPS = (
    *("append", "append", "append", "expire", "erase", "upload_again", "write_topic", "write_reports"),
    *("write_snapshots", "write_snapshots", "write_commit_file"),
)


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr(head_pages, "MAX_HEAD_ENTRIES", 2)
    monkeypatch.setattr(head_pages, "MAX_PAGE_ENTRIES", 3)


def run(archive, steps):
    for _ in range(steps):
        archive.clock.advance(archive.rng.choice([1000, 60_000, HOUR_MS, 9 * HOUR_MS]))
        getattr(archive, archive.rng.choice(STEPS))()
        if archive.rng.random() < 0.08:
            archive.store.is_locked = archive.rng.random() < 0.2
            current = archive.find_versions_at(archive.clock.now_ms())
            archive.purge()
            assert archive.find_versions_at(archive.clock.now_ms()) == current


def purge_later(archive):
    archive.clock.advance(2 * DAY_MS)
    archive.store.is_locked = False
    return archive.purge()


def damage(archive, keys):
    """Delete, overwrite or roll back one object of a random kind, or all. The purge record is sometimes hit too."""
    rng, store = archive.rng, archive.store
    due = {key for file in archive.snapshots[:-10] for key in archive.snapshot_keys(file)}
    due |= {KEYS.commit_file(file) for file in archive.commit_files[:-1]}  # tierd itself may prune these by now
    by_kind = {type(KEYS.parse(key)): key for key in rng.sample(keys, len(keys)) if key not in due}
    victims = keys if rng.random() < 0.1 else [rng.choice(list(by_kind.values()))]
    for key in victims + [KEYS.purge_record] * rng.randrange(2):
        history = store.history.get(key, ())
        older = [item.content for item in history[1:] if item.content and item.listed.etag != history[0].listed.etag]
        if key in (KEYS.node(1), KEYS.coverage):  # a recent report could be a late write of tierd
            older = [old for old in older if old.info.modified_ms < history[0].listed.modified_ms - HOUR_MS]
        if key in (KEYS.archive, KEYS.owner(0)):  # written once, so a rollback would repair an earlier damage
            older = []
        if older and rng.random() < 0.5:
            old = rng.choice(older)
            archive.put(key, old.data, rng.choice([None, old.info.metadata]))
        elif rng.random() < 0.5:
            archive.put(key)
        else:
            store.delete([key])


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(150, in_ci=10))
def test_archive_before_each_damage_is_kept(seed):
    archive, states = VersionedArchive(seed), {}
    for _ in range(3):
        run(archive, 30)
        time_ms = archive.clock.now_ms()
        states[time_ms] = archive.find_versions_at(time_ms)
        archive.clock.advance(1000)
        damage(archive, sorted(states[time_ms]))
        archive.upload_again()
        archive.write_topic()
        archive.write_reports()
        archive.clock.advance(2 * HOUR_MS)  # the delete of a segment that expires within the hour is no damage
        archive.append()
    run(archive, 40)
    record = purge_later(archive)
    for time_ms, state in states.items():
        assert archive.find_versions_at(time_ms) == state
        assert record.is_complete_at(time_ms)
    past = AsOfStore(archive.store, KEYS, min(states), url=archive.bucket.url, transfers=archive.bucket.transfers)
    assert load_head(past, KEYS, HEAD_KEY)[0] is not None
    assert {info.key for info in past.list("p/tierd/")} >= {key for key in states[min(states)] if "/tierd/" in key}


@pytest.mark.parametrize("seed", seeds(30, in_ci=3))
def test_undamaged_bucket_is_purged_to_its_current_objects(seed, monkeypatch):
    with monkeypatch.context() as without_links:  # as release 0.2.0 writes
        without_links.setattr(heads, "start_chain", lambda etag: None)
        without_links.setattr(heads, "extend_chain", lambda link, etag: None)
        without_links.setattr(documents, "to_link_metadata", lambda etag: None)
        archive = VersionedArchive(seed)
        run(archive, 80)
    run(archive, 120)
    assert not purge_later(archive).damage
    old = {version.key for version in archive.store.iter_versions("") if version.marker or not version.current}
    assert old <= {KEYS.purge_record}


def test_erasure_outlives_a_rollback_that_tierd_continues():
    archive = VersionedArchive()
    archive.append()
    before, raw = archive.head, archive.store.get(HEAD_KEY)
    archive.erase()
    archive.clock.advance(DAY_MS)
    archive.put(HEAD_KEY, raw)
    archive.head = before
    archive.append()
    purge_later(archive)
    assert max(HEAD.parse(item.content.data, "").erased_to for item in archive.store.history[HEAD_KEY]) == 10


def test_kept_versions_do_not_grow_after_a_repair():
    archive = VersionedArchive()
    run(archive, 60)
    archive.clock.advance(1000)
    archive.put(HEAD_KEY)
    archive.append()
    run(archive, 200)
    assert len(purge_later(archive).damage) == 1
    assert len(archive.store.history[HEAD_KEY]) < 10


def test_search_that_another_purge_overtakes_is_discarded(monkeypatch):
    archive, find_damage = VersionedArchive(), damage_search.find_damage
    archive.put(HEAD_KEY)

    def find_after_another_purge(*arguments):
        monkeypatch.undo()
        archive.purge()
        return find_damage(*arguments)

    for _ in range(5):
        archive.append()
        archive.clock.advance(HOUR_MS)
    monkeypatch.setattr(damage_search, "find_damage", find_after_another_purge)
    assert len(purge_later(archive).damage) == 1
