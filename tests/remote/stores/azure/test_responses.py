"""The Azure store against responses as the REST documentation describes them, and against a faulty network."""

import gzip
import logging
import subprocess
import sys
import traceback
from collections import Counter
from contextlib import closing
from urllib.parse import parse_qs, urlsplit

import pytest

from kit.fakes.scripted_http import scripted_server
from kit.servers.azurite import open_container
from tierd.base.clock import SystemClock
from tierd.base.errors import StartRefused
from tierd.config.model import RemoteSettings
from tierd.remote import errors
from tierd.remote.crc import crc32c
from tierd.remote.features.server import Protection
from tierd.remote.features.versioning import GlacierState
from tierd.remote.stores.azure.responses import UnexplainedRefusal, map_error
from tierd.remote.stores.factory import open_store
from tierd.remote.stores.http.retry import RetryPolicy
from tierd.remote.wrappers.metering import RequestUsage, UsageMeter
from tierd.remote.wrappers.rate_limits import RateLimits
from tierd.storage.fs.posix_disk import PosixDisk

SIGNATURE = "c2VjcmV0c2lnbmF0dXJl"
DATE = "Sun, 06 Nov 1994 08:49:37 GMT"


def ok(body=b"", status=200, **headers):
    def respond(exchange):
        exchange.read_body()
        exchange.respond(status, body, x_ms_request_id="1", **headers)

    return respond


def error(status, code, **headers):
    def respond(exchange):
        exchange.read_body()
        body = f"<Error><Code>{code}</Code><Message>for {exchange.target}\nRequestId:1</Message></Error>"
        exchange.respond(status, body.encode(), x_ms_error_code=code, **headers)

    return respond


def blob(name, extra="", properties=f"<Last-Modified>{DATE}</Last-Modified><Etag>0x1</Etag>", size=1):
    fields = f"{properties}<Content-Length>{size}</Content-Length>"
    return f"<Blob><Name>{name}</Name>{extra}<Properties>{fields}</Properties></Blob>"


def page(*entries, marker=""):
    content = f"<Blobs>{''.join(entries)}</Blobs><NextMarker>{marker}</NextMarker>"
    return ok(f'\ufeff<?xml version="1.0"?><EnumerationResults>{content}</EnumerationResults>'.encode())


def query_of(exchange):
    return {name: value for name, (value,) in parse_qs(urlsplit(exchange.target).query).items()}


def put(store, key, data, **options):
    return store.put(key, data, crc32c=crc32c(data), **options)


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setattr(RetryPolicy, "pause_ms", lambda *_, **__: 0)
    with scripted_server() as scripted:
        monkeypatch.setenv("AZURE_STORAGE_SERVICE_ENDPOINT", f"{scripted.endpoint}/account")
        monkeypatch.setenv("AZURE_STORAGE_SAS_TOKEN", f"?sv=2026-02-06&sp=rwdl&sig={SIGNATURE}+%3D")
        yield scripted


@pytest.fixture
def store(server):
    """It has already asked for the kind of account."""
    with closing(open_container("box")) as opened:
        server.script = [ok(x_ms_is_hns_enabled="false"), page()]
        assert list(opened.list("")) == []
        server.exchanges.clear()
        yield opened


