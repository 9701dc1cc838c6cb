from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from kit.fakes.clock import FakeClock
from tierd.base.ids import PartitionId, Uuid
from tierd.remote.format.heads import Gap, Head
from tierd.watch.pins.pin_store import StrandedRecords
from tierd.watch.pins.stranded_pins import StrandedPins

PART = PartitionId(Uuid(b"t" * 16), 0)
ROUND_MS = 1000


@pytest.mark.parametrize(("durable", "reported"), [([(20, 90)], []), ([(20, 25), (30, 90)], [(25, 30)])])
def test_only_what_the_bucket_keeps_lacking_is_reported(tmp_path, durable, reported):
    """Retention has removed the offsets 20 to 29 from a restarting broker, before its node could confirm them."""
    clock = FakeClock()
    head = Head(topic="t", topic_id=PART.topic_id, partition=0, epoch=1, incarnation=None, updated_ms=0, copied_to=90)
    context = SimpleNamespace(clock=clock, options=SimpleNamespace(remote=SimpleNamespace(round_ms=ROUND_MS)))
    broker = Mock(replicas={PART: Mock()}, topics={}, **{"last_scan.replicas.by_topic": {}})
    found = [StrandedRecords(PART, tmp_path, 20, 30)]
    pins = SimpleNamespace(stranded=lambda: found, origin_of=lambda _: None)
    erased = SimpleNamespace(correct_durable=lambda part, replica, spans: spans)
    stranded = StrandedPins(
        context, broker, pins, erased, SimpleNamespace(list_stranded=list), lambda _: (head, durable)
    )
    stranded.refresh()
    assert list(stranded.list_failures()) == []
    clock.advance(4 * ROUND_MS)
    assert [failure.offsets for failure in stranded.list_failures()] == reported


@pytest.mark.parametrize(("purged_by", "reported"), [("streams", []), (None, [(0, 30)])])
def test_unconnected_pins_are_reported_unless_their_records_were_purged(tmp_path, purged_by, reported):
    """Kafka Streams has purged the offsets 20 to 39 while this broker was restarting."""
    gaps = (Gap(start=20, stop=40, reason="", purged_by=purged_by),)
    head = Head(topic="t", topic_id=PART.topic_id, partition=0, epoch=1, incarnation=None, updated_ms=0, gaps=gaps)
    broker = Mock(topics={}, **{"last_scan.replicas.by_topic": {}})
    found = StrandedRecords(PART, tmp_path, 0, 30)
    pins = SimpleNamespace(origin_of=lambda _: None)
    unconnected = SimpleNamespace(list_stranded=lambda: [found], find_stranded=lambda _: found)
    stranded = StrandedPins(None, broker, pins, None, unconnected, lambda _: (head, [(0, 20), (40, 90)]))
    assert [failure.offsets for failure in stranded.list_failures()] == reported
    assert stranded.list_purged(PART) == ([] if reported else [(0, 30)])
