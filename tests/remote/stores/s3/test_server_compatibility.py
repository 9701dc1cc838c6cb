"""An S3 store against servers that differ from AWS: emulated providers, proxies and failures, in front of moto."""

import itertools
from collections.abc import Callable
from contextlib import closing, suppress

import pytest

from kit.fakes.clock import FakeClock
from kit.fault_injection.http_message import Message
from kit.fault_injection.s3_providers import (
    BackblazeB2,
    CephRgw,
    CloudflareR2,
    ErrorResponse,
    GoogleCloudStorage,
    Provider,
    is_batch_delete,
    method,
    names,
    target,
)
from kit.fault_injection.s3_proxy import s3_fault_proxy
from kit.servers import seaweedfs
from tierd.base.clock import SystemClock
from tierd.base.errors import RemoteUnavailable, StartRefused, UsageError
from tierd.config.bucket import S3
from tierd.config.model import RemoteSettings
from tierd.remote.crc import crc32c
from tierd.remote.errors import AccessRefused, BucketFull, BucketMissing, NotFound, PreconditionFailed, Throttled
from tierd.remote.features.bucket_config import bucket_warnings
from tierd.remote.stores.factory import open_store
from tierd.remote.stores.http.retry import RetryPolicy
from tierd.remote.stores.s3.capability_probe import MULTIPART_RETRY_MS, Prober
from tierd.remote.stores.s3.client import make_client
from tierd.remote.stores.s3.store import S3Store
from tierd.storage.fs.posix_disk import PosixDisk

QUICK = RetryPolicy(tries=2, first_ms=1, longest_ms=1)
_NUMBER = itertools.count(1)


class Scripted(Provider):
    """A provider with replaceable hooks, which records the requests as the client sent them."""

    def __init__(self) -> None:
        self.provider = Provider()
        self.before: Callable[[Message], Message] = lambda request: request
        self.after: Callable[[Message, Message], Message] = lambda request, response: response
        self.requests: list[Message] = []

    def on_request(self, request):
        self.requests.append(request)
        return self.provider.on_request(self.before(request))

    def on_response(self, request, response):
        return self.after(request, self.provider.on_response(request, response))

    def fail(self, when, status, code, message="the server's message"):
        def before(request):
            if when(request):
                raise ErrorResponse(status, code, message)
            return request

        self.before = before

    def recover(self):
        self.before = lambda request: request


@pytest.fixture(scope="module")
def proxy(moto_endpoint):
    with s3_fault_proxy(moto_endpoint) as running:
        yield running


@pytest.fixture
def server(proxy):
    proxy.provider = Scripted()
    return proxy.provider


@pytest.fixture
def clock():
    return FakeClock()


@pytest.fixture
def new_store(proxy, server, clock):
    """Opens stores on one new bucket. Like those of `open_store` they probe before writing; they retry quickly."""
    bucket, opened = f"servers-{next(_NUMBER)}", []

    def open_one(**options):
        store = S3Store(bucket, seaweedfs.options(proxy.endpoint, **options), clock=SystemClock(), policy=QUICK)
        store.prober = Prober(store, "tierd/", clock)
        if not opened:
            store.client.create_bucket(Bucket=bucket)
        opened.append(store)
        return store

    yield open_one
    for store in opened:
        store.close()


@pytest.fixture
def store(new_store):
    return new_store()


def put(store, key, body=b"0123456789", **condition):
    return store.put(key, body, crc32c=crc32c(body), **condition)


def upload(store, key, body=b"0123456789"):
    parts = store.begin_upload(key)
    parts.put_part(1, body, crc32c=crc32c(body))
    return parts.complete()


def missing(store):
    store.prober.report()
    return {name for name, supported, _ in store.prober.table() if not supported}


def is_checksummed_upload(request):
    return "?uploads" in target(request) and "x-amz-checksum-algorithm" in names(request)