@pytest.mark.parametrize(
    ("status", "code", "expected"),
    [
        (404, "BlobNotFound", errors.NotFound),
        (404, "ContainerNotFound", errors.BucketMissing),
        (404, "ResourceNotFound", UnexplainedRefusal),
        (404, "", UnexplainedRefusal),
        (400, "InvalidHeaderValue", UnexplainedRefusal),
        (409, "ContainerBeingDeleted", UnexplainedRefusal),
        (307, "", UnexplainedRefusal),
        (500, "InternalError", errors.RemoteUnavailable),
        (500, "OperationTimedOut", errors.RequestTimedOut),
        (503, "ServerBusy", errors.Throttled),
        (400, "Md5Mismatch", errors.TransferCorrupted),
        (409, "BlobAlreadyExists", errors.PreconditionFailed),
        (412, "ConditionNotMet", errors.PreconditionFailed),
        (412, "LeaseIdMissing", errors.RequestRefused),
        (409, "BlobImmutableDueToPolicy", errors.RequestRefused),
        (409, "BlockListTooLong", errors.RequestRefused),
        (416, "InvalidRange", errors.RequestRefused),
        (409, "BlobModifiedWhileReading", errors.RemoteUnavailable),
        (409, "BlobHasBeenModified", errors.RemoteUnavailable),
        (409, "BlobCodeOfTomorrow", UnexplainedRefusal),
        (409, "BlobArchived", errors.ObjectArchived),
        (409, "BlobBeingRehydrated", errors.ObjectArchived),
        (401, "InvalidAuthenticationInfo", errors.AccessRefused),
        (403, "AuthenticationFailed", errors.AccessRefused),
        (403, "AuthorizationFailure", errors.AccessRefused),
        (403, "AuthorizationPermissionMismatch", errors.AccessRefused),
    ],
)
def test_error_classes(status, code, expected):
    mapped = map_error("k", status, code, b"")
    assert type(mapped) is expected
    assert getattr(mapped, "denied", False) == (code == "AuthorizationPermissionMismatch")


@pytest.mark.parametrize("code", ["BlobModifiedWhileReading", "BlobCodeOfTomorrow"])
def test_unlisted_conflict_is_retried(server, store, code):
    server.script = [error(409, code), ok(b"data", ETag='"1"'), error(409, code), ok(status=201, ETag='"2"')]
    assert store.get("k") == b"data"
    put(store, "k", b"new")
    assert len(server.exchanges) == 4


def test_error_names_the_rejected_header():
    body = (
        "\ufeff<Error><Message>Not in the correct format.\nRequestId:1</Message><HeaderName>x-ms-version</HeaderName>"
    )
    assert "format. x-ms-version;" in str(map_error("k", 400, "InvalidHeaderValue", body.encode()))


@pytest.mark.parametrize(
    ("code", "remedy"), [("SnapshotsPresent", "delete the blob's"), ("LeaseIdMissing", "break"), ("Other", "check")]
)
def test_remedy_follows_the_message(code, remedy):
    assert f"Refused; {remedy}" in str(map_error("k", 409, code, b"<Message>Refused.\nRequestId:1</Message>"))


@pytest.mark.parametrize(
    ("expiry", "is_expired"),
    [("1994-11-06T08%3A49%3A00Z", True), ("1994-11-06", True), ("1995-01-01", False), ("x", False)],
)
def test_expired_token_is_named(server, monkeypatch, expiry, is_expired):
    monkeypatch.setenv("AZURE_STORAGE_SAS_TOKEN", f"se={expiry}&sig=a")
    server.default = error(403, "AuthorizationFailure", Date=DATE)
    with closing(open_container("box")) as store, pytest.raises(errors.AccessRefused) as caught:
        store.head("k")
    assert [text in str(caught.value) for text in ("expired at 1994-11-06 0", "restart tierd")] == [is_expired] * 2


@pytest.mark.parametrize(
    ("variable", "text"),
    [
        ("SAS_TOKEN", '"sp=rl&sig=a"'),
        ("SAS_TOKEN", "'{}/box?sp=rl&sig=a'"),
        ("CONNECTION_STRING", '"BlobEndpoint={};SharedAccessSignature=sp=rl&sig=a"'),
    ],
)
def test_quoted_credentials_and_sas_url_are_accepted(server, monkeypatch, variable, text):
    if variable == "CONNECTION_STRING":
        pytest.importorskip("azure.storage.blob", reason="needs the extra `azure`")
    monkeypatch.setenv(f"AZURE_STORAGE_{variable}", text.format(f"{server.endpoint}/account"))
    server.default = ok()
    with closing(open_container("box")) as store:
        store.head("k")
    assert query_of(server.exchanges[0]).items() > {("sp", "rl"), ("sig", "a")}


