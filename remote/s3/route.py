"""Finds out from botocore where a bucket's requests go, and signs requests for that destination."""

import hmac
import re
import threading
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any
from urllib.parse import urlsplit

from botocore.auth import SIGNED_HEADERS_BLACKLIST, UNSIGNED_PAYLOAD, S3SigV4Auth

_SAMPLE_KEY = "key"
_SIGV4_SCOPE = re.compile(r"AWS4-HMAC-SHA256 Credential=.*/[0-9]{8}/([^/]+)/s3/aws4_request,")
_DEFAULT_PORTS = {"http": 80, "https": 443}


@dataclass(frozen=True, slots=True, kw_only=True)
class Route:
    """The destination of a bucket's requests."""

    scheme: str
    address: tuple[str, int]
    host: str
    """The value of the Host header."""
    bucket_path: str
    """The path of the bucket without a trailing slash. It is empty for a virtual-hosted bucket."""
    region: str
    user_agent: str


class _InterceptedError(Exception):
    """Carries a request out of botocore just before it would be sent."""


class RouteResolver:
    """Resolves routes by letting *client* prepare a GET, which is not sent. Thread-safe."""

    def __init__(self, client: Any) -> None:
        self._client = client
        self._thread = threading.local()
        client.meta.events.register("before-send.s3.GetObject", self._intercept)

    def resolve(self, bucket: str) -> Route | None:
        """Return the route, or None if it involves a proxy, an ARN or a signature other than plain SigV4."""
        self._thread.is_resolving = True
        try:
            self._client.get_object(Bucket=bucket, Key=_SAMPLE_KEY)
        except _InterceptedError as intercepted:
            return None if ":" in bucket else self._route_of(intercepted.args[0])
        finally:
            self._thread.is_resolving = False
        return None

    def _intercept(self, request: Any, **_: object) -> None:
        if getattr(self._thread, "is_resolving", False):
            raise _InterceptedError(request)

    def _route_of(self, request: Any) -> Route | None:
        url = urlsplit(request.url)
        scope = _SIGV4_SCOPE.match(request.headers.get("Authorization", b"").decode())
        has_proxy = self._client._endpoint.http_session._proxy_config.proxy_url_for(request.url)
        if has_proxy or scope is None or url.query or not url.hostname or not request.url.isascii():
            return None
        host = f"[{url.hostname}]" if ":" in url.hostname else url.hostname
        port = url.port or _DEFAULT_PORTS[url.scheme]
        return Route(
            scheme=url.scheme,
            address=(url.hostname, port),
            host=host if port == _DEFAULT_PORTS[url.scheme] else f"{host}:{port}",
            bucket_path=url.path.removesuffix(f"/{_SAMPLE_KEY}"),
            region=scope[1],
            user_agent=request.headers["User-Agent"].decode(),
        )


@dataclass(frozen=True, slots=True)
class Request:
    """A request without its body. The path and query are in SigV4's canonical form."""

    method: str
    path: str
    query: str
    headers: dict[str, str]
    context: dict[str, Any] = field(default_factory=dict)
    """Scratch space for botocore's signer."""

    def sign(self, route: Route, credentials: Any, unsigned_headers: str = "") -> bytes:
        """Return the signed request line and headers. *unsigned_headers* are complete lines."""
        signed: Any = Request(self.method, self.path, self.query, {"Host": route.host, **self.headers})
        _Signer(credentials.get_frozen_credentials(), "s3", route.region).add_auth(signed)
        target = f"{self.path}?{self.query}" if self.query else self.path
        lines = "".join([f"{name}: {value}\r\n" for name, value in signed.headers.items()])
        return (
            f"{self.method} {target} HTTP/1.1\r\n{lines}"
            f"Accept-Encoding: identity\r\nUser-Agent: {route.user_agent}\r\n{unsigned_headers}\r\n"
        ).encode()


class _Signer(S3SigV4Auth):
    """botocore's signer, adapted to `Request`. Its own request class spends most of the time on parsing and copying."""

    def payload(self, request: Any) -> str:
        return UNSIGNED_PAYLOAD

    def signature(self, string_to_sign: str, request: Any) -> Any:
        signer = _derive_signer(self.credentials.secret_key, self.credential_scope(request)).copy()
        signer.update(string_to_sign.encode())
        return signer.hexdigest()

    def headers_to_sign(self, request: Any) -> Any:
        headers = {name.lower(): value for name, value in request.headers.items()}
        return {name: headers[name] for name in sorted(headers) if name not in SIGNED_HEADERS_BLACKLIST}

    def signed_headers(self, headers_to_sign: Any) -> str:
        return ";".join(headers_to_sign)

    def canonical_request(self, request: Any) -> str:
        headers = self.headers_to_sign(request)
        lines = "".join([f"{name}:{' '.join(value.split())}\n" for name, value in headers.items()])
        return "\n".join((request.method, request.path, request.query, lines, ";".join(headers), UNSIGNED_PAYLOAD))


@lru_cache(maxsize=4)
def _derive_signer(secret_key: str, scope: str) -> hmac.HMAC:
    """Return an HMAC with SigV4's signing key, which changes daily. Callers must copy it."""
    key = f"AWS4{secret_key}".encode()
    for name in scope.split("/"):
        key = hmac.digest(key, name.encode(), "sha256")
    return hmac.new(key, digestmod="sha256")