@pytest.mark.slow
@pytest.mark.parametrize("provider", [Provider, CephRgw, CloudflareR2, GoogleCloudStorage, BackblazeB2])
def test_corruption_in_transit_is_detected_and_conditions_hold(new_store, server, provider):
    store = new_store(allow_unconditional_writes=True)
    server.provider, corrupted = provider(), set()

    def corrupt_each_body_once(request):
        key = target(request).partition("?")[0]
        if method(request) != "PUT" or "probe-" in key or key in corrupted:
            return request
        corrupted.add(key)
        return Message(request.first, request.headers, b"X" + request.body[1:])

    server.before = corrupt_each_body_once
    first = put(store, "single", if_none_match=True)
    etag = upload(store, "multipart").etag
    assert len(corrupted) == 2
    assert store.get("single") == store.get("multipart", 0, 10, if_match=etag) == b"0123456789"
    assert etag == store.head("multipart").etag != ""

    put(store, "single", b"second", if_match=first.etag)
    for condition in ({"if_match": first.etag}, {"if_none_match": True}):
        with pytest.raises(PreconditionFailed):
            put(store, "single", b"third", **condition)
    assert store.get("single") == b"second"
    assert [outcome.refused for outcome in store.delete(["single", "multipart"])] == [None, None]
    assert list(store.list("")) == []


def test_md5_is_not_computed_once_crc32c_is_verified(store, server):
    put(store, "single")
    upload(store, "multipart")
    sent = [names(item) for item in server.requests[1:] if method(item) == "PUT" and "probe-" not in target(item)]
    assert [("x-amz-checksum-crc32c" in item, "content-md5" in item) for item in sent] == [(True, False)] * 2


def test_a_server_that_verifies_no_checksum_is_reported(store, server):
    server.before = lambda request: request.with_headers(content_md5=None, x_amz_checksum_crc32c=None)
    assert {"CRC-32C verified", "Content-MD5 verified"} <= missing(store)


def test_a_500_that_only_the_checksum_header_causes_selects_md5(store, server):
    server.fail(lambda request: "x-amz-checksum-crc32c" in names(request), 500, "InternalError")
    put(store, "k")
    assert "content-md5" in names(server.requests[-1])


def test_delete_objects_has_content_md5_and_no_other_checksum(store, server):
    store.delete(["k"])
    (request,) = filter(is_batch_delete, server.requests)
    assert {name for name in names(request) if "md5" in name or "checksum" in name} == {"content-md5"}


@pytest.mark.slow
@pytest.mark.parametrize("header", ["if-none-match", "if-match"])
@pytest.mark.parametrize(("status", "code"), [(501, "NotImplemented"), (412, "PreconditionFailed")])
def test_a_rejected_condition_needs_the_opt_in(new_store, server, header, status, code):
    strict, lenient = new_store(), new_store(allow_unconditional_writes=True)
    server.fail(lambda request: method(request) == "PUT" and header in names(request), status, code)
    etag = put(lenient, "k", if_none_match=True).etag
    with pytest.raises(StartRefused, match=r"remote\.s3\.allow\.unconditional\.writes=true"):
        put(strict, "new", if_none_match=True)
    put(lenient, "k", b"second", if_match=etag)
    assert not lenient.prober.has_conditional_writes()
    assert [info.key for info in strict.list("")] == ["k"]


def test_ignored_conditions_do_not_affect_other_results(store, server):
    server.before = lambda request: (
        request.with_headers(if_match=None, if_none_match=None) if method(request) == "PUT" else request
    )
    assert missing(store) - {"CRC-32C stored"} == {"create if absent", "compare and swap"}  # moto stores none
    put(store, "k", if_none_match=True)


@pytest.mark.parametrize("create", [False, True])
def test_a_412_while_the_condition_holds_is_transient(store, server, create):
    etag = put(store, "old", if_none_match=True).etag
    key, condition = ("new", {"if_none_match": True}) if create else ("old", {"if_match": etag})
    server.fail(lambda request: method(request) == "PUT", 412, "PreconditionFailed")
    with pytest.raises(RemoteUnavailable, match="whose condition holds"):
        put(store, key, b"second", **condition)
    server.recover()
    put(store, key, b"second", **condition)
    assert store.get(key) == b"second"


