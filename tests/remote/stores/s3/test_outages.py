"""Only the store's response about an object is evidence about it. Every server here is a script on the loopback."""

import json
import os
import sys
import time
from contextlib import ExitStack, closing
from datetime import UTC, datetime, timedelta
from hashlib import sha1

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.scripted_http import Exchange, scripted_server
from tierd.base.errors import RemoteUnavailable, UsageError
from tierd.config.bucket import S3
from tierd.config.model import RemoteSettings
from tierd.config.urls import parse_bucket_url
from tierd.query.records.events import explain
from tierd.remote.errors import AccessRefused, RequestRefused
from tierd.remote.stores.http.retry import RetryPolicy
from tierd.remote.stores.s3.client import S3Options, make_client
from tierd.remote.stores.s3.direct_client import RouteResolver
from tierd.remote.stores.s3.store import S3Store

SECRET = "very-secret"
ROLE = "role_arn = arn:aws:iam::123456789012:role/r"
SOURCES = ["web identity", "role profile", "sso", "container", "process", "role from process"]
PROCESS = "import sys, urllib.request as u; sys.stdout.buffer.write(u.urlopen(sys.argv[1]).read())"


class TokenService:
    """Issues credentials in the format of each source, and configures a source to use it."""

    def __init__(self, server, folder, monkeypatch):
        self.server, self.folder, self.setenv = server, folder, monkeypatch.setenv
        self.issued, self.ttl_s = 0, 3600
        server.default = self.issue

    def use(self, source):
        url, token = self.server.endpoint, self.folder / "token"
        token.write_text("token")
        process = f"credential_process = {sys.executable} -S -c '{PROCESS}' {url}"
        role = f"{ROLE}\nsource_profile = base\n[profile base]\n"
        profile = {
            "web identity": f"{ROLE}\nweb_identity_token_file = {token}",
            "role profile": f"{role}aws_access_key_id = a\naws_secret_access_key = s",
            "sso": "sso_start_url = u\nsso_region = eu-x\nsso_account_id = 1\nsso_role_name = r",
            "container": "",
            "process": process,
            "role from process": role + process,
        }[source]
        (self.folder / "config").write_text(f"[default]\n{profile}\n")
        login = {"accessToken": "t", "expiresAt": "2999-01-01T00:00:00Z"}
        (self.folder / f"{sha1(b'u').hexdigest()}.json").write_text(json.dumps(login))
        self.setenv("AWS_ENDPOINT_URL", url)
        if source == "container":
            self.setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", url)

    def issue(self, exchange, cut=None):
        self.issued += 1
        until = datetime.now(UTC) + timedelta(seconds=self.ttl_s)
        keys = {"AccessKeyId": f"KEY{self.issued}", "SecretAccessKey": SECRET, "SessionToken": "t"}
        if exchange.method == "POST":
            action = "AssumeRoleWithWebIdentity" if b"WebIdentity" in exchange.read_body() else "AssumeRole"
            fields = "".join(f"<{k}>{v}</{k}>" for k, v in (keys | {"Expiration": until.isoformat()}).items())
            body = f"<R><{action}Result><Credentials>{fields}</Credentials></{action}Result></R>"
        else:
            sso = {k[0].lower() + k[1:]: v for k, v in keys.items()} | {"expiration": int(until.timestamp() * 1000)}
            body = json.dumps(
                keys | {"Version": 1, "Token": "t", "Expiration": until.isoformat(), "roleCredentials": sso}
            )
        exchange.respond(200, body.encode()[:cut])


def failing(status, code="", message="no"):
    """Return a handler that sends an error document, or a proxy's page if there is no *code*."""

    def handle(exchange):
        exchange.read_body()
        body = f"<Error><Code>{code}</Code><Message>{message}</Message></Error>" if code else "<html>no</html>"
        exchange.respond(status, (f"<R>{body}</R>" if exchange.target == "/" else body).encode())

    return handle


def trickle(exchange):
    exchange.respond(200, b"x" * 1000, sent_bytes=0)
    for _ in range(1000):
        exchange.sock.sendall(b" ")
        time.sleep(0.02)


@pytest.fixture(autouse=True)
def environment(monkeypatch, tmp_path):
    for name in list(os.environ):
        if name.startswith("AWS_") or name.lower().endswith(("_proxy", "_ca_bundle")):
            monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:1")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "credentials"))
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    monkeypatch.setattr("botocore.credentials.SSOProvider._SSO_TOKEN_CACHE_DIR", str(tmp_path))
    monkeypatch.setattr("botocore.utils.ContainerMetadataFetcher.RETRY_ATTEMPTS", 1)
    monkeypatch.setattr("botocore.utils.ContainerMetadataFetcher.SLEEP_TIME", 0)


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def tokens(stack, tmp_path, monkeypatch):
    return TokenService(stack.enter_context(scripted_server()), tmp_path, monkeypatch)


