"""Metadata objects beyond their limits are neither read, written nor replaced."""

import tracemalloc

import pytest
import zstandard

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from tierd.base.bounded_input import LimitExceeded
from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.remote import object_keys
from tierd.remote.format import documents
from tierd.remote.format.acl_quota_files import parse_access
from tierd.remote.format.documents import DocumentCodec
from tierd.remote.format.group_offsets import parse_groups
from tierd.remote.format.head_pages import Page, parse_page
from tierd.remote.format.heads import HEAD
from tierd.remote.format.kafka_snapshots import parse_kafka_topics
from tierd.remote.format.segment.chunk_index import MAX_CHUNKS
from tierd.remote.format.segment.manifest import parse_manifest
from tierd.remote.format.topic_files import TopicFile, put_topic
from tierd.remote.object_keys import KafkaSeries, Keys, ObjectKind, SegmentName, Series

MIB = 1 << 20
ID = Uuid(b"\1" * 16)
KEYS = Keys("prefix")
SEGMENT = SegmentName("t", ID, 0, 0, ID)
TOPIC = TopicFile(topic="t", topic_id=ID, partitions=1, config={}, created_ms=1, epoch=1)
NESTED = b'{"version":1,"x":' + b"[" * 100_000 + b"]" * 100_000 + b"}"


def test_every_kind_of_metadata_object_has_a_limit_and_records_have_none():
    limits_mib = {
        KEYS.segment(SEGMENT, ObjectKind.MANIFEST): 16,
        KEYS.segment(SEGMENT, ObjectKind.INDEXES): 1024,
        **dict.fromkeys((KEYS.archive, KEYS.owner(1), KEYS.node(1), KEYS.topic_ids("t")), 64),
        **dict.fromkeys((KEYS.topic_file("t", ID), KEYS.head("t", ID, 0)), 64),
        KEYS.page("t", ID, 0, 0, 1, ID): 256,
        **{KEYS.numbered(series, 1, 1): 256 for series in Series},
        **{KEYS.kafka_snapshot(series, 1): 256 for series in KafkaSeries},
    }
    assert {key: object_keys.size_limit_bytes(key) / MIB for key in limits_mib} == limits_mib
    assert object_keys.size_limit_bytes(KEYS.segment(SEGMENT, ObjectKind.LOG)) is None
    assert 2 * (4 * MAX_CHUNKS * 4 / 3) < object_keys.MAX_MANIFEST_BYTES


@pytest.mark.parametrize("parse", [HEAD.parse, parse_manifest])
def test_documents_are_limited_in_nesting_and_values(parse):
    with pytest.raises(LimitExceeded, match=r"^key: nested deeper than the limit of 32 levels$"):
        parse(NESTED, "key")
    with pytest.raises(LimitExceeded, match=r"^key: has more than the limit of \d+ values$"):
        parse(b"[" + b"0," * (5 * MIB) + b"0]", "key")


@pytest.mark.parametrize(
    ("parse", "template", "element"),
    [
        (HEAD.parse, b'{"version":1,"unknown":[%s]}', b"[%d]"),
        (HEAD.parse, b'{"version":1,"entries":[%s]}', b'{"base":%d}'),
        (parse_manifest, b'{"unknown":[%s]}', b"[%d]"),
        (parse_manifest, b'{"remoteLogSegmentMetadata":{"segmentLeaderEpochs":{%s}}}', b'"%d":null'),
    ],
)
def test_errors_of_an_invalid_document_do_not_multiply_its_memory(parse, template, element):
    count = 10_000
    raw = template % b",".join(element % number for number in range(count))
    tracemalloc.start()
    try:
        with pytest.raises(CorruptFile, match="Field required") as raised:
            parse(raw, "key")
        assert tracemalloc.get_traced_memory()[1] < 300 * count
    finally:
        tracemalloc.stop()
    assert raised.value.__cause__.error_count() < 30


@pytest.mark.parametrize("parse", [parse_groups, parse_access, parse_kafka_topics])
def test_lines_are_limited_in_nesting(parse):
    with pytest.raises(LimitExceeded, match=r"^key: a line: nested deeper"):
        parse(zstandard.compress(NESTED), "key")


@pytest.mark.parametrize(
    ("parse", "line"),
    [
        (parse_groups, b"\xff" * 10_000),
        (parse_access, b'{"acls":[[1e999,0,"","","",0,0]]}'),
        (parse_kafka_topics, b'{"topic":"t","overrides":{%s}}' % b",".join(b'"%d":0' % n for n in range(1000))),
    ],
    ids=["not UTF-8", "infinity", "many errors"],
)
def test_invalid_line_is_reported_in_one_short_line(parse, line):
    with pytest.raises(CorruptFile, match=r"^.{1,200}\Z"):
        parse(zstandard.compress(b'{"version":1,"taken_ms":1}\n' + line), "key")


def test_decompression_bombs_are_refused_without_buffering():
    bomb = zstandard.compress(b"{}\n" * MIB) * 1000
    page = Page(start=0, stop=1, entries=1, page_id=ID, sha256="")
    tracemalloc.start()
    try:
        with pytest.raises(LimitExceeded, match=r"^key: larger than the limit of 512 MiB without compression$"):
            parse_groups(bomb, "key")
        with pytest.raises(LimitExceeded, match=r"^key: larger than the limit of 64 MiB without compression$"):
            parse_page(bomb, page, "key")
        assert tracemalloc.get_traced_memory()[1] < 4 * MIB
    finally:
        tracemalloc.stop()


def test_writer_refuses_exactly_what_the_reader_refuses(monkeypatch):
    store, size_bytes = MemoryStore(FakeClock()), len(DocumentCodec(TopicFile).encode(TOPIC))
    with pytest.raises(LimitExceeded, match="cannot write key: larger than"):
        DocumentCodec(TopicFile, size_bytes - 1).put(store, "key", TOPIC)
    assert not list(store.list(""))
    roomy = DocumentCodec(TopicFile, 2 * size_bytes)
    roomy.put(store, "key", TOPIC)
    assert roomy.get(store, "key")[0] == TOPIC

    monkeypatch.setattr(documents, "MAX_DECOMPRESSED_BYTES", 30)
    assert list(documents.read_lines(documents.write_lines([{}] * 10), "key")) == [{}] * 10
    with pytest.raises(LimitExceeded, match="cannot write"):
        documents.write_lines([{}] * 11)


def test_oversized_object_is_not_replaced_because_no_copy_can_be_kept(monkeypatch):
    monkeypatch.setattr(object_keys, "MAX_DOCUMENT_BYTES", 1000)
    store, key, kept = MemoryStore(FakeClock()), KEYS.topic_file("t", ID), []
    store.keep(key, bytes(1001), None)
    with pytest.raises(LimitExceeded, match="move it out of the bucket"):
        put_topic(store, KEYS, TOPIC, lambda raw, why: kept.append(raw))
    assert (store.head(key).size, kept) == (1001, [])
    store.keep(key, b"[" * 1000, None)
    put_topic(store, KEYS, TOPIC, lambda raw, why: kept.append(raw))
    assert kept == [b"[" * 1000]
