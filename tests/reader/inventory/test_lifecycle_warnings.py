"""Archive mode warns about lifecycle rules that delete the objects it serves."""

import logging
from pathlib import Path

import pytest

from tierd.base.clock import SystemClock
from tierd.config.bucket import S3
from tierd.config.model import RemoteSettings
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.inventory.bucket_poller import BucketPoller
from tierd.remote.stores.factory import open_store
from tierd.remote.stores.s3.store import S3Store
from tierd.remote.wrappers.availability import MonitoredStore
from tierd.remote.wrappers.read_only import ReadOnlyStore
from tierd.storage.fs.posix_disk import PosixDisk


def test_expiration_rule_is_logged_once_and_writer_only_warnings_are_not(
    tmp_path: Path, moto_endpoint: str, caplog: pytest.LogCaptureFixture
) -> None:
    s3 = S3(endpoint=moto_endpoint, region="us-east-1", access_key_id="a", secret_access_key="s")
    bucket = open_store(
        "s3://trapped/p/", RemoteSettings(url="s3://trapped/p/", s3=s3), disk=PosixDisk(), clock=SystemClock()
    )
    plain = bucket.store
    assert isinstance(plain, S3Store)
    plain.client.create_bucket(Bucket="trapped")
    rule = {"ID": "old", "Status": "Enabled", "Filter": {"Prefix": "p/"}, "Expiration": {"Days": 9}}
    plain.client.put_bucket_lifecycle_configuration(Bucket="trapped", LifecycleConfiguration={"Rules": [rule]})  # type: ignore[list-item]
    catalog = Catalog.open(tmp_path / "catalog.sqlite")
    store = MonitoredStore(ReadOnlyStore(plain), SystemClock())
    inventory = BucketInventory(type(bucket)(store, bucket.keys, bucket.url), catalog)
    poller = BucketPoller(inventory, 3_600_000, forget=lambda _: None)

    with caplog.at_level(logging.WARNING, "tierd"):
        for _ in range(2):  # the daily repeat logs only new warnings
            poller.log_config_warnings()
    catalog.close()
    plain.close()
    (line,) = [record.getMessage() for record in caplog.records if record.name.startswith("tierd")]
    assert line.startswith("bucket: lifecycle rule 'old' (prefix 'p/') expires objects of this archive")
