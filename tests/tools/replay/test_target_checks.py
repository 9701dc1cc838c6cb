"""The settings of a new target, and the checks of records against an existing one."""

import pytest

from kit.fakes.clock import FakeClock
from tierd.archive.records.batch_builder import BatchBuilder
from tierd.base.errors import StartRefused
from tierd.remote.metadata.kafka_topic_settings import KafkaTopicSettings
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.record_columns import RecordColumns
from tierd.storage.format.records import Record
from tierd.tools.replay import target_policy
from tierd.tools.replay.progress import Span
from tierd.tools.replay.record_checker import RecordChecker
from tierd.tools.replay.target_policy import TargetTopic

NOW_MS = FakeClock().now_ms()


def prepare(settings, record, replayed=()):
    records = RecordColumns()
    records.append(record)
    target = TargetTopic("copy", "id", 1, settings)
    checker = RecordChecker("t", target, replayed, FakeClock(), lambda _: None, is_compressed=False)
    (batch,) = BatchBuilder(0, checker.batch_rules(encodes=False)).build(records, b"", b"")
    return checker.check(batch), batch.records


@pytest.mark.parametrize(
    ("name", "sign"),
    [
        ("retention.ms", -1),
        ("message.timestamp.before.max.ms", -1),
        ("message.timestamp.after.max.ms", 1),
        ("message.timestamp.difference.max.ms", -1),
        ("message.timestamp.difference.max.ms", 1),
    ],
)
def test_timestamp_limits_are_exact_and_exempt_records_without_one(name, sign):
    for time_ms in (NOW_MS + sign * 1000, NOW_MS, 0, -1):
        prepare({name: "1000"}, Record(7, time_ms, None, None))
    with pytest.raises(StartRefused, match=f"offset 7 of t-0 .* {name}=1000"):
        prepare({name: "1000"}, Record(7, NOW_MS + sign * 1001, None, None))


def test_compacted_target_ignores_retention_and_rejects_null_keys():
    settings = {"cleanup.policy": "compact", "retention.ms": "1", "retention.bytes": "1"}
    prepare(settings, Record(0, 5, b"", None))
    with pytest.raises(StartRefused, match="has no key"):
        prepare(settings, Record(0, 5, None, b""))


def test_size_retention_counts_earlier_runs():
    record = Record(0, 5, None, b"x" * 100)
    prepare({"retention.bytes": "1000"}, record)
    with pytest.raises(StartRefused, match=r"retention\.bytes=1000"):
        prepare({"retention.bytes": "1000"}, record, [Span(0, 0, 1, 0, 1, 1, 900)])


@pytest.mark.parametrize("length", [0, 63, 64, 8191, 8192])
def test_record_size_limit_is_exact(length):
    record = Record(0, 5, None, b"v" * length, (("é" * 40, b"h" * length), ("", None)))
    size_bytes = len(encode_batch([record]))
    prepare({"max.message.bytes": str(size_bytes)}, record)
    with pytest.raises(StartRefused, match=f"needs {size_bytes} bytes"):
        prepare({"max.message.bytes": str(size_bytes - 1)}, record)


def test_header_names_that_the_client_cannot_send_are_replaced():
    altered, records = prepare({}, Record(0, 5, None, None, (("a\0b", None), ("\udcff", b""), ("é", b"1"))))
    assert (altered, records.headers) == ({"header_name": 1}, [(("a\ufffdb", None), ("\ufffd", b""), ("é", b"1"))])


def test_new_target_is_compacted_only_if_the_topic_was_archived_as_compacted():
    overrides = {"cleanup.policy": "compact", "max.message.bytes": "5000000", "message.timestamp.type": "LogAppendTime"}
    source = KafkaTopicSettings(topic="t", topic_id=None, partitions=1, replication_factor=3, overrides=overrides)
    assert target_policy.archived_settings({}, source) == {"max.message.bytes": "5000000"}
    archived = target_policy.archived_settings({"cleanup.policy": "compact"}, source)
    for settings in target_policy.creation_candidates(archived):
        target = TargetTopic("copy", None, 1, settings)
        assert (target.is_compacted, target.max_age, settings["message.timestamp.type"]) == (True, None, "CreateTime")


def test_more_partitions_and_unexpected_compaction_are_reported():
    target = TargetTopic("copy", "id", 2, {"cleanup.policy": "compact"})
    assert len(list(target_policy.target_warnings(target, 1, {}))) == 2
    assert not list(target_policy.target_warnings(target, 2, target.settings))


def test_progress_topic_must_not_delete():
    with pytest.raises(StartRefused, match=r"cleanup\.policy=compact"):
        target_policy.check_progress_topic(TargetTopic("progress", "id", 1, {"cleanup.policy": "compact,delete"}))
