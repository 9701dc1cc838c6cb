"""Exports and replays keep the filters, end offsets and counts of the release that began them."""

import json

import pytest

from compat.installation import EXPORT_STATE, EXPORT_WHERE, REPLAY_STATE, REPLAY_WHERE, read_checkpoints
from kit.clients import transactions

pytestmark = [pytest.mark.e2e, pytest.mark.outer_releases, pytest.mark.parametrize("mode", ["selections"])]


@pytest.fixture
def selected(installation):
    """The values that --where selects of all three rounds, and the state after the two that the release has seen."""
    rounds = installation.ledger["rounds"]
    state = dict(rounds[0] + rounds[1])
    return {"where": sorted(dict(records)["a"] for records in rounds), "state": sorted(state.values())}


def test_exports(installation, selected):
    progress = installation.root / "progress"
    job, *_ = map(json.loads, (progress / "state" / ".tierd-export").read_text().splitlines())
    assert (job["version"], job["bounds"]["end_offsets"]) == (4, {"0": 8})
    assert installation.run_checked(EXPORT_WHERE)["total"]["unevaluated"] == 3
    installation.run_checked(EXPORT_STATE)
    for name, values in selected.items():
        lines = [line for path in progress.glob(f"{name}/*.jsonl") for line in path.read_text().splitlines()]
        assert sorted(json.loads(line)["value"] for line in lines) == values


def test_replays(installation, selected):
    with installation.serve() as daemon:
        assert {"bounds", "unevaluated"} <= {key for checkpoint in read_checkpoints(daemon) for key in checkpoint}
        assert installation.run_checked(REPLAY_WHERE, daemon.address)["unevaluated"] == 3
        installation.run_checked(REPLAY_STATE, daemon.address)
        for topic, values in selected.items():
            assert sorted(value.decode() for value in transactions.values(daemon.address, topic)) == values
