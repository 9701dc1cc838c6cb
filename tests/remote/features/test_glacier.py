"""Objects in archive storage classes: read errors and restores, against moto."""

from collections.abc import Iterator
from itertools import count
from typing import Any

import pytest
from botocore.exceptions import ClientError

from tierd.base.clock import SystemClock
from tierd.base.errors import Archived, RemoteUnavailable
from tierd.ipc.rpc import ErrorReply
from tierd.recovery.thaw.needed_objects import request_objects
from tierd.remote import crc
from tierd.remote.errors import ObjectArchived
from tierd.remote.stores.http.retry import RetryPolicy
from tierd.remote.stores.s3.client import S3Options
from tierd.remote.stores.s3.store import S3Store
from tierd.remote.transfer.scheduler import TransferScheduler
from tierd.remote.wrappers.availability import MonitoredStore

QUICK = RetryPolicy(tries=2, first_ms=1, longest_ms=2)
_NUMBER = count(1)
CLASSES = {"log": "GLACIER"}
ONE = "one-AAAAAAAAAAAAAAAAAAAAAA/0/00000000000000000000-BBBBBBBBBBBBBBBBBBBBBA"
TWO = "two-AAAAAAAAAAAAAAAAAAAAAQ/0/00000000000000000000-BBBBBBBBBBBBBBBBBBBBBA"


def put(store: S3Store, key: str) -> None:
    store.put(key, b"0123456789", crc32c=crc.crc32c(b"0123456789"))


@pytest.fixture
def store(moto_endpoint: str) -> Iterator[S3Store]:
    """Two segments whose `.log` is in Glacier."""
    options = S3Options(
        endpoint=moto_endpoint,
        region="us-east-1",
        path_style=True,
        access_key_id="a",
        secret_access_key="s",
        classes=CLASSES,
    )
    s3_store = S3Store(f"frozen-{next(_NUMBER)}", options, clock=SystemClock(), policy=QUICK)
    s3_store.client.create_bucket(Bucket=s3_store.bucket)
    for stem in (ONE, TWO):
        for kind in (".log", ".indexes", ".rsm-manifest"):
            put(s3_store, stem + kind)
    yield s3_store
    s3_store.close()


def thaw(store, prefix="", *, dry, **options):
    objects = list(store.list_cold(prefix))
    return request_objects(store, TransferScheduler(), objects, dry_run=dry, now_ms=SystemClock().now_ms(), **options)


def test_reading_an_archived_object_fails_without_marking_the_bucket_unavailable(
    store: S3Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store._hedging, "try_hedge", lambda: False)  # a slow response would add a GET
    watched = MonitoredStore(store, SystemClock())
    with pytest.raises(ObjectArchived, match=r"one-.*InvalidObjectState.*--thaw") as caught:
        watched.get(ONE + ".log", 2, 4)
    assert store.requests["get_object"] == 1, "not retried"
    assert not isinstance(caught.value, RemoteUnavailable)
    assert watched.calls.silent_ms == 0
    assert watched.head(ONE + ".log").size == 10
    assert watched.get(ONE + ".indexes") == b"0123456789"
    assert isinstance(ErrorReply.from_error(caught.value).to_error(), Archived), "the error class survives IPC"


def test_restore_is_requested_once_and_makes_objects_readable(store: S3Store) -> None:
    (dry,) = thaw(store, days=3, tier="Bulk", dry=True)
    assert (dry.storage_class, dry.objects, dry.bytes, dry.asked, dry.ready) == ("GLACIER", 2, 20, 2, False)
    assert dry.takes == "5 to 12 hours"
    assert store.requests["restore_object"] == 0
    (first,) = thaw(store, "one", days=3, tier="Bulk", dry=False)
    assert (first.objects, first.asked) == (1, 1)
    (both,) = thaw(store, days=3, tier="Standard", dry=False)
    assert (both.objects, both.readable, both.asked) == (2, 1, 1)
    assert store.requests["restore_object"] == 2
    (again,) = thaw(store, days=3, tier="Standard", dry=False)
    assert again.ready
    assert store.get(ONE + ".log", 2, 4) == b"23"


def test_restore_already_in_progress_is_not_an_error(store: S3Store) -> None:
    def mark_in_progress(http_response: object, parsed: dict[str, Any], model: object, **_: object) -> None:
        parsed["Restore"] = 'ongoing-request="true"'

    store.client.meta.events.register("after-call.s3.HeadObject", mark_in_progress)
    (found,) = thaw(store, days=1, tier="Standard", dry=False)
    assert (found.objects, found.under_way, found.asked, found.ready) == (2, 2, 0, False)

    def already(**_: object) -> None:
        error: Any = {"Error": {"Code": "RestoreAlreadyInProgress", "Message": "m"}}
        error["ResponseMetadata"] = {"HTTPStatusCode": 409}
        raise ClientError(error, "RestoreObject")

    store.client.meta.events.register("before-call.s3.RestoreObject", already)
    store.thaw(ONE + ".log", "GLACIER", 1, "Standard")


