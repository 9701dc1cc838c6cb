"""Compares tierd's requests, and its reading of responses, with those of Azure's SDK. Azurite is too lenient for that.

The responses have the elements and headers that the REST documentation lists.
"""

import base64
import hmac
from contextlib import closing
from urllib.parse import parse_qsl, unquote
from xml.etree.ElementTree import fromstring
from xml.sax.saxutils import escape

import pytest

from kit.fakes.scripted_http import scripted_server
from kit.servers.azurite import ACCOUNT, KEY, open_container
from tierd.base.errors import UsageError
from tierd.remote.crc import crc32c
from tierd.remote.errors import NotFound, RequestRefused
from tierd.remote.features.server import Protection
from tierd.remote.stores.azure.responses import API_VERSION
from tierd.remote.stores.factory import parse_location

sdk = pytest.importorskip("azure.storage.blob", reason="needs the extra `azure`")
core = pytest.importorskip("azure.core")

SAS = "sv=2018-03-28&sr=c&sp=rwdl&se=2030-01-01T00%3A00%3A00Z&sig=a%2Bb%2Fc%3D"
NAME = "a b+c%20d?e#f&g=h;~'/ü😀/.i..j"
DATE, ETAG = "Thu, 01 Jul 2021 10:44:59 GMT", '"0x8D93C7D4629C227"'
MARKER = "2!88!MDAw+MjEh/Yg--="
SIGNED = ("content-encoding", "content-language", "content-length", "content-md5", "content-type", "date")
SIGNED += ("if-modified-since", "if-match", "if-none-match", "if-unmodified-since", "range")
IGNORED = {"accept", "accept-encoding", "authorization", "connection", "content-type", "user-agent"}
IGNORED |= {"x-ms-client-request-id", "x-ms-date"}
"""They differ in every request, or are optional."""


def document(root, content):
    return f'\ufeff<?xml version="1.0" encoding="utf-8"?>{root}{content}</{root[1:-1].split()[0]}>'.encode()


def page(*entries, marker=""):
    root = '<EnumerationResults ServiceEndpoint="https://a.blob.core.windows.net/" ContainerName="box">'
    end = f"<NextMarker>{marker}</NextMarker>" if marker else "<NextMarker />"
    return document(
        root, f"<Prefix>{escape(NAME)}</Prefix><MaxResults>1000</MaxResults><Blobs>{''.join(entries)}</Blobs>{end}"
    )


def blob(name, extra="", size=8, attribute=""):
    return (
        f"<Blob><Name{attribute}>{name}</Name>{extra}<Properties><Creation-Time>Mon, 01 Jan 2001 00:00:00 GMT"
        f"</Creation-Time><Last-Modified>{DATE}</Last-Modified><Etag>{ETAG[1:-1]}</Etag><Content-Length>{size}"
        "</Content-Length><Content-Type>application/octet-stream</Content-Type><Content-Encoding /><Content-CRC64 />"
        "<Content-MD5 /><BlobType>BlockBlob</BlobType><AccessTier>Hot</AccessTier><LeaseStatus>unlocked</LeaseStatus>"
        "</Properties><OrMetadata /></Blob>"
    )


def compute_authorization(exchange):
    """Sign the bytes on the wire as "Authorize with Shared Key" specifies."""
    headers, (path, _, query) = exchange.headers, exchange.target.partition("?")
    lines = [exchange.method, *("" if headers.get(name, "0") == "0" else headers[name] for name in SIGNED)]
    lines += [f"{name}:{headers[name]}" for name in sorted(headers) if name.startswith("x-ms-")]
    lines += [f"/{ACCOUNT}{path}", *sorted(f"{name.lower()}:{value}" for name, value in parse_qsl(query))]
    digest = hmac.digest(base64.b64decode(KEY), "\n".join(lines).encode(), "sha256")
    return f"SharedKey {ACCOUNT}:{base64.b64encode(digest).decode()}"


