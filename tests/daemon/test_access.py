"""Access rules in the bucket: written when they change, back when the registry is lost, and nothing opens meanwhile."""

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from kit.clock import FakeClock
from tierd.base.errors import CorruptFile, RemoteUnavailable, StartRefused
from tierd.broker.partitions.registry import Registry
from tierd.broker.security.acl_quota_backup import AccessBackup
from tierd.config.authorization import AccessSettings
from tierd.daemon.startup.acl_recovery import mark_pending, refusal_reason, restore_pending
from tierd.remote.metadata.acl_quota_files import AccessFile, parse_access
from tierd.remote.status.views import Claim, ClaimState

ALLOW = (2, 3, "t", "User:ada", "*", 3, 3)
QUOTA = ('{"user": "ada"}', "producer_byte_rate", 1000.0)
CLOSED, OPEN = AccessSettings(authorizer=True), AccessSettings(authorizer=True, allow_without_acl=True)
ENFORCED = AccessFile(taken_ms=1, enforced=True, users=1, acls=(ALLOW,), quotas=(QUOTA,))


@dataclass
class Tier:
    """Keeps the files that it is given."""

    claim: Claim = field(default_factory=lambda: Claim(state=ClaimState.HELD, epoch=1))
    kept: list[AccessFile] = field(default_factory=list)
    trouble: Exception | None = None

    async def keep_access(self, raw: bytes) -> None:
        if self.trouble is not None:
            raise self.trouble
        self.kept.append(parse_access(raw, "x"))

    async def newest_access(self) -> AccessFile | None:
        if self.trouble is not None:
            raise self.trouble
        return self.kept[-1] if self.kept else None


@pytest.fixture
def registry(tmp_path: Path) -> Iterator[Registry]:
    made = Registry.open(tmp_path / "registry.sqlite")
    yield made
    made.close()


def look(registry: Registry, tier: Tier, *, enforced: bool = False) -> AccessBackup:
    export = AccessBackup(registry, tier, FakeClock(), 1000, enforced=enforced)
    asyncio.run(export.step())
    return export


def test_it_is_written_when_it_has_changed_and_the_bucket_is_ours(registry: Registry) -> None:
    tier = Tier()
    export = look(registry, tier)
    assert tier.kept == [], "there is nothing to be said"
    registry.change_acls([ALLOW], ())
    tier.trouble = RemoteUnavailable("away")
    asyncio.run(export.step())
    tier.trouble = None
    for _ in range(2):
        asyncio.run(export.step())
    assert [one.acls for one in tier.kept] == [(ALLOW,)]
    registry.change_quotas([QUOTA], ())
    registry.change_acls((), [ALLOW])
    asyncio.run(export.step())
    assert (tier.kept[-1].acls, tier.kept[-1].quotas) == ((), (QUOTA,))
    registry.change_quotas((), [QUOTA[:2]])
    look(registry, tier)
    assert tier.kept[-1].is_empty, "rules that were taken back do not come back"
    tier.claim = Claim(state=ClaimState.LOST, epoch=1)
    look(registry, tier, enforced=True)
    assert tier.kept[-1].is_empty


def test_what_a_lost_registry_knew_comes_back_once(registry: Registry) -> None:
    tier = Tier(kept=[ENFORCED])
    mark_pending(registry, earlier=True)
    asyncio.run(restore_pending(registry, tier, CLOSED))
    assert (registry.acls(), registry.quotas()) == ([ALLOW], [QUOTA])
    registry.change_acls((), [ALLOW])
    asyncio.run(restore_pending(registry, tier, CLOSED))
    assert registry.acls() == []


def test_rules_that_cannot_be_exported_until_a_restart_are_reported(registry: Registry) -> None:
    tier = Tier()
    mark_pending(registry, earlier=False)
    assert look(registry, tier).failure is None
    registry.change_acls([ALLOW], ())
    assert "restart tierd" in str(look(registry, tier).failure)
    assert tier.kept == []


def test_a_silent_bucket_keeps_what_it_has_for_a_later_start(registry: Registry) -> None:
    tier = Tier(claim=Claim(state=ClaimState.PENDING, epoch=1), kept=[ENFORCED])
    mark_pending(registry, earlier=False)
    with pytest.raises(StartRefused, match="bucket is unreachable"):
        asyncio.run(restore_pending(registry, tier, OPEN))
    asyncio.run(restore_pending(registry, tier, CLOSED))
    tier.claim = Claim(state=ClaimState.HELD, epoch=1)
    louder = (*QUOTA[:2], 7.0)
    registry.change_quotas([louder], ())
    look(registry, tier, enforced=True)
    assert tier.kept == [ENFORCED], "nothing is written over it"
    asyncio.run(restore_pending(registry, tier, CLOSED))
    assert (registry.acls(), registry.quotas()) == ([ALLOW], [louder])


@pytest.mark.parametrize(
    ("file", "access", "earlier", "why"),
    [
        (None, OPEN, True, "are lost"),
        (None, OPEN, False, None),
        (None, CLOSED, True, None),
        (None, AccessSettings(), True, None),
        (ENFORCED, AccessSettings(), True, "authorizer.enable=true"),
        (ENFORCED, OPEN, True, None),
        (AccessFile(taken_ms=1, enforced=False, users=0), AccessSettings(), True, None),
    ],
)
def test_no_start_opens_what_was_closed(
    file: AccessFile | None, access: AccessSettings, earlier: bool, why: str | None
) -> None:
    found = refusal_reason(file, access, earlier=earlier)
    assert found is None if why is None else why in (found or "")


def test_broken_rules_are_a_matter_for_a_person(registry: Registry) -> None:
    mark_pending(registry, earlier=True)
    with pytest.raises(StartRefused, match="remove that object to use the previous backup"):
        asyncio.run(restore_pending(registry, Tier(trouble=CorruptFile("the/key", 0, "cut")), CLOSED))
