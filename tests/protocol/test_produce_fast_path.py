"""The Produce fast path either agrees with the full codec or declines the request."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tierd.protocol.codes import BadFrame
from tierd.protocol.primitives import I32, compact_string, parse_request_header, string, uvarint
from tierd.protocol.produce import PartitionProduced, ProduceTemplateCache, decode_produce, encode_produce_response

ID = bytes(range(16))
NAMES = {ID: "t"}


def request(
    topic: str = "t",
    partition: int = 0,
    records: bytes | None = b"r" * 70,
    *,
    version: int = 9,
    correlation: int = 1,
    acks: int = -1,
    transactional_id: str | None = None,
    client_id: str | None = "client",
    copies: int = 1,
    topic_id: bytes | None = None,
) -> memoryview:
    rows = (I32.pack(partition) + (b"\0" if records is None else uvarint(len(records) + 1) + records) + b"\0") * copies
    return memoryview(
        bytearray(
            b"\0\0"
            + version.to_bytes(2, "big")
            + I32.pack(correlation)
            + string(client_id)
            + b"\0"
            + compact_string(transactional_id)
            + acks.to_bytes(2, "big", signed=True)
            + I32.pack(1000)
            + uvarint(2)
            + (topic_id or compact_string(topic))
            + uvarint(copies + 1)
            + rows
            + b"\0\0"
        )
    )


def cache_with(frame: memoryview, templates: ProduceTemplateCache | None = None) -> ProduceTemplateCache:
    templates = templates or ProduceTemplateCache()
    header, position = parse_request_header(frame)
    templates.learn(frame, header, decode_produce(frame, position, header.version, NAMES))
    return templates


def agrees(templates: ProduceTemplateCache, frame: memoryview) -> bool:
    """Return whether the fast path accepts *frame*, and if so, assert that it agrees with the full codec."""
    found = templates.match(frame)
    if found is None:
        return False
    template, records = found
    header, position = parse_request_header(frame)
    decoded = decode_produce(frame, position, header.version, NAMES)
    assert decoded.topics == [(template.topic, [(template.partition, records)])]
    assert decoded.transactional_id == template.transactional_id
    assert decoded.acks != 0
    row = PartitionProduced(template.partition, 0, 7, None, 3)
    expected = encode_produce_response(
        header.correlation_id, header.version, [(template.topic_id or template.topic, [row])]
    )
    assert template.answer(frame, 7, None, 3) == expected
    return True


@given(
    st.text(max_size=200),
    st.integers(0, 2**31 - 1),
    st.lists(st.binary(max_size=20_000), min_size=1, max_size=4),
    st.sampled_from([9, 10, 11, 12]),
    st.sampled_from([None, "", "x", "other"]),
)
def test_repeated_requests_use_the_fast_path(
    topic: str, partition: int, bodies: list[bytes], version: int, name: str | None
) -> None:
    templates = cache_with(request(topic, partition, b"first", version=version, transactional_id=name))
    for number, body in enumerate(bodies):
        again = request(topic, partition, body, version=version, correlation=number - 2, transactional_id=name)
        assert agrees(templates, again)


def test_fast_path_requires_the_same_known_topic_id() -> None:
    templates = cache_with(request(version=13, topic_id=ID))
    assert agrees(templates, request(version=13, topic_id=ID, records=b"x" * 300, correlation=9))
    assert not agrees(templates, request(version=13, topic_id=ID[::-1]))
    unknown = request(version=13, topic_id=ID[::-1])
    assert not agrees(cache_with(unknown), unknown)


def test_template_count_is_bounded() -> None:
    templates = ProduceTemplateCache()
    for partition in range(1000):
        cache_with(request("t", partition), templates)
        assert agrees(templates, request("t", partition))
    assert len(templates._templates) <= 64
    assert not agrees(templates, request("t", 1001))


def test_total_template_size_is_bounded() -> None:
    templates = ProduceTemplateCache()
    for number in range(100):
        frame = request(client_id=f"{number:0900}")
        assert agrees(cache_with(frame, templates), frame)
    assert sum(map(len, templates._templates)) <= 8 * 1024


@pytest.mark.parametrize(
    "other",
    [
        request("u"),
        request("longer"),
        request(partition=1),
        request(version=10),
        request(acks=1),
        request(client_id="other"),
        request(client_id=None),
        request(copies=2),
        request(records=None),
        request(transactional_id="x"),
    ],
)
def test_different_request_does_not_match_the_template(other: memoryview) -> None:
    assert not agrees(cache_with(request()), other)


@pytest.mark.parametrize(
    "frame",
    [request(acks=0), request(records=None), request(copies=2)],
)
def test_ineligible_requests_create_no_template(frame: memoryview) -> None:
    assert not agrees(cache_with(frame), frame)


def test_response_has_the_log_append_time() -> None:
    frame = request()
    found = cache_with(frame).match(frame)
    assert found is not None
    expected = encode_produce_response(1, 9, [("t", [PartitionProduced(0, 0, 2**40, 5, 6)])])
    assert found[0].answer(frame, 2**40, 5, 6) == expected


def test_every_truncation_and_20_000_mutations_agree_or_decline() -> None:
    templates = cache_with(request())
    whole = request(records=bytes(range(200)) * 2)
    for stop in range(len(whole)):
        assert not agrees(templates, whole[:stop])
    rng = random.Random(7)
    for _ in range(20_000):
        mutated = bytearray(whole)
        for _ in range(rng.randint(1, 3)):
            mutated[rng.randrange(len(mutated))] = rng.choice([0, 0x7F, 0x80, 0xFF, rng.randrange(256)])
        try:
            agrees(templates, memoryview(mutated))
        except BadFrame:
            pytest.fail("the fast path accepted a request that the full decoder rejects")


def test_requests_with_very_long_names_create_no_template() -> None:
    for long in ({"topic": "t" * 2000}, {"transactional_id": "x" * 2000}, {"client_id": "c" * 2000}):
        assert cache_with(request(**long))._templates == {}  # type: ignore[arg-type]
    assert cache_with(request(topic="t" * 249, client_id="c" * 249, transactional_id="x" * 249))._templates
