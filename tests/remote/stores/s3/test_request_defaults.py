"""Storage class, encryption and requester-pays headers, checked on every kind of request as it is sent."""

import base64
import hashlib
import logging
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from botocore.awsrequest import AWSPreparedRequest
from botocore.exceptions import ClientError

from kit.servers import seaweedfs
from tierd.base.clock import SystemClock
from tierd.base.errors import UsageError
from tierd.config.bucket import S3, Sse, StorageClass
from tierd.config.model import RemoteSettings, Settings
from tierd.config.validation import find_conflicts
from tierd.remote import crc
from tierd.remote.stores.s3.capability_probe import probe
from tierd.remote.stores.s3.client import S3Options, read_customer_key
from tierd.remote.stores.s3.store import S3Store

if TYPE_CHECKING:
    from kit.servers.seaweedfs import SeaweedServer

PART = 5 << 20
KEY = bytes(range(32))
_NUMBER = count(1)
STEM = "t-AAAAAAAAAAAAAAAAAAAAAA/0/00000000000000000000-BBBBBBBBBBBBBBBBBBBBBB"
SSE_C = "x-amz-server-side-encryption-customer-"
DATA = {"PutObject", "CreateMultipartUpload", "UploadPart", "GetObject", "HeadObject", "CompleteMultipartUpload"}
STARTS = {"PutObject", "CreateMultipartUpload"}
ALL = DATA | {
    "AbortMultipartUpload",
    "ListObjectsV2",
    "ListMultipartUploads",
    "ListObjectVersions",
    "DeleteObjects",
    "DeleteObject",
}


class SentHeaders:
    """Records the headers of a store's requests by operation."""

    def __init__(self, store: S3Store) -> None:
        self.headers: dict[str, list[dict[str, str]]] = defaultdict(list)
        self.urls: list[str] = []
        store.client.meta.events.register("before-send.s3", self._note)

    def _note(self, request: AWSPreparedRequest, event_name: str, **_: object) -> None:
        texts = {
            name.lower(): text.decode() if isinstance(text, bytes) else str(text)
            for name, text in request.headers.items()
        }
        self.headers[event_name.rpartition(".")[2]].append(texts)
        self.urls.append(request.url)

    def with_(self, header: str) -> set[str]:
        """Return the operations whose requests all had *header*."""
        for operation, sent in self.headers.items():
            had = [header in headers for headers in sent]
            assert all(had) or not any(had), f"{operation} had {header} only sometimes"
        return {operation for operation, sent in self.headers.items() if header in sent[0]}


@contextmanager
def opened(endpoint: str, **changes: Any) -> Iterator[S3Store]:
    options = seaweedfs.options(endpoint, **changes)
    store = S3Store(f"asked-{next(_NUMBER)}", options, clock=SystemClock())
    store.client.create_bucket(Bucket=store.bucket)
    probe(store, "tierd/")
    yield store
    store.close()


def put(store: S3Store, key: str, body: bytes = b"x") -> None:
    store.put(key, body, crc32c=crc.crc32c(body))


def send_every_request(store: S3Store) -> None:
    """Send every kind of object request, and check that the written data reads back."""
    body = bytes(PART) + b"end"
    upload = store.begin_upload(STEM + ".log", part_bytes=PART)
    for number, part in enumerate((body[:PART], body[PART:]), 1):
        upload.put_part(number, part, crc32c=crc.crc32c(part))
    upload.complete()
    put(store, STEM + ".indexes")
    put(store, STEM + ".rsm-manifest")
    put(store, "tierd/partitions/t/0.json")
    assert store.get(STEM + ".log", PART - 1, PART + 2) == b"\0en"
    assert store.get_with_info(STEM + ".indexes")[1] == b"x"
    assert store.head(STEM + ".log").size == len(body)
    dropped = store.begin_upload("t/dropped.log", part_bytes=PART)
    assert len(list(store.list_uploads("t/"))) <= 1  # moto lists none of a prefix
    dropped.abort()
    assert len(list(store.list(""))) == 4
    assert list(store.list_folders("")) == ["t-AAAAAAAAAAAAAAAAAAAAAA/", "tierd/"]
    list(store.list_versions(""))
    store.retried("none", store.client.delete_object, Key="none")
    store.delete(["none"])