@pytest.mark.parametrize(("status", "code"), [(501, "NotImplemented"), (412, "PreconditionFailed")])
def test_reads_compare_the_etag_when_the_server_refuses_if_match(new_store, server, status, code):
    etag = put(new_store(), "k").etag
    server.fail(lambda request: "if-match" in names(request), status, code)
    reader = new_store()
    assert reader.get("k", 2, 4, if_match=etag) == b"23"
    with pytest.raises(PreconditionFailed):
        reader.get("k", 2, 4, if_match='"other"')


def test_a_throttled_probe_decides_nothing_and_is_repeated(store, server):
    server.provider = CephRgw()
    server.fail(lambda request: "if-match" in names(request), 503, "SlowDown")
    with pytest.raises(Throttled):
        put(store, "k", if_none_match=True)
    assert list(store.list("")) == []
    server.recover()
    put(store, "k", b"second", if_match=put(store, "k", if_none_match=True).etag)
    assert store.prober.has_conditional_writes()


def test_an_upload_keeps_the_mode_that_it_began_with(store, server, clock):
    server.fail(is_checksummed_upload, 503, "SlowDown")
    early = store.begin_upload("early")
    server.recover()
    clock.advance(MULTIPART_RETRY_MS)
    upload(store, "late")
    early.put_part(1, b"x", crc32c=crc32c(b"x"))
    early.complete()
    for key, has_crc in (("early", False), ("late", True)):
        _, part, completion = (names(request) for request in server.requests if f"/{key}?" in target(request))
        assert ("x-amz-checksum-crc32c" in part, "x-amz-checksum-crc32c" in completion) == (has_crc, has_crc)
        assert ("content-md5" in part) != has_crc


@pytest.mark.parametrize(("status", "code", "deletes"), [(400, "MissingContentMD5", False), (503, "SlowDown", True)])
def test_results_survive_a_failed_cleanup(store, server, status, code, deletes):
    server.fail(lambda request: is_batch_delete(request) or method(request) == "DELETE", status, code)
    report = store.prober.report()
    assert (report.one_writer, report.ranges, report.multipart, report.deletes) == (True, True, True, deletes)


def test_open_store_probes_before_the_first_write_and_never_for_reads(store, server, proxy):
    server.provider = CephRgw()
    s3 = S3(endpoint=proxy.endpoint, access_key_id=seaweedfs.ACCESS_KEY, secret_access_key=seaweedfs.SECRET_KEY)
    url = f"s3://{store.bucket}/p/"
    etag = put(store, "p/k").etag
    server.requests.clear()
    with closing(
        open_store(url, RemoteSettings(url=url, s3=s3), disk=PosixDisk(), clock=SystemClock()).store
    ) as opened:
        assert opened.get("p/k", 0, 2, if_match=opened.head("p/k").etag) == b"01"
        assert len(list(opened.list("p/"))) == 1
        assert {method(request) for request in server.requests} == {"GET", "HEAD"}
        put(opened, "p/k", b"second", if_match=etag)
    assert all("/p/" in target(request) for request in server.requests if method(request) == "PUT")


REQUESTS = {
    "get": lambda store: store.get("k"),
    "get with info": lambda store: store.get_with_info("k"),
    "pieces": lambda store: store.pieces("k", 0, 1, list),
    "head": lambda store: store.head("k"),
    "list": lambda store: list(store.list("")),
    "folders": lambda store: list(store.list_folders("")),
    "uploads": lambda store: list(store.list_uploads("")),
    "versions": lambda store: list(store.list_versions("")),
    "begin": lambda store: store.begin_upload("k"),
    "put": lambda store: put(store, "k", if_match='"e"'),
    "delete": lambda store: store.delete(["k"]),
    "abort": lambda store: store.abort_upload("k", "id"),
}


