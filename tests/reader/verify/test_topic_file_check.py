"""`verify` reports topic files that are missing or out of date."""

import json
from dataclasses import replace
from unittest.mock import Mock

import pytest

from kit.harnesses.cli import tierd
from kit.harnesses.own_tierer import KEYS, run_identity, run_with_tierer
from kit.harnesses.verify import topic_of
from tierd.base.ids import Uuid
from tierd.reader.listing.folders import PartitionKey
from tierd.reader.verify.listing import BucketListing
from tierd.reader.verify.verifier import check_topic_files
from tierd.remote.format.topic_files import TOPIC, read_topic


@pytest.mark.parametrize(
    ("in_bucket", "in_catalog", "expected"),
    [
        ({}, {}, None),
        (None, {}, "is missing"),
        ({"partitions": 0}, {}, "it records 0 partitions, the topic has at least 1"),
        ({}, {"partitions": 4}, "it records 1 partition, the topic has at least 4"),
        ({}, {"config": {"retention.ms": "1"}}, "does not have the topic's current settings"),
        ({}, {"deleted_ms": 5}, "does not record that the topic was deleted"),
    ],
)
def test_topic_file_is_compared_with_the_bucket_and_the_catalog(tmp_path, capsys, in_bucket, in_catalog, expected):
    async def work(harness):
        view = harness.adopt("codec-none-0")
        await harness.open(run_identity(), topics=(topic_of(view),))
        await harness.copy()
        key = KEYS.topic_file(view.name.topic, view.id.topic_id)
        if in_bucket is None:
            harness.store.delete([key])
        else:
            file = read_topic(harness.store, KEYS, view.name.topic, view.id.topic_id)
            TOPIC.put(harness.store, key, replace(file, **in_bucket))
        for info in harness.store.list(KEYS.prefix):
            path = tmp_path / "bucket" / info.key.removeprefix(KEYS.prefix)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(harness.store.get(info.key))
        harness.catalog.set_topic(replace(topic_of(view), **in_catalog))
        url = f"remote.url=file:{tmp_path / 'bucket'}"
        ended = tierd(capsys, "verify", "--json", "--state", tmp_path / "state", "--set", url)
        report = json.loads(ended.out)
        assert (ended.code, report["verdict"]) == (0, "OK" if expected is None else "WARNING")
        assert [expected in warning for warning in report["warnings"]] == ([] if expected is None else [True])
        if in_bucket is None:
            assert "has no topic file" in tierd(capsys, "restore", "--set", url, "--to", tmp_path / "restored").err

    run_with_tierer(tmp_path, work)


@pytest.mark.parametrize("has_ended", [False, True])
def test_topic_that_kafka_has_deleted_needs_no_file(has_ended):
    key = PartitionKey("brief", Uuid(b"b" * 16), 0)
    listing = BucketListing(archive=Mock(), partitions=(key,))
    assert bool(list(check_topic_files(KEYS, listing, ended=[key.topic_id] * has_ended))) != has_ended
