"""Hanging or failing uploads of one partition do not block the others, and status reports them."""

from pathlib import Path

import pytest

from kit.fault_injection.s3_fault_plan import Fault, RequestInfo, always
from kit.fault_injection.s3_proxy import s3_fault_proxy
from kit.harnesses import bucket, daemon_ops
from kit.servers.daemon import running
from kit.servers.seaweedfs import SeaweedServer

pytestmark = [pytest.mark.e2e, pytest.mark.s3]

BAD, GOOD = "hanging", ("fine-0", "fine-1", "fine-2")
SETS = (
    *("--set", "segment.bytes=1MiB"),
    *("--set", "remote.copy.threads=2"),
    *("--set", "remote.request.timeout.ms=1s"),
    *("--set", "remote.retry.max.ms=1s"),
    *("--set", "remote.s3.region=us-east-1"),
)


def test_failing_partition_does_not_block_others(tmp_path: Path, weed_server: SeaweedServer) -> None:
    def is_bad_upload(request: RequestInfo) -> bool:
        return request.method == "PUT" and f"/{BAD}-" in request.path

    plan = always([Fault.STALL, Fault.DRIP, Fault.INTERNAL], only=is_bad_upload)
    remote_bucket = bucket.in_s3(weed_server, "one-bad")
    with s3_fault_proxy(weed_server.endpoint, plan) as bad:
        sets = (*SETS, "--set", f"remote.s3.endpoint={bad.endpoint}")
        with running(tmp_path / "data", remote_bucket.url, *sets, env=remote_bucket.env) as tierd:
            daemon_ops.fill(tierd, BAD, 2)
            daemon_ops.until("the bad one is tried", lambda: plan.done.total() > 0)
            for topic in GOOD:
                daemon_ops.fill(tierd, topic, 2)
            for topic in GOOD:
                daemon_ops.until(f"{topic} is copied", lambda topic=topic: tierd.partition(topic)["copied_to"])  # type: ignore[misc]
            assert not tierd.partition(BAD)["copied_to"]
            waiting = daemon_ops.until(
                "status reports the retry",
                lambda: (now := tierd.partition(BAD)["waiting"]) and now["reason"] == "retrying" and now,
            )
            assert "failed" in waiting["detail"]
            plan.stop()
            daemon_ops.until("the bad one is copied, too", lambda: tierd.partition(BAD)["copied_to"])
            assert tierd.stop() == 0