def test_account_url_with_a_container_is_named(server, store):
    server.default = error(404, "BlobNotFound")
    with pytest.raises(errors.RemoteUnavailable, match="/account is not an account URL"):
        list(store.list(""))


def test_listing_continues_after_empty_pages_and_retries_a_throttled_one(server, store):
    encoded = blob("p/c%EF%BF%BF").replace("<Name>", '<Name Encoded="true">')
    server.script = [page(marker="1"), error(503, "ServerBusy"), page(blob("p/a"), blob("p/b"), marker="2")]
    server.script += [page(marker="3"), page(encoded)]
    listed = [(info.key, info.etag) for info in store.list("p/", start_after="p/a")]
    assert listed == [("p/b", '"0x1"'), ("p/c\uffff", '"0x1"')]
    queries = list(map(query_of, server.exchanges))
    assert [query.get("marker") for query in queries] == [None, "1", "1", "2", "3"]
    assert {(query["prefix"], query["startFrom"], query["sig"]) for query in queries} == {
        ("p/", "p/a", f"{SIGNATURE}+=")
    }
    assert len(server.connections) == 1


@pytest.mark.parametrize(
    "respond",
    [
        lambda exchange: exchange.respond(200, b"<EnumerationResults/>"),
        ok(b"<html>maintenance</html>"),
        ok(b"<EnumerationResults><Blobs>"),
        ok(b"<EnumerationResults>" + b" " * 2**24 + b"</EnumerationResults>"),
        page(blob("a", properties="")),
        page(marker="same"),
    ],
    ids=["proxy", "html", "truncated", "huge", "incomplete", "endless"],
)
def test_invalid_listing_is_an_outage(server, store, respond):
    server.default = respond
    with pytest.raises(errors.RemoteUnavailable, match="check the account URL"):
        list(store.list(""))


@pytest.mark.parametrize("tag", [None, "Blob", "BlobPrefix"])
def test_hierarchical_namespace_is_refused(server, tag):
    """If the credentials may not ask, the directory in a listing has this *tag*."""
    directory = f"<{tag}><Name>p</Name><Properties><ResourceType>directory</ResourceType></Properties></{tag}>"
    server.script = [error(403, "AuthorizationFailure"), page(directory)] if tag else [ok(x_ms_is_hns_enabled="true")]
    with closing(open_container("box")) as store:
        for request in (lambda: list(store.list("")), lambda: put(store, "k", b"")):
            with pytest.raises(StartRefused, match="hierarchical namespace"):
                request()
    assert {exchange.method for exchange in server.exchanges} == {"GET"}


def test_write_has_a_checksum_and_valid_metadata_names(server, store):
    server.default = ok(status=201)
    info = put(store, "k", b"hello", metadata={"tierd-log-crc32c": "7"})
    headers = server.exchanges[0].headers
    assert (headers["content-md5"], headers["x-ms-meta-tierd_log_crc32c"]) == ("XUFAKrxLKna5cZ2REBfFkg==", "7")
    assert info.crc32c is None, "the server has not seen it"
    for metadata in ({"a_b": "1"}, {"1a": "1"}, {"a": "ü"}, {"a": "1\r\nb: 2"}):
        with pytest.raises(errors.RequestRefused, match="InvalidMetadata"):
            put(store, "k", b"", metadata=metadata)
    assert len(server.exchanges) == 1


@pytest.mark.parametrize(("stored", "is_own"), [(b"mine", True), (b"other", False)])
def test_conditional_write_whose_response_was_lost(server, store, stored, is_own):
    server.script = [lambda exchange: exchange.hang_up(), error(409, "BlobAlreadyExists")]
    server.default = ok(stored, ETag='"0x2"')
    if is_own:
        assert put(store, "k", b"mine", if_none_match=True).etag == '"0x2"'
    else:
        with pytest.raises(errors.PreconditionFailed):
            put(store, "k", b"mine", if_none_match=True)


