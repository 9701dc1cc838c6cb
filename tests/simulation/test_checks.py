"""The rules of single checks, without a run."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from simulation.kernel import Violation
from simulation.ledger import Entry
from simulation.reads.cuts import require_whole_transactions
from simulation.reads.frozen_archive import FrozenArchive
from simulation.reports import copy_everything


@pytest.mark.parametrize(("listed", "code"), [([{"topic": "t", "partition": 0, "accepted": False}], 0), ([], 3)])
def test_gap_may_hold_the_wal_only_if_it_can_be_accepted(listed, code):
    place = {"topic": "t", "partition": 0}
    hold = {**place, "kind": "failing", "operation": "delete", "error": "see `tierd gaps list`"}
    lost = {**place, "kind": "lost", "reason": "lost", "operation": None, "detail": "lost"}
    copied = {"detail": "lost", "left": [lost], "failures": [hold]}
    node = Mock(command=lambda verb, *_: (3, copied) if verb == "copy" else (0, listed))
    node.observe.return_value = {"problems": [lost, {**hold, "detail": hold["error"]}]}
    assert copy_everything(node, "1s")[0] == code


@pytest.mark.parametrize("markers", [[1], [1, 1]], ids=["one marker", "marker written again"])
def test_later_history_may_lack_a_transaction_only_if_its_marker_was_discarded(markers):
    item = Mock(transaction=Mock(markers={"partition": markers}))
    entries = [Entry(history, 0, b"k", history.encode(), 0, 0) for history in ("old", "new")]
    ledger = Mock(items=dict.fromkeys(entries, item), list_written=lambda: entries, may_be_discarded=lambda _: False)
    ledger.sources = dict.fromkeys(("old", "new"), SimpleNamespace(partitions=["partition"]))
    recovered = {}
    for entry in entries:
        entry.transaction = item.transaction
        topic = Mock(ledger_name=entry.topic, archive=Mock(ledger=ledger), find_entry=lambda record: record)
        recovered[topic] = {0: [entry] if entry.topic == "old" else []}
    if len(markers) > 1:
        require_whole_transactions("restore", list(recovered), recovered)
    else:
        with pytest.raises(Violation, match="of the same transaction"):
            require_whole_transactions("restore", list(recovered), recovered)


def test_frozen_archive_expects_what_kafka_has_just_written(monkeypatch):
    written = []
    ledger = Mock(follow_cluster=lambda: written.append("entry"), list_written=written.copy)
    monkeypatch.setattr(FrozenArchive, "run", lambda *_: Mock(out="{}"))
    assert FrozenArchive(Mock(), ledger, None, None).written == ["entry"]
