"""S3Store with lost responses, corrupted transfers and refusals. Faults are injected between the store and moto."""

import socket
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from botocore.exceptions import (
    ClientError,
    ConnectTimeoutError,
    NoCredentialsError,
    ParamValidationError,
    ResponseStreamingError,
)

from tierd.base.clock import SystemClock
from tierd.base.errors import RemoteUnavailable, TierdError, UsageError
from tierd.config.bucket import S3
from tierd.config.model import RemoteSettings
from tierd.remote import crc
from tierd.remote.errors import (
    AccessRefused,
    BucketMissing,
    NotFound,
    PreconditionFailed,
    RequestRefused,
    RequestTimedOut,
    Throttled,
    TransferCorrupted,
)
from tierd.remote.store import PIECE_BYTES, ObjectInfo
from tierd.remote.stores.http.retry import RetryPolicy
from tierd.remote.stores.s3.capabilities import S3Features
from tierd.remote.stores.s3.capability_probe import Prober
from tierd.remote.stores.s3.client import S3Options, make_client
from tierd.remote.stores.s3.error_mapping import BODY_READ_ERRORS, map_error
from tierd.remote.stores.s3.store import S3Store

QUICK = RetryPolicy(tries=4, first_ms=1, longest_ms=2)
PART = 5 * 1024 * 1024


class Faulty(S3Store):
    """Calls `fault(operation)` after each request has taken effect. If that raises, the response is lost."""

    fault: Callable[[str], None] = staticmethod(lambda operation: None)

    def call(self, key: str, method: Callable[..., Any], **params: Any) -> Any:
        response = super().call(key, method, **params)
        self.fault(method.__name__)
        return response


def losing(operation: str, times: int = 1) -> Callable[[str], None]:
    left = [times]

    def fault(name: str) -> None:
        if name == operation and left[0]:
            left[0] -= 1
            raise RemoteUnavailable("the response is lost")

    return fault


def corrupt_next_download(store: S3Store, monkeypatch: pytest.MonkeyPatch) -> None:
    """Flip one bit of the next response body."""
    read_body = store._read_body

    def read_corrupted(*args: Any) -> bytes:
        monkeypatch.setattr(store, "_read_body", read_body)
        body = read_body(*args)
        return bytes([body[0] ^ 1]) + body[1:]

    monkeypatch.setattr(store, "_read_body", read_corrupted)


def put(store: S3Store, key: str, data: bytes, **conditions: object) -> ObjectInfo:
    return store.put(key, data, crc32c=crc.crc32c(data), **conditions)  # type: ignore[arg-type]


def options(endpoint: str, **changes: Any) -> S3Options:
    defaults: dict[str, Any] = {
        "region": "us-east-1",
        "path_style": True,
        "access_key_id": "a",
        "secret_access_key": "s",
    }
    return S3Options(endpoint=endpoint, timeout_ms=10_000, **{**defaults, **changes})


@pytest.fixture
def store(moto_endpoint: str) -> Iterator[Faulty]:
    faulty = Faulty("faults", options(moto_endpoint), clock=SystemClock(), policy=QUICK)
    faulty.client.create_bucket(Bucket="faults")
    yield faulty
    faulty.fault = lambda operation: None
    faulty.delete([info.key for info in faulty.list("")])
    faulty.close()


def test_create_succeeds_after_a_lost_response(store: Faulty) -> None:
    store.fault = losing("put_object")
    info = put(store, "claim", b"mine", if_none_match=True)
    assert info.etag == store.head("claim").etag
    assert store.requests["put_object"] == 2


def test_compare_and_swap_succeeds_after_a_lost_response(store: Faulty) -> None:
    old = put(store, "head", b"one")
    store.fault = losing("put_object")
    put(store, "head", b"two", if_match=old.etag)
    with pytest.raises(PreconditionFailed):
        put(store, "head", b"three", if_match=old.etag)


def test_retried_create_fails_if_another_writer_won(store: Faulty) -> None:
    def meddle(operation: str) -> None:
        store.fault = lambda operation: None
        store.client.put_object(Bucket="faults", Key="claim", Body=b"theirs")
        raise RemoteUnavailable("no answer")

    put(store, "other", b"")
    store.fault = meddle
    with pytest.raises(PreconditionFailed):
        put(store, "claim", b"mine", if_none_match=True)


def test_corrupt_read_after_a_lost_response_is_not_a_conflict(store: Faulty, monkeypatch: pytest.MonkeyPatch) -> None:
    store.features = S3Features(put_checksums=False)  # the server then has no CRC-32C to return
    store.fault = losing("put_object")
    corrupt_next_download(store, monkeypatch)
    assert put(store, "claim", b"mine", if_none_match=True).etag == store.head("claim").etag


def test_corrupt_range_does_not_disable_ranged_reads(store: Faulty, monkeypatch: pytest.MonkeyPatch) -> None:
    corrupt_next_download(store, monkeypatch)
    assert Prober(store, "probes/", SystemClock()).has_ranged_reads()