class Service:
    """Responds to the store and to the SDK alike. Listings are chunked, as Azure's are."""

    def __init__(self, server):
        self.server, self.pages, self.headers, self.properties = server, {}, {}, ""
        server.default = self.respond

    def respond(self, exchange):
        exchange.read_body()
        query = dict(parse_qsl(exchange.target.partition("?")[2]))
        headers = {"x-ms-request-id": "1", "ETag": ETAG, "Last-Modified": DATE, **self.headers}
        if "comp" in query and exchange.method == "GET" and query["restype"] != "account":
            body = self.pages.get(query.get("marker"), page())
            body = document("<StorageServiceProperties>", self.properties) if query["restype"] == "service" else body
            chunks = b"".join(b"%x\r\n%b\r\n" % (len(chunk), chunk) for chunk in (body[:2], body[2:], b""))
            head = "HTTP/1.1 200 OK\r\nx-ms-request-id: 1\r\nContent-Type: application/xml\r\n"
            exchange.sock.sendall(f"{head}Transfer-Encoding: chunked\r\n\r\n".encode() + chunks)
        elif unquote(exchange.target).partition("?")[0].endswith("/uncommitted"):
            exchange.respond(404, **{"x-ms-error-code": "BlobNotFound"})
        elif "x-ms-range" in exchange.headers:
            exchange.respond(206, b"at", **headers, **{"Content-Range": "bytes 1-2/4", "x-ms-blob-type": "BlockBlob"})
        else:
            status = {"PUT": 201, "DELETE": 202}.get(exchange.method, 200)
            lines = "".join(f"{name}: {value}\r\n" for name, value in {"Content-Length": 0, **headers}.items())
            exchange.sock.sendall(f"HTTP/1.1 {status} X\r\n{lines}\r\n".encode())

    def record(self, action):
        """Return what matters of each request that *action* sends."""
        self.server.exchanges.clear()
        action()
        return list(map(self._describe, self.server.exchanges))

    def _describe(self, exchange):
        path, _, raw_query = exchange.target.partition("?")
        query = dict(parse_qsl(raw_query, keep_blank_values=True))
        assert "sig" in query or exchange.headers["authorization"] == compute_authorization(exchange)
        query.pop("api-version", None)
        query["include"] = sorted(query.get("include", "").split(","))
        headers, body = {name: value for name, value in exchange.headers.items() if name not in IGNORED}, exchange.body
        if query.get("comp") == "blocklist":  # the XML is formatted differently
            body = [(element.tag, element.text) for element in fromstring(body).iter()]
            headers = {
                **headers,
                "content-length": "content-length" in headers,
                "content-md5": bool(headers["content-md5"]),
            }
        return exchange.method, path, query, headers, body


@pytest.fixture
def service():
    with scripted_server() as server:
        yield Service(server)


@pytest.fixture(params=[f"AccountName={ACCOUNT};AccountKey={KEY}", f"SharedAccessSignature={SAS}"], ids=["key", "sas"])
def connection(request, service, monkeypatch):
    text = f"BlobEndpoint={service.server.endpoint}/{ACCOUNT};{request.param}"
    monkeypatch.setenv("AZURE_STORAGE_CONNECTION_STRING", text)
    return text


@pytest.fixture
def account(connection):
    with sdk.BlobServiceClient.from_connection_string(connection, api_version=API_VERSION, retry_total=0) as client:
        yield client


@pytest.fixture
def box(account):
    return account.get_container_client("box")


@pytest.fixture
def store(connection, service, box):
    """Its first request, which is not repeated, is compared here."""
    with closing(open_container("box")) as opened:
        assert service.record(lambda: list(opened.list("")))[:1] == service.record(box.get_account_information)
        yield opened