def test_blocks_have_ids_of_one_length_that_no_other_upload_uses(server, store):
    server.default = ok(status=201)
    for upload in (store.begin_upload("k"), store.begin_upload("k")):
        for number, data in ((1, b"a"), (50_000, b"a"), (2, b"")):
            upload.put_part(number, data, crc32c=crc32c(data))
        with pytest.raises(errors.RequestRefused, match="at most 50000"):
            upload.put_part(50_001, b"a", crc32c=crc32c(b"a"))
    ids = [query_of(exchange)["blockid"] for exchange in server.exchanges]
    assert (len(ids), len(set(ids)), len(set(map(len, ids)))) == (4, 4, 1)
    assert all("content-md5" in exchange.headers for exchange in server.exchanges)


def test_uncommitted_blob_without_a_date_counts_as_new(server, store):
    server.script = [page(blob("empty", size=0), blob("full"), blob("left", properties="", size=0))]
    server.script += [ok(), error(404, "BlobNotFound")]
    (upload,) = store.list_uploads("")
    assert (upload.key, upload.started_ms > 1_700_000_000_000) == ("left", True)


def test_download_is_checked_and_never_decompressed(server, store):
    def truncated(exchange):
        exchange.respond(200, b"hello", sent_bytes=2, x_ms_request_id="1")
        exchange.hang_up()

    md5 = {"Content_MD5": "XUFAKrxLKna5cZ2REBfFkg=="}
    server.script = [truncated, ok(b"jello", **md5), ok(b"hello", **md5)]
    assert store.get("k") == b"hello"
    server.script = [ok(packed := gzip.compress(b"hello"), Content_Encoding="gzip"), ok(b"hello")]
    assert store.get("k") == packed
    with pytest.raises(errors.RequestRefused, match="ignores Range"):
        store.get("k", 1, 2)


def test_conditional_read_of_a_missing_blob_is_not_found(server, store):
    server.script = [error(412, "ConditionNotMet"), error(404, "BlobNotFound")]
    with pytest.raises(errors.NotFound):
        store.get("k", 0, 1, if_match='"0x1"')


def test_delete_reports_refusals_and_raises_an_outage(server, store):
    refusals = {"held": (409, "BlobImmutableDueToLegalHold"), "denied": (403, "AuthorizationPermissionMismatch")}
    codes = refusals | {"gone": (404, "BlobNotFound"), "expired": (403, "AuthenticationFailed")}
    server.default = lambda exchange: error(*codes[urlsplit(exchange.target).path.rpartition("/")[2]])(exchange)
    outcomes = store.delete(["held", "gone", "denied"])
    assert [(outcome.refused or "").partition(":")[0] for outcome in outcomes] == [
        codes["held"][1],
        "",
        codes["denied"][1],
    ]
    with pytest.raises(errors.AccessRefused):
        store.delete(["gone", "expired"])


def test_protection_is_reported_or_unknown(server, store):
    policy = "<DeleteRetentionPolicy><Enabled>true</Enabled><Days>7</Days></DeleteRetentionPolicy>"
    server.script = [ok(f"<StorageServiceProperties>{policy}</StorageServiceProperties>".encode())]
    server.script += [ok(x_ms_has_legal_hold="true"), page(blob("a", "<VersionId>1</VersionId>"))]
    assert store.read_protection("") == Protection(soft_delete_days=7, versioning=True, immutability=True)
    server.script = [error(403, "AuthorizationFailure"), *[error(400, "InvalidUri")] * RetryPolicy().tries, page()]
    assert set(store.read_protection("").describe().values()) == {None}
    current = blob("current", "<VersionId>2</VersionId><IsCurrentVersion>true</IsCurrentVersion>")
    server.script = [
        page(blob("a"), current, blob("old", "<VersionId>1</VersionId>"), blob("soft", "<Deleted>true</Deleted>"))
    ]
    assert list(store.list_retained("")) == ["old", "soft"]


