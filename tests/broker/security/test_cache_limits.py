"""The per-client state of the authorizer and the quota manager is bounded."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.serving import run
from kit.fakes.clock import FakeClock
from tierd.base.session import Principal, Session
from tierd.broker.partitions.registry import Registry
from tierd.broker.quotas import manager
from tierd.broker.quotas.manager import ClientQuotaManager, QuotaType, TooManyQuotas
from tierd.broker.security import authorizer
from tierd.broker.security.acl_binding import AclBinding
from tierd.broker.security.authorizer import Authorizer, TooManyAcls
from tierd.protocol.codes import Operation, PatternType, PermissionType, ResourceType


@pytest.fixture
def registry(tmp_path: Path) -> Iterator[Registry]:
    opened = Registry.open(tmp_path / "registry.sqlite")
    yield opened
    opened.close()


def session(number: int) -> Session:
    return Session(Principal("User", f"u{number}"))


def test_quota_usage_tracking_is_bounded(registry: Registry, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        monkeypatch.setattr(manager, "_MAX_CLIENTS", 10)
        subject = ClientQuotaManager(registry, FakeClock(), windows=11, window_s=1)
        limits = dict.fromkeys(("producer_byte_rate", "controller_mutation_rate"), 100.0)
        await subject.change([((("user", None),), limits)])
        for number in range(1000):
            assert subject.record(QuotaType.PRODUCED, 900, session(number), f"c{number}") == 0
            assert subject.record_mutations(1, session(number), None, strict=True)
        assert max(len(subject._rates), len(subject._buckets), len(subject._resolved)) <= 10
        assert subject.record(QuotaType.PRODUCED, 900, session(999), "another client of the same user") > 0

    run(scenario())


def test_permission_caches_are_bounded(registry: Registry, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        monkeypatch.setattr(authorizer, "_MAX_CLIENTS", 10)
        monkeypatch.setattr(authorizer, "_MAX_DECISIONS", 10)
        subject = Authorizer(registry, super_users=(), allow_without_acl=True)
        for number in range(100):
            rights = subject.permissions(session(number))
            for topic in range(100):
                assert rights.may_read(f"t{topic}")
                assert rights.may_write(f"t{topic}")
            assert max(len(rights._decisions), len(rights.read), len(rights.write)) <= 10
        assert len(subject._by_session) <= len(subject._by_session_id) <= 10
        assert subject.permissions(session(5)) is subject.permissions(session(5)), "equal sessions share a cache"

    run(scenario())


def test_overlong_resource_names_are_not_cached(registry: Registry) -> None:
    subject = Authorizer(registry, super_users=(), allow_without_acl=True)
    rights = subject.permissions(session(1))
    for length in (249, 250, 1 << 20):
        assert rights.may_read("r" * length)
        assert rights.may_write("w" * length)
    assert {len(name) for name in (*rights.read, *rights.write)} == {249}
    assert {len(name) for _, _, name in rights._decisions} == {249}


def test_acl_and_quota_counts_are_limited(registry: Registry, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        monkeypatch.setattr(authorizer, "MAX_ACLS", 3)
        monkeypatch.setattr(manager, "MAX_ENTITIES", 3)
        subject = Authorizer(registry, super_users=(), allow_without_acl=True)
        acls = [
            AclBinding(
                ResourceType.TOPIC,
                PatternType.LITERAL,
                f"t{number}",
                "User:x",
                "*",
                Operation.READ,
                PermissionType.ALLOW,
            )
            for number in range(4)
        ]
        await subject.add(acls[:3])
        with pytest.raises(TooManyAcls):
            await subject.add(acls)
        await subject.add(acls[:3])
        limits = ClientQuotaManager(registry, FakeClock(), windows=11, window_s=1)
        entities = [((("user", f"u{number}"),), {"producer_byte_rate": 1.0}) for number in range(4)]
        await limits.change(entities[:3])
        with pytest.raises(TooManyQuotas):
            await limits.change(entities)
        assert len(registry.acls()) == len(registry.quotas()) == 3, "only accepted changes are persisted"
        await limits.close()
        await subject.close()

    run(scenario())
