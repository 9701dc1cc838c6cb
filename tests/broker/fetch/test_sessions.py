"""Fetch sessions (KIP-227): caching, incremental responses and eviction."""

import random
from typing import Any

import pytest

from broker.client import Client, batch
from broker.running import RunningBroker
from kit.fakes.clock import FakeClock
from tierd.broker.fetch import session as session_cache
from tierd.broker.fetch.session import EVICT_AFTER_MS, FetchSessionCache
from tierd.protocol.codes import ErrorCode
from tierd.protocol.fetch import FetchPartition, FetchRequest, PartitionFetched

BY_NAME, BY_ID = 12, 13


def request(
    session_id: int = 0,
    epoch: int = 0,
    wanted: dict[str, list[int]] | None = None,
    forgotten: dict[str, list[int]] | None = None,
    replica: int | None = None,
    offset: int = 0,
) -> FetchRequest:
    topics: list[Any] = [
        (topic, [FetchPartition(n, offset, 100) for n in rows]) for topic, rows in (wanted or {}).items()
    ]
    return FetchRequest(0, 1, 1000, 0, session_id, epoch, topics, list((forgotten or {}).items()), replica)


def entry(high: int = 5, start: int = 0, error: int = 0, length: int = 0, index: int = 0) -> PartitionFetched:
    return PartitionFetched(index, error, high, high, start, None, length)


def make(
    sessions: FetchSessionCache, partitions: int = 1, *, replica: int | None = None, version: int = BY_NAME
) -> int:
    context = request(wanted={"t": list(range(partitions))}, replica=replica)
    assert sessions.open(version, context).creates_session
    return sessions.create(version, context, {("t", n): entry(index=n) for n in range(partitions)})


def list_all(session: Any) -> Any:
    return session.list_pending(lambda _: None)


def test_overlong_topic_name_is_not_cached() -> None:
    sessions = FetchSessionCache(FakeClock(), 10, {})
    context = request(wanted={"t" * 250: [0]})
    assert sessions.create(BY_NAME, context, {("t" * 250, 0): entry()}) == 0
    session_id = make(sessions)
    assert sessions.open(BY_NAME, request(session_id, 1, wanted={"t" * 249: [0]})).error == ErrorCode.NONE
    assert sessions.open(BY_NAME, request(session_id, 2, wanted={"t" * 250: [0]})).error == (
        ErrorCode.FETCH_SESSION_ID_NOT_FOUND
    )
    assert (len(sessions), sessions.partitions) == (0, 0)


def test_session_accepts_only_the_expected_epoch() -> None:
    sessions = FetchSessionCache(FakeClock(), 10, {})
    session_id = make(sessions, 2)
    assert session_id > 0
    for epoch in (1, 2, 3):
        for wrong in (epoch - 1, epoch + 1, 2**31 - 1, -2):
            if wrong:
                assert sessions.open(BY_NAME, request(session_id, wrong)).error == ErrorCode.INVALID_FETCH_SESSION_EPOCH
        context = sessions.open(BY_NAME, request(session_id, epoch))
        assert list_all(context.session) == [("t", [FetchPartition(0, 0, 100), FetchPartition(1, 0, 100)])]
    assert sessions.open(BY_NAME, request(session_id + 1, 1)).error == ErrorCode.FETCH_SESSION_ID_NOT_FOUND
    assert sessions.open(BY_NAME, request(0, 1)).error == ErrorCode.FETCH_SESSION_ID_NOT_FOUND
    assert sessions.open(BY_ID, request(session_id, 4)).error == ErrorCode.FETCH_SESSION_TOPIC_ID_ERROR


def test_session_epoch_wraps_to_1() -> None:
    sessions = FetchSessionCache(FakeClock(), 10, {})
    session_id = make(sessions)
    session = sessions.open(BY_NAME, request(session_id, 1)).session
    assert session is not None
    session.epoch = 2**31 - 1
    assert not sessions.open(BY_NAME, request(session_id, 2**31 - 1)).error
    assert session.epoch == 1


@pytest.mark.parametrize("epoch", [0, -1])
def test_full_request_closes_its_session(epoch: int) -> None:
    sessions = FetchSessionCache(FakeClock(), 10, {})
    session_id = make(sessions, 3)
    context = sessions.open(BY_NAME, request(session_id, epoch, {"t": [0]}))
    assert (context.session, context.creates_session, context.error) == (None, epoch == 0, 0)
    assert (len(sessions), sessions.partitions) == (0, 0)