@pytest.mark.parametrize(
    ("status", "body"),
    [
        (404, b"404 page not found\n"),
        (404, b""),
        (404, b"<html><head><title>404 Not Found</title></head></html>"),
        (404, b"<Error><Code>NoSuchRoute</Code></Error>"),
        (200, b"<html><body>Down for maintenance</body></html>"),
        (200, b"Down for maintenance"),
    ],
)
def test_a_response_from_a_gateway_means_unavailable(store, server, status, body):
    store.prober = None

    def replace_response(request, response):
        headers = (("Content-Length", str(len(body))), ("Connection", "close"))
        return Message(b"HTTP/1.1 %d X" % status, headers, b"" if method(request) == "HEAD" else body)

    server.after = replace_response
    succeeded = []
    for name, request in REQUESTS.items():
        with suppress(RemoteUnavailable):
            request(store)
            succeeded.append(name)
    assert succeeded == []


def test_head_reports_the_real_error(store, server):
    with pytest.raises(NotFound, match="NoSuchKey"):
        store.head("k")
    for status, code, expected in ((404, "NoSuchBucket", BucketMissing), (403, "SignatureDoesNotMatch", AccessRefused)):
        server.fail(lambda request: True, status, code)
        with pytest.raises(expected, match=f"{code}: the server's message"):
            store.head("k")


@pytest.mark.parametrize("body", [b"", b"x"])
def test_a_404_to_head_alone_does_not_make_an_object_missing(store, server, body):
    put(store, "k", body)
    server.fail(lambda request: method(request) == "HEAD", 404, "NoSuchKey")
    with pytest.raises(RemoteUnavailable):
        store.head("k")


@pytest.mark.parametrize(
    ("status", "code", "message"),
    [
        (400, "XMinioAdminBucketQuotaExceeded", "Bucket quota exceeded"),
        (507, "XMinioStorageFull", "Storage backend has reached its minimum free drive threshold."),
        (403, "QuotaExceeded", "quota"),
        (403, "AccessDenied", "Cannot upload files, storage cap exceeded."),
    ],
)
def test_quota_errors_are_bucket_full(store, server, status, code, message):
    server.fail(lambda request: method(request) == "PUT", status, code, message)
    with pytest.raises(BucketFull, match=f"{code}: {message}"):
        put(store, "k", if_none_match=True)


def test_expired_role_credentials_are_an_access_error(store):
    def refresh(**_):
        raise RuntimeError("Credentials were refreshed, but the refreshed credentials are still expired.")

    store.prober = None
    store._credentials.refused = lambda: False
    store.client.meta.events.register("before-sign.s3", refresh)
    with pytest.raises(AccessRefused, match="still expired"):
        store.get("k")


def test_a_denied_sse_c_upload_names_the_bucket_setting(new_store, server, tmp_path):
    (tmp_path / "key").write_bytes(bytes(32))
    store = new_store(sse="customer", customer_key_file=tmp_path / "key")
    server.fail(lambda request: True, 403, "AccessDenied")
    with pytest.raises(AccessRefused, match="BlockedEncryptionTypes"):
        put(store, "k")


def test_sse_c_is_refused_for_a_cleartext_endpoint_from_the_environment(tmp_path, monkeypatch):
    """Creating a client sends no request."""
    (tmp_path / "key").write_bytes(bytes(32))
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://s3.invalid:9000")
    with pytest.raises(UsageError, match="use https"):
        make_client(seaweedfs.options(None, sse="customer", customer_key_file=tmp_path / "key"))


def test_directory_buckets_are_refused():
    url = "s3://logs--usw2-az1--x-s3/tier/"
    with pytest.raises(UsageError, match="directory bucket"):
        open_store(url, RemoteSettings(url=url), disk=PosixDisk(), clock=SystemClock())


@pytest.mark.s3
def test_minio_lists_uploads_below_a_prefix_and_needs_no_lifecycle_rule(minio_bucket):
    store = minio_bucket.bucket.store
    inside, outside = store.begin_upload("tier/uploads/t/0/a.log"), store.begin_upload("other/b.log")
    assert [found.key for found in store.list_uploads("tier/uploads/")] == [inside.key]
    inside.abort()
    outside.abort()
    assert bucket_warnings(store.facts(), "tier/") == []
