"""The direct request path: its equivalence with botocore, and its handling of connections."""

import io
import socket
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import botocore.auth
import pytest
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from kit.fakes.scripted_http import WAIT_S, accept
from tierd.base.clock import SystemClock
from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.remote.crc import crc32c
from tierd.remote.errors import AccessRefused, RequestTimedOut, SourceChanged
from tierd.remote.store import FileRange
from tierd.remote.stores.http.retry import RetryPolicy
from tierd.remote.stores.s3.client import S3Options, make_client
from tierd.remote.stores.s3.direct_client import RouteResolver
from tierd.remote.stores.s3.store import S3Upload
from tierd.remote.transfer.concurrency import ConcurrencyLimiter

KEY = "a b/../ü+%&=?#~//x.log"
LARGE = bytes(range(256)) * 2048
LISTING = b"""<?xml version="1.0"?><ListBucketResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/"><Name>bucket</Name>
<Prefix>a%2Fb</Prefix><KeyCount>2</KeyCount><EncodingType>url</EncodingType><IsTruncated>false</IsTruncated><New>1</New>
<Contents><Key>a+b%2B%C3%BC</Key><LastModified>2024-01-02T03:04:05.678Z</LastModified><ETag>&quot;e&quot;</ETag>
<Size>7</Size><Owner><ID>o</ID></Owner><ChecksumAlgorithm>CRC32C</ChecksumAlgorithm><StorageClass/></Contents>
<CommonPrefixes><Prefix>c%20d/</Prefix></CommonPrefixes></ListBucketResult>"""
SDK_HEADERS = {"amz-sdk-invocation-id", "amz-sdk-request", "user-agent", "expect", "authorization", "x-amz-date"}


def put(store, data=b"x", key="k", **arguments):
    return store.put(key, data, crc32c=crc32c(data), **arguments)


def through_botocore(store):
    store.client.meta.events.register("before-send.s3", lambda **_: None)
    return store


def serve_anything(exchange):
    exchange.read_body()
    body = LISTING if "list-type" in exchange.target else b"" if exchange.method == "PUT" else b"data"
    exchange.respond(206 if "range" in exchange.headers else 200, body, x_amz_meta_name="v", x_amz_storage_class="S")


def send_every_request(store):
    pages = list(store.pages("a b/ü", {"StartAfter": "a+/", "Delimiter": "/", "ContinuationToken": "t/=+"}))
    head = dict(store.head_object(KEY))
    del head["ResponseMetadata"], pages[0]["ResponseMetadata"]
    return [
        pages,
        head,
        store.get(KEY, 2, 6, if_match='"e"'),
        store.get_with_info(KEY),
        put(store, b"", KEY, if_none_match=True, metadata={"Tierd-A": "two  words"}),
        put(store, LARGE, KEY, if_match='"e"'),
        S3Upload(store, KEY, "id/+=", None, store.features).put_part(3, LARGE, crc32c=crc32c(LARGE)),
    ]


def is_signed_correctly(exchange, monkeypatch, region="eu-x"):
    """Sign the request as it arrived with botocore's unmodified signer, and compare."""
    received = exchange.headers
    names = received["authorization"].partition("SignedHeaders=")[2].partition(",")[0].split(";")
    assert {name for name in received if name.startswith("x-amz-")} | {"host"} <= set(names)
    signed_at = datetime.strptime(received["x-amz-date"], botocore.auth.SIGV4_TIMESTAMP).replace(tzinfo=UTC)
    request = AWSRequest(exchange.method, f"http://host{exchange.target}", {name: received[name] for name in names})
    signer = botocore.auth.S3SigV4Auth(Credentials("a", "s", received.get("x-amz-security-token")), "s3", region)
    signer.payload = lambda _: received["x-amz-content-sha256"]
    with monkeypatch.context() as patch:
        patch.setattr(botocore.auth, "get_current_datetime", lambda: signed_at)
        signer.add_auth(request)
    return request.headers["Authorization"] == received["authorization"]