def test_writes(service, store, box):
    client, unchanged = box.get_blob_client(NAME), {"etag": ETAG, "match_condition": core.MatchConditions.IfNotModified}
    ours, theirs = {"tierd-log-crc32c": "7", "tierd-epoch": "1"}, {"tierd_log_crc32c": "7", "tierd_epoch": "1"}
    for data, conditions, options in (
        (b"", {}, {"overwrite": True}),
        (b"small", {"if_none_match": True}, {}),
        (bytes(300_000), {"if_match": ETAG}, {"overwrite": True, **unchanged}),
    ):
        sent = service.record(lambda: store.put(NAME, data, crc32c=crc32c(data), metadata=ours, **conditions))  # noqa: B023
        expected = service.record(lambda: client.upload_blob(data, metadata=theirs, validate_content=True, **options))  # noqa: B023
        assert sent == expected
    assert service.record(lambda: store.delete([NAME])) == service.record(client.delete_blob)

    upload = store.begin_upload(NAME, ours)
    sent = service.record(lambda: upload.put_part(1, b"data", crc32c=crc32c(b"data")))
    block_id = base64.b64decode(sent[0][2]["blockid"]).decode()
    assert sent == service.record(lambda: client.stage_block(block_id, b"data", validate_content=True))
    assert service.record(upload.complete) == service.record(
        lambda: client.commit_block_list([block_id], metadata=theirs, validate_content=True)
    )

    def abort():
        missing = {"match_condition": core.MatchConditions.IfMissing}
        client.commit_block_list([], metadata={"tierd_aborted": "true"}, validate_content=True, **missing)
        client.get_blob_properties()
        client.delete_blob(**unchanged)

    service.headers = {"x-ms-meta-tierd_aborted": "true"}
    assert service.record(upload.abort) == service.record(abort)


def test_reads(service, store, box):
    client, unchanged = box.get_blob_client(NAME), {"etag": ETAG, "match_condition": core.MatchConditions.IfNotModified}
    ranged = service.record(lambda: client.download_blob(1, 2, **unchanged).readall())
    assert service.record(lambda: store.get(NAME, 1, 3, if_match=ETAG)) == ranged
    for name in ("x-ms-range", "if-match"):  # the SDK always asks for a range
        del ranged[0][3][name]
    assert service.record(lambda: store.get(NAME)) == ranged

    service.headers = {"x-ms-meta-tierd_epoch": "1", "x-ms-blob-type": "BlockBlob", "Content-Length": 4}
    assert service.record(lambda: store.head(NAME)) == service.record(client.get_blob_properties)
    info, expected = store.head(NAME), client.get_blob_properties()
    assert (info.size, info.etag, info.modified_ms) == (4, expected.etag, expected.last_modified.timestamp() * 1000)
    assert (info.metadata, expected.metadata, expected.size) == ({"tierd-epoch": "1"}, {"tierd_epoch": "1"}, 4)
    with pytest.raises(NotFound):
        store.head("uncommitted")


def test_key_that_would_name_another_blob_is_refused(service, store):
    """The HTTP library resolves dot segments. Azure drops trailing periods, and takes a backslash for a slash."""
    service.server.exchanges.clear()
    for key in ("a/../b", "../other/b", "./a", "a./b", "a.", "a\\b"):
        for request in (store.get, store.head, lambda key: store.put(key, b"", crc32c=0)):
            with pytest.raises(RequestRefused, match="InvalidBlobName"):
                request(key)
        assert store.delete([key])[0].refused
    assert service.server.exchanges == []
    with pytest.raises(UsageError, match="ends with a period"):  # as `export --all` names the folder of this topic
        parse_location("az://box/lake/topic./")


