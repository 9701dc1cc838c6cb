"""Fake AWS credential sources on loopback: instance metadata (IMDSv2), STS and the container endpoint.

The same server acts as a bucket that accepts only the most recently issued credentials.
"""

import json
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs

BODY = b"what is in the bucket"
_SESSION = "imds-session"
_KEY = re.compile(r"Credential=([^/]+)/")


class FakeCredentialServer:
    """A test sets the lifetime of credentials (`ttl_s`) and whether the sources are `unavailable`."""

    def __init__(self) -> None:
        self.ttl_s = 300
        self.unavailable = False
        self.token = "first"
        """The token that a web identity or a container must present."""
        self.issued: list[str] = []
        """The access keys that were issued, in order."""
        self.used: list[str] = []
        """The access keys of the requests that the bucket accepted."""
        self.refused = 0
        self._lock = threading.Lock()
        self._server = _Server(self)
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.05,))
        self._thread.start()

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self._server.server_address[1]}"

    def close(self) -> None:
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()

    def revoke(self) -> None:
        """Invalidate all credentials issued so far."""
        with self._lock:
            self.issued.append("revoked")

    def issue(self) -> dict[str, str]:
        with self._lock:
            name = f"KEY{len(self.issued)}"
            self.issued.append(name)
        until = datetime.now(UTC) + timedelta(seconds=self.ttl_s)
        return {
            "AccessKeyId": name,
            "SecretAccessKey": f"secret-{name}",
            "Token": f"session-{name}",
            "Expiration": until.strftime("%Y-%m-%dT%H:%M:%SZ"),
        }

    def accepts(self, authorization: str, session: str | None) -> bool:
        """Whether a request is signed with the most recently issued credentials."""
        found = _KEY.search(authorization)
        with self._lock:
            good = bool(found and self.issued and found[1] == self.issued[-1] and session == f"session-{found[1]}")
            if good and found:
                self.used.append(found[1])
            else:
                self.refused += 1
        return good


@contextmanager
def running() -> Iterator[FakeCredentialServer]:
    cloud = FakeCredentialServer()
    try:
        yield cloud
    finally:
        cloud.close()


class _Server(ThreadingHTTPServer):
    daemon_threads = True

    def __init__(self, cloud: FakeCredentialServer) -> None:
        self.cloud = cloud
        super().__init__(("127.0.0.1", 0), _Handler)


class _Handler(BaseHTTPRequestHandler):
    server: _Server

    def do_PUT(self) -> None:
        good = self.path == "/latest/api/token" and self.headers["x-aws-ec2-metadata-token-ttl-seconds"]
        self._answer(200 if good and not self.server.cloud.unavailable else 503, _SESSION.encode())

    def do_POST(self) -> None:
        asked = parse_qs(self.rfile.read(int(self.headers["Content-Length"])).decode())
        good = asked["Action"] == ["AssumeRoleWithWebIdentity"] and asked["WebIdentityToken"] == [
            self.server.cloud.token
        ]
        if self.server.cloud.unavailable or not good:
            self._answer(400, _error("InvalidIdentityToken", sts=True))
            return
        self._answer(200, _assumed(self.server.cloud.issue()))

    def do_GET(self) -> None:
        if self.path.startswith("/latest/"):
            self._metadata()
        elif self.path == "/container":
            good = self.headers["Authorization"] == self.server.cloud.token and not self.server.cloud.unavailable
            self._answer(200 if good else 401, json.dumps(self.server.cloud.issue()).encode() if good else b"")
        elif self.server.cloud.accepts(self.headers.get("Authorization", ""), self.headers.get("X-Amz-Security-Token")):
            self._answer(200, BODY)
        else:
            self._answer(400, _error("ExpiredToken"))

    def _metadata(self) -> None:
        if self.server.cloud.unavailable or self.headers["x-aws-ec2-metadata-token"] != _SESSION:
            self._answer(401, b"")
        elif self.path.endswith("/security-credentials/"):
            self._answer(200, b"the-role")
        else:
            self._answer(200, json.dumps({"Code": "Success", "Type": "AWS-HMAC", **self.server.cloud.issue()}).encode())

    def _answer(self, status: int, body: bytes) -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("ETag", '"e"')
        self.send_header("Last-Modified", "Tue, 01 Dec 2026 00:00:00 GMT")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        """Suppress request logging."""


def _assumed(given: dict[str, str]) -> bytes:
    """Return the STS response."""
    named = {"SessionToken" if name == "Token" else name: text for name, text in given.items()}
    elements = "".join(f"<{name}>{text}</{name}>" for name, text in named.items())
    arn = "<Arn>arn:aws:sts::1:assumed-role/r/s</Arn>"
    user = f"<AssumedRoleUser>{arn}<AssumedRoleId>a</AssumedRoleId></AssumedRoleUser>"
    action, space = "AssumeRoleWithWebIdentity", "https://sts.amazonaws.com/doc/2011-06-15/"
    result = f"<{action}Result><Credentials>{elements}</Credentials>{user}</{action}Result>"
    return f'<{action}Response xmlns="{space}">{result}</{action}Response>'.encode()


def _error(code: str, *, sts: bool = False) -> bytes:
    inner = f"<Error><Code>{code}</Code><Message>no</Message></Error>"
    return (f"<ErrorResponse>{inner}</ErrorResponse>" if sts else inner).encode()
