"""The image mirrors a real Kafka under the settings of the Kubernetes example."""

import json
import os
import signal
from pathlib import Path

import pytest

from container.image import build_image
from container.pod import ImagePod, list_children
from kit.fault_injection import mounts
from kit.harnesses import daemon_ops, kafka_metadata
from kit.harnesses.daemon_ops import until
from kit.servers import kafka
from kit.servers.debian import output_of

pytestmark = [pytest.mark.full, pytest.mark.kafka, pytest.mark.s3]

EXTRAS = "azure.identity, azure.storage.blob, fastavro, grpc_tools.protoc, pyarrow.parquet"


@pytest.fixture
def buildah(tmp_path):
    command = build_image(tmp_path)
    yield command
    output_of(*command, "rm", "--all")
    output_of(*command, "rmi", "--all")


def test_image_mirrors_kafka_and_continues_in_a_new_container(tmp_path, buildah, minio_server, minio_bucket):
    bucket = minio_bucket.with_prefix("image")
    with mounts.ext4(tmp_path / "data", 8 << 30), kafka.running(tmp_path / "source") as source:
        pod = ImagePod(tmp_path, buildah, bootstrap=source.address, bucket=bucket, endpoint=minio_server.endpoint)
        daemon_ops.create(source, "t")
        sent = daemon_ops.fill(source, "t", 1)
        kafka_metadata.commit(source.address, "group", {"t": 1})
        with pod.run():
            pod.exec("copy", "--wait", "--roll")
            assert pod.exec("status").startswith("OK: ")
            check_contents(pod)
            check_orphans_are_reaped(pod.init_pid)
            assert pod.stop() == 0

        sent += daemon_ops.fill(source, "t", 1, start=len(sent))
        with pod.run():
            assert (pod.probe()["claim"], pod.probe()["epoch"]) == ("held", 1)
            pod.exec("copy", "--wait", "--roll")
            pod.exec("evict")
            daemon_ops.read_back(pod, "t", sent)
            assert pod.stop() == 0
        pod.exec("verify", "--deep")
        records = [json.loads(line) for line in pod.exec("cat", "t", "--json").splitlines()]
        assert [record["offset"] for record in records] == [message.offset for message in sent]


def check_contents(pod):
    status = Path(f"/proc/{pod.init_pid}/status").read_text()
    assert "\nUid:\t10001\t10001\t10001\t10001\n" in status
    assert f"\nCapEff:\t{0:016}\n" in status
    pod.run_program("python", "-c", f"import {EXTRAS}")
    pod.run_program("sh", "-c", "test ! -e /etc/machine-id && ! command -v gcc")
    assert "records are decoded by compiled modules" in pod.exec("doctor", "--all")
    # The example makes the root file system read-only.
    owned = pod.run_program("sh", "-c", "find / -xdev ! -readable -prune -o -user 10001 -print")
    assert [path for path in owned.splitlines() if not path.startswith(("/var/lib/tierd", "/tmp/"))] == []


def check_orphans_are_reaped(init_pid):
    """Kill the tierer while it has a child, which reads Kafka's group offsets."""
    (broker,) = list_children(init_pid)
    tierer = next(
        pid for pid in list_children(broker) if b"tierd.daemon.tierer" in Path(f"/proc/{pid}/cmdline").read_bytes()
    )
    (orphan,) = until("the tierer has a child", lambda: list_children(tierer) or None)
    os.kill(tierer, signal.SIGKILL)
    until("the orphan is reaped", lambda: not Path(f"/proc/{orphan}").exists())
