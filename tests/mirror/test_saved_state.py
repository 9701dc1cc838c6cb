"""The mirror's document in the registry, as release 0.4.0 stores it."""

import asyncio
import json
from contextlib import closing
from types import SimpleNamespace

from tierd.base.ids import Uuid
from tierd.broker.partitions.registry import Registry
from tierd.mirror.partition import DoubtfulBacklog
from tierd.mirror.saved_state import AwaitedTopic, PendingRefetch, SavedState

HISTORY, SOURCE = "ASprcCJHQqCtUtMhQ8C9sA", "AXNz7Odmmgzkil8-NukSIw"
PART = f"{HISTORY}-0"
RECORDED = {
    "stopped": {PART: "truncated"},
    "truncated_at": {PART: 7},
    "retired": [HISTORY],
    "source_ids": {HISTORY: SOURCE},
    "first_offsets": {HISTORY: [3, None]},
    "refetches": {"orders": [HISTORY, [5], [7]]},
    "awaited": {SOURCE: ["orders", 2, "cluster"]},
    "earlier_topics": {SOURCE: True},
    "first_ends": {PART: 11},
    "doubtful": {PART: [20, 30, 4]},
}


def test_recorded_document_is_read_and_written_unchanged(tmp_path):
    with closing(Registry.open(tmp_path / "registry.sqlite")) as registry:
        registry.put("mirror.state", json.dumps(RECORDED, indent=1))
        state = SavedState(registry)
        partition = SimpleNamespace(local=SimpleNamespace(id=PART))
        state.load_evidence(partition)

        assert (state.stopped, state.truncated_at) == ({PART: "truncated"}, {PART: 7})
        assert state.retired == {Uuid.parse(HISTORY)}
        assert state.source_ids == {Uuid.parse(HISTORY): Uuid.parse(SOURCE)}
        assert (state.first_offsets, state.first_ends) == ({HISTORY: [3, None]}, {PART: 11})
        assert state.refetches == {"orders": PendingRefetch(topic_id=HISTORY, first_offsets=[5], missing_offsets=[7])}
        assert state.awaited == {SOURCE: AwaitedTopic(name="orders", partitions=2, cluster_id="cluster")}
        assert state.earlier_topics == {SOURCE: True}
        assert partition.doubtful == DoubtfulBacklog(start=20, stop=30, trusted_epoch=4)

        registry.put("mirror.state", "{}")
        asyncio.run(state.save())
        assert json.loads(registry.get("mirror.state")) == RECORDED