@pytest.mark.parametrize(
    "options",
    [
        {"sse": "aws:kms", "kms_key_id": "id", "requester_pays": True, "classes": {"log": "STANDARD_IA"}},
        {"sse": "customer", "session_token": "token"},
    ],
    ids=["kms", "customer"],
)
def test_both_paths_send_the_same_requests_and_return_the_same(scripted, connect, options, tmp_path, monkeypatch):
    (tmp_path / "key").write_bytes(bytes(range(32)))
    options = options | {"customer_key_file": tmp_path / "key"}
    scripted.default = serve_anything
    results = send_every_request(connect(options))
    direct, scripted.exchanges = scripted.exchanges, []
    assert results == send_every_request(through_botocore(connect(options)))

    def essentials(exchange):
        path, _, query = exchange.target.partition("?")
        headers = {name: value for name, value in exchange.headers.items() if name not in SDK_HEADERS}
        return exchange.method, path, sorted(query.split("&")), headers, crc32c(exchange.body)

    assert [essentials(exchange) for exchange in direct] == [essentials(exchange) for exchange in scripted.exchanges]
    assert not any("amz-sdk-request" in exchange.headers for exchange in direct)
    assert all("amz-sdk-request" in exchange.headers for exchange in scripted.exchanges)
    assert all(is_signed_correctly(exchange, monkeypatch) for exchange in direct)
    assert len({exchange.sock for exchange in direct}) == 1


@pytest.mark.parametrize("scripted", ["http"], indirect=True)
def test_both_paths_raise_the_same_errors(scripted, connect):
    stores = connect(), through_botocore(connect())
    page = b"<html><body>maintenance</body></html>"
    responses = [
        (404, b"<Error><Code>NoSuchKey</Code><Message>m</Message></Error>"),
        (503, b"<Error><Code>SlowDown</Code><Message>m</Message></Error>"),
        (200, b"<Error><Code>InternalError</Code><Message>m</Message></Error>"),
        (412, b""),
        (502, page),
        (200, page),
        (200, LISTING[:-9]),
    ]
    for status, body in responses:
        scripted.default = lambda exchange, status=status, body=body: (
            exchange.read_body(),
            exchange.respond(status, body),
        )
        for request in (put, lambda store: list(store.list(""))):
            errors = []
            for store in stores:
                with pytest.raises(TierdError) as raised:
                    request(store)
                errors.append(raised.type)
            assert errors[0] is errors[1], (status, body)


@pytest.mark.parametrize("scripted", ["http"], indirect=True)
def test_header_injection_is_not_sent(scripted, connect):
    with pytest.raises(TierdError):
        put(connect(), metadata={"name": "a\r\nx-amz-acl: public-read"})
    assert not scripted.exchanges


@pytest.mark.parametrize(
    ("options", "bucket", "expected"),
    [
        ({"region": "eu-west-1"}, "bucket", ("bucket.s3.eu-west-1.amazonaws.com", 443, "", "eu-west-1")),
        ({"region": "eu-west-1"}, "a.b.c", ("s3.eu-west-1.amazonaws.com", 443, "/a.b.c", "eu-west-1")),
        ({"endpoint": "http://s3.invalid:81"}, "bucket", ("bucket.s3.invalid:81", 81, "", "r")),
        ({"endpoint": "http://[::1]:80/base", "path_style": True}, "bucket", ("[::1]", 80, "/base/bucket", "r")),
        ({"proxy": "http://127.0.0.1:1"}, "bucket", None),
    ],
)
def test_route_follows_botocore_without_a_request(options, bucket, expected, monkeypatch):
    monkeypatch.delenv("AWS_ENDPOINT_URL", raising=False)
    defaults = {"region": "r", "proxy": "none", "access_key_id": "a", "secret_access_key": "s"}
    client = make_client(S3Options(**defaults | options))
    monkeypatch.setattr(client._endpoint.http_session, "send", lambda _: pytest.fail("a request was sent"))
    route = RouteResolver(client).resolve(bucket)
    assert (route and (route.host, route.address[1], route.bucket_path, route.region)) == expected


