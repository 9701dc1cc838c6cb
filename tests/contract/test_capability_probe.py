"""The capability probe, against every backend and against servers that lack a feature."""

from collections.abc import Callable
from dataclasses import fields
from typing import Any

import pytest

from kit.servers import seaweedfs
from tierd.base.clock import SystemClock
from tierd.base.errors import RemoteUnavailable
from tierd.remote import crc
from tierd.remote.errors import AccessRefused
from tierd.remote.store import ObjectStore
from tierd.remote.stores.http.retry import RetryPolicy
from tierd.remote.stores.s3.capability_probe import ProbeReport, probe
from tierd.remote.stores.s3.client import S3Options
from tierd.remote.stores.s3.store import S3Store

MISSING = {
    "azurite": {"checksum_stored", "part_checksums"},
    "moto": {"checksum_stored", "checksum_verified"},
    "old_minio": {"part_checksums"},
    "ceph": {"checksum_stored", "checksum_verified", "part_checksums"},
}


def test_probe_reports_each_servers_features_and_cleans_up(store: ObjectStore, request: pytest.FixtureRequest) -> None:
    report = probe(store, "p/")
    missing = {field.name for field in fields(report) if not getattr(report, field.name)}
    assert missing == MISSING.get(request.node.callspec.params["store"], set())
    assert report.one_writer
    assert report.usable
    assert len([feature for feature, supported, _ in report.table() if not supported]) == len(missing)
    assert list(store.list("p/")) == []
    assert list(store.list_uploads("p/")) == []


class LimitedStore(S3Store):
    """Simulates a server without conditional requests or without part checksums."""

    lacks: tuple[str, ...] = ()

    def call(self, key: str, method: Callable[..., Any], **params: Any) -> Any:
        if "parts" in self.lacks and ("ChecksumAlgorithm" in params or "ChecksumType" in params):
            raise RemoteUnavailable("500")
        if "conditions" in self.lacks:
            params = {name: value for name, value in params.items() if name not in ("IfMatch", "IfNoneMatch")}
        return super().call(key, method, **params)


def limited_store(endpoint: str, *lacks: str) -> LimitedStore:
    options = S3Options(
        endpoint=endpoint, region="us-east-1", path_style=True, access_key_id="a", secret_access_key="s"
    )
    store = LimitedStore("older", options, clock=SystemClock(), policy=RetryPolicy(first_ms=1))
    store.lacks = lacks
    store.client.create_bucket(Bucket="older")
    return store


@pytest.mark.parametrize("lacks", ["conditions", "parts"])
def test_missing_feature_is_detected_and_worked_around(moto_endpoint: str, lacks: str) -> None:
    store = limited_store(moto_endpoint, lacks)
    report = probe(store, "p/")
    assert report.one_writer == (lacks != "conditions")
    assert report.multipart
    assert report.part_checksums == store.features.part_checksums == (lacks != "parts")
    upload = store.begin_upload("k")
    upload.put_part(1, b"x", crc32c=crc.crc32c(b"x"))
    assert upload.complete().size == 1
    store.close()


@pytest.mark.s3
def test_probe_raises_access_refused_for_wrong_credentials(weed_server: seaweedfs.SeaweedServer) -> None:
    name = weed_server.bucket("locked-bucket")
    options = S3Options(
        endpoint=weed_server.endpoint,
        region="us-east-1",
        path_style=True,
        access_key_id=seaweedfs.ACCESS_KEY,
        secret_access_key="wrong",
    )
    store = S3Store(name, options, clock=SystemClock())
    with pytest.raises(AccessRefused, match="check credentials"):
        probe(store, "p/")
    store.close()


def test_report_table_has_a_row_for_every_feature() -> None:
    report = ProbeReport(**dict.fromkeys([field.name for field in fields(ProbeReport)], False))
    assert len(report.table()) == len(fields(ProbeReport))
    assert not report.usable
