"""An HTTP proxy in front of an S3 server that injects the faults of a `FaultPlan`.

It accepts only the access key from the latest `rotate`, and re-signs requests for the server behind it. With a
`Provider`, it also emulates that provider.
"""

import re
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from pathlib import Path
from typing import BinaryIO

from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from kit.fault_injection.http_message import Message, read_request, read_response
from kit.fault_injection.s3_fault_plan import ERRORS, Fault, FaultPlan, RequestInfo, describe_request
from kit.fault_injection.s3_providers import ErrorResponse, Provider
from kit.servers.seaweedfs import ACCESS_KEY, SECRET_KEY

_CREDENTIAL = re.compile(r"Credential=([^/]+)/")
_HELD_S = 60.0
"""How long a stalled request is held if the client does not disconnect."""
_PIECES = 8
_DROP_S = 0.2


class S3FaultProxy:
    """Listens on a free loopback port. Each connection has a thread, which serves one request at a time."""

    def __init__(self, endpoint: str, plan: FaultPlan, provider: Provider | None = None) -> None:
        host, _, port = endpoint.removeprefix("http://").rpartition(":")
        self._server = (host, int(port))
        self.plan = plan
        self.provider = provider
        self._key = ACCESS_KEY
        self._rotations = 0
        self.refused_keys = 0
        self.date_offset = timedelta()
        """An offset that is added to the `Date` header of responses."""
        self.delay_s = 0.0
        """The time for which each request is held."""
        self.withholds_response: Callable[[RequestInfo], bool] = lambda request: False
        """Decides whether a request that the server has executed stays unanswered."""
        self._lock = threading.Lock()
        self._open: set[socket.socket] = set()
        self._threads: list[threading.Thread] = []
        self._closing = threading.Event()
        self._listening = socket.create_server(("127.0.0.1", 0), backlog=256)
        self.port: int = self._listening.getsockname()[1]
        self._accepting = threading.Thread(target=self._accept)
        self._accepting.start()

    @property
    def endpoint(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    def rotate(self, file: Path) -> None:
        """Write a new access key to the credentials *file*, and reject all other keys from now on."""
        with self._lock:
            self._rotations += 1
            self._key = f"KEY{self._rotations}"
        new = file.with_suffix(".new")
        new.write_text(f"[default]\naws_access_key_id = {self._key}\naws_secret_access_key = any\n")
        new.replace(file)

    def close(self) -> None:
        self._closing.set()
        with suppress(OSError):
            self._listening.shutdown(socket.SHUT_RDWR)
        self._listening.close()
        self._accepting.join()
        with self._lock:
            for one in self._open:
                with suppress(OSError):
                    one.shutdown(socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join()

    # --- connections -------------------------------------------------------------------------------------------------
    def _accept(self) -> None:
        while True:
            try:
                client, _ = self._listening.accept()
            except OSError:
                return
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._threads = [one for one in self._threads if one.is_alive()]
            self._threads.append(threading.Thread(target=self._serve, args=(client,)))
            self._threads[-1].start()

    def _serve(self, client: socket.socket) -> None:
        try:
            server = socket.create_connection(self._server, timeout=_HELD_S)
        except OSError:
            client.close()
            return
        server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with self._lock:
            self._open |= {client, server}
        with client, server, client.makefile("rb") as from_client, server.makefile("rb") as from_server:
            try:
                going = not self._closing.is_set()
                while going:
                    request = read_request(from_client, client)
                    going = request is not None and self._serve_request(request, client, server, from_server)
            except OSError, ValueError:
                _reset(client)
            finally:
                with self._lock:
                    self._open -= {client, server}

    def _serve_request(
        self, request: Message, client: socket.socket, server: socket.socket, responses: BinaryIO
    ) -> bool:
        """Serve one request, possibly with a fault. Return False if the connection must be closed."""
        found = _CREDENTIAL.search(request.header("authorization") or "")
        if found is None or found[1] != self._key:
            self.refused_keys += 1
            return _send_error(client, request, 403, "InvalidAccessKeyId")
        self._closing.wait(self.delay_s)
        fault = self.plan.draw(describe_request(request))
        if fault is Fault.RESET:
            return _reset(client)
        if fault is Fault.STALL:
            return self._stall(client)
        if fault is not None and fault in ERRORS and fault is not Fault.DONE_500:
            return _send_error(client, request, *ERRORS[fault])
        forwarded = self._corrupt_request(request) if fault is Fault.WRONG_BYTES else request
        provider = self.provider
        try:
            forwarded = forwarded if provider is None else provider.on_request(forwarded)
        except ErrorResponse as error:
            return _send_error(client, request, error.status, error.code, error.message)
        if forwarded is not request or self._key != ACCESS_KEY:
            forwarded = _signed(forwarded, self._server)
        server.sendall(forwarded.head(len(forwarded.body) if forwarded.body or forwarded.first[:3] == b"PUT" else None))
        server.sendall(forwarded.body)
        response = read_response(responses, request.first.split(b" ", 1)[0])
        if self.withholds_response(describe_request(request)):
            return self._stall(client)
        if provider is not None:
            response = provider.on_response(request, response)
        return self._send_response(fault, request, response, client)

    def _send_response(self, fault: Fault | None, request: Message, answer: Message, client: socket.socket) -> bool:
        if fault is Fault.LOST:
            return _reset(client)
        if fault is Fault.DONE_500:
            return _send_error(client, request, *ERRORS[fault])
        if self.date_offset:
            answer = answer.with_headers(date=format_datetime(datetime.now(UTC) + self.date_offset, usegmt=True))
        if fault is Fault.SKEWED:
            answer = answer.with_headers(date=self._wrong_date())
        if fault is Fault.WRONG_BYTES and request.first.startswith(b"GET") and answer.body:
            answer = Message(answer.first, answer.headers, self._flip_one_bit(answer.body))
        head = answer.head(None if request.first.startswith(b"HEAD") else len(answer.body))
        if fault is Fault.TRUNCATED:
            whole = head + answer.body
            client.sendall(whole[: self.plan.randrange(len(whole))])
            return False
        if fault is Fault.DRIP:
            return self._drip(client, head + answer.body)
        if fault is Fault.SLOW:
            return self._slowly(client, head + answer.body)
        client.sendall(head)
        client.sendall(answer.body)
        return (answer.header("connection") or "").lower() != "close"

    # --- faults ------------------------------------------------------------------------------------------------------
    def _stall(self, client: socket.socket) -> bool:
        """Send nothing until the client disconnects."""
        client.settimeout(_HELD_S)
        client.recv(1)
        return False

    def _drip(self, client: socket.socket, data: bytes) -> bool:
        """Send one byte at a time, fast enough that a read timeout never expires."""
        for at in range(len(data)):
            if self._closing.wait(_DROP_S):
                break
            client.sendall(data[at : at + 1])
        return False

    def _slowly(self, client: socket.socket, data: bytes) -> bool:
        step = max(1, len(data) // _PIECES)
        for at in range(0, len(data), step):
            self._closing.wait(_DROP_S / _PIECES / 2)
            client.sendall(data[at : at + step])
        return True

    def _corrupt_request(self, request: Message) -> Message:
        if not request.first.startswith(b"PUT"):
            return request
        return Message(request.first, request.headers, self._flip_one_bit(request.body))

    def _flip_one_bit(self, body: bytes) -> bytes:
        at = self.plan.randrange(len(body))
        return body[:at] + bytes([body[at] ^ (1 << self.plan.randrange(8))]) + body[at + 1 :]

    def _wrong_date(self) -> str:
        hours = self.plan.randrange(48) + 1
        skew = timedelta(hours=hours if self.plan.randrange(2) else -hours)
        return format_datetime(datetime.now(UTC) + skew, usegmt=True)


def _signed(request: Message, server: tuple[str, int]) -> Message:
    """Re-sign the request for what is actually forwarded."""
    host = f"{server[0]}:{server[1]}"
    method, path, version = request.first.decode().split(" ", 2)
    plain = request.with_headers(
        host=host, authorization=None, x_amz_date=None, x_amz_content_sha256=None, content_length=None
    )
    signed = AWSRequest(
        method=method, url=f"http://{host}{path}", data=request.body or None, headers=dict(plain.headers)
    )
    S3SigV4Auth(Credentials(ACCESS_KEY, SECRET_KEY), "s3", "us-east-1").add_auth(signed)
    return Message(f"{method} {path} {version}".encode(), tuple(signed.headers.items()), request.body)


def _send_error(
    client: socket.socket, request: Message, status: int, code: str, message: str = "injected fault"
) -> bool:
    """Send an S3 error response. For HEAD it has no body."""
    body = f"<?xml version='1.0'?><Error><Code>{code}</Code><Message>{message}</Message></Error>".encode()
    date = format_datetime(datetime.now(UTC), usegmt=True)
    head = f"HTTP/1.1 {status} {code}\r\nDate: {date}\r\nContent-Type: application/xml\r\nContent-Length: {len(body)}"
    client.sendall(f"{head}\r\n\r\n".encode() + (b"" if request.first.startswith(b"HEAD") else body))
    return True


def _reset(client: socket.socket) -> bool:
    """Make closing the socket send a TCP reset instead of an end of file."""
    with suppress(OSError):
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
    return False


@contextmanager
def s3_fault_proxy(
    endpoint: str, plan: FaultPlan | None = None, provider: Provider | None = None
) -> Iterator[S3FaultProxy]:
    """Run a proxy in front of `http://HOST:PORT`. Without *plan* there are no random faults."""
    proxy = S3FaultProxy(endpoint, plan or FaultPlan(0, 0), provider)
    try:
        yield proxy
    finally:
        proxy.close()