@pytest.fixture
def bucket(stack):
    return stack.enter_context(scripted_server())


@pytest.fixture
def open_store(stack, bucket):
    def open_one(clock=None, tries=1, **options):
        options = S3Options(**{"endpoint": bucket.endpoint, "path_style": True} | options)
        policy = RetryPolicy(tries=tries, first_ms=1, longest_ms=1)
        return stack.enter_context(closing(S3Store("bucket", options, clock=clock or FakeClock(), policy=policy)))

    return open_one


def key_of_next_request(store, bucket):
    store.get("k")
    return bucket.exchanges[-1].headers["authorization"].partition("Credential=")[2].partition("/")[0]


@pytest.mark.parametrize("source", SOURCES)
def test_any_error_of_a_credential_source_is_an_outage_that_ends_with_it(source, tokens, bucket, open_store):
    tokens.use(source)
    errors = [(400, "InvalidIdentityToken"), (403, "AccessDenied"), (404, "NoSuchKey")]
    tokens.server.default = failing(500)
    store = open_store()
    for status, code in errors[:1] if "process" in source else errors:
        tokens.server.default = failing(status, code)
        with pytest.raises(AccessRefused, match="cannot obtain credentials") as caught:
            store.delete(["k"]) if status == 403 else store.get("k")
        assert (caught.value.denied, caught.value.at_once) == (False, True)
    assert not bucket.exchanges
    tokens.server.default = tokens.issue
    assert key_of_next_request(store, bucket) == f"KEY{tokens.issued}"


def test_token_errors_are_retried(tokens, bucket, open_store):
    tokens.use("web identity")
    tokens.server.script = [failing(400, "InvalidIdentityToken"), Exchange.hang_up, failing(503, "Unavailable")]
    assert key_of_next_request(open_store(tries=4), bucket) == "KEY1"


@pytest.mark.parametrize("cause", ["expiry", "changed file"])
def test_valid_credentials_are_kept_until_new_ones_are_obtained(cause, tokens, bucket, open_store):
    tokens.use("web identity")
    tokens.ttl_s, clock = 200 if cause == "expiry" else 3600, FakeClock()
    store = open_store(clock)
    first = key_of_next_request(store, bucket)
    tokens.server.default, requests = failing(400, "InvalidIdentityToken"), len(tokens.server.exchanges)
    if cause == "changed file":
        store.renew()
    assert [key_of_next_request(store, bucket) for _ in range(3)] == [first] * 3
    assert len(tokens.server.exchanges) == requests + 1
    tokens.server.default = tokens.issue
    clock.advance(60_000)
    assert key_of_next_request(store, bucket) != first


def test_bucket_decides_whether_expired_credentials_are_valid(tokens, bucket, open_store):
    tokens.use("web identity")
    tokens.ttl_s, clock = 200, FakeClock()
    store = open_store(clock)
    first = key_of_next_request(store, bucket)
    store.client._request_signer._credentials._last[0]._expiry_time = datetime.now(UTC)
    tokens.server.default = failing(400, "InvalidIdentityToken")
    assert key_of_next_request(store, bucket) == first
    accept, bucket.default = bucket.default, failing(400, "ExpiredToken")
    with pytest.raises(AccessRefused, match=r"cannot obtain credentials.*InvalidIdentityToken.*ExpiredToken"):
        store.get("k")
    tokens.server.default, bucket.default = tokens.issue, accept
    clock.advance(1000)
    assert key_of_next_request(store, bucket) != first


@pytest.mark.parametrize("source", ["container", "web identity"])
def test_source_of_expired_credentials_is_queried_with_a_backoff(source, tokens, bucket, open_store):
    tokens.use(source)
    tokens.ttl_s, clock = -60, FakeClock()
    store = open_store(clock)
    for _ in range(50):
        store.get("k")
        clock.advance(500)
    assert 3 <= tokens.issued <= 10
    tokens.ttl_s = 3600
    clock.advance(30_000)
    renewed = key_of_next_request(store, bucket)
    clock.advance(30_000)
    assert key_of_next_request(store, bucket) == renewed == f"KEY{tokens.issued}"


@pytest.mark.parametrize(
    ("source", "handler"),
    [*((source, Exchange.stall) for source in SOURCES if source != "container"), ("web identity", trickle)],
)
def test_unresponsive_credential_source_times_out(source, handler, tokens, open_store):
    tokens.use(source)
    tokens.server.default = handler
    with pytest.raises(AccessRefused, match=r"Read timeout|did not finish in 100 ms|token service stalled"):
        open_store(timeout_ms=100).get("k")
    assert len(tokens.server.exchanges) <= 1


def test_malformed_token_response_is_not_printed(tokens, open_store, caplog):
    tokens.use("web identity")
    tokens.server.default = lambda exchange: tokens.issue(exchange, cut=-10)
    with pytest.raises(AccessRefused, match="malformed") as caught:
        open_store().get("k")
    assert SECRET not in f"{caught.value}{caplog.text}"