def test_storage_class_depends_on_the_object_kind(moto_endpoint: str) -> None:
    classes = {"log": "GLACIER_IR", "indexes": "STANDARD_IA", "documents": "ONEZONE_IA"}
    with opened(moto_endpoint, classes=classes) as store:
        send_every_request(store)
        found = {entry["Key"]: entry["StorageClass"] for entry in _contents(store)}
    assert found == {
        STEM + ".log": "GLACIER_IR",
        STEM + ".indexes": "STANDARD_IA",
        STEM + ".rsm-manifest": "STANDARD",
        "tierd/partitions/t/0.json": "ONEZONE_IA",
    }


def test_wal_does_not_take_the_class_of_documents(moto_endpoint: str) -> None:
    with opened(moto_endpoint, classes={"documents": "GLACIER_IR"}) as store:
        for key in ("tierd/wal.json", "tierd/wal/0000000001-0000000001.wal"):
            store.put(key, b"x", crc32c=crc.crc32c(b"x"))
        assert [entry["StorageClass"] for entry in _contents(store)] == ["GLACIER_IR", "STANDARD"]


def _contents(store: S3Store) -> list[Any]:
    return list(store.client.list_objects_v2(Bucket=store.bucket)["Contents"])


def test_no_optional_headers_are_sent_by_default(moto_endpoint: str) -> None:
    with opened(moto_endpoint) as store:
        sent = SentHeaders(store)
        send_every_request(store)
        assert set(sent.headers) == ALL
        optional = ("x-amz-storage-class", "x-amz-server-side-encryption", SSE_C + "key", "x-amz-request-payer")
        assert [sent.with_(header) for header in optional] == [set()] * 4


def test_requester_pays_header_is_on_every_request(moto_endpoint: str) -> None:
    with opened(moto_endpoint, requester_pays=True) as store:
        sent = SentHeaders(store)
        send_every_request(store)
        assert sent.with_("x-amz-request-payer") == ALL


@pytest.mark.slow
@pytest.mark.parametrize(("mode", "bucket_key"), [("AES256", False), ("aws:kms", True), ("aws:kms:dsse", False)])
def test_server_side_encryption_headers_are_sent_on_create(moto_endpoint: str, mode: str, bucket_key: bool) -> None:
    key_id = None if mode == "AES256" else "arn:aws:kms:eu-1:1:key/k"
    with opened(moto_endpoint, sse=mode, kms_key_id=key_id) as store:
        sent = SentHeaders(store)
        send_every_request(store)
        assert sent.with_("x-amz-server-side-encryption") == STARTS
        assert sent.headers["PutObject"][0]["x-amz-server-side-encryption"] == mode
        assert sent.with_("x-amz-server-side-encryption-aws-kms-key-id") == (STARTS if key_id else set())
        assert sent.with_("x-amz-server-side-encryption-bucket-key-enabled") == (STARTS if bucket_key else set())
        response = store.client.head_object(Bucket=store.bucket, Key=STEM + ".log")
        assert response["ServerSideEncryption"] == mode