def test_large_body_is_rewound_for_a_retry(store: Faulty) -> None:
    data = memoryview(bytearray(bytes(range(256)) * (PART // 256 + 1000)))
    store.fault = losing("put_object")
    put(store, "k", data)  # type: ignore[arg-type]
    store.fault = losing("upload_part")
    upload = store.begin_upload("parts", part_bytes=PART)
    for number, at in enumerate(range(0, len(data), PART), 1):
        part = data[at : at + PART]
        upload.put_part(number, part, crc32c=crc.crc32c(part))
    upload.complete()
    assert store.get("k") == store.get("parts") == data


def test_multipart_completion_succeeds_after_a_lost_response(store: Faulty) -> None:
    upload = store.begin_upload("big", part_bytes=PART)
    upload.put_part(1, b"x", crc32c=crc.crc32c(b"x"))
    store.fault = losing("complete_multipart_upload")
    assert upload.complete().size == 1
    assert store.get("big") == b"x"


@pytest.mark.parametrize("operation", ["get_object", "head_object", "list_objects_v2", "delete_objects"])
def test_reads_lists_and_deletes_are_retried(store: Faulty, operation: str) -> None:
    put(store, "k", b"0123456789")
    store.fault = losing(operation, 2)
    assert store.get("k", 2, 4) == b"23"
    assert store.head("k").size == 10
    assert [info.key for info in store.list("")] == ["k"]
    assert store.delete(["k"])[0].refused is None


class Breaking:
    """A body whose connection breaks, or ends early, after the first piece."""

    def __init__(self, body: Any, error: Exception | None) -> None:
        self._body, self._error = body, error
        self._read = False

    def __enter__(self) -> Breaking:
        return self

    def __exit__(self, *_: object) -> None:
        self._body.close()

    def read(self, size: int) -> bytes:
        if self._read:
            if self._error is not None:
                raise self._error
            return b""
        self._read = True
        found: bytes = self._body.read(size)
        return found


@pytest.mark.parametrize("error", [ResponseStreamingError(error="broken"), None])
def test_pieces_restart_when_the_body_is_truncated(store: Faulty, error: Exception | None) -> None:
    data = bytes(range(256)) * (3 * PIECE_BYTES // 256)
    put(store, "k", data)
    plain: Callable[..., Any] = store.client.get_object
    tries: list[int] = []

    def get_object(**params: Any) -> Any:
        response = plain(**params)
        if len(tries) < 2:
            response["Body"] = Breaking(response["Body"], error)
        tries.append(0)
        return response

    store.client.get_object = get_object  # type: ignore[method-assign]
    given: list[list[bytes]] = []

    def use(pieces: Iterator[bytes]) -> bytes:
        given.append([])
        for piece in pieces:
            given[-1].append(piece)
        return b"".join(given[-1])

    assert store.pieces("k", 3, len(data), use) == data[3:]
    assert [len(pieces) for pieces in given] == [1, 1, 3]


def test_outage_is_reported_after_bounded_attempts(store: Faulty) -> None:
    put(store, "k", b"x")
    store.fault = losing("get_object", 99)
    with pytest.raises(RemoteUnavailable):
        store.get("k")
    assert store.requests["get_object"] == QUICK.tries


def test_corrupted_download_is_detected_and_retried(store: Faulty) -> None:
    put(store, "k", b"0123456789")
    broken = [b"01234", b"0123456x89"]
    checksum = crc.to_header(crc.crc32c(b"0123456789"))

    class Body:
        def __init__(self, data: bytes) -> None:
            self.data = data

        def read(self) -> bytes:
            return self.data

        def __enter__(self) -> Body:
            return self

        def __exit__(self, *_: object) -> None: ...

    def damage(http_response: object, parsed: dict[str, Any], model: object, **_: object) -> None:
        if broken:
            parsed["Body"] = Body(broken.pop(0))
            parsed["ResponseMetadata"]["HTTPHeaders"]["x-amz-checksum-crc32c"] = checksum

    store.client.meta.events.register("after-call.s3.GetObject", damage)
    assert store.get_with_info("k")[1] == b"0123456789"
    assert store.requests["get_object"] == 3


def test_crc_mismatch_in_the_put_response_is_an_error(store: Faulty) -> None:
    with pytest.raises(TransferCorrupted, match="CRC-32C of the stored object differs"):
        store.stored("k", {"ChecksumCRC32C": crc.to_header(1), "ETag": '"e"'}, 1, 2, None)


def test_server_that_ignores_range_is_refused(store: Faulty) -> None:
    put(store, "k", b"0123456789")

    def ignore(http_response: object, parsed: dict[str, Any], model: object, **_: object) -> None:
        parsed["ResponseMetadata"]["HTTPStatusCode"] = 200

    store.client.meta.events.register("after-call.s3.GetObject", ignore)
    assert store.get("k") == b"0123456789"
    with pytest.raises(RequestRefused, match="NoRange"):
        store.get("k", 2, 4)


def test_transient_delete_errors_are_retried_and_refusals_reported(store: Faulty) -> None:
    answers = [
        {"Errors": [{"Key": "b", "Code": "InternalError", "Message": "later"}]},
        {"Errors": [{"Key": "b", "Code": "AccessDenied", "Message": "locked"}]},
    ]

    def refuse(http_response: object, parsed: dict[str, Any], model: object, **_: object) -> None:
        parsed.update(answers.pop(0))

    store.client.meta.events.register("after-call.s3.DeleteObjects", refuse)
    outcomes = store.delete(["a", "b"])
    assert [outcome.refused for outcome in outcomes] == [None, "AccessDenied: locked"]


def test_delete_falls_back_to_single_requests(store: Faulty) -> None:
    put(store, "a", b"x")

    def unknown(operation: str) -> None:
        if operation == "delete_objects":
            raise RequestRefused("a", "NotImplemented", "no")

    store.fault = unknown
    assert [outcome.refused for outcome in store.delete(["a", "b"])] == [None, None]
    assert list(store.list("")) == []


def test_missing_bucket_raises_bucket_missing(moto_endpoint: str) -> None:
    store = S3Store("no-such-bucket", options(moto_endpoint), clock=SystemClock(), policy=QUICK)
    for operation in (lambda: put(store, "k", b""), lambda: store.get("k"), lambda: list(store.list(""))):
        with pytest.raises(BucketMissing, match="create it"):
            operation()
    store.close()


def test_refused_connection_raises_remote_unavailable() -> None:
    with socket.socket() as not_listening:
        not_listening.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{not_listening.getsockname()[1]}"
        store = S3Store("b", options(f"http://{address}"), clock=SystemClock(), policy=QUICK)
        with pytest.raises(RemoteUnavailable, match=address):
            store.get("k")
    assert store.now_ms() is None
    store.close()


def client_error(status: int, code: str, message: str = "m") -> ClientError:
    metadata: Any = {"HTTPStatusCode": status}
    return ClientError({"Error": {"Code": code, "Message": message}, "ResponseMetadata": metadata}, "Op")


@pytest.mark.parametrize(
    ("error", "becomes"),
    [
        (client_error(404, "NoSuchKey"), NotFound),
        (client_error(404, "404"), RemoteUnavailable),
        (client_error(404, "NoSuchUpload"), NotFound),
        (client_error(404, "NoSuchBucket"), BucketMissing),
        (client_error(412, "PreconditionFailed"), PreconditionFailed),
        (client_error(412, "412"), PreconditionFailed),
        (client_error(409, "ConditionalRequestConflict"), RemoteUnavailable),
        (client_error(409, "ConcurrentModification"), RemoteUnavailable),
        (client_error(408, "408"), RemoteUnavailable),
        (client_error(403, "AccessDenied"), AccessRefused),
        (client_error(403, "403"), AccessRefused),
        (client_error(400, "ExpiredToken"), AccessRefused),
        (client_error(400, "BadDigest"), TransferCorrupted),
        (client_error(400, "RequestTimeout"), RemoteUnavailable),
        (client_error(503, "SlowDown"), Throttled),
        (client_error(429, "?"), Throttled),
        (client_error(500, "InternalError"), RemoteUnavailable),
        (client_error(502, "?"), RemoteUnavailable),
        (client_error(501, "NotImplemented"), RequestRefused),
        (client_error(416, "InvalidRange"), RequestRefused),
        (client_error(400, "EntityTooSmall"), RequestRefused),
        (NoCredentialsError(), AccessRefused),
        (ParamValidationError(report="r"), RequestRefused),
        (ConnectTimeoutError(endpoint_url="u"), RequestTimedOut),
        (ResponseStreamingError(error="e"), RemoteUnavailable),
        (ConnectionResetError(104, "reset"), RemoteUnavailable),
    ],
)
def test_botocore_errors_map_to_tierd_errors(error: Exception, becomes: type[TierdError]) -> None:
    assert isinstance(error, BODY_READ_ERRORS)
    assert type(map_error("the/key", error)) is becomes
    assert "the/key" in str(map_error("the/key", error))


def test_options_from_the_settings() -> None:
    remote = RemoteSettings(url="s3://b/p/", s3=S3(endpoint="http://127.0.0.1:1", region="r", access_key_id="k"))
    actual = S3Options.of(remote)
    assert (actual.endpoint, actual.region, actual.path_style, actual.access_key_id) == (
        "http://127.0.0.1:1",
        "r",
        True,
        "k",
    )
    assert actual.secret_access_key is None


def test_unknown_profile_or_invalid_endpoint_is_a_usage_error() -> None:
    with pytest.raises(UsageError, match="no-such-profile"):
        make_client(options("http://127.0.0.1:1", profile="no-such-profile"))
    with pytest.raises(UsageError):
        make_client(options("not a url"))