def test_region_redirect_is_followed_and_remembered(scripted, connect, monkeypatch):
    def serve(exchange):
        if "/eu-y/" in exchange.headers["authorization"]:
            accept(exchange)
        else:
            exchange.read_body()
            exchange.refuse(301, "PermanentRedirect", x_amz_bucket_region="eu-y")

    scripted.default, store = serve, connect()
    put(store, LARGE)
    assert scripted.exchanges[-1].body == LARGE
    scripted.exchanges.clear()
    put(store)
    (exchange,) = scripted.exchanges
    assert "amz-sdk-request" not in exchange.headers
    assert is_signed_correctly(exchange, monkeypatch, "eu-y")


def test_expect_is_used_until_an_upload_succeeds(scripted, connect):
    store = connect()
    scripted.script = [lambda exchange: exchange.refuse(400, "EntityTooLarge")]
    with pytest.raises(TierdError, match="EntityTooLarge"):
        put(store, LARGE)
    put(store, LARGE)
    put(store, LARGE)
    assert ["expect" in exchange.headers for exchange in scripted.exchanges] == [True, True, False]
    assert scripted.exchanges[0].sock is not scripted.exchanges[1].sock, "the first request is incomplete"


@pytest.mark.parametrize("then", ["closes", "stops reading"])
def test_error_response_during_the_body_is_reported(scripted, connect, then):
    store, finished = connect(), threading.Event()

    def refuse(exchange):
        exchange.refuse(403, "AccessDenied")
        return exchange.hang_up() if then == "closes" else finished.wait(WAIT_S)

    scripted.script = [accept, refuse]
    put(store)
    with pytest.raises(AccessRefused):
        put(store, bytes(32 << 20))
    finished.set()


def test_changed_file_is_not_sent_completely_and_not_retried(scripted, connect, tmp_path):
    (tmp_path / "source").write_bytes(LARGE)
    received = threading.Event()
    scripted.default = lambda exchange: (exchange.read_body(), received.set())
    with (tmp_path / "source").open("rb") as file, pytest.raises(SourceChanged):
        connect(policy=RetryPolicy()).put("k", FileRange(file.fileno(), 0, len(LARGE)), crc32c=crc32c(LARGE) ^ 1)
    assert received.wait(WAIT_S)
    assert [len(exchange.body) < len(LARGE) for exchange in scripted.exchanges] == [True]


def test_chunked_and_close_delimited_responses_are_read(scripted, connect):
    store = connect()
    chunked = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
    for piece in (LISTING[:10], LISTING[10:]):
        chunked += b"%x;a=b\r\n%s\r\n" % (len(piece), piece)
    scripted.script = [
        lambda exchange: exchange.sock.sendall(chunked + b"0\r\nTrailer: x\r\n\r\n"),
        lambda exchange: (exchange.sock.sendall(b"HTTP/1.0 200 OK\r\n\r\n" + LISTING), exchange.hang_up()),
        lambda exchange: (exchange.sock.sendall(chunked), exchange.hang_up()),
    ]
    assert [info.key for _ in range(2) for info in store.list("")] == ["a b+ü"] * 2
    assert len(scripted.connections) == 1
    with pytest.raises(RemoteUnavailable):
        list(store.list(""))


def test_connection_that_the_server_closed_is_replaced(scripted, connect):
    store = connect()
    put(store)
    socket.socket.shutdown(scripted.connections[0], socket.SHUT_RDWR)
    put(store)
    assert len(scripted.connections) == 2


def test_unread_body_is_not_taken_for_the_next_response(scripted, connect):
    store = connect()
    scripted.default = lambda exchange: exchange.respond(206, LARGE * 2)
    assert store.pieces("k", 0, 2 * len(LARGE), next) == LARGE
    assert store.get("k") == LARGE * 2


@pytest.mark.parametrize("path", [lambda store: store, through_botocore], ids=["direct", "botocore"])
def test_connections_are_pooled_and_load_the_ca_bundle_once(scripted, connect, path, monkeypatch):
    loads, load = [], ssl.SSLContext.load_verify_locations
    monkeypatch.setattr(ssl.SSLContext, "load_verify_locations", lambda *args: (loads.append(args), load(*args)))
    store, together = path(connect()), threading.Barrier(8, timeout=WAIT_S)
    scripted.default = lambda exchange: (together.wait(), accept(exchange))
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda _: put(store), range(16)))
    assert len(scripted.connections) == 8
    assert len(loads) == scripted.endpoint.startswith("https")


