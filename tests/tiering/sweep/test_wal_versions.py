"""Every sweep purges the old versions of the write-ahead log, or the status reports their cost."""

from dataclasses import replace

from kit.harnesses.own_tierer import KEYS
from kit.harnesses.stored_wal import with_wal
from tierd.config.topic_settings import DAY_MS, HOUR_MS
from tierd.remote.errors import AccessRefused
from tierd.tiering.interface.command_results import CommandOutcome
from tierd.tiering.status import status_notes
from tierd.tiering.sweep.old_versions import load_wal_purge, store_wal_purge
from tierd.tiering.wal.release_policy import GRACE_MS


async def write_and_delete(wal):
    """The cleaner deletes object 1, and object 2 stays."""
    wal.write({wal.view.id: (0, wal.view.active_base)})
    wal.write({wal.view.id: (wal.view.active_base, wal.view.log_end)})
    assert await wal.run_for(GRACE_MS) == [2]


async def sweep(wal, after_ms, *, dry=False):
    """Return the notes of the status. A refusal of the default purge never fails the sweep."""
    wal.clock.advance(after_ms)
    result = await wal.tierer.sweeper.run(dry=dry)
    assert (result.outcome, wal.list_failures()) == (CommandOutcome.DONE, [])
    return status_notes(wal.tierer.context, wal.tierer.scheduler, wal.tierer.disk_space)


def list_other_versions(wal):
    return [version for version in wal.store.iter_versions(KEYS.prefix) if not version.key.startswith(KEYS.wal_folder)]


@with_wal()
async def test_only_the_old_versions_of_the_wal_are_purged_after_a_day(wal):
    await write_and_delete(wal)
    others = list_other_versions(wal)
    assert (await sweep(wal, HOUR_MS), await sweep(wal, DAY_MS, dry=True), wal.list_versions()) == ([], [], [1, 2])
    assert await sweep(wal, 0) == []
    assert [version.key for version in wal.store.iter_versions(KEYS.wal_folder)] == [wal.key(2)]
    assert list_other_versions(wal) == others


@with_wal()
async def test_versions_of_an_earlier_release_are_kept(wal):
    await write_and_delete(wal)
    purge = load_wal_purge(wal.catalog)
    store_wal_purge(wal.catalog, replace(purge, first_epoch=purge.first_epoch + 1))
    assert (await sweep(wal, 2 * DAY_MS), wal.list_versions()) == ([], [1, 2])


@with_wal()
async def test_versions_that_were_current_at_a_damage_are_kept_by_later_sweeps_too(wal):
    wal.write({wal.view.id: (0, wal.view.active_base)})
    wal.write({wal.view.id: (wal.view.active_base, wal.view.log_end)})
    wal.store.delete([next(info.key for info in wal.store.list(KEYS.prefix) if info.key.endswith(".log"))])
    assert await wal.run_for(GRACE_MS) == [2]
    for _ in range(2):
        await sweep(wal, 2 * DAY_MS)
        assert wal.list_versions() == [1, 2]


@with_wal()
async def test_cost_of_locked_versions_is_reported_until_they_are_purged(wal):
    await write_and_delete(wal)
    wal.store.is_locked = True
    (note,) = await sweep(wal, 2 * DAY_MS)
    assert "USD a month (the bucket refuses the delete: AccessDenied: protected by Object Lock)" in note
    wal.store.is_locked = False
    assert (await sweep(wal, DAY_MS), wal.list_versions()) == ([], [2])


@with_wal()
async def test_price_is_reported_if_versions_may_not_be_listed(wal):
    def deny(*_):
        error = AccessRefused("no s3:ListBucketVersions")
        error.denied = True
        raise error

    await write_and_delete(wal)
    wal.store.iter_versions = deny
    (note,) = await sweep(wal, 0)
    assert "every 100 GiB add 2.30 USD a month (they cannot be read: no s3:ListBucketVersions)" in note
