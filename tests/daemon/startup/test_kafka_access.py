"""What a promotion imports of Kafka's ACLs and quotas, and what it warns of."""

from contextlib import closing
from types import SimpleNamespace

import pytest

from kit.builders.kafka_access import ACCESS, ACLS, QUOTAS
from tierd.broker.partitions.registry import Registry
from tierd.daemon.startup.kafka_metadata import import_access
from tierd.tiering.snapshots.restore_policy import ArchivedAccess

OWN = (2, 3, "*", "User:reader", "*", 3, 3)


@pytest.mark.parametrize("authorizer", [False, True])
def test_import(tmp_path, authorizer):
    settings = SimpleNamespace(authorizer=authorizer, allow_without_acl=True)
    with closing(Registry.open(tmp_path / "registry.sqlite")) as registry:
        registry.change_acls([OWN], ())
        (refusal,) = import_access(registry, ArchivedAccess(error="corrupt"), settings)
        assert ("open to every client" in refusal) == authorizer
        notes = import_access(registry, ArchivedAccess(file=ACCESS), settings)
        assert import_access(registry, ArchivedAccess(file=ACCESS), settings) == notes
        assert set(registry.acls()) == {*ACLS, OWN}
        assert list(registry.quotas()) == [QUOTAS[0]]
    text = "\n".join(notes)
    assert ("open to every client" in text) == authorizer
    assert all(name in text for name in ("User:reader", "connection_creation_rate", "alice, bob"))
