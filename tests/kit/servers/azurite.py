"""Azurite, the emulator of Azure Blob Storage, on a loopback port and with an account and a key of its own."""

import base64
import http.client
import os
import re
import secrets
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from kit.builders.certificates import CertificateAuthority
from kit.fakes.scripted_http import Exchange, scripted_server
from tierd.base.clock import SystemClock
from tierd.config.model import RemoteSettings
from tierd.remote.stores.factory import open_store
from tierd.storage.fs.posix_disk import PosixDisk

PROGRAM = Path.home() / ".cache/tierd-tests/azurite-3.38.0/node_modules/.bin/azurite-blob"
ACCOUNT, KEY = "tierdtests", base64.b64encode(b"the key of the test account").decode()


@dataclass(frozen=True)
class Azurite:
    url: str
    """The account URL."""
    ca_file: Path | None

    @property
    def connection_string(self) -> str:
        return f"AccountName={ACCOUNT};AccountKey={KEY};BlobEndpoint={self.url}"

    def client(self):
        """Return the SDK's client, for what tierd does not do and to check what it did."""
        from azure.storage.blob import BlobServiceClient

        verify = str(self.ca_file or "") or True
        return BlobServiceClient.from_connection_string(self.connection_string, connection_verify=verify)

    def create_container(self) -> str:
        with self.client() as client:
            return client.create_container(f"test-{secrets.token_hex(4)}").container_name

    def sas_token(self, container: str, permissions: str = "rwdl", *, hours: int = 1) -> str:
        from azure.storage.blob import generate_container_sas

        expiry = datetime.now(UTC) + timedelta(hours=hours)
        return generate_container_sas(ACCOUNT, container, KEY, permission=permissions, expiry=expiry)


def open_container(name: str, **settings):
    """Return a store with the credentials in the environment."""
    return open_store(f"az://{name}/", RemoteSettings(**settings), disk=PosixDisk(), clock=SystemClock()).store


@contextmanager
def running(*, oauth: bool = False) -> Iterator[Azurite]:
    """Start an empty server, or skip the test. With *oauth*, it uses TLS and also accepts unsigned access tokens."""
    pytest.importorskip("azure.storage.blob", reason="needs the extra `azure`")
    if not PROGRAM.exists():
        pytest.skip("needs Azurite, which .ci/run installs")
    with tempfile.TemporaryDirectory(prefix="tierd-azurite-") as folder:
        words = [PROGRAM, "--blobHost", "127.0.0.1", "--blobPort", "0", "--inMemoryPersistence", "--silent"]
        words += ["--disableTelemetry", "--skipApiVersionCheck"]
        authority = CertificateAuthority(Path(folder)) if oauth else None
        if authority is not None:
            issued = authority.sign("azurite")
            words += ["--oauth", "basic", "--cert", issued.certificate, "--key", issued.key]
        env = {"PATH": os.environ["PATH"], "HOME": folder, "AZURITE_ACCOUNTS": f"{ACCOUNT}:{KEY}"}
        with subprocess.Popen(words, env=env, cwd=folder, stdout=subprocess.PIPE, text=True) as process:
            try:
                ready = next(filter(None, (re.search(r"listens on (\S+)", line) for line in process.stdout)))
                yield Azurite(f"{ready[1]}/{ACCOUNT}", authority and authority.file)
            finally:
                process.kill()


@dataclass
class Reply:
    status: int
    headers: dict[str, str]
    body: bytes


@contextmanager
def proxy_to(server: Azurite, edit: Callable[[Exchange, Reply], object]) -> Iterator[str]:
    """Yield an account URL whose responses pass through *edit*, which adds what Azurite lacks."""

    def forward(exchange: Exchange) -> None:
        with closing(http.client.HTTPConnection(server.url.split("/")[2], timeout=60)) as connection:
            connection.request(exchange.method, exchange.target, exchange.read_body(), exchange.headers)
            response = connection.getresponse()
            headers = {name.lower(): value for name, value in response.getheaders()}
            reply = Reply(response.status, headers, response.read())
        edit(exchange, reply)
        headers.pop("transfer-encoding", None)
        if exchange.method != "HEAD":
            headers["content-length"] = str(len(reply.body))
        lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        exchange.sock.sendall(f"HTTP/1.1 {reply.status} X\r\n{lines}\r\n".encode() + reply.body)

    with scripted_server() as proxy:
        proxy.default = forward
        yield f"{proxy.endpoint}/{ACCOUNT}"
