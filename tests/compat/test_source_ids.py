"""A mirror continues a history for which a release has adopted the source's topic id."""

import shutil

import pytest

from compat.installation import read_archive

pytestmark = [pytest.mark.e2e, pytest.mark.outer_releases, pytest.mark.parametrize("mode", ["source-ids"])]


@pytest.mark.parametrize("has_snapshots", [False, pytest.param(True, marks=pytest.mark.full)])
def test_history_with_an_adopted_id_continues(installation, has_snapshots):
    """The bucket's topic snapshots have the id too, and would hide that `source_ids` is no longer read."""
    ledger = installation.ledger
    assert read_archive(installation, ["plain"]) != ledger["written"]
    if not has_snapshots:
        shutil.rmtree(installation.root / "bucket" / "tierd" / "kafka" / "topics")
    with installation.source() as source, installation.mirror(source.address) as mirror:
        installation.json("copy", "--wait", "--roll")
        assert mirror.partition("plain")["topic_id"] == ledger["history_id"]
    assert read_archive(installation, ["plain"]) == ledger["written"]