def test_token_requests_use_the_proxy(tokens, bucket, open_store, monkeypatch):
    tokens.use("web identity")
    bucket.script = [tokens.issue]
    open_store(proxy=bucket.endpoint).get("k")
    assert (bucket.exchanges[0].target, tokens.server.exchanges) == (f"{tokens.server.endpoint}/", [])
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")
    open_store(proxy="none").get("k")


def test_token_requests_trust_the_ca_bundle_and_the_default_cas(
    stack, s3_certificates, open_store, tmp_path, monkeypatch
):
    authority, context = s3_certificates
    TokenService(stack.enter_context(scripted_server(context)), tmp_path, monkeypatch).use("web identity")
    with pytest.raises(AccessRefused, match="certificate verify failed"):
        open_store().get("k")
    open_store(ca_bundle=authority).get("k")
    monkeypatch.setenv("AWS_CA_BUNDLE", str(authority))
    open_store(ca_bundle=tmp_path).get("k")


def test_invalid_role_profile_is_a_usage_error(open_store, tmp_path):
    (tmp_path / "config").write_text(f"[default]\n{ROLE}\nsource_profile = missing\n")
    with pytest.raises(UsageError, match="missing"):
        open_store()


def test_errors_that_are_not_about_the_object_are_outages(bucket, open_store):
    store = open_store(access_key_id="a", secret_access_key="s")
    reads = [lambda: store.get("k", 0, 1, if_match='"e"'), lambda: store.head("k"), lambda: list(store.list(""))]
    writes = [lambda: store.delete(["k"]), lambda: store.put("k", b"", crc32c=0)]
    for status, code, requests in [
        (407, "", reads + writes),
        (451, "", reads + writes),
        (409, "InvalidBucketState", reads + writes),
        (409, "UnheardConflict", reads + writes),
        (400, "InvalidBucketName", reads + writes),
        (405, "", reads + writes[:1]),
        (400, "Unheard", reads),
        (501, "NotImplemented", reads),
    ]:
        bucket.default = failing(status, code)
        for request in requests:
            with pytest.raises(RemoteUnavailable, match=code or str(status)):
                request()


def test_errors_about_the_object_are_final(bucket, open_store):
    store = open_store(access_key_id="a", secret_access_key="s")
    for error in [(416, "InvalidRange"), (400, "InvalidRequest", "stored using a form of Server Side Encryption")]:
        bucket.default = failing(*error)
        with pytest.raises(RequestRefused) as caught:
            store.get("k", 0, 1)
        assert explain(caught.value)[0] == "refused"


def test_ignored_range_header_does_not_make_records_missing(open_store):
    with pytest.raises(RequestRefused, match="NoRange") as caught:
        open_store(access_key_id="a", secret_access_key="s").get("k", 0, 1)
    with pytest.raises(RequestRefused):
        explain(caught.value)


def client_of(**settings):
    """Return a client for these settings. It sends no request."""
    s3 = S3(access_key_id="a", secret_access_key="s", **settings)
    return closing(make_client(S3Options.of(RemoteSettings(s3=s3))))


@pytest.mark.parametrize(
    ("setting", "profile", "host"),
    [(None, "auto", "localhost"), (False, "auto", "bucket.localhost"), (None, "virtual", "bucket.localhost")],
)
def test_addressing_style_with_an_endpoint_from_the_environment(setting, profile, host, tmp_path, monkeypatch):
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://localhost:1")
    (tmp_path / "config").write_text(f"[default]\ns3 =\n  addressing_style = {profile}\n")
    with client_of(path_style=setting) as client:
        assert RouteResolver(client).resolve("bucket").address == (host, 1)


def test_aws_region_is_the_last_source_of_the_region(monkeypatch):
    for variable, region in (("AWS_REGION", "eu-west-1"), ("AWS_DEFAULT_REGION", "eu-west-2")):
        monkeypatch.setenv(variable, region)
        with client_of() as client:
            assert client.meta.region_name == region


def test_ca_directory_is_refused_only_where_it_would_be_used(tmp_path):
    with client_of(ca_bundle=tmp_path), pytest.raises(UsageError, match="is a directory"):
        client_of(ca_bundle=tmp_path, endpoint="https://127.0.0.1:1")


@pytest.mark.parametrize(
    "resource", ["accesspoint/ap", "accesspoint:ap", "accesspoint:accesspoint", "outpost/op-1/accesspoint/ap"]
)
def test_access_point_arn_is_the_bucket(resource):
    arn = f"arn:aws:s3:us-east-1:123456789012:{resource}"
    for rest, prefix in (("", ""), ("/", ""), ("/accesspoint/a/", "accesspoint/a/")):
        location = parse_bucket_url(f"s3://{arn}{rest}")
        assert (location.bucket, location.prefix) == (arn, prefix)
