"""What the contract tests do not cover on Azurite: credentials, uncommitted blocks, and blobs in special states."""

import threading
import time
from contextlib import closing

import jwt
import pytest

from kit.servers import azurite
from kit.servers.azurite import open_container
from tierd.base.errors import RemoteUnavailable, UsageError
from tierd.remote.crc import crc32c
from tierd.remote.errors import AccessRefused, NotFound, ObjectArchived

pytestmark = pytest.mark.azure


def put(store, key, data):
    return store.put(key, data, crc32c=crc32c(data))


def staged(store, key, data):
    upload = store.begin_upload(key)
    upload.put_part(1, data, crc32c=crc32c(data))
    return upload


@pytest.fixture
def container(azurite_server):
    return azurite_server.create_container()


@pytest.fixture
def store(azurite_server, container, monkeypatch):
    monkeypatch.setenv("AZURE_STORAGE_CONNECTION_STRING", azurite_server.connection_string)
    with closing(open_container(container)) as opened:
        yield opened


@pytest.fixture
def use_sas(azurite_server, container, monkeypatch):
    def open_with(*permissions, url=azurite_server.url, **expiry):
        monkeypatch.setenv("AZURE_STORAGE_SERVICE_ENDPOINT", url)
        monkeypatch.setenv("AZURE_STORAGE_SAS_TOKEN", azurite_server.sas_token(container, *permissions, **expiry))
        return closing(open_container(container))

    return open_with


def test_abort_never_deletes_a_committed_blob(store):
    put(store, "empty", b"")
    upload = staged(store, "k", b"data")
    (listed,) = store.list_uploads("")
    info = upload.complete()
    for key in (listed.key, "empty"):
        store.abort_upload(key, listed.upload_id)
    upload.abort()
    assert (store.get("k", if_match=info.etag), store.get("empty"), upload.complete()) == (b"data", b"", info)


def test_abort_keeps_a_blob_that_is_committed_between_its_requests(azurite_server, store, use_sas):
    def commit_after_head(exchange, reply):
        if exchange.method == "HEAD":
            staged(store, "k", b"new").complete()

    aborted = staged(store, "k", b"old")
    with pytest.MonkeyPatch.context() as patch, azurite.proxy_to(azurite_server, commit_after_head) as url:
        patch.delenv("AZURE_STORAGE_CONNECTION_STRING")
        with use_sas(url=url) as sweeper:
            sweeper.abort_upload("k", "uncommitted")
    with pytest.raises(NotFound):
        aborted.complete()
    assert store.get("k") == b"new"


def test_upload_fails_after_another_has_committed_the_key(store):
    first, second = staged(store, "k", b"first"), staged(store, "k", b"other")
    first.complete()
    with pytest.raises(NotFound):
        second.complete()
    assert store.get("k") == b"first"


def test_commit_and_abort_survive_a_lost_response(azurite_server, use_sas):
    lost = set()

    def lose_first_commit(exchange, reply):
        if "comp=blocklist" in exchange.target and exchange.target not in lost:
            lost.add(exchange.target)
            reply.status = 500

    with azurite.proxy_to(azurite_server, lose_first_commit) as url, use_sas(url=url) as store:
        info = staged(store, "kept", b"data").complete()
        staged(store, "aborted", b"data").abort()
        assert [(found.key, found.etag) for found in store.list("")] == [("kept", info.etag)]
        assert (list(store.list_uploads("")), len(lost)) == ([], 2)


def test_archived_leased_and_snapshotted_blobs_are_not_missing(azurite_server, container, store):
    for key in ("archived", "leased", "snapshot"):
        put(store, key, b"data")
    with azurite_server.client() as client:
        client.get_blob_client(container, "archived").set_standard_blob_tier("Archive")
        client.get_blob_client(container, "leased").acquire_lease()
        client.get_blob_client(container, "snapshot").create_snapshot()
    with pytest.raises(ObjectArchived, match="--thaw"):
        store.get("archived", 0, 1)
    assert store.head("archived").size == 4
    refusals = [
        (outcome.refused or "").partition(":")[0] for outcome in store.delete(["archived", "leased", "snapshot"])
    ]
    assert refusals == ["", "LeaseIdMissing", "SnapshotsPresent"]


def test_sas_token_that_is_limited_or_expired(use_sas):
    with use_sas("rwl") as store:
        put(store, "k", b"data")
        assert "AuthorizationPermissionMismatch" in store.delete(["k"])[0].refused
    with use_sas(hours=-1) as store, pytest.raises(AccessRefused, match="token expired at") as caught:
        store.delete(["k"])
    assert not caught.value.denied


def test_connection_strings(azurite_server, container, monkeypatch):
    token, endpoint = azurite_server.sas_token(container), f"BlobEndpoint={azurite_server.url}"
    monkeypatch.setenv("AZURE_STORAGE_CONNECTION_STRING", f"{endpoint}/;SharedAccessSignature={token}")
    with closing(open_container(container, azure={"account_url": azurite_server.url})) as store:
        assert put(store, "k", b"data").size == 4
    with pytest.raises(UsageError, match="unset one"):
        open_container(container, azure={"account_url": "http://127.0.0.1:1/other"})
    for text in ("hunter2", endpoint, f"{endpoint};AccountName=a;AccountKey=hunter2", "AccountKey=hunter2"):
        monkeypatch.setenv("AZURE_STORAGE_CONNECTION_STRING", text)
        with pytest.raises(UsageError, match="AZURE_STORAGE_CONNECTION_STRING") as caught:
            open_container(container)
        assert "hunter2" not in str(caught.value)


def test_access_token_from_an_injected_credential(monkeypatch):
    """It replaces the default chain, which would contact the metadata service."""
    from azure.core.credentials import AccessTokenInfo

    calls, released = [], threading.Event()

    class Credential:
        def __init__(self, **options):
            pass

        def get_token_info(self, scope):
            calls.append(scope)
            assert released.wait(60)
            now = int(time.time())
            claims = {"aud": "https://storage.azure.com", "iss": "https://sts.windows.net/test/"}
            token = jwt.encode(
                claims | {"iat": now, "nbf": now - 60, "exp": now + 3600}, jwt.Key.load("k" * 32, "HS256")
            )
            return AccessTokenInfo(token, now + 3600)

    monkeypatch.setattr("azure.identity.DefaultAzureCredential", Credential)
    with azurite.running(oauth=True) as server:
        container, account = server.create_container(), {"account_url": server.url}
        with (
            closing(open_container(container, azure=account, request_timeout_ms=100)) as store,
            pytest.raises(AccessRefused, match=r"cannot get an access token.*no response"),
        ):
            store.head("k")
        released.set()
        assert calls == ["https://storage.azure.com/.default"], "the retries wait for the same request"
        with (
            closing(open_container(container, azure=account)) as store,
            pytest.raises(RemoteUnavailable, match="CERTIFICATE_VERIFY_FAILED"),
        ):
            store.head("k")
        monkeypatch.setenv("REQUESTS_CA_BUNDLE", str(server.ca_file))
        with closing(open_container(container, azure=account)) as store:
            staged(store, "k", bytes(300_000)).complete()
            assert store.get("k") == bytes(300_000)
        assert len(calls) == 3, "each store keeps its token"
