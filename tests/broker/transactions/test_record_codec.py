"""The `__transaction_state` record codec, checked against records written by Kafka."""

import contextlib
import random
from collections.abc import Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kit.golden import golden
from tierd.base.errors import CorruptFile
from tierd.base.ids import TopicPartition
from tierd.broker.transactions.state_machine import State, TransactionMetadata
from tierd.broker.transactions.state_store import decode_key, decode_transaction, encode_key, encode_transaction
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.records import iter_records


def recorded() -> Iterator[tuple[bytes, bytes]]:
    """(key, value) of every record."""
    raw = (golden("kafka") / "clean" / "__transaction_state-0" / f"{0:020}.log").read_bytes()
    for position, header in iter_batches(raw):
        for record in iter_records(memoryview(raw)[position : position + header.size_bytes], header):
            assert record.key is not None
            assert record.value is not None
            yield record.key, record.value


def test_kafka_records_round_trip_byte_for_byte() -> None:
    states = set()
    for key, value in recorded():
        name = decode_key(key, "")
        assert name is not None
        assert encode_key(name) == key
        found = decode_transaction(value, "")
        assert encode_transaction(found) == value
        states.add(found.state)
    assert states == set(State)


IDS = st.none() | st.integers(0, 2**63 - 1)
PARTITIONS = st.frozensets(st.builds(TopicPartition, st.text("ab.", min_size=1, max_size=9), st.integers(0, 99)))


@given(
    st.builds(
        TransactionMetadata,
        producer_id=st.integers(-1, 2**63 - 1),
        producer_epoch=st.integers(-1, 2**15 - 1),
        timeout_ms=st.integers(0, 2**31 - 1),
        state=st.sampled_from([s for s in State if s is not State.EMPTY]),
        partitions=PARTITIONS,
        changed_ms=st.integers(0, 2**60),
        started_ms=IDS,
        previous_producer_id=IDS,
        next_producer_id=IDS,
        client_version=st.integers(0, 2),
    )
)
def test_any_transaction_round_trips(txn: TransactionMetadata) -> None:
    assert decode_transaction(encode_transaction(txn), "") == txn


def test_mutations_raise_only_corrupt_file() -> None:
    rng = random.Random(7)
    samples = list(recorded())
    for _ in range(10_000):
        value = bytearray(rng.choice(samples)[1])
        for _ in range(rng.randint(1, 3)):
            value[rng.randrange(len(value))] = rng.randrange(256)
        with contextlib.suppress(CorruptFile):
            assert decode_transaction(bytes(value), "somewhere").state in State


def test_every_truncated_value_is_rejected() -> None:
    for _, value in list(recorded())[:10]:
        for size in range(len(value)):
            with pytest.raises(CorruptFile):
                decode_transaction(value[:size], "")
