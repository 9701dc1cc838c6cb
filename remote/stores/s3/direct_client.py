"""Sends the frequent S3 operations without botocore's request pipeline, which costs milliseconds per request.

botocore still provides the endpoint, credentials, signatures and error parsing, and the results and exceptions are
those of the boto3 client. That client handles everything else: other operations, proxies, unusual parameters and region
redirects. It also handles every request once a caller has registered an event handler on it or replaced a method.
"""

import hmac
import re
import ssl
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import IO, Any, cast
from urllib.parse import quote, unquote_plus, urlsplit
from xml.etree import ElementTree
from xml.etree.ElementTree import Element

import botocore.exceptions as boto
from botocore.auth import SIGNED_HEADERS_BLACKLIST, UNSIGNED_PAYLOAD, S3SigV4Auth
from botocore.httpsession import create_urllib3_context, get_cert_path
from botocore.parsers import RestXMLParser
from botocore.response import StreamingBody

from tierd.base.clock import Clock
from tierd.remote.stores.http.watchdog import S3Body, body_size, register_socket
from tierd.remote.stores.s3.client import CONNECT_TIMEOUT_S, RequestDefaults, S3Options, make_client, parse_time
from tierd.remote.stores.s3.credentials import CredentialCache
from tierd.remote.stores.s3.hedged_get import HedgedGet, HedgePolicy
from tierd.remote.stores.s3.http_connection import Connection, ConnectionPool, ResponseHead, poll_ready
from tierd.remote.stores.s3.responses import check_version_listing, reject_html
from tierd.remote.stores.s3.xml_documents import remove_namespaces
from tierd.remote.transfer.priority import current_priority

# --- Finds out from botocore where a bucket's requests go, and signs requests for that destination.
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


# --- The client, which chooses the path of each request.
_OPERATIONS = ("get_object", "head_object", "put_object", "upload_part", "list_objects_v2", "list_object_versions")
_CONTINUE_TIMEOUT_S = 1.0
_REDIRECT_STATUSES = (301, 302, 307)
_REDIRECT_CODES = ("PermanentRedirect", "AuthorizationHeaderMalformed", "IllegalLocationConstraintException")


@dataclass(frozen=True, slots=True)
class _Destination:
    route: Route
    pool: ConnectionPool

    def url(self, request: Request) -> str:
        return f"{self.route.scheme}://{self.route.host}{request.path}"


