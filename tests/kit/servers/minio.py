"""MinIO for tests: a real S3 server on a loopback port, stopped by its process id.

It accepts the same credentials as the SeaweedFS server, so its client options and the S3 fault proxy work with it.
"""

import hashlib
import json
import os
import secrets
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from urllib.request import Request, urlopen

from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from botocore.exceptions import BotoCoreError, ClientError
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from kit.ports import free_ports
from kit.servers.seaweedfs import ACCESS_KEY, SECRET_KEY, options
from tierd.remote.stores.s3.client import make_client

CURRENT = "2025.01"
OLD = "2024.12"
"""The last release that requires Content-MD5 on DeleteObjects."""
START_S = 60


@dataclass(frozen=True, slots=True)
class S3Server:
    """A running S3 server that accepts the test credentials."""

    endpoint: str
    folder: Path
    pid: int

    def bucket(self, name: str) -> str:
        """Create a bucket and return its name."""
        with closing(make_client(options(self.endpoint))) as client:
            client.create_bucket(Bucket=name)
        return name

    def administer(self, operation: str, body: bytes = b"") -> None:
        """Send a request to MinIO's admin API. *operation* includes the query string."""
        url = f"{self.endpoint}/minio/admin/v3/{operation}"
        request = AWSRequest("PUT", url, data=body)
        S3SigV4Auth(Credentials(ACCESS_KEY, SECRET_KEY), "s3", "us-east-1").add_auth(request)
        urlopen(Request(url, body, dict(request.headers), method="PUT"), timeout=30).close()

    def add_user(self, policy: Mapping[str, object]) -> dict[str, str]:
        """Create a user who has only *policy*, and return its credentials as environment variables."""
        name, secret = f"user-{secrets.token_hex(4)}", secrets.token_hex(16)
        self.administer(f"add-canned-policy?name={name}", json.dumps(policy).encode())
        self.administer(f"add-user?accessKey={name}", _encrypt({"secretKey": secret, "status": "enabled"}))
        self.administer(f"set-user-or-group-policy?policyName={name}&userOrGroup={name}&isGroup=false")
        return {"AWS_ACCESS_KEY_ID": name, "AWS_SECRET_ACCESS_KEY": secret}

    @property
    def env(self) -> dict[str, str]:
        """Credentials for a child process."""
        return {"AWS_ACCESS_KEY_ID": ACCESS_KEY, "AWS_SECRET_ACCESS_KEY": SECRET_KEY}


def _encrypt(document: Mapping[str, str]) -> bytes:
    """Encrypt a short request body as the admin API requires: PBKDF2 and AES-GCM, in one final fragment."""
    salt, nonce = os.urandom(32), os.urandom(8)
    cipher = AESGCM(hashlib.pbkdf2_hmac("sha256", SECRET_KEY.encode(), salt, 8192))
    associated = b"\x80" + cipher.encrypt(nonce + bytes(4), b"", None)
    sealed = cipher.encrypt(nonce + (1).to_bytes(4, "little"), json.dumps(document).encode(), associated)
    return salt + b"\x02" + nonce + sealed


def command(version: str = CURRENT) -> str | None:
    """The binary that `.ci/run` installs for *version*, otherwise any `minio` on PATH, otherwise None."""
    installed = Path.home() / ".cache" / "tierd-tests" / f"minio-{version}" / "bin" / "minio"
    return str(installed) if installed.exists() else shutil.which("minio")


@contextmanager
def running(version: str = CURRENT) -> Iterator[S3Server]:
    """Start an empty server. It is ready when the block begins, and is stopped and removed afterwards."""
    minio = command(version)
    if minio is None:
        raise FileNotFoundError("minio: install conda-forge's minio-server")
    (port,) = free_ports(1)
    with tempfile.TemporaryDirectory(prefix="tierd-minio-") as name:
        folder = Path(name)
        env = {
            "PATH": os.environ.get("PATH", ""),
            "HOME": name,
            "MINIO_ROOT_USER": ACCESS_KEY,
            "MINIO_ROOT_PASSWORD": SECRET_KEY,
            "MINIO_UPDATE": "off",
            "MINIO_BROWSER": "off",
        }
        arguments = [minio, "server", "--address", f"127.0.0.1:{port}", str(folder / "data")]
        with (folder / "minio.out").open("wb") as output:
            process = subprocess.Popen(arguments, env=env, stdout=output, stderr=output, cwd=folder)
        try:
            server = S3Server(f"http://127.0.0.1:{port}", folder, process.pid)
            wait_until_ready(server, process, folder / "minio.out")
            yield server
        finally:
            process.kill()
            process.wait()


def wait_until_ready(server: S3Server, process: subprocess.Popen[bytes], log: Path, limit_s: float = START_S) -> None:
    """Poll until the server lists its buckets. Raises RuntimeError with the end of *log* if it exits or times out."""
    deadline = time.monotonic() + limit_s
    with closing(make_client(options(server.endpoint))) as client:
        while process.poll() is None and time.monotonic() < deadline:
            try:
                client.list_buckets()
                return
            except BotoCoreError, ClientError:
                time.sleep(0.1)
    raise RuntimeError(f"the S3 server did not start: {log.read_text(errors='replace')[-2000:]}")
