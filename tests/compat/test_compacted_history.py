"""An upgrade keeps the history of a compacted topic until `tierd compact TOPIC`, which the old release then refuses."""

import shutil

import pytest

from compat.installation import Installation, check_out, read_archive, read_records
from compat.writers.compacted_history import write_round

pytestmark = [pytest.mark.e2e, pytest.mark.parametrize("mode", ["compacted-history"])]


@pytest.mark.parametrize("has_lost_catalog", [False, True])
def test_history_stays_until_its_topic_is_named(installation, has_lost_catalog):
    history = installation.ledger["records"]
    if has_lost_catalog:
        for path in installation.root.glob("state/catalog.sqlite*"):
            path.unlink()
    with installation.serve() as daemon:
        write_round(installation, daemon.address, "d")
        latest = write_round(installation, daemon.address, "e")
        (row,) = installation.json("compact")["partitions"]
        assert [(item["start"], item["stop"], item["reason"]) for item in row["not_rewritten"]] == [
            (0, len(history), "history")
        ]
        assert read_records(daemon.address, ["state"]) == {"state": history + latest}
        assert "`tierd compact state`" in installation.run("status", *installation.config).out
        assert installation.json("why", "state-0")["not_rewritten"] == row["not_rewritten"]

        installation.json("compact", "state")
        assert read_records(daemon.address, ["state"]) == {"state": latest}
        assert "`tierd compact state`" not in installation.run("status", *installation.config).out
    assert read_archive(installation, ["state"]) == {"state": latest}


def test_old_release_refuses_a_rewritten_partition(installation, release, tmp_path_factory):
    checkout = tmp_path_factory.mktemp("release") / "source"
    check_out(release, checkout)
    with installation.serve():
        installation.json("compact", "state")
    result = Installation(installation.root, checkout).run("cat", "state", "--remote", installation.url)
    shutil.rmtree(checkout)
    assert (result.code != 0, result.out) == (True, "")
    assert "format version 2 is newer than 1; upgrade tierd" in result.err