class DirectClient:
    """A boto3 client for one bucket, with a faster path for the frequent operations. Thread-safe.

    *on_hedge* is called with the key of each hedged GET, so that the additional request can be counted.
    """

    def __init__(
        self,
        bucket: str,
        options: S3Options,
        clock: Clock,
        hedging: HedgePolicy,
        on_hedge: Callable[[str], None],
        _credentials: CredentialCache | None = None,
    ) -> None:
        self._defaults = RequestDefaults(options)
        client: Any = make_client(options, _credentials)
        self.client = client
        self._bucket = bucket
        self._options = options
        self._clock = clock
        self._hedging = hedging
        self._on_hedge = on_hedge
        self._connect_timeout_s = min(options.timeout_ms / 1000, CONNECT_TIMEOUT_S)
        self._credentials = client._request_signer._credentials
        self._resolver = RouteResolver(self.client)
        self._lock = threading.Lock()
        self._codecs: dict[str, OperationCodec] = {}
        self._destination: _Destination | None = None
        self._is_resolved = False
        self._accepts_uploads = False
        """Whether the last upload succeeded. If so, the next does not spend a round trip on `Expect: 100-continue`."""
        self._is_customized = False
        events = self.client.meta.events
        for name in ("register", "register_first", "register_last"):
            setattr(events, name, self._noting_customization(getattr(events, name)))

    @property
    def credential_source(self) -> str:
        return str(self._credentials.method)

    def _noting_customization(self, register: Callable[..., None]) -> Callable[..., None]:
        def noting(*args: Any, **kwargs: Any) -> None:
            self._is_customized = True
            register(*args, **kwargs)

        return noting

    def send(self, operation: str, params: Mapping[str, Any]) -> Any:
        """Do what the boto3 method named *operation* does with *params* and the bucket."""
        is_direct = operation in _OPERATIONS and not self._is_customized and operation not in vars(self.client)
        if is_direct and (destination := self._resolve()) is not None:
            codec = self._codec(operation)
            if (request := self._encode(destination.route, codec, params)) is not None:
                try:
                    return self._exchange(destination, codec, request, params)
                except boto.ClientError as error:
                    if not _is_redirect(error.response):
                        raise
                return self._follow_redirect(operation, params)
        return getattr(self.client, operation)(Bucket=self._bucket, **params)

    def _follow_redirect(self, operation: str, params: Mapping[str, Any]) -> Any:
        """Repeat the request with botocore, which finds the bucket's region and remembers it for the next route."""
        if isinstance(body := params.get("Body"), S3Body):
            body.seek(0)
        try:
            return getattr(self.client, operation)(Bucket=self._bucket, **params)
        finally:
            with self._lock:
                self._is_resolved = False

    def _resolve(self) -> _Destination | None:
        if not self._is_resolved:
            self._credentials.get_frozen_credentials()  # a failing provider must not make threads queue for the lock
            with self._lock:
                if not self._is_resolved:
                    route, old = self._resolver.resolve(self._bucket), self._destination
                    if old is None or old.route != route:
                        self._destination = None if route is None else self._open(route)
                        if old is not None:
                            old.pool.drain()
                    self._is_resolved = True
        return self._destination

    def _open(self, route: Route) -> _Destination | None:
        tls = None
        if route.scheme == "https":
            verify = self.client._endpoint.http_session._verify
            if not verify:
                return None
            tls = create_urllib3_context()
            tls.check_hostname, tls.hostname_checks_common_name = True, False
            try:
                tls.load_verify_locations(get_cert_path(verify))
            except OSError:
                return None  # botocore reports it with each request
        timeout_s, max_idle = self._options.timeout_ms / 1000, self._options.connections
        return _Destination(
            route, ConnectionPool(route.address, tls, self._clock, timeout_s=timeout_s, max_idle=max_idle)
        )

    def _codec(self, operation: str) -> OperationCodec:
        if (codec := self._codecs.get(operation)) is None:
            meta = self.client.meta
            model = meta.service_model.operation_model(meta.method_to_api_mapping[operation])
            codec = self._codecs[operation] = OperationCodec(model)
        return codec

    def _encode(self, route: Route, codec: OperationCodec, params: Mapping[str, Any]) -> Request | None:
        if codec.method == "PUT" and not isinstance(params.get("Body"), bytearray | S3Body):
            return None
        complete = dict(params)
        self._defaults(complete, codec.model)
        if (encoded := codec.encode(complete)) is None:
            return None
        key_path = "" if codec.is_listing else f"/{quote(params['Key'], safe='/~')}"
        return Request(codec.method, (route.bucket_path + key_path) or "/", *encoded)

    def _exchange(
        self, destination: _Destination, codec: OperationCodec, request: Request, params: Mapping[str, Any]
    ) -> Any:
        body = params.get("Body")
        expects_continue = isinstance(body, S3Body) and not self._accepts_uploads
        unsigned_headers = "" if body is None else f"Content-Length: {body_size(body)}\r\n"
        if expects_continue:
            unsigned_headers += "Expect: 100-continue\r\n"
        message = request.sign(destination.route, self._credentials, unsigned_headers)
        connection = self._connect(destination, request)
        register_socket(connection.sock)
        try:
            if codec.model.has_streaming_output:
                return self._get(destination, connection, codec, request, message, params["Key"])
            try:
                if isinstance(body, S3Body):
                    _send_stream(connection, message, body, expects_continue=expects_continue)
                else:
                    connection.send(message if body is None else message + body)
                head = connection.wait_for_head()
                content = b"" if request.method == "HEAD" else connection.read_body(head)
            except BaseException:
                self._accepts_uploads = False
                destination.pool.discard(connection)
                raise
        except TimeoutError as error:
            raise boto.ReadTimeoutError(endpoint_url=destination.url(request), error=error) from error
        except OSError as error:
            raise boto.ConnectionClosedError(endpoint_url=destination.url(request), error=error) from error
        if body is not None:
            self._accepts_uploads = head.status < 300
        if body is not None and head.status >= 300:
            destination.pool.discard(connection)  # MinIO closes it without notice if it has not read the body
        else:
            destination.pool.release(connection)
        return self._parse(codec, head, content)

    def _connect(self, destination: _Destination, request: Request) -> Connection:
        try:
            return destination.pool.acquire(self._connect_timeout_s)
        except ssl.SSLError as error:
            raise boto.SSLError(endpoint_url=destination.url(request), error=error) from error
        except TimeoutError as error:
            raise boto.ConnectTimeoutError(endpoint_url=destination.url(request), error=error) from error
        except OSError as error:
            raise boto.EndpointConnectionError(endpoint_url=destination.url(request), error=error) from error

    def _get(
        self,
        destination: _Destination,
        connection: Connection,
        codec: OperationCodec,
        request: Request,
        message: bytes,
        key: str,
    ) -> Any:
        delay_s = self._hedging.delay_ms(current_priority()) / 1000

        def send_hedge(byte_range: str | None) -> Connection | None:
            hedge = request if byte_range is None else replace(request, headers=request.headers | {"range": byte_range})
            return self._send_hedge(destination, hedge, key, delay_s) if self._hedging.try_hedge() else None

        response = HedgedGet(destination.pool, connection, delay_s, send_hedge)
        try:
            sent_ms = self._clock.monotonic_ms()
            connection.send(message)
            head = response.wait_for_head()
            self._hedging.record_latency(self._clock.monotonic_ms() - sent_ms)
            if head.status >= 300:
                raise self._error(codec, head, response.read_error_body(head))
            result = codec.decode(head.status, head.headers, None)
        except BaseException:
            response.close()
            raise
        if head.length is None:
            response.close()
            result.pop("ContentLength", None)
        return result | {"Body": StreamingBody(cast("IO[bytes]", response), head.length or 0)}

    def _send_hedge(self, destination: _Destination, request: Request, key: str, delay_s: float) -> Connection | None:
        """Send a hedge, or return None if that fails. The first response is not read meanwhile, so connect briefly."""
        message = request.sign(destination.route, self._credentials)
        with suppress(OSError):
            connection = destination.pool.acquire(min(2 * delay_s, self._connect_timeout_s))
            with suppress(OSError):
                connection.send(message)
                self._on_hedge(key)
                return connection
            destination.pool.discard(connection)
        return None

    def _parse(self, codec: OperationCodec, head: ResponseHead, content: bytes) -> Any:
        if head.status >= 300:
            raise self._error(codec, head, content)
        if not content:
            return codec.decode(head.status, head.headers, None)
        reject_html(codec.model.name, content)
        with suppress(ElementTree.ParseError):
            document = ElementTree.fromstring(content)  # noqa: S314
            if document.tag != "Error":
                return codec.decode(head.status, head.headers, document)
        raise self._error(codec, replace(head, status=500), content)  # S3 may report a failure after status 200

    def _error(self, codec: OperationCodec, head: ResponseHead, content: bytes) -> Exception:
        response = {"status_code": head.status, "headers": head.headers, "body": content}
        parsed: Any = RestXMLParser().parse(response, codec.model.output_shape)
        error: Exception = self.client.exceptions.from_code(parsed["Error"].get("Code"))(parsed, codec.model.name)
        return error

    def drain(self) -> None:
        """Close the connections as they become idle. Requests in flight continue."""
        if (destination := self._destination) is not None:
            destination.pool.drain()

    def close(self) -> None:
        """Close the connections, and interrupt the direct requests in flight."""
        if (destination := self._destination) is not None:
            destination.pool.close()
        self.client.close()