def test_intelligent_tiering_restore_has_no_expiry(store: S3Store) -> None:
    requests: list[dict[str, Any]] = []

    def archived(http_response: object, parsed: dict[str, Any], model: object, **_: object) -> None:
        parsed |= {"StorageClass": "INTELLIGENT_TIERING", "ArchiveStatus": "ARCHIVE_ACCESS"}

    def note(params: dict[str, Any], **_: object) -> None:
        requests.append(params["RestoreRequest"])

    store.client.meta.events.register("after-call.s3.HeadObject", archived)
    store.client.meta.events.register("provide-client-params.s3.RestoreObject", note)
    thaw(store, "two", days=9, tier="Standard", dry=False)
    assert requests == [{"GlacierJobParameters": {"Tier": "Standard"}}], "Intelligent-Tiering takes no Days"


@pytest.mark.parametrize(
    ("head", "tier"),
    [
        ({"StorageClass": "GLACIER"}, "Expedited"),
        ({"StorageClass": "DEEP_ARCHIVE"}, "Standard"),
        ({"StorageClass": "INTELLIGENT_TIERING", "ArchiveStatus": "ARCHIVE_ACCESS"}, "Expedited"),
        ({"StorageClass": "INTELLIGENT_TIERING", "ArchiveStatus": "DEEP_ARCHIVE_ACCESS"}, "Standard"),
    ],
)
def test_deep_archive_tiers_have_no_expedited_retrieval(store: S3Store, head: dict[str, str], tier: str) -> None:
    tiers: list[str] = []

    def note(params: dict[str, Any], **_: object) -> None:
        tiers.append(params["RestoreRequest"]["GlacierJobParameters"]["Tier"])

    store.client.meta.events.register("after-call.s3.HeadObject", lambda parsed, **_: parsed.update(head))
    store.client.meta.events.register("provide-client-params.s3.RestoreObject", note)
    thaw(store, "two", days=9, tier="Expedited", dry=False)
    assert tiers == [tier]


def edit_responses(store, operation, edit):
    store.client.meta.events.register(f"after-call.s3.{operation}", lambda parsed, **_: edit(parsed))


def test_refused_extension_is_counted_and_keeps_the_copies_ready(store):
    def deny(**_):
        raise ClientError({"Error": {"Code": "AccessDenied", "Message": "no"}}, "RestoreObject")

    thaw(store, days=1, tier="Bulk", dry=False)
    store.client.meta.events.register("before-call.s3.RestoreObject", deny)
    (summary,) = thaw(store, days=30, tier="Bulk", dry=False)
    assert (summary.ready, summary.extended, summary.not_extended) == (True, 0, 2)


def test_copy_with_an_unreadable_expiry_is_not_taken_to_last(store):
    thaw(store, days=1, tier="Bulk", dry=False)
    edit_responses(store, "HeadObject", lambda head: head.update(Restore='ongoing-request="false", expiry-date="?"'))
    (summary,) = thaw(store, days=30, tier="Bulk", dry=False)
    assert (store.requests["restore_object"], summary.not_extended, summary.expires_ms) == (4, 2, None)


@pytest.mark.parametrize("server", ["AmazonS3", "MinIO"])
def test_object_in_an_unknown_class_is_probed_requested_and_extended(store, server):
    def rename(response, entries):
        response["ResponseMetadata"]["HTTPHeaders"]["server"] = server
        for entry in entries:
            entry["StorageClass"] = "TEPID"

    edit_responses(store, "HeadObject", lambda head: rename(head, [head]))
    edit_responses(store, "ListObjectsV2", lambda page: rename(page, page["Contents"]))
    (summary,) = thaw(store, days=1, tier="Bulk", dry=False)
    assert (summary.storage_class, summary.readable, summary.asked) == ("TEPID", 4, 2)
    (summary,) = thaw(store, days=30, tier="Bulk", dry=False)
    assert (summary.ready, summary.extended) == (True, 2)


@pytest.mark.parametrize("expiry", ["Fri, 21 Dec 2012 00:00:00 GMT", "?"])
def test_copy_that_has_expired_is_requested_again(store, expiry):
    header = f'ongoing-request="false", expiry-date="{expiry}"'
    edit_responses(store, "HeadObject", lambda head: head.update(Restore=header))
    (summary,) = thaw(store, days=1, tier="Bulk", dry=False)
    assert (summary.ready, summary.asked, summary.expires_ms) == (False, 2, None)
