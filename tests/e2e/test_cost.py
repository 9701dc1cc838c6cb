"""`tierd cost` matches the request count of a real S3 server, and `tierd plan` predicts it."""

import json
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from kit.clients.traffic import Message
from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import alter, copy, create, evict, fill, http, read_back, until
from kit.servers.daemon import Daemon, running
from kit.servers.seaweedfs import SeaweedServer
from tierd.cli.common.control_client import send_request

pytestmark = [pytest.mark.e2e, pytest.mark.s3]

SETTINGS = {
    "remote.part.bytes": "5MiB",
    "remote.compression": "none",  # `plan` cannot know how well the records compress
    "http.address": "127.0.0.1:0",
    "prices.write.requests": "2",
    "prices.read.requests": "1",
    "prices.egress": "1024",
    "prices.storage.standard": "1024",
}


@dataclass
class Metered:
    """Topics `big` (two segments, one of them multipart) and `small`. Their segments are closed but not uploaded."""

    daemon: Daemon
    weed: SeaweedServer
    bucket: str
    before: int
    """The server's request count for the bucket before the daemon started."""
    config: Path
    sent: list[Message] = field(default_factory=list)

    @property
    def counted(self) -> int:
        return self.weed.requests(self.bucket) - self.before

    def run_json(self, capsys: pytest.CaptureFixture[str], *words: str | Path) -> dict[str, Any]:
        result = tierd(capsys, *words, "--json", "--data", self.daemon.data, "-c", self.config)
        assert result.code == 0, result.err
        document: dict[str, Any] = json.loads(result.out)
        return document


@pytest.fixture
def metered(weed_server: SeaweedServer, tmp_path: Path) -> Iterator[Metered]:
    bucket, config = weed_server.bucket(f"metered-{uuid4().hex}"), tmp_path / "tierd.toml"
    settings = {"remote.s3.endpoint": weed_server.endpoint, **SETTINGS}
    config.write_text("".join(f"{name} = {json.dumps(value)}\n" for name, value in settings.items()))
    # SeaweedFS counts a request after it has responded.
    before = until("CreateBucket is counted", lambda: weed_server.requests(bucket) or None)
    with running(tmp_path / "data", f"s3://{bucket}/p/", "-c", str(config), env=weed_server.env) as daemon:
        found = Metered(daemon, weed_server, bucket, before, config)
        create(daemon, "big", segment_bytes=str(6656 * 1024), remote_log_copy_disable="true")
        create(daemon, "small")
        found.sent += fill(daemon, "big", 7)
        fill(daemon, "small", 1)
        send_request(daemon.control, "copy", roll=True, wait=False)
        yield found


def test_plan_predicts_and_cost_counts_the_requests(metered: Metered, capsys: pytest.CaptureFixture[str]) -> None:
    daemon = metered.daemon
    (planned,) = (row for row in metered.run_json(capsys, "plan")["topics"] if row["topic"] == "big")
    alter(daemon, "big", remote_log_copy_disable="false")
    copy(daemon, roll=True)
    evict(daemon)
    read_back(daemon, "big", metered.sent)

    def settled() -> dict[str, Any] | None:
        """Return the report if it matches the server's count and no request arrived meanwhile."""
        first = metered.counted
        document = metered.run_json(capsys, "cost", "--no-listing")
        return document if document["total"]["requests"] == first == metered.counted else None

    document = until("the same count", settled)
    topics = {topic["topic"]: topic for topic in document["topics"]}
    assert topics.keys() == {"big", "small", None}
    assert document["total"]["requests_cost"] == pytest.approx(sum(row["requests_cost"] for row in topics.values()))
    check_plan(planned, topics["big"])
    check_bytes_and_money(topics["big"], sum(len(row.value or b"") for row in metered.sent))

    assert 'tierd_bucket_requests_total{operation="UploadPart",topic="big"} 2.0' in http(daemon, "/metrics")
    assert daemon.stop() == 0
    kept = metered.run_json(capsys, "cost", "--no-listing")
    assert kept["total"]["requests"] >= document["total"]["requests"]
    assert kept["total"]["requests_cost"] >= document["total"]["requests_cost"]
    assert metered.run_json(capsys, "cost", "--no-listing", "--month", "2001-01")["total"]["requests"] == 0


def check_plan(planned: dict[str, Any], used: dict[str, Any]) -> None:
    wanted = planned["upload"]["requests"]
    counted = {row["operation"]: row["requests"] for row in used["operations"]}
    assert (planned["segments"], planned["partitions"]) == (used["segments"], 1) == (2, 1)
    assert {name: counted[name] for name in wanted if name not in ("PutObject", "ListObjectsV2")} == {
        "CreateMultipartUpload": 1,
        "UploadPart": 2,
        "CompleteMultipartUpload": 1,
    }
    # The plan counts the head and the topic file once; the daemon may have written them several times.
    assert -2 <= counted["PutObject"] - wanted["PutObject"] <= 8
    assert planned["stored_bytes"] == pytest.approx(used["stored_bytes"], rel=0.01)


def check_bytes_and_money(used: dict[str, Any], log_bytes: int) -> None:
    counted = {row["operation"]: row for row in used["operations"]}
    assert counted["UploadPart"]["sent_bytes"] + counted["PutObject"]["sent_bytes"] > log_bytes
    assert counted["GetObject"]["received_bytes"] > log_bytes
    assert used["stored_bytes"] <= used["sent_bytes"]
    writes = sum(row["requests"] for row in used["operations"] if row["class"] == "write")
    reads = sum(row["requests"] for row in used["operations"] if row["class"] == "read")
    assert used["requests_cost"] == pytest.approx((2 * writes + reads) / 1000)
    assert used["egress_cost"] == pytest.approx(used["received_bytes"] / 2**20)
    assert used["storage_cost_per_month"] == pytest.approx(used["stored_bytes"] / 2**20)