def _send_stream(connection: Connection, message: bytes, body: S3Body, *, expects_continue: bool) -> None:
    """Send a request with a large body. Stop early if the server refuses it."""
    connection.send(message)
    while expects_continue and not connection.may_continue and connection.head is None:
        if not poll_ready([connection], _CONTINUE_TIMEOUT_S):
            break  # the server ignores Expect
        connection.receive_head()
    while piece := body.read():
        connection.send(piece)
        if connection.head is not None:
            break


def _is_redirect(response: Mapping[str, Any]) -> bool:
    """Return whether an error response may mean that the bucket is in another region."""
    code, metadata = response["Error"].get("Code"), response["ResponseMetadata"]
    names_region = code == "400" and "x-amz-bucket-region" in metadata["HTTPHeaders"]  # HEAD has no error code
    return metadata["HTTPStatusCode"] in _REDIRECT_STATUSES or code in _REDIRECT_CODES or names_region


# --- Converts boto3 parameters to an HTTP request, and a successful response to boto3's result.
# botocore interprets its service model on every call. Here the model is compiled into lookup tables once per operation.
_SCALARS: Mapping[str, Callable[[str], Any]] = {
    "string": str,
    "integer": int,
    "long": int,
    "boolean": lambda text: text == "true",
    "timestamp": parse_time,
}
_PYTHON_TYPES = {"string": str, "integer": int, "long": int, "boolean": bool}
_METADATA = "x-amz-meta-"
_LISTING_QUERIES = {
    "ListObjectsV2": {"list-type": "2", "encoding-type": "url"},
    "ListObjectVersions": {"versions": "", "encoding-type": "url"},
}
_VERSION_LISTS = {"Version": "Versions", "DeleteMarker": "DeleteMarkers"}
"""The list in the result for each kind of element in a listing of versions."""