def test_old_versions_and_the_final_epoch_are_sessionless() -> None:
    sessions = FetchSessionCache(FakeClock(), 10, {})
    for version, epoch in ((6, 0), (6, 5), (12, -1)):
        context = sessions.open(version, request(0, epoch, {"t": [0]}))
        assert (context.session, context.creates_session, context.error) == (None, False, 0)


def test_partitions_can_be_added_changed_and_forgotten() -> None:
    sessions = FetchSessionCache(FakeClock(), 10, {})
    session_id = make(sessions, 2)
    context = sessions.open(BY_NAME, request(session_id, 1, {"u": [7], "t": [1]}, {"t": [0], "none": [3]}, offset=9))
    assert list_all(context.session) == [("t", [FetchPartition(1, 9, 100)]), ("u", [FetchPartition(7, 9, 100)])]
    assert sessions.partitions == 2
    context = sessions.open(BY_NAME, request(session_id, 2, {}, {"t": [1], "u": [7]}))
    assert (context.session, len(sessions), sessions.partitions) == (None, 0, 0), "nothing is left: the session ends"
    assert context.request.topics == []


def test_response_includes_only_changed_partitions() -> None:
    sessions = FetchSessionCache(FakeClock(), 10, {})
    session_id = make(sessions, 2)
    session = sessions.open(BY_NAME, request(session_id, 1)).session
    assert session is not None
    assert not session.update_sent("t", entry())
    assert session.update_sent("t", entry(high=6))
    assert not session.update_sent("t", entry(high=6))
    assert session.update_sent("t", entry(high=6, start=1))
    assert session.update_sent("t", entry(high=6, start=1, length=10))
    assert not session.update_sent("t", entry(high=6, start=1))
    broken = PartitionFetched(0, 3)
    assert [session.update_sent("t", broken) for _ in range(2)] == [True, True]
    assert session.update_sent("t", entry(high=6, start=1)), "sent again after an error"
    assert not session.update_sent("t", entry(index=1))


def test_partition_with_records_moves_to_the_end() -> None:
    sessions = FetchSessionCache(FakeClock(), 10, {})
    session_id = make(sessions, 3)
    session = sessions.open(BY_NAME, request(session_id, 1)).session
    assert session is not None
    session.update_sent("t", entry(index=0, length=5))
    assert [want.partition for _, rows in list_all(session) for want in rows] == [1, 2, 0]