@pytest.mark.parametrize("scripted", ["https"], indirect=True)
def test_certificate_for_another_host_is_refused(scripted, connect, monkeypatch):
    address, create = ("127.0.0.1", int(scripted.endpoint.rpartition(":")[2])), socket.create_connection
    monkeypatch.setattr(socket, "create_connection", lambda _, timeout: create(address, timeout))
    with pytest.raises(RemoteUnavailable, match="certificate verify failed"):
        put(connect({"endpoint": "https://other.invalid"}))


def test_close_interrupts_a_request(scripted, connect):
    store = connect({"timeout_ms": 600_000})
    scripted.default = lambda exchange: (store.close(), exchange.stall())
    with pytest.raises(RemoteUnavailable):
        store.head("k")


def test_limiter_learns_of_bytes_and_timeouts(scripted, connect):
    limiter, recorded = ConcurrencyLimiter(SystemClock()), []
    limiter.record_bytes, initial = recorded.append, limiter.limit
    store = connect(limiter=limiter)
    scripted.default = serve_anything
    put(store, LARGE)
    store.get("k")
    store.pieces("k", 0, 4, list)
    assert recorded == [len(LARGE), 4, 4]
    scripted.default = lambda exchange: exchange.stall()
    with pytest.raises(RequestTimedOut):
        connect({"timeout_ms": 50}, limiter=limiter).get("k")
    assert limiter.limit < initial


def test_connection_is_not_reused_after_connection_close(scripted, connect):
    store = connect()
    scripted.script = [lambda exchange: exchange.respond(200, b"data", Connection="close")]
    store.get("k")
    put(store)
    assert len(scripted.connections) == 2


def test_connection_is_not_reused_after_a_refused_upload(scripted, connect):
    store = connect()
    scripted.script = [lambda exchange: (exchange.read_body(), exchange.refuse(403, "AccessDenied"))]
    with pytest.raises(AccessRefused):
        put(store)
    put(store)
    assert len(scripted.connections) == 2


def test_connection_is_not_reused_while_a_body_is_outstanding(scripted, connect):
    store = connect()
    scripted.script = [lambda exchange: exchange.respond(206, LARGE, sent_bytes=0)]
    store.pieces("k", 0, len(LARGE), lambda pieces: None)
    put(store)
    assert len(scripted.connections) == 2


def test_truncated_body_is_an_error(scripted, connect):
    scripted.default = lambda exchange: (exchange.respond(206, LARGE, sent_bytes=100), exchange.hang_up())
    with pytest.raises(RemoteUnavailable, match="closed before the end"):
        connect().get("k", 0, len(LARGE))


def test_failed_read_releases_its_buffer(scripted, connect, monkeypatch):
    """CPython 3.12 can crash when it collects a traceback that refers to a view of a BytesIO."""
    buffers = []

    class RecordedBuffer(io.BytesIO):
        def getbuffer(self):
            buffers.append(self)
            return super().getbuffer()

    def fail(sock, view, *_):
        views.append(view)  # as the frame of a TLS socket's method does
        raise ConnectionResetError

    views = []
    scripted.default = lambda exchange: (exchange.respond(206, LARGE, sent_bytes=100), exchange.stall())
    body = connect()._direct.send("get_object", {"Key": "k"})["Body"]._raw_stream
    monkeypatch.setattr(io, "BytesIO", RecordedBuffer)
    monkeypatch.setattr(type(body._connections[0].sock), "recv_into", fail)
    with body, pytest.raises(ConnectionResetError) as _keeps_the_traceback:
        body.read()
    assert views
    buffers[0].close()  # raises BufferError while a view exists


def test_success_before_the_body_was_sent_is_an_error(scripted, connect):
    scripted.default = lambda exchange: (exchange.respond(), exchange.stall())
    with pytest.raises(RemoteUnavailable):
        put(connect(), LARGE)


def test_redirected_upload_is_repeated_from_its_start(scripted, connect):
    scripted.script = [lambda exchange: (exchange.read_body(), exchange.refuse(307, "TemporaryRedirect"))]
    put(connect(), LARGE)
    assert [len(exchange.body) for exchange in scripted.exchanges] == [len(LARGE)] * 2
