"""Exports and replays keep the filters, decoding options, end offsets and counts of the release that began them."""

import json

import pytest

from compat.installation import (
    DECODING_OPTIONS,
    EXPORT_DECODED,
    EXPORT_STATE,
    EXPORT_WHERE,
    REPLAY_DECODED,
    REPLAY_SHARED,
    REPLAY_STATE,
    REPLAY_WHERE,
    read_checkpoints,
)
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
    assert installation.run_checked(EXPORT_WHERE, code=1)["total"]["unevaluated"] == 3
    installation.run_checked(EXPORT_STATE)
    for name, values in selected.items():
        lines = [line for path in progress.glob(f"{name}/*.jsonl") for line in path.read_text().splitlines()]
        assert sorted(json.loads(line)["value"] for line in lines) == values


def test_replays(installation, selected):
    with installation.serve() as daemon:
        assert {"bounds", "unevaluated"} <= {key for checkpoint in read_checkpoints(daemon) for key in checkpoint}
        assert installation.run_checked(REPLAY_WHERE, daemon.address, code=1)["unevaluated"] == 3
        notes = installation.run_checked(REPLAY_SHARED, daemon.address)["notes"]
        assert "no checkpoint describes some records of shared" in str(notes)
        installation.run_checked(REPLAY_STATE, daemon.address)
        for topic, values in selected.items():
            assert sorted(value.decode() for value in transactions.values(daemon.address, topic)) == values


def test_export_continues_only_with_the_same_decoding(installation):
    rounds = installation.ledger["rounds"]
    for option in DECODING_OPTIONS:
        assert option.split()[0] in installation.run_checked(EXPORT_DECODED.replace(option, ""), code=4)["error"]
    assert installation.run_checked(EXPORT_DECODED)["records"] == len(installation.ledger["avro_rounds"][-1])
    files = sorted(installation.root.glob("progress/decoded/*.jsonl"))
    rows = [json.loads(line) for path in files for line in path.read_text().splitlines()]
    written = [(key, json.loads(value)) for records in rounds for key, value in records[:3]]
    assert [(row["key"], row["value"]) for row in rows] == written


def test_replay_continues_only_with_the_same_decoding(installation):
    with installation.serve() as daemon:
        refusal = installation.run_checked(REPLAY_DECODED.replace("--connect-types", ""), daemon.address, code=4)
        assert "--connect-types" in refusal["error"]
        assert installation.run_checked(REPLAY_DECODED, daemon.address)["records"] == 1
        replayed = [value.hex() for value in transactions.values(daemon.address, "decoded")]
    assert replayed == [values["a"] for values in installation.ledger["avro_rounds"]]