def test_listings(service, store, box):
    def compare(ours, theirs):
        found, expected = [], []
        sent = service.record(lambda: found.extend(ours))
        assert sent == service.record(lambda: expected.extend(theirs))
        assert len(sent) == 2
        return found, expected

    options = {"name_starts_with": NAME, "results_per_page": 1000}
    escaped, encoded = escape(NAME), ' Encoded="true"'
    first = page(blob(f"{escaped}/1 "), blob(f"{escaped}/2%41"), marker=MARKER)
    service.pages = {None: first, MARKER: page(blob("z%EF%BF%BF+%25", attribute=encoded))}
    found, expected = compare(store.list(NAME, f"{NAME}/0"), box.list_blobs(start_from=f"{NAME}/0", **options))
    assert [info.key for info in found] == [f"{NAME}/1 ", f"{NAME}/2%41", "z\uffff+%"]
    assert [(info.key, info.size, info.etag, info.modified_ms) for info in found] == [
        (item.name, item.size, f'"{item.etag}"', item.last_modified.timestamp() * 1000) for item in expected
    ]
    assert found[0].etag == store.head(NAME).etag

    folders = (
        f"<BlobPrefix><Name{encoded}>z%EF%BF%BF/</Name></BlobPrefix>",
        "<BlobPrefix><Name>y/</Name></BlobPrefix>",
    )
    service.pages[MARKER] = page(*folders)
    found, expected = compare(store.list_folders(NAME), box.walk_blobs(**options))
    assert found == [item.name for item in expected if isinstance(item, sdk.BlobPrefix)] == ["z\uffff/", "y/"]

    version, deleted = "<VersionId>2021-07-01T10:44:59.0000000Z</VersionId>", "<Deleted>true</Deleted>"
    service.pages[MARKER] = page(
        blob("current", f"{version}<IsCurrentVersion>true</IsCurrentVersion>"),
        blob("previous", version),
        blob("deleted", deleted),
        blob("overwritten", f"<Snapshot>2021-07-01T10:44:59.0000000Z</Snapshot>{deleted}"),
    )
    include = ["deleted", "snapshots", "versions"]
    found, expected = compare(store.list_retained(NAME), box.list_blobs(include=include, **options))
    retained = [item.name for item in expected if item.deleted or (item.version_id and not item.is_current_version)]
    assert found == retained == ["previous", "deleted", "overwritten"]

    properties = (
        f"<Creation-Time>{DATE}</Creation-Time><Content-Length>0</Content-Length><BlobType>BlockBlob</BlobType>"
    )
    service.pages[MARKER] = page(f"<Blob><Name>uncommitted</Name><Properties>{properties}</Properties></Blob>")
    found, expected = [], []
    sent = service.record(lambda: found.extend(store.list_uploads(NAME)))
    assert sent[:2] == service.record(lambda: expected.extend(box.list_blobs(include=["uncommittedblobs"], **options)))
    assert [(upload.key, upload.started_ms) for upload in found] == [
        (expected[-1].name, expected[-1].creation_time.timestamp() * 1000)
    ]


def test_protection(service, store, account, box):
    retention = "<RetentionPolicy><Enabled>true</Enabled><Days>3</Days></RetentionPolicy>"
    service.properties = (
        f"<Logging><Version>1.0</Version><Read>false</Read><Write>false</Write><Delete>false</Delete>{retention}"
        "</Logging><Cors /><DeleteRetentionPolicy><Enabled>true</Enabled><Days>7</Days><AllowPermanentDelete>false"
        "</AllowPermanentDelete></DeleteRetentionPolicy><StaticWebsite><Enabled>false</Enabled></StaticWebsite>"
    )
    service.headers = {"x-ms-has-immutability-policy": "true", "x-ms-has-legal-hold": "false"}
    service.pages = {None: page(blob("a"))}
    results = []

    def read():
        days = account.get_service_properties()["delete_retention_policy"].days
        is_immutable = box.get_container_properties().has_immutability_policy
        (item,) = box.list_blobs("p/", include=["versions"], results_per_page=1000)
        results.append(Protection(soft_delete_days=days, immutability=is_immutable, versioning=bool(item.version_id)))

    assert service.record(lambda: results.append(store.read_protection("p/"))) == service.record(read)
    assert results == [Protection(soft_delete_days=7, immutability=True, versioning=False)] * 2


@pytest.mark.parametrize("token", [SAS, f"{SAS}&api-version=2018-03-28"], ids=["plain", "with version"])
def test_sas_token_does_not_select_the_service_version(service, monkeypatch, token):
    """By the documentation, only `api-version` overrides a token's `sv`. Older versions cannot list blob versions."""
    monkeypatch.setenv("AZURE_STORAGE_SERVICE_ENDPOINT", service.server.endpoint)
    monkeypatch.setenv("AZURE_STORAGE_SAS_TOKEN", token)
    with closing(open_container("box")) as store:
        store.head("k")
    query = parse_qsl(service.server.exchanges[0].target.partition("?")[2])
    assert query == [*parse_qsl(SAS), ("api-version", API_VERSION)]
