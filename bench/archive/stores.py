"""The object store that tierd is measured against: MinIO behind the latency proxy."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

from bench.archive.baseline import BucketAddress
from bench.archive.proxy import LatencyProxy, Network, Traffic
from kit.builders.certificates import CertificateAuthority
from kit.servers import minio

BUCKET = "bench"


@dataclass(frozen=True, slots=True)
class S3Store:
    """A MinIO bucket. tierd and the baseline reach it through the proxy."""

    proxy: LatencyProxy
    bucket: BucketAddress
    direct_bucket: BucketAddress
    """The same bucket without the proxy, for setup and checks."""

    @property
    def settings(self) -> list[str]:
        """The settings with which tierd reaches the server."""
        trust = [f"remote.s3.ca.bundle={self.bucket.ca_file}"] if self.bucket.ca_file else []
        return [f"remote.s3.endpoint={self.bucket.endpoint}", "remote.s3.region=us-east-1", *trust]

    def url(self, prefix: str) -> str:
        return f"s3://{BUCKET}/{prefix}/"

    def reset(self, network: Network) -> Traffic:
        """Apply *network* to later requests, and return the traffic since the previous call."""
        return self.proxy.reset(network)

    def list_sizes(self, prefix: str) -> dict[str, int]:
        """Return the size of each object under *prefix*."""
        with closing(self.direct_bucket.connect()) as client:
            pages = client.get_paginator("list_objects_v2").paginate(Bucket=BUCKET, Prefix=f"{prefix}/")
            return {entry["Key"]: entry["Size"] for page in pages for entry in page.get("Contents", ())}


@contextmanager
def open_store(scheme: str, directory: Path) -> Iterator[S3Store]:
    """Start an empty store. *scheme* is `http` or `https`."""
    authority = CertificateAuthority(directory / "tls") if scheme == "https" else None
    with minio.running() as server:
        server.bucket(BUCKET)
        upstream = server.endpoint.removeprefix("http://")
        with closing(LatencyProxy(upstream, authority.sign("proxy") if authority else None)) as proxy:
            bucket = BucketAddress(proxy.endpoint, BUCKET, authority.file if authority else None)
            yield S3Store(proxy, bucket, BucketAddress(server.endpoint, BUCKET))
