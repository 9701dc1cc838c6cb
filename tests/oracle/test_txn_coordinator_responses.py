"""Random transaction coordinator requests from several producers of one id get the responses of Kafka 4.3.1."""

from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any

import pytest
from kio.index import load_response_schema
from kio.serial import entity_reader

from broker.client import Client
from kit.clients.transactions import SMALL
from kit.servers.daemon import running
from kit.servers.kafka import running as kafka_running
from tierd.protocol.codes import ApiKey, ErrorCode
from tierd.protocol.generic_codec import DecodeCursor, get_reader

pytestmark = [pytest.mark.kafka, pytest.mark.e2e, pytest.mark.timeout(300)]

STEPS = 400
STARTING = (
    ErrorCode.COORDINATOR_NOT_AVAILABLE,
    ErrorCode.COORDINATOR_LOAD_IN_PROGRESS,
    ErrorCode.NOT_COORDINATOR,
)
Producer = tuple[int, int]


class Script:
    """Sends random requests and records the responses. Producer ids are numbered in order of appearance."""

    def __init__(self, client: Client, name: str, rng: Random, *, newest: bool) -> None:
        """*newest* selects transaction version 2."""
        self.transcript: list[tuple[Any, ...]] = []
        self._client = client
        self._name = name
        self._rng = rng
        self._newest = newest
        self._ids: list[int] = []
        self._known: list[Producer] = [(12345, 0)]

    def starting(self) -> bool:
        return self._described().error_code in STARTING

    def run(self) -> None:
        steps = [self.init, self.reinit, self.add, self.verify, self.add_offsets, self.end, self.end, self.describe]
        for _ in range(STEPS):
            self._rng.choice(steps)()
            self._wait_for_completion()

    def _note(self, what: str, *facts: Any) -> None:
        self.transcript.append((len(self.transcript), what, *facts))

    def _number(self, producer_id: int) -> int:
        if producer_id >= 0 and producer_id not in self._ids:
            self._ids.append(producer_id)
        return self._ids.index(producer_id) if producer_id >= 0 else -1

    def _random_producer(self) -> Producer:
        """Return one of the latest producers, sometimes with an epoch that was never issued."""
        producer_id, epoch = self._rng.choice(self._known[-4:])
        return producer_id, epoch + (self._rng.random() < 0.1)

    def _record_producer(self, what: str, requested: Producer | None, response: Any) -> None:
        error = ErrorCode(response.error_code)
        issued = (response.producer_id, response.producer_epoch)
        self._note(what, requested and requested[1], error.name, self._number(issued[0]), issued[1])
        if error is ErrorCode.NONE:
            self._known.append(issued)

    # requests

    def init(self) -> None:
        self._send_init(None, 5)

    def reinit(self) -> None:
        self._send_init(self._random_producer(), self._rng.choice((3, 5)))

    def _send_init(self, given: Producer | None, version: int) -> None:
        producer_id, epoch = given or (-1, -1)
        while True:
            response = self._client.call(
                ApiKey.INIT_PRODUCER_ID, version, transactional_id=self._name, transaction_timeout=60_000,
                producer_id=producer_id, producer_epoch=epoch,
            )  # fmt: skip
            if response.error_code not in STARTING:
                break
        self._record_producer(f"init {version}", given, response)

    def add(self) -> None:
        topic, partition = self._rng.choice((("t", 0), ("t", 1), ("t", 9), ("none", 0)))
        self._send_add(self._random_producer(), topic, partition, verify=False)

    def verify(self) -> None:
        self._send_add(self._random_producer(), "t", self._rng.choice((0, 1)), verify=True)

    def _send_add(self, producer: Producer, topic: str, partition: int, *, verify: bool) -> None:
        topics = [{"name": topic, "partitions": [partition]}]
        if not self._newest and not verify:
            version = self._rng.choice((0, 1, 2, 3))
            response = self._client.call(
                ApiKey.ADD_PARTITIONS_TO_TXN, version, v3_and_below_transactional_id=self._name,
                v3_and_below_producer_id=producer[0], v3_and_below_producer_epoch=producer[1],
                v3_and_below_topics=topics,
            )  # fmt: skip
            rows = response.results_by_topic_v3_and_below
        else:
            version = self._rng.choice((4, 5))
            request = {
                "transactional_id": self._name, "producer_id": producer[0], "producer_epoch": producer[1],
                "verify_only": verify, "topics": topics,
            }  # fmt: skip
            response = self._client.call(ApiKey.ADD_PARTITIONS_TO_TXN, version, transactions=[request])
            rows = response.results_by_transaction[0].topic_results
        error = ErrorCode(rows[0].results_by_partition[0].partition_error_code)
        self._note(f"add {version} {topic}-{partition} {verify}", producer[1], error.name)

    def add_offsets(self) -> None:
        producer = self._random_producer()
        version = self._rng.choice((0, 1, 2, 4))
        if self._newest:  # this request would switch the transaction to the older protocol
            return
        response = self._client.call(
            ApiKey.ADD_OFFSETS_TO_TXN, version, transactional_id=self._name, producer_id=producer[0],
            producer_epoch=producer[1], group_id="g",
        )  # fmt: skip
        self._note(f"offsets {version}", producer[1], ErrorCode(response.error_code).name)

    def end(self) -> None:
        producer, commit = self._random_producer(), self._rng.random() < 0.5
        version = 5 if self._newest else self._rng.choice((0, 1, 2, 4))
        response = self._client.call(
            ApiKey.END_TXN, version, transactional_id=self._name, producer_id=producer[0],
            producer_epoch=producer[1], committed=commit,
        )  # fmt: skip
        if self._newest:
            self._record_producer(f"end {commit}", producer, response)
        else:
            self._note(f"end {version} {commit}", producer[1], ErrorCode(response.error_code).name)

    def describe(self) -> None:
        found = self._described()
        own = [topic for topic in found.topics if topic.topic == "t"]  # offsets: by the number of partitions
        places = sorted(number for topic in own for number in topic.partitions), len(found.topics)
        begun = None if found.transaction_start_time is None else found.transaction_start_time.timestamp() > 0
        error = ErrorCode(found.error_code)
        number = -1 if error else self._number(found.producer_id)
        self._note("look", error.name, found.transaction_state, number, found.producer_epoch, places, begun)
        for filters in (
            {"state_filters": ["Ongoing", "Nothing"]},
            {"producer_id_filters": [self._known[-1][0]]},
            {"duration_filter": 3_600_000},
            {"transactional_id_pattern": self._name[:2] + ".*"},
        ):
            request = {"state_filters": (), "producer_id_filters": (), "duration_filter": -1, **filters}
            listed = self._client.call(ApiKey.LIST_TRANSACTIONS, 2, **request)
            names = [row.transactional_id for row in listed.transaction_states if row.transactional_id == self._name]
            self._note(f"list {list(filters)}", int(listed.error_code), names, list(listed.unknown_state_filters))

    def _described(self) -> Any:
        """Decode with tierd's reader, because kio rejects a time of -1."""
        self._client.send(ApiKey.DESCRIBE_TRANSACTIONS, 0, transactional_ids=[self._name])
        raw = self._client.frame()
        schema = load_response_schema(ApiKey.DESCRIBE_TRANSACTIONS, 0)
        _, position = entity_reader(schema.__header_schema__)(raw, 0)
        return get_reader(schema)(DecodeCursor(memoryview(raw), position)).transaction_states[0]

    def _wait_for_completion(self) -> None:
        """Wait until no transaction is in a Prepare state."""
        while self._described().transaction_state.startswith("Prepare"):
            pass


