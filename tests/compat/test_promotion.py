"""A release's interrupted promotion continues at its cut, and its source is still known to have been secured."""

from contextlib import closing

import pytest

from compat.installation import GROUP, read_records
from kit.clients.traffic import committed_confluent
from kit.harnesses.bucket import in_folder
from kit.harnesses.daemon_ops import topics
from tierd.broker.partitions.registry import Registry
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.config.validation import Protection
from tierd.reader.catalog.catalog import Catalog
from tierd.recovery.protection import find_protection
from tierd.tiering.snapshots.kafka_series import read_protection
from tierd.tiering.sweep.old_versions import load_wal_purge

pytestmark = [pytest.mark.e2e, pytest.mark.outer_releases, pytest.mark.parametrize("mode", ["promotion"])]

SECURED = Protection(source_has_acls=True, source_needs_login=True)


def test_promotion_continues_at_the_recorded_cut(installation):
    ledger = installation.ledger
    opened = "--set=listener.allow.anonymous=true", "--set=authorizer.enable=false"
    with installation.mirror("127.0.0.1:1", "--promote", *opened) as daemon:
        (displaced,) = (name for name in topics(daemon) if name.startswith("plain.displaced-"))
        expected = {"plain": ledger["at_cut"], displaced: ledger["displaced"]}
        assert read_records(daemon.address, expected) == expected
        assert committed_confluent(daemon.address, "plain", GROUP) == ledger["offsets"][GROUP]


def test_source_is_known_to_be_secured(installation):
    root = installation.root
    with closing(Registry.open(root / "state" / "registry.sqlite")) as registry:
        assert find_protection(load(CommandLineOptions(data=(root / "data",))), registry) == SECURED
    for name, expected in (("bucket", SECURED), ("imported", Protection(source_has_acls=True))):
        assert read_protection(in_folder(root / name).bucket, includes_owner=False) == expected


def test_purge_of_the_write_ahead_log_continues(installation):
    with closing(Catalog.open(installation.root / "state" / "catalog.sqlite")) as catalog:
        assert load_wal_purge(catalog).first_epoch == 0
