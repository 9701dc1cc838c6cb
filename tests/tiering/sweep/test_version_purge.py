"""Sweeping a versioned bucket on real servers: old versions are reported, and are purged on request."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.bucket import in_s3
from kit.harnesses.own_tierer import SETTINGS, TiererHarness, run_identity
from tierd.base.clock import SystemClock
from tierd.config.bucket import S3
from tierd.config.model import RemoteSettings
from tierd.reader.catalog.schema import CopyState
from tierd.remote.crc import crc32c
from tierd.remote.format import head_pages, purge_record
from tierd.remote.format.heads import read_head
from tierd.remote.stores.factory import open_store
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.tiering.interface.command_results import CommandOutcome
from tierd.tiering.sweep.orphans import AgeGuard

pytestmark = pytest.mark.s3
DAY_MS = 86_400_000


@pytest.fixture(autouse=True)
def small_pages_and_margin(monkeypatch):
    monkeypatch.setattr(head_pages, "MAX_HEAD_ENTRIES", 1)
    monkeypatch.setattr(purge_record, "DAMAGE_MARGIN_MS", 1)


def create_versioned(server, name, *, locked=False):
    target = in_s3(server, name)
    client, name = target.bucket.store.client, target.bucket.store.bucket
    if locked:
        client.delete_bucket(Bucket=name)
        client.create_bucket(Bucket=name, ObjectLockEnabledForBucket=True)
        lock = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}}}
        client.put_object_lock_configuration(Bucket=name, ObjectLockConfiguration=lock)
    else:
        client.put_bucket_versioning(Bucket=name, VersioningConfiguration={"Status": "Enabled"})
    return target


@asynccontextmanager
async def partly_expired(tmp_path, bucket):
    """Yield a tierer that has uploaded a partition and deleted its first segments. Its sweeps run two days later."""
    clock = FakeClock(SystemClock().now_ms())
    harness = TiererHarness(tmp_path, MemoryStore(clock), clock)
    tierer = harness.tierer
    tierer.context.bucket = bucket
    tierer.sweeper._guard = lambda: AgeGuard(clock.now_ms() + 2 * DAY_MS, DAY_MS)
    view = harness.adopt("codec-none-0", replace(SETTINGS, tierd_delete_delay_ms=0))
    try:
        await harness.open(run_identity())
        await harness.copy()
        harness.local.set(view.id, settings=replace(view.settings, retention_bytes=10_000))
        await tierer.retention.tick()
        await tierer.retention.deleter.tick()
        await tierer.publisher.write_heads([view.id])
        await tierer.sweeper.run(dry=False)
        rows = harness.catalog.segments(view.id, CopyState.COPY_FINISHED)
        assert 0 < len(rows) < len(view.closed)
        yield tierer, view.id, rows[-1].remote
    finally:
        await harness.close()


def read_all(store):
    return {info.key: store.get(info.key) for info in store.list("tier/") if info.key != "tier/tierd/purge.json"}


@pytest.mark.parametrize("server", ["minio_server", pytest.param("weed_server", marks=pytest.mark.full)])
def test_undamaged_bucket_is_purged_to_its_current_objects(tmp_path, request, server):
    bucket = create_versioned(request.getfixturevalue(server), "purge").bucket

    async def work():
        async with partly_expired(tmp_path, bucket) as (tierer, _, _):
            current, listed = read_all(bucket.store), list(bucket.store.iter_versions("tier/"))
            plain = await tierer.sweeper.run(dry=False)
            dry = await tierer.sweeper.run(dry=True, purge=True)
            assert dry.versions == plain.versions > 0
            assert dry.version_bytes == plain.version_bytes > 0
            assert list(bucket.store.iter_versions("tier/")) == listed
            done = await tierer.sweeper.run(dry=False, purge=True)
            assert (done.outcome, done.gone, done.damage) == (CommandOutcome.DONE, dry.gone, ())
            assert all(version.current and not version.marker for version in bucket.store.iter_versions("tier/"))
            assert read_all(bucket.store) == current

    asyncio.run(work())


@pytest.mark.parametrize("locked", [False, True])
def test_archive_before_the_damage_survives_repair_and_purges(tmp_path, minio_server, locked):
    target = create_versioned(minio_server, f"purge-damaged-{int(locked)}", locked=locked)
    store, keys = target.bucket.store, target.bucket.keys

    async def work():
        async with partly_expired(tmp_path, target.bucket) as (tierer, part, segment):
            tierer.integrity.schedule_repairs = lambda part: None  # a sweep would have the segment uploaded again
            before = read_all(store)
            head_key = keys.head("codec-none", part.topic_id, 0)
            for key in (segment.manifest_key, head_key):
                store.put(key, b"garbage", crc32c=crc32c(b"garbage"))
            store.delete([segment.indexes_key, *(key for key in before if key.endswith(".zst"))])
            await tierer.publisher.write_heads([part])
            assert read_head(store, keys, "codec-none", part.topic_id, 0).head.pages
            repaired = read_all(store)
            first = await tierer.sweeper.run(dry=False, purge=True)
            assert first.outcome is (CommandOutcome.FAILED if locked else CommandOutcome.DONE)
            assert bool(first.bytes) is not locked
            again = await tierer.sweeper.run(dry=False, purge=True)
            (damage,) = again.damage
            assert (damage.key, damage.why) == (segment.manifest_key, "overwritten")
            assert again.kept_version_bytes
            assert read_all(store) == repaired
            assert read_all(reopen(target.remote, as_of_ms=damage.first_ms - 1).store) == before

    asyncio.run(work())


def reopen(remote, **options):
    return open_store(remote.url, remote, disk=PosixDisk(), clock=SystemClock(), **options)


def test_purge_names_the_permission_that_it_lacks(tmp_path, minio_server):
    target = create_versioned(minio_server, "purge-denied")
    allow = {"Effect": "Allow", "Action": ["s3:*"], "Resource": ["arn:aws:s3:::*"]}
    # The condition denies only the reads that name a version.
    deny = {**allow, "Effect": "Deny", "Action": ["s3:GetObject"], "Condition": {"StringLike": {"s3:versionid": "*-*"}}}
    user = minio_server.add_user({"Version": "2012-10-17", "Statement": [allow, deny]})
    s3 = S3(
        endpoint=minio_server.endpoint,
        region="us-east-1",
        access_key_id=user["AWS_ACCESS_KEY_ID"],
        secret_access_key=user["AWS_SECRET_ACCESS_KEY"],
    )

    async def work():
        async with partly_expired(tmp_path, reopen(RemoteSettings(url=target.remote.url, s3=s3))) as (tierer, _, _):
            listed = list(target.bucket.store.iter_versions("tier/"))
            result = await tierer.sweeper.run(dry=False, purge=True)
            assert result.outcome is CommandOutcome.FAILED
            assert "s3:GetObjectVersion" in result.detail
            assert list(target.bucket.store.iter_versions("tier/")) == listed

    asyncio.run(work())
