"""ACL backups are written on change and restored after the registry is lost, without ever granting more access."""

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from kit.fakes.clock import FakeClock
from tierd.base.errors import CorruptFile, RemoteUnavailable, StartRefused
from tierd.broker.partitions.registry import Registry
from tierd.broker.security.acl_handlers import AccessBackup
from tierd.config.listeners import AccessSettings
from tierd.daemon.startup.metadata_recovery import mark_pending, refusal_reason, restore_pending
from tierd.remote.format.acl_quota_files import AccessFile, parse_access
from tierd.remote.format.views import Claim, ClaimState

ALLOW = (2, 3, "t", "User:ada", "*", 3, 3)
QUOTA = ('{"user": "ada"}', "producer_byte_rate", 1000.0)
CLOSED, OPEN = AccessSettings(authorizer=True), AccessSettings(authorizer=True, allow_without_acl=True)
ENFORCED = AccessFile(taken_ms=1, enforced=True, users=1, acls=(ALLOW,), quotas=(QUOTA,))


@dataclass
class FakeBackupStore:
    """A fake backup store that keeps the files in a list."""

    claim: Claim = field(default_factory=lambda: Claim(state=ClaimState.HELD, epoch=1))
    kept: list[AccessFile] = field(default_factory=list)
    error: Exception | None = None

    async def save_access(self, raw: bytes) -> None:
        if self.error is not None:
            raise self.error
        self.kept.append(parse_access(raw, "x"))

    async def newest_access(self) -> AccessFile | None:
        if self.error is not None:
            raise self.error
        return self.kept[-1] if self.kept else None


@pytest.fixture
def registry(tmp_path: Path) -> Iterator[Registry]:
    opened = Registry.open(tmp_path / "registry.sqlite")
    yield opened
    opened.close()


def run_backup(registry: Registry, store: FakeBackupStore, *, enforced: bool = False) -> AccessBackup:
    export = AccessBackup(registry, store, FakeClock(), 1000, enforced=enforced)
    asyncio.run(export.step())
    return export


def test_backup_is_written_on_change_while_the_claim_is_held(registry: Registry) -> None:
    store = FakeBackupStore()
    export = run_backup(registry, store)
    assert store.kept == [], "there is nothing to back up"
    registry.change_acls([ALLOW], ())
    store.error = RemoteUnavailable("away")
    asyncio.run(export.step())
    store.error = None
    for _ in range(2):
        asyncio.run(export.step())
    assert [backup.acls for backup in store.kept] == [(ALLOW,)]
    registry.change_quotas([QUOTA], ())
    registry.change_acls((), [ALLOW])
    asyncio.run(export.step())
    assert (store.kept[-1].acls, store.kept[-1].quotas) == ((), (QUOTA,))
    registry.change_quotas((), [QUOTA[:2]])
    run_backup(registry, store)
    assert store.kept[-1].is_empty, "deleted ACLs must not be restored"
    store.claim = Claim(state=ClaimState.LOST, epoch=1)
    run_backup(registry, store, enforced=True)
    assert store.kept[-1].is_empty


def test_backup_is_restored_once(registry: Registry) -> None:
    store = FakeBackupStore(kept=[ENFORCED])
    mark_pending(registry, was_used=True)
    asyncio.run(restore_pending(registry, store, CLOSED))
    assert (registry.acls(), registry.quotas()) == ([ALLOW], [QUOTA])
    registry.change_acls((), [ALLOW])
    asyncio.run(restore_pending(registry, store, CLOSED))
    assert registry.acls() == []


def test_rules_that_cannot_be_exported_until_a_restart_are_reported(registry: Registry) -> None:
    store = FakeBackupStore()
    mark_pending(registry, was_used=False)
    assert run_backup(registry, store).failure is None
    registry.change_acls([ALLOW], ())
    assert "restart tierd" in str(run_backup(registry, store).failure)
    assert store.kept == []


def test_restore_stays_pending_while_the_bucket_is_unreachable(registry: Registry) -> None:
    store = FakeBackupStore(claim=Claim(state=ClaimState.PENDING, epoch=1), kept=[ENFORCED])
    mark_pending(registry, was_used=False)
    with pytest.raises(RemoteUnavailable, match="bucket is unreachable"):
        asyncio.run(restore_pending(registry, store, OPEN))
    asyncio.run(restore_pending(registry, store, CLOSED))
    store.claim = Claim(state=ClaimState.HELD, epoch=1)
    local_quota = (*QUOTA[:2], 7.0)
    registry.change_quotas([local_quota], ())
    run_backup(registry, store, enforced=True)
    assert store.kept == [ENFORCED], "the backup is not overwritten"
    asyncio.run(restore_pending(registry, store, CLOSED))
    assert (registry.acls(), registry.quotas()) == ([ALLOW], [local_quota])


@pytest.mark.parametrize(
    ("file", "access", "earlier", "why"),
    [
        (None, OPEN, True, "are lost"),
        (None, OPEN, False, None),
        (None, CLOSED, True, None),
        (None, AccessSettings(), True, None),
        (ENFORCED, AccessSettings(), True, "authorizer.enable=true"),
        (ENFORCED, OPEN, True, None),
        (ENFORCED, AccessSettings(authorizer=False), True, None),
        (AccessFile(taken_ms=1, enforced=False, users=0), AccessSettings(), True, None),
    ],
)
def test_startup_is_refused_if_it_would_grant_more_access(
    file: AccessFile | None, access: AccessSettings, earlier: bool, why: str | None
) -> None:
    found = refusal_reason(file, access, was_used=earlier)
    assert found is None if why is None else why in (found or "")


def test_corrupt_backup_refuses_startup(registry: Registry) -> None:
    mark_pending(registry, was_used=True)
    with pytest.raises(StartRefused, match="remove that object to use the previous backup"):
        asyncio.run(restore_pending(registry, FakeBackupStore(error=CorruptFile("the/key", 0, "cut")), CLOSED))
