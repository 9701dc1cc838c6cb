"""`tierd why` and `tierd retention`, with a running daemon, with a stopped one, and with only the bucket."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Producer

from kit.harnesses.bucket import BucketFixture, in_folder
from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import alter, copy, create, fill, until
from kit.servers.daemon import Daemon, running

pytestmark = pytest.mark.e2e

LIMITS = {"retention_bytes": "2500000", "local_retention_bytes": "1200000"}


@pytest.fixture(scope="module")
def place(
    tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest, bucket_kind: str
) -> Iterator[tuple[Daemon, BucketFixture]]:
    """Topic `t` has five segments in both tiers, and limits that retention has not applied yet. Topic `local` is not
    tiered."""
    folder = tmp_path_factory.mktemp("asking")
    bucket: BucketFixture = in_folder(folder) if bucket_kind == "file" else request.getfixturevalue("weed_bucket")
    bucket = bucket.with_prefix("asking")
    sets = ("--set", "log.retention.check.interval.ms=1d", "--set", "remote.head.interval.ms=100", *bucket.set_args)
    with running(folder / "data", bucket.url, *sets, env=bucket.env) as daemon:
        create(daemon, "t", segment_bytes="1048576", local_retention_ms="-1")
        create(daemon, "local", segment_bytes="1048576", remote_storage_enable="false", retention_bytes="1200000")
        fill(daemon, "t", 4)
        fill(daemon, "local", 3)
        copy(daemon, roll=True)
        alter(daemon, "t", **LIMITS)  # set after the upload, which triggers retention immediately
        get = bucket.bucket.store.get
        until("the settings", lambda: any(b"2500000" in get(key) for key in bucket.glob("tierd/topics/t-*")))
        yield daemon, bucket


def why(capsys: pytest.CaptureFixture[str], daemon: Daemon, partition: str, *words: str) -> dict[str, Any] | None:
    result = tierd(capsys, "why", partition, *words, "--json", *daemon.location_args)
    assert result.code == 0, result.err
    found: dict[str, Any] | None = json.loads(result.out)["why"]
    return found


def test_why_reports_the_reason_and_its_details(
    place: tuple[Daemon, BucketFixture], capsys: pytest.CaptureFixture[str]
) -> None:
    daemon, _ = place
    assert why(capsys, daemon, "t-0") is None, "all of it is copied"
    on_disk, in_bucket = why(capsys, daemon, "t-0", "--local"), why(capsys, daemon, "t-0", "--remote")
    assert on_disk is not None
    assert in_bucket is not None
    assert (on_disk["reason"], on_disk["detail"]) == ("due", "the segment has exceeded local.retention.bytes")
    assert (in_bucket["reason"], in_bucket["start"]) == ("due", 0)
    not_tiered = why(capsys, daemon, "local-0")
    assert not_tiered is not None
    assert not_tiered["reason"] == "untiered"

    create(daemon, "tx", segment_bytes="1048576")
    producer = Producer({"bootstrap.servers": daemon.address, "transactional.id": "writer-7"})
    producer.init_transactions(60)
    producer.begin_transaction()
    for _ in range(30):
        producer.produce("tx", bytes(60_000))
    producer.flush(60)

    def closed_segment():
        found = why(capsys, daemon, "tx-0")  # until the roll is reported, it may describe the active segment
        return found and found["reason"] != "active" and found

    pinned = until("a closed segment", closed_segment)
    assert (pinned["reason"], pinned["start"]) == ("pinned", 0)
    assert "transactional id writer-7, open since 20" in pinned["detail"]
    assert "end the transaction" in pinned["next"]
    result = tierd(capsys, "why", "tx-0", "--local", *daemon.location_args)
    assert [line.split(":")[0] for line in result.out.splitlines()] == ["tx-0", "reason", "next"]
    assert "reason: an open transaction blocks the upload: the segment is not uploaded: " in result.out
    producer.abort_transaction(60)
    assert tierd(capsys, "why", "nothing-0", *daemon.location_args).code == 2


def rows(document: dict[str, Any], topic: str, tier: str) -> list[tuple[int, int, str]]:
    return [
        (row["start"], row["stop"], row["rule"])
        for partition in document["partitions"]
        if partition["topic"] == topic
        for row in partition["rows"]
        if row["tier"] == tier
    ]


def test_retention_preview_is_the_same_from_daemon_files_and_bucket(
    place: tuple[Daemon, BucketFixture], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    daemon, bucket = place
    for name, value in bucket.env.items():
        monkeypatch.setenv(name, value)

    def preview(*where: str | Path) -> dict[str, Any]:
        result = tierd(capsys, "retention", "--dry-run", "--json", *where)
        assert result.code == 0, result.err
        document: dict[str, Any] = json.loads(result.out)
        return document

    online = preview(*daemon.location_args)
    assert online["running"]
    assert online["trouble"] is None
    assert daemon.stop() == 0
    offline = preview(*daemon.location_args)
    assert not offline["running"]
    stopped = why(capsys, daemon, "t-0", "--local")
    assert stopped is not None
    assert (stopped["reason"], stopped["detail"]) == ("unknown", "tierd is not running")
    bucket_only = preview("--remote", bucket.url, *bucket.config(daemon.data.with_name("tierd.toml")))
    assert {row["topic"] for row in bucket_only["partitions"]} == {"t"}

    (found,) = (row for row in online["partitions"] if row["topic"] == "t")
    assert found["log_start_then"] > 0
    assert found["local_bytes"] > found["log_bytes"] > 0
    for topic, tier in (("t", "local"), ("t", "remote"), ("local", "local")):
        assert rows(online, topic, tier) == rows(offline, topic, tier) != []
    assert {rule for _, _, rule in rows(online, "t", "local")} == {"retention.bytes", "local.retention.bytes"}
    assert {rule for _, _, rule in rows(online, "local", "local")} == {"retention.bytes"}
    assert rows(bucket_only, "t", "remote") == rows(online, "t", "remote")