def test_active_session_is_evicted_only_by_a_larger_one() -> None:
    clock = FakeClock()
    sessions = FetchSessionCache(clock, 2, {})
    first, second = make(sessions, 3), make(sessions, 5)
    assert make(sessions, 50) == 0, "both are young"
    for epoch in (1, 2):
        clock.advance(EVICT_AFTER_MS // 2 + 1)
        for each_id in (first, second):
            sessions.open(BY_NAME, request(each_id, epoch))
    assert make(sessions, 3) == 0
    third = make(sessions, 4)
    assert third
    assert sessions.open(BY_NAME, request(first, 3)).error == ErrorCode.FETCH_SESSION_ID_NOT_FOUND
    assert not sessions.open(BY_NAME, request(second, 3)).error
    assert sessions.evicted == 1


def test_unused_session_is_evicted_by_any_other() -> None:
    clock = FakeClock()
    sessions = FetchSessionCache(clock, 1, {})
    first = make(sessions, 9)
    clock.advance(EVICT_AFTER_MS)
    assert make(sessions, 9) == 0
    clock.advance(1)
    assert make(sessions, 1)
    assert sessions.open(BY_NAME, request(first, 1)).error == ErrorCode.FETCH_SESSION_ID_NOT_FOUND


def test_follower_evicts_a_consumer_session_but_not_the_reverse() -> None:
    clock = FakeClock()
    sessions = FetchSessionCache(clock, 1, {})
    make(sessions, 9)
    follower = make(sessions, 1, replica=2)
    assert follower
    assert make(sessions, 1, replica=3) == 0
    clock.advance(EVICT_AFTER_MS)
    sessions.open(BY_NAME, request(follower, 1))
    clock.advance(2)
    sessions.open(BY_NAME, request(follower, 2))
    assert make(sessions, 99) == 0
    assert make(sessions, 2, replica=3)


def test_forgotten_partitions_of_a_full_request_are_ignored() -> None:
    sessions = FetchSessionCache(FakeClock(), 1, {})
    context = request(wanted={"t": [0, 1]}, forgotten={"t": [1]})
    session_id = sessions.create(BY_NAME, context, {("t", n): entry(index=n) for n in range(2)})
    assert list_all(sessions.open(BY_NAME, request(session_id, 1)).session) == context.topics


def test_zero_slots_disable_sessions() -> None:
    assert make(FetchSessionCache(FakeClock(), 0, {})) == 0


def test_total_cached_partitions_are_bounded() -> None:
    sessions = FetchSessionCache(FakeClock(), 100, {}, max_partitions=10)
    assert make(sessions, 11) == 0
    first, second = make(sessions, 6), make(sessions, 4)
    assert first
    assert second
    assert make(sessions, 1) == 0
    grown = sessions.open(BY_NAME, request(second, 1, {"u": [0]}))
    assert grown.error == ErrorCode.FETCH_SESSION_ID_NOT_FOUND, (
        "the client must send a full request, and gets no session"
    )
    assert sessions.partitions == 6
    assert make(sessions, 5) == 0


def test_cache_invariants_hold_under_random_requests() -> None:
    rng, clock = random.Random(3), FakeClock()
    sessions = FetchSessionCache(clock, 5, {}, max_partitions=40)
    known: list[int] = []
    for _ in range(3000):
        clock.advance(rng.randrange(30_000))
        if not known or rng.random() < 0.3:
            created = make(sessions, rng.randint(0, 12), replica=rng.choice([None, None, 1]))
            known = [*known, created][-8:]
        wanted = {rng.choice("tu"): [rng.randrange(20)]} if rng.random() < 0.5 else {}
        forgotten = {"t": [rng.randrange(12)]} if rng.random() < 0.5 else {}
        session_id = rng.choice(known)
        live = sessions._sessions.get(session_id)
        epoch = live.epoch if live is not None and rng.random() < 0.9 else rng.choice([-1, 0, 1, 2])
        sessions.open(BY_NAME, request(session_id, epoch, wanted, forgotten))
        assert len(sessions) <= 5
        assert sessions.partitions == sum(len(session.partitions) for session in sessions._sessions.values()) <= 40
        used = [session.used_ms for session in sessions._sessions.values()]
        assert used == sorted(used)


# Over a socket.


class Consumer:
    """Uses topic ids and fetch sessions, like the Java consumer."""

    def __init__(self, client: Client, topic_id: Any) -> None:
        self._client, self._id = client, topic_id
        self.session, self.epoch = 0, 0

    def fetch(self, wanted: dict[int, int], *, forgotten: list[int] | None = None, **fields: Any) -> Any:
        rows = [
            {"partition": n, "fetch_offset": offset, "partition_max_bytes": 1 << 20, "current_leader_epoch": -1}
            for n, offset in wanted.items()
        ]
        context = {
            "max_wait": 0,
            "min_bytes": 1,
            "max_bytes": 1 << 20,
            "rack_id": "",
            "session_id": self.session,
            "session_epoch": self.epoch,
            "topics": [{"topic_id": self._id, "partitions": rows}] if rows else [],
            "forgotten_topics_data": [{"topic_id": self._id, "partitions": forgotten}] if forgotten else [],
            **fields,
        }
        got = self._client.call(1, 17, **context)
        if not got.error_code:
            self.session, self.epoch = got.session_id, self.epoch + 1
        return got

    def read(self, wanted: dict[int, int], **fields: Any) -> dict[int, tuple[int, int, int]]:
        """By partition: error, high watermark, bytes."""
        got = self.fetch(wanted, **fields)
        assert not got.error_code
        return {
            row.partition_index: (int(row.error_code), row.high_watermark, len(row.records or b""))
            for topic in got.responses
            for row in topic.partitions
        }


def topic_id(client: Client, name: str) -> Any:
    return client.call(3, 12, topics=[{"name": name, "topic_id": None}]).topics[0].topic_id


def test_incremental_fetch_over_a_socket(broker: RunningBroker, client: Client) -> None:
    client.create("t", 3)
    consumer = Consumer(client, topic_id(client, "t"))
    assert consumer.read({0: 0, 1: 0, 2: 0}) == {n: (0, 0, 0) for n in range(3)}
    assert consumer.session > 0
    assert consumer.read({}) == {}
    client.produce("t", batch(3), 1)
    size = len(batch(3))
    assert consumer.read({}) == {1: (0, 3, size)}
    assert consumer.read({}) == {1: (0, 3, size)}, "the client has not advanced its offset"
    assert consumer.read({1: 3}) == {}
    client.produce("t", batch(2), 2)
    assert consumer.read({}, forgotten=[2]) == {}
    client.produce("t", batch(2), 1)
    assert consumer.read({1: 3}) == {1: (0, 5, len(batch(2)))}
    stale, consumer.epoch = consumer.epoch, 1
    assert consumer.fetch({}).error_code == ErrorCode.INVALID_FETCH_SESSION_EPOCH
    consumer.epoch = stale
    assert consumer.read({1: 5}) == {}
    known = consumer.session
    consumer.epoch = -1
    assert set(consumer.read({0: 0})) == {0}
    assert consumer.session == 0
    consumer.session, consumer.epoch = known, stale + 2
    assert consumer.fetch({}).error_code == ErrorCode.FETCH_SESSION_ID_NOT_FOUND


def test_single_partition_session_reads_to_the_log_end(broker: RunningBroker, client: Client) -> None:
    """This alternates between the fast path and the normal path."""
    client.create("t")
    for _ in range(30):
        client.produce("t", batch(3))
    consumer = Consumer(client, topic_id(client, "t"))
    offset = 0
    while offset < 90:
        (error, high, size), *others = consumer.read({0: offset}, max_bytes=2 * len(batch(3))).values()
        assert (error, high, size, others) == (0, 90, 2 * len(batch(3)), [])
        offset += 6
    assert consumer.read({0: 90}) == {}
    client.produce("t", batch(3))
    assert consumer.read({}) == {0: (0, 93, len(batch(3)))}
    assert consumer.epoch == 17


def test_session_errors_for_deleted_and_recreated_topics(broker: RunningBroker, client: Client) -> None:
    client.create("t")
    known = topic_id(client, "t")
    consumer, latecomer = Consumer(client, known), Consumer(client, known)
    assert consumer.read({0: 0}) == {0: (0, 0, 0)}
    client.call(20, 6, topics=[{"name": "t", "topic_id": None}], timeout=5000)
    assert consumer.read({}) == {0: (ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, -1, 0)}
    assert latecomer.read({0: 0}) == {0: (ErrorCode.UNKNOWN_TOPIC_ID, -1, 0)}
    client.create("t")
    assert consumer.read({}) == {0: (ErrorCode.INCONSISTENT_TOPIC_ID, -1, 0)}
    assert consumer.read({}) == {0: (ErrorCode.INCONSISTENT_TOPIC_ID, -1, 0)}, "repeated in every response"
    assert latecomer.read({}) == {0: (ErrorCode.UNKNOWN_TOPIC_ID, -1, 0)}
    assert Consumer(client, topic_id(client, "t")).read({0: 0}) == {0: (0, 0, 0)}


def test_produce_by_topic_id(broker: RunningBroker, client: Client) -> None:
    client.create("t")
    known = topic_id(client, "t")

    def produce(topic: Any, acks: int = -1) -> Any:
        data = [{"topic_id": topic, "partition_data": [{"index": 0, "records": batch(2)}]}]
        return client.call(0, 13, transactional_id=None, acks=acks, timeout=5000, topic_data=data).responses[0]

    for n in range(4):
        answer = produce(known)
        assert answer.topic_id == known
        assert (answer.partition_responses[0].error_code, answer.partition_responses[0].base_offset) == (0, 2 * n)
    client.call(20, 6, topics=[{"name": "t", "topic_id": None}], timeout=5000)
    client.create("t")
    answer = produce(known)
    assert answer.topic_id == known
    assert answer.partition_responses[0].error_code == ErrorCode.UNKNOWN_TOPIC_ID
    assert broker.log("t").log_end == 0, "the new topic has another id"
    assert produce(topic_id(client, "t")).partition_responses[0].base_offset == 0


def test_session_cache_limit_fits_in_25_mb() -> None:
    assert session_cache.MAX_CACHED_PARTITIONS * 500 <= 25_000_000
