"""The baseline: a 16-thread boto3 script that moves the same bytes as tierd and checks nothing.

It runs in a process of its own, like tierd. Each function is called there and returns the seconds that it took.
"""

import os
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import boto3
from botocore.config import Config

from bench.measure import MIB
from kit.servers.seaweedfs import ACCESS_KEY, SECRET_KEY

THREADS = 16
PIECE_BYTES = 8 * MIB
SMALL_OBJECT_BYTES = 1024


@dataclass(frozen=True, slots=True)
class BucketAddress:
    """A bucket on a server that accepts the test credentials."""

    endpoint: str
    name: str
    ca_file: Path | None = None

    def connect(self) -> Any:
        """Return a boto3 client that neither signs nor checksums payloads."""
        config = Config(
            max_pool_connections=THREADS,
            request_checksum_calculation="when_required",
            response_checksum_validation="when_required",
            s3={"addressing_style": "path", "payload_signing_enabled": False},
            proxies={},
        )
        return boto3.client(
            "s3",
            endpoint_url=self.endpoint,
            region_name="us-east-1",
            aws_access_key_id=ACCESS_KEY,
            aws_secret_access_key=SECRET_KEY,
            verify=str(self.ca_file) if self.ca_file else None,
            config=config,
        )


def upload(bucket: BucketAddress, files: Sequence[Path]) -> float:
    """PUT each file in pieces, plus two small objects."""
    pieces = []
    for number, file in enumerate(files):
        for start, size_bytes in _split(file.stat().st_size):
            pieces.append((f"baseline/{number}/{start}", file, start, size_bytes))
        pieces += [(f"baseline/{number}/{name}", file, 0, SMALL_OBJECT_BYTES) for name in ("indexes", "manifest")]

    def put(client: Any, piece: tuple[str, Path, int, int]) -> None:
        key, file, start, size_bytes = piece
        with file.open("rb", buffering=0) as source:
            body = os.pread(source.fileno(), size_bytes, start)
        client.put_object(Bucket=bucket.name, Key=key, Body=body)

    return _time_requests(bucket, put, pieces)


def download(bucket: BucketAddress, sizes: Mapping[str, int], directory: Path | None = None) -> float:
    """GET the objects with the given keys and *sizes* in pieces. With *directory*, write and fsync them there."""
    pieces = [(number, key, *piece) for number, key in enumerate(sizes) for piece in _split(sizes[key])]

    def get(client: Any, piece: tuple[int, str, int, int]) -> None:
        number, key, start, size_bytes = piece
        response = client.get_object(Bucket=bucket.name, Key=key, Range=f"bytes={start}-{start + size_bytes - 1}")
        body = response["Body"].read()
        if directory is not None:
            fd = os.open(directory / str(number), os.O_WRONLY | os.O_CREAT)
            try:
                os.pwrite(fd, body, start)
                os.fsync(fd)
            finally:
                os.close(fd)

    return _time_requests(bucket, get, pieces)


def list_prefixes(bucket: BucketAddress, prefixes: Sequence[str]) -> float:
    """Send one LIST for each prefix."""
    return _time_requests(
        bucket, lambda client, prefix: client.list_objects_v2(Bucket=bucket.name, Prefix=prefix), prefixes
    )


def _split(size_bytes: int) -> list[tuple[int, int]]:
    """Return the start and size of each piece."""
    return [(start, min(PIECE_BYTES, size_bytes - start)) for start in range(0, size_bytes, PIECE_BYTES)]


def _time_requests[Item](bucket: BucketAddress, send: Callable[[Any, Item], object], items: Iterable[Item]) -> float:
    with closing(bucket.connect()) as client, ThreadPoolExecutor(THREADS) as threads:
        started_s = time.perf_counter()
        for _ in threads.map(lambda item: send(client, item), items):
            pass
        return time.perf_counter() - started_s