class OperationCodec:
    """The codec of one S3 operation whose request has no XML body. *model* is botocore's `OperationModel`."""

    def __init__(self, model: Any) -> None:
        self.model = model
        self.method: str = model.http["method"]
        self.is_listing = model.name in _LISTING_QUERIES
        self._required = frozenset(model.input_shape.required_members) - {"Bucket"}
        self._inputs = {
            name: (location, shape.serialization["name"], _PYTHON_TYPES[shape.type_name])
            for name, shape in model.input_shape.members.items()
            if (location := shape.serialization.get("location")) and shape.type_name in _PYTHON_TYPES
        }
        self._output_headers = {
            shape.serialization["name"].lower(): (name, _SCALARS[shape.type_name])
            for name, shape in model.output_shape.members.items()
            if shape.serialization.get("location") == "header" and name != "Expires"  # it need not be a valid date
        }
        self._has_metadata = "Metadata" in model.output_shape.members
        self._parse_xml = _compile_parser(model.output_shape) if self.is_listing else None

    def encode(self, params: Mapping[str, Any]) -> tuple[str, dict[str, str]] | None:
        """Return the query string and the headers, or None if botocore must encode or reject *params*.

        The query is in SigV4's canonical form, and header names are lowercase.
        """
        if not self._required <= params.keys() or params.get("Key") == "":
            return None
        query = dict(_LISTING_QUERIES.get(self.model.name, {}))
        headers = {}
        for name, value in params.items():
            if name == "Body" and self.method == "PUT":
                continue
            if name == "Metadata" and self.model.name == "PutObject":
                if not all(isinstance(text, str) and _is_token(field) for field, text in value.items()):
                    return None
                headers.update({_METADATA + field.lower(): text for field, text in value.items()})
                continue
            location, wire_name, python_type = self._inputs.get(name, ("", "", None))
            if type(value) is not python_type or name in ("Bucket", "EncodingType"):
                return None
            text = str(value).lower() if python_type is bool else str(value)
            if location == "header":
                headers[wire_name.lower()] = text
            elif location == "querystring":
                query[wire_name] = quote(text, safe="")
        values = "".join(headers.values())
        lacks_key_md5 = "SSECustomerKey" in params and "SSECustomerKeyMD5" not in params
        if lacks_key_md5 or not (values.isascii() and values.isprintable()):
            return None
        return "&".join(f"{name}={text}" for name, text in sorted(query.items())), headers

    def decode(self, status: int, headers: Mapping[str, str], document: Element | None) -> dict[str, Any]:
        """Return the result of a successful response, without the body of a GET. Raise VersionsUnreadable."""
        result: dict[str, Any] = {"ResponseMetadata": {"HTTPStatusCode": status, "HTTPHeaders": headers}}
        metadata = {}
        for header, text in headers.items():
            if (output := self._output_headers.get(header)) is not None:
                result[output[0]] = output[1](text)
            elif header.startswith(_METADATA):
                metadata[header.removeprefix(_METADATA)] = text
        if self._has_metadata:
            result["Metadata"] = metadata
        if self._parse_xml is not None and document is not None:
            if self.model.name == "ListObjectVersions":
                remove_namespaces(document)
                check_version_listing(document)
            result |= self._parse_xml(document)
            if "DeleteMarkers" in result:
                _add_positions(result, document)
            if result.get("EncodingType") == "url":
                _unquote_listing(result)
        return result


def _is_token(name: str) -> bool:
    return name.isascii() and name.replace("-", "").replace("_", "").isalnum()


def _compile_parser(shape: Any) -> Callable[[Element], Any]:
    """Return a function that converts an XML element of *shape*. Its lists must be flattened, as in ListObjectsV2."""
    if shape.type_name != "structure":
        convert = _SCALARS[shape.type_name]
        return lambda element: convert(element.text or "")
    members = {}
    for name, member in shape.members.items():
        is_list = member.type_name == "list"
        parser = _compile_parser(member.member if is_list else member)
        members[member.serialization.get("name", name)] = (name, parser, is_list)

    def parse_structure(element: Element) -> dict[str, Any]:
        result: dict[str, Any] = {}
        for child in element:
            if (found := members.get(child.tag.rpartition("}")[2])) is None:
                continue
            name, parse, is_list = found
            if is_list:
                result.setdefault(name, []).append(parse(child))
            else:
                result[name] = parse(child)
        return result

    return parse_structure


def _add_positions(page: dict[str, Any], document: Element) -> None:
    """Give each version and delete marker its `Position` in the response, which boto3's separate lists lose."""
    entries = {tag: iter(page.get(name, ())) for tag, name in _VERSION_LISTS.items()}
    for position, element in enumerate(document):
        if element.tag in entries:
            next(entries[element.tag])["Position"] = position


def _unquote_listing(page: dict[str, Any]) -> None:
    for name in page.keys() & {"Prefix", "Delimiter", "StartAfter", "KeyMarker", "NextKeyMarker"}:
        page[name] = unquote_plus(page[name])
    for kind in ("Contents", "CommonPrefixes", *_VERSION_LISTS.values()):
        name = "Prefix" if kind == "CommonPrefixes" else "Key"
        for entry in page.get(kind, ()):
            if name in entry:
                entry[name] = unquote_plus(entry[name])