def test_every_attempt_is_metered_and_rate_limited(server, monkeypatch):
    meter, limits, charged = UsageMeter(), RateLimits(SystemClock()), Counter()
    for name in ("request", "upload", "download"):
        monkeypatch.setattr(limits, name, lambda amount=1, name=name: charged.update({name: amount}))
    server.script = [ok(), error(503, "ServerBusy"), ok(status=201), ok(status=201), ok(b"hello")]
    bucket = open_store(
        "az://box/", RemoteSettings(), disk=PosixDisk(), clock=SystemClock(), meter=meter, limits=limits
    )
    with closing(bucket.store) as store:
        put(store, "small", bytes(10))
        put(store, "streamed", bytes(2**21))
        store.get("k")
    assert charged == {"request": 5, "upload": 20 + 2**21, "download": 5}
    assert (meter.totals["", "PutBlob"], meter.totals["", "GetBlob"]) == (
        RequestUsage(3, 20 + 2**21),
        RequestUsage(1, 0, 5),
    )


def test_response_that_trickles_is_aborted(server):
    def trickle(exchange):
        exchange.sock.sendall(b"HTTP/1.1 200 OK\r\n")
        exchange.sock.settimeout(0.02)
        while True:
            exchange.sock.sendall(b"x")
            try:
                if not exchange.sock.recv(1):
                    return
            except TimeoutError:
                pass

    server.default = trickle
    with closing(open_container("box", request_timeout_ms=100)) as store, pytest.raises(errors.RequestTimedOut):
        store.get("k")


@pytest.mark.parametrize("fault", ["refused", "reset", "echoed", "bad header", "bad proxy"])
def test_secret_reaches_no_error_and_no_log(server, fault, caplog, monkeypatch):
    caplog.set_level(logging.DEBUG)
    server.default = {
        "echoed": error(403, "AuthenticationFailed"),
        "bad header": lambda exchange: exchange.sock.sendall(b"HTTP/1.1 500 X\r\nContent-Length: 0\r\n:\r\nx\r\n\r\n"),
    }.get(fault, lambda exchange: exchange.hang_up())
    if fault == "refused":
        monkeypatch.setenv("AZURE_STORAGE_SERVICE_ENDPOINT", "http://127.0.0.1:1/account")
    if fault == "bad proxy":
        monkeypatch.setenv("http_proxy", f"http://user:{SIGNATURE}@127.0.0.1:99999")
        monkeypatch.setenv("no_proxy", "")
        monkeypatch.delenv("NO_PROXY", raising=False)
    with closing(open_container("box")) as store, pytest.raises(errors.RemoteUnavailable) as caught:
        store.get("k")
    assert SIGNATURE not in "".join(traceback.format_exception(caught.value)) + caplog.text
    assert "Connection(" not in str(caught.value)


@pytest.mark.slow
def test_process_loads_nothing_of_aws(server):
    script = """
import sys
import tierd.daemon.run, tierd.checks.doctor.checklist, tierd.query.export.bucket_target
import tierd.daemon.tierer.own, tierd.daemon.tierer.watch
from tierd.cli.main import run
run(["ls", "--remote", "az://box/"])
assert "tierd.remote.stores.azure.store" in sys.modules and "botocore" not in sys.modules
"""
    server.default = error(404, "ContainerNotFound")
    ended = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr
    assert "the container does not exist" in ended.stderr


def test_pending_rehydration_is_reported_and_is_not_an_error(server, store):
    server.script = [
        ok(status=202),
        ok(x_ms_access_tier="Archive", x_ms_archive_status="rehydrate-pending-to-cool"),
        error(409, "BlobBeingRehydrated"),
    ]
    store.thaw("a.log", "Archive", 7, "Expedited")
    assert server.exchanges[0].headers["x-ms-rehydrate-priority"] == "High"
    assert store.thawing("a.log").state is GlacierState.UNDER_WAY
    store.thaw("a.log", "Archive", 7, "Standard")
