"""The daemon on a moto bucket with versioning, a lifecycle rule, and data in Glacier."""

from pathlib import Path
from typing import Any

import boto3
import pytest
from botocore.config import Config

from kit.checkers.kafka_responses import KafkaConnection
from kit.harnesses import daemon_ops
from kit.servers.daemon import running

pytestmark = pytest.mark.e2e

KEY = {"AWS_ACCESS_KEY_ID": "a", "AWS_SECRET_ACCESS_KEY": "s"}
STORAGE_ERROR = 56
MIB = 1024 * 1024


def create_versioned_bucket(endpoint: str, name: str) -> Any:
    """Create a versioned bucket with a lifecycle rule that expires objects after a year."""
    client: Any = boto3.client(
        "s3",
        endpoint_url=endpoint,
        region_name="us-east-1",
        aws_access_key_id="a",
        aws_secret_access_key="s",
        config=Config(s3={"addressing_style": "path"}),
    )
    client.create_bucket(Bucket=name)
    client.put_bucket_versioning(Bucket=name, VersioningConfiguration={"Status": "Enabled"})
    rule = {"ID": "old", "Status": "Enabled", "Filter": {"Prefix": ""}, "Expiration": {"Days": 365}}
    client.put_bucket_lifecycle_configuration(Bucket=name, LifecycleConfiguration={"Rules": [rule]})
    return client


def test_glacier_data_and_risky_bucket_settings_are_reported(tmp_path: Path, moto_endpoint: str) -> None:
    client = create_versioned_bucket(moto_endpoint, "frozen-e2e")
    sets = (
        *("--set", f"remote.s3.endpoint={moto_endpoint}"),
        *("--set", "remote.s3.region=us-east-1"),
        *("--set", "remote.s3.storage.class.log=DEEP_ARCHIVE"),
    )
    with running(tmp_path / "data", "s3://frozen-e2e/tier/", *sets, env=KEY) as tierd:
        sent = daemon_ops.fill(tierd, "cold", 1)
        daemon_ops.copy(tierd, roll=True)
        daemon_ops.evict(tierd)
        warm = daemon_ops.fill(tierd, "warm", 1)
        with KafkaConnection(tierd.address) as connection:
            assert daemon_ops.until("the fetch fails", lambda: connection.fetch("cold", 0, MIB).error) == STORAGE_ERROR
        daemon_ops.read_back(tierd, "warm", warm)
        status = tierd.status()
        (problem,) = [row for row in status["problems"] if row["where"] == "cold-0"]
        assert problem["kind"] == "frozen"
        suggested = problem["detail"].split("`")[1].split()[1:]
        notes = daemon_ops.until("the bucket check", lambda: (tierd.status()["bucket"] or {}).get("notes"))
        assert any("lifecycle rule 'old'" in note and "offsets will be lost" in note for note in notes)
        assert any("versioning is enabled" in note for note in notes)
        assert "note: lifecycle rule 'old'" in tierd.run_command("status", "--partitions").stdout

        assert "1 requested now" in tierd.run_command(*suggested).stdout
        daemon_ops.read_back(tierd, "cold", sent)
        assert [row for row in tierd.status()["problems"] if row["where"] == "cold-0"] == []
        assert tierd.stop() == 0
    client.close()
