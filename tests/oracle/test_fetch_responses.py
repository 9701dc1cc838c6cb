"""Produce, Fetch and offset requests by topic name and id, with and without sessions, get Kafka 4.3.1's responses."""

from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any
from uuid import UUID

import pytest

from broker.client import Client, batch
from broker.running import running
from kit.servers.kafka import running as kafka_running
from tierd.protocol.codes import ErrorCode

pytestmark = [pytest.mark.kafka, pytest.mark.e2e, pytest.mark.timeout(300)]

STEPS = 400
NAMES = ("a", "b", "c")
PARTITIONS = 2
UNKNOWN_ID = UUID(int=1 << 77)
PRODUCE, FETCH, METADATA, COMMIT, OFFSETS, COORDINATOR, CREATE, DELETE = 0, 1, 3, 8, 9, 10, 19, 20


class Reader:
    """A client's fetch session state."""

    def __init__(self, version: int) -> None:
        self.version = version
        self.session = self.epoch = 0


class Script:
    """Sends random requests and records the responses, with topic ids replaced by labels."""

    def __init__(self, client: Client, rng: Random) -> None:
        self.transcript: list[tuple[Any, ...]] = []
        self._client = client
        self._rng = rng
        self._ids: dict[str, list[UUID]] = {name: [] for name in NAMES}
        self._labels: dict[UUID, str] = {UNKNOWN_ID: "nobody"}
        self._readers = [Reader(version) for version in (7, 11, 12, 13, 16, 17, 18, 18)]
        self._made = 0

    def run(self) -> None:
        for name in NAMES:
            self._create(name)
        self._wait(lambda: self._committed_to("a", 0) == 0)
        steps = [self.produce, self.produce, self.commit, self.offsets, *[self.fetch] * 12]
        for number in range(STEPS):
            if number % 100 == 99:
                self.renew()
            else:
                self._rng.choice(steps)()

    def _note(self, what: str, *facts: Any) -> None:
        self.transcript.append((len(self.transcript), what, *facts))

    # Topics.

    def _shown(self, name: str) -> Any:
        return self._client.call(
            METADATA, 12, topics=[{"name": name, "topic_id": None}], allow_auto_topic_creation=False
        ).topics[0]

    def _wait(self, until: Callable[[], bool]) -> None:
        for _ in range(100_000):
            if until():
                return
        raise AssertionError("the broker does not settle")

    def _create(self, name: str) -> None:
        self._made += 1
        assert not self._client.create(name, PARTITIONS).error_code
        self._wait(lambda: self._leads(name))
        topic_id = self._shown(name).topic_id
        self._ids[name].append(topic_id)
        self._labels[topic_id] = f"{name}{self._made}"
        self._wait(lambda: all(self._read_alone(topic_id, n) == 0 for n in range(PARTITIONS)))

    def _leads(self, name: str) -> bool:
        shown = self._shown(name)
        return len(shown.partitions) == PARTITIONS and not any(row.error_code for row in shown.partitions)

    def _read_alone(self, topic_id: UUID, partition: int) -> int:
        response = self._send_fetch(Reader(17), [(topic_id, partition, 0)], [], session=0, epoch=-1)
        return int(response.responses[0].partitions[0].error_code)

    def renew(self) -> None:
        """Delete a topic, and sometimes create another with the same name."""
        name = self._rng.choice(NAMES)
        if self._shown(name).error_code:
            self._create(name)
            return
        old = self._ids[name][-1]
        self._client.call(DELETE, 6, topics=[{"name": name, "topic_id": None}], timeout=5000)
        self._wait(lambda: bool(self._shown(name).error_code))
        self._wait(lambda: self._read_alone(old, 0) == ErrorCode.UNKNOWN_TOPIC_ID)
        self._wait(lambda: self._has_no_offsets(name))
        if self._rng.random() < 0.7:
            self._create(name)

    def _topic(self, *, by_id: bool) -> Any:
        """Return a topic's name or id, and occasionally a stale or unknown one."""
        name = self._rng.choice(NAMES)
        if not by_id:
            return "nobody" if self._rng.random() < 0.05 else name
        ids = self._ids[name]
        roll = self._rng.random()
        return UNKNOWN_ID if roll < 0.05 else ids[0] if roll < 0.15 else ids[-1]

    def _label(self, topic: Any) -> str:
        return topic if isinstance(topic, str) else self._labels[topic]

    # Requests.

    def produce(self) -> None:
        version = self._rng.choice((9, 12, 13, 13))
        topic, partition = self._topic(by_id=version >= 13), self._rng.choice((0, 0, 1, 9))
        key = "topic_id" if version >= 13 else "name"
        rows = [{key: topic, "partition_data": [{"index": partition, "records": batch(self._rng.randint(1, 3))}]}]
        response = self._client.call(PRODUCE, version, transactional_id=None, acks=-1, timeout=5000, topic_data=rows)
        answer = response.responses[0].partition_responses[0]
        result = self._label(getattr(response.responses[0], key))
        self._note("produce", version, result, partition, ErrorCode(answer.error_code).name, answer.base_offset)

    def fetch(self) -> None:
        reader = self._rng.choice(self._readers)
        by_id = reader.version >= 13
        wanted = {
            (self._topic(by_id=by_id), self._rng.choice((0, 1, 1, 7))): self._rng.choice((0, 0, 1, 4, 90))
            for _ in range(self._rng.choice((0, 0, 1, 2, 3)))
        }
        forgotten = [(self._topic(by_id=by_id), n) for n in range(2) if self._rng.random() < 0.1]
        roll = self._rng.random()
        session, epoch = reader.session, reader.epoch
        if roll < 0.05:
            epoch = self._rng.choice((epoch + 1, epoch - 1, 2**31 - 1, -3, 0, -1))
        elif roll < 0.08:
            session = self._rng.choice((0, 1))
        elif roll < 0.1:
            session, epoch = 0, -1
        version = self._rng.choice((12, 17)) if roll > 0.98 else reader.version
        if (version >= 13) != by_id:
            wanted, forgotten = {}, []
        asked = Reader(version)
        response = self._send_fetch(asked, [(*place, at) for place, at in wanted.items()], forgotten, session, epoch)
        self._record_fetch(reader, asked, session, epoch, response)

    def _send_fetch(self, reader: Reader, wanted: Any, forgotten: Any, session: int, epoch: int) -> Any:
        key, old = ("topic_id", {}) if reader.version >= 13 else ("topic", {"replica_id": -1})
        topics = [
            {key: topic, "partitions": [{"partition": n, "fetch_offset": at, "partition_max_bytes": 1 << 20}]}
            for topic, n, at in wanted
        ]
        leaving = [{key: topic, "partitions": [n]} for topic, n in forgotten]
        asked = {"max_wait": 0, "min_bytes": 1, "max_bytes": 1 << 20, "rack_id": "", "isolation_level": 0, **old}
        asked |= {} if reader.version >= 15 else {"replica_id": -1}
        return self._client.call(
            FETCH,
            reader.version,
            **asked,
            session_id=session,
            session_epoch=epoch,
            topics=topics,
            forgotten_topics_data=leaving,
        )

    def _record_fetch(self, reader: Reader, asked: Reader, session: int, epoch: int, response: Any) -> None:
        key = "topic_id" if asked.version >= 13 else "topic"
        rows = sorted(
            (
                self._label(getattr(topic, key)),
                row.partition_index,
                ErrorCode(row.error_code).name,
                row.high_watermark,
                row.last_stable_offset,
                row.log_start_offset,
                len(row.records or b""),
            )
            for topic in response.responses
            for row in topic.partitions
        )
        error = ErrorCode(response.error_code)
        kept = "none" if not response.session_id else "same" if response.session_id == session else "new"
        self._note("fetch", asked.version, epoch, session != 0, error.name, kept, rows)
        if error is ErrorCode.NONE:
            reader.session = response.session_id
            reader.epoch = 0 if not response.session_id else 1 if kept == "new" else max(epoch, 0) % (2**31 - 1) + 1
        elif self._rng.random() < 0.7:
            reader.epoch = 0

    def commit(self) -> None:
        version = self._rng.choice((8, 9, 10, 10))
        topic, partition = self._topic(by_id=version >= 10), self._rng.choice((0, 1, 1, 9))
        key = "topic_id" if version >= 10 else "name"
        offset = self._rng.randrange(100)
        rows = [{key: topic, "partitions": [{"partition_index": partition, "committed_offset": offset}]}]
        response = self._client.call(COMMIT, version, **ALONE, topics=rows)
        result = [
            (self._label(getattr(topic, key)), row.partition_index, ErrorCode(row.error_code).name)
            for topic in response.topics
            for row in topic.partitions
        ]
        self._note("commit", version, offset, result)

    def _committed_to(self, name: str, partition: int) -> int:
        self._client.call(COORDINATOR, 4, key_type=0, coordinator_keys=["g"])
        rows = [{"name": name, "partitions": [{"partition_index": partition, "committed_offset": 1}]}]
        return int(self._client.call(COMMIT, 9, **ALONE, topics=rows).topics[0].partitions[0].error_code)

    def _has_no_offsets(self, name: str) -> bool:
        asked = [{"group_id": "g", "topics": [{"name": name, "partition_indexes": [0, 1]}]}]
        (response,) = self._client.call(OFFSETS, 9, groups=asked, require_stable=False).groups
        return all(row.committed_offset < 0 for row in response.topics[0].partitions)

    def offsets(self) -> None:
        version = self._rng.choice((8, 9, 10, 10))
        key = "topic_id" if version >= 10 else "name"
        topics = None
        if self._rng.random() < 0.8:
            topics = [{key: self._topic(by_id=version >= 10), "partition_indexes": [0, 1, 9]}]
        asked = [{"group_id": "g", "topics": topics}]
        (response,) = self._client.call(OFFSETS, version, groups=asked, require_stable=False).groups
        result = sorted(
            (
                self._label(getattr(topic, key)),
                row.partition_index,
                row.committed_offset,
                ErrorCode(row.error_code).name,
            )
            for topic in response.topics
            for row in topic.partitions
        )
        self._note("offsets", version, ErrorCode(response.error_code).name, result)


ALONE = {"group_id": "g", "generation_id_or_member_epoch": -1, "member_id": "", "group_instance_id": None}


def test_random_requests_get_kafkas_responses(tmp_path: Path) -> None:
    transcripts = []
    with kafka_running(tmp_path / "kafka") as kafka:
        host, port = kafka.address.rsplit(":", 1)
        with Client((host, int(port))) as client:
            script = Script(client, Random(11))
            script.run()
            transcripts.append(script.transcript)
    with running(tmp_path / "tierd") as broker, Client(broker.address) as client:
        script = Script(client, Random(11))
        script.run()
        transcripts.append(script.transcript)
    for kafkas, ours in zip(*transcripts, strict=True):
        assert ours == kafkas