@pytest.mark.s3
def test_sse_c_key_is_sent_with_data_requests_and_never_logged(
    weed_server: SeaweedServer, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file = tmp_path / "sse-c"
    file.write_bytes(KEY)
    text, digest = (base64.b64encode(raw).decode() for raw in (KEY, hashlib.md5(KEY).digest()))
    with (
        caplog.at_level(logging.DEBUG, "tierd"),
        opened(weed_server.endpoint, sse="customer", customer_key_file=file) as store,
    ):
        sent = SentHeaders(store)
        send_every_request(store)
        assert sent.with_(SSE_C + "key") == sent.with_(SSE_C + "key-md5") == sent.with_(SSE_C + "algorithm") == DATA
        assert {headers[SSE_C + "key"] for operation in DATA for headers in sent.headers[operation]} == {text}
        assert {headers[SSE_C + "key-md5"] for operation in DATA for headers in sent.headers[operation]} == {digest}
        store._copy(STEM + ".indexes", "copy")
        assert store.get("copy") == store.get(STEM + ".indexes")
        assert sent.with_("x-amz-copy-source-server-side-encryption-customer-key") == {"CopyObject"}
        with opened(weed_server.endpoint) as other, pytest.raises(ClientError):
            other.client.get_object(Bucket=store.bucket, Key=STEM + ".indexes")
        shown = repr(store) + repr(store._options) + "".join(sent.urls) + caplog.text
        assert text not in shown
        assert seaweedfs.SECRET_KEY not in shown


def test_sse_c_key_file_is_32_bytes_raw_or_base64(tmp_path: Path) -> None:
    file = tmp_path / "k"
    for content in (KEY, base64.b64encode(KEY) + b"\n"):
        file.write_bytes(content)
        assert read_customer_key(file) == KEY
    for wrong in (b"", KEY[:31], b"secret secret", base64.b64encode(KEY[:16])):
        file.write_bytes(wrong)
        with pytest.raises(UsageError, match="must contain a key of 32 bytes") as caught:
            read_customer_key(file)
        assert not wrong or repr(wrong) not in str(caught.value)
    with pytest.raises(UsageError, match="No such file"):
        read_customer_key(tmp_path / "none")


def test_settings_become_options(tmp_path: Path) -> None:
    sse = Sse(mode="aws:kms", kms_key_id="k", bucket_key=False)
    s3 = S3(sse=sse, storage_class=StorageClass(log="GLACIER_IR"), requester_pays=True, proxy="http://p:1")
    options = S3Options.of(RemoteSettings(url="s3://b/", s3=s3))
    assert (options.sse, options.kms_key_id, options.bucket_key) == ("aws:kms", "k", False)
    assert options.classes == {"log": "GLACIER_IR"}
    assert (options.requester_pays, options.proxy) == (True, "http://p:1")


@pytest.mark.parametrize(
    ("s3", "path"),
    [
        (S3(sse=Sse(mode="customer")), "remote.s3.sse.customer.key.file"),
        (S3(sse=Sse(customer_key_file=Path("/k"))), "remote.s3.sse.customer.key.file"),
        (S3(sse=Sse(kms_key_id="k")), "remote.s3.sse.kms.key.id"),
        (S3(storage_class=StorageClass(manifest="GLACIER")), "remote.s3.storage.class.manifest"),
        (S3(proxy="proxy:3128"), "remote.s3.proxy"),
        (S3(proxy="http://me:hidden@proxy:3128"), "remote.s3.proxy"),
        (S3(endpoint="http://s3.lan", sse=Sse(mode="customer", customer_key_file=Path("/k"))), "remote.s3.endpoint"),
    ],
)
def test_conflicting_s3_settings_are_rejected(tmp_path: Path, s3: S3, path: str) -> None:
    settings = Settings(
        data_dirs=(tmp_path / "d",), state_dir=tmp_path / "s", remote=RemoteSettings(url="s3://b/", s3=s3)
    )
    (problem,) = find_conflicts(settings)
    assert problem.path == path
    assert "hidden" not in str(problem)


def test_sse_c_is_allowed_over_loopback_or_https(tmp_path: Path) -> None:
    sse = Sse(mode="customer", customer_key_file=tmp_path / "k")
    for endpoint in ("http://127.0.0.1:9", "https://s3.lan", None):
        remote = RemoteSettings(url="s3://b/", s3=S3(endpoint=endpoint, sse=sse))
        settings = Settings(data_dirs=(tmp_path / "d",), state_dir=tmp_path / "s", remote=remote)
        assert list(find_conflicts(settings)) == []
