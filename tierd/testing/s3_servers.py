"""Temporary moto and MinIO servers on loopback, each with one empty bucket."""

import importlib.util
import os
import secrets
import shutil
import socket
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, cast

from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError
from botocore.session import Session

from tierd.base.errors import UsageError
from tierd.cli.common.server_process import ServerProcess, ServerStartFailed, environment_without
from tierd.testing import moto_server

if TYPE_CHECKING:
    from mypy_boto3_s3 import S3Client

DEFAULT_TIMEOUT_S = 60.0
_POLL_S = 0.05


@dataclass(frozen=True, slots=True, kw_only=True)
class S3Bucket:
    """An existing bucket, and how to connect to its server."""

    name: str
    endpoint: str
    access_key_id: str
    secret_access_key: str = field(repr=False)
    region: str = "us-east-1"


@contextmanager
def run_moto(*, timeout_s: float = DEFAULT_TIMEOUT_S) -> Iterator[S3Bucket]:
    """Run a moto server. It has its own process, so `moto.mock_aws` in a test does not reset it."""
    if any(importlib.util.find_spec(name) is None for name in ("moto", "flask", "flask_cors")):
        raise UsageError("moto's server is not installed: install tierd with the extra `tierd[moto]`")
    with tempfile.TemporaryDirectory(prefix="tierd-moto-") as directory:
        # Run as a script, which imports nothing from tierd. With -P, its directory is not added to sys.path.
        command = [sys.executable, "-P", moto_server.__file__]
        env = environment_without("AWS_", "MOTO_")
        process = ServerProcess("moto", command, log=Path(directory, "moto.log"), env=env)
        try:
            bucket = _describe_bucket(process.wait_for_line(moto_server.READY, timeout_s))
            _create_bucket(bucket, process, timeout_s)
            yield bucket
        finally:
            process.stop(kill=True)


@contextmanager
def run_minio(program: str | os.PathLike[str] = "minio", *, timeout_s: float = DEFAULT_TIMEOUT_S) -> Iterator[S3Bucket]:
    """Run a MinIO server. *program* is its executable, as a path or as a name on PATH."""
    executable = shutil.which(program)
    if executable is None:
        raise UsageError(f"cannot find {os.fspath(program)}: put MinIO on PATH, or pass its path to run_minio()")
    address = f"127.0.0.1:{_find_free_port()}"
    bucket = _describe_bucket(f"http://{address}")
    with tempfile.TemporaryDirectory(prefix="tierd-minio-") as directory:
        env = environment_without("MINIO_") | {
            "HOME": directory,
            "MINIO_ROOT_USER": bucket.access_key_id,
            "MINIO_ROOT_PASSWORD": bucket.secret_access_key,
            "MINIO_BROWSER": "off",
            "MINIO_UPDATE": "off",
        }
        command = [executable, "server", "--address", address, f"{directory}/data"]
        process = ServerProcess("MinIO", command, log=Path(directory, "minio.log"), env=env, capture_stdout=False)
        try:
            _create_bucket(bucket, process, timeout_s)
            yield bucket
        finally:
            process.stop(kill=True)


def check_bucket(bucket: S3Bucket) -> None:
    """Raise ServerStartFailed unless the bucket can be listed. A daemon would start anyway and keep retrying."""
    with closing(_connect(bucket)) as client:
        try:
            client.list_objects_v2(Bucket=bucket.name, MaxKeys=1)
        except (BotoCoreError, ClientError) as error:
            raise ServerStartFailed(f"cannot use the bucket {bucket.name!r}: {error}") from error


def _describe_bucket(endpoint: str) -> S3Bucket:
    return S3Bucket(name="tierd", endpoint=endpoint, access_key_id="tierd", secret_access_key=secrets.token_hex(16))


def _find_free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


def _create_bucket(bucket: S3Bucket, server: ServerProcess, timeout_s: float) -> None:
    """Create the bucket as soon as the server accepts requests. Raise ServerStartFailed."""
    deadline_s = time.monotonic() + timeout_s
    with closing(_connect(bucket)) as client:
        while server.exit_code is None:
            try:
                client.create_bucket(Bucket=bucket.name)
                return
            except (BotoCoreError, ClientError) as error:
                if time.monotonic() > deadline_s:
                    reason = f"was not ready within {timeout_s:g} s ({error})"
                    raise ServerStartFailed(server.describe_failure(reason)) from error
                time.sleep(_POLL_S)
    raise ServerStartFailed(server.describe_failure("did not start"))


def _connect(bucket: S3Bucket) -> S3Client:
    """Return a client that ignores the developer's AWS profile and proxy, and does not retry."""
    session = Session(session_vars={"profile": (None, None, None, None)})
    client = session.create_client(
        "s3",
        endpoint_url=bucket.endpoint,
        region_name=bucket.region,
        aws_access_key_id=bucket.access_key_id,
        aws_secret_access_key=bucket.secret_access_key,
        config=Config(proxies={}, retries={"total_max_attempts": 1}, s3={"addressing_style": "path"}),
    )
    return cast("S3Client", client)