@pytest.fixture(scope="module")
def kafkas(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with kafka_running(tmp_path_factory.mktemp("kafka") / "kafka") as kafka:
        yield kafka.address


def run_script(address: str, *, newest: bool, seed: int) -> list[tuple[Any, ...]]:
    host, port = address.rsplit(":", 1)
    with Client((host, int(port))) as client:
        client.create("t", 2)
        for kind in (0, 1):  # this makes Kafka create its internal topics
            request = {"key_type": kind, "coordinator_keys": ["x"]}
            while client.call(ApiKey.FIND_COORDINATOR, 4, **request).coordinators[0].error_code:
                pass
        script = Script(client, f"{'new' if newest else 'old'}{seed}", Random(seed), newest=newest)
        while script.starting():
            pass
        script.run()
        return script.transcript


@pytest.mark.full
@pytest.mark.parametrize("newest", [True, False])
def test_random_requests_get_kafkas_responses(kafkas: str, tmp_path: Path, newest: bool) -> None:
    with running(tmp_path / "data", None, *SMALL) as tierd:
        ours = [run_script(tierd.address, newest=newest, seed=seed) for seed in range(3)]
        assert tierd.stop() == 0
    theirs = [run_script(kafkas, newest=newest, seed=seed) for seed in range(3)]
    for mine, its in zip(ours, theirs, strict=True):
        differ = [
            f"tierd {ours_at}, Kafka {kafkas_at}"
            for ours_at, kafkas_at in zip(mine, its, strict=False)
            if ours_at != kafkas_at
        ]
        assert not differ, "\n".join(differ[:5])
        assert len(mine) == len(its) > STEPS
