"""Bucket configuration on S3 servers: lifecycle rules, versioning, Object Lock and denied deletes."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from itertools import count
from typing import TYPE_CHECKING, Any

import pytest
from botocore.exceptions import ClientError

from kit.servers import seaweedfs
from tierd.base.clock import SystemClock
from tierd.remote import crc
from tierd.remote.errors import AccessRefused
from tierd.remote.features.bucket_config import BucketConfig, LifecycleRule, bucket_warnings, read_bucket_config
from tierd.remote.features.versioning import as_versioned_store
from tierd.remote.stores.http.retry import RetryPolicy
from tierd.remote.stores.s3.error_mapping import map_error
from tierd.remote.stores.s3.store import S3Store
from tierd.remote.wrappers.availability import MonitoredStore

if TYPE_CHECKING:
    from kit.servers.seaweedfs import SeaweedServer

_NUMBER = count(1)
QUICK = RetryPolicy(tries=3, first_ms=1, longest_ms=2)


def store_at(endpoint: str, *, lock: bool = False) -> S3Store:
    options = seaweedfs.options(endpoint)
    store = S3Store(f"set-{next(_NUMBER)}", options, clock=SystemClock(), policy=QUICK)
    store.client.create_bucket(Bucket=store.bucket, ObjectLockEnabledForBucket=lock)
    return store


@pytest.fixture
def moto(moto_endpoint: str) -> Iterator[S3Store]:
    store = store_at(moto_endpoint)
    yield store
    store.close()


@pytest.fixture(params=["moto", pytest.param("weed", marks=pytest.mark.s3)])
def either(request: pytest.FixtureRequest) -> Iterator[S3Store]:
    """A versioned bucket."""
    if request.param == "moto":
        store = store_at(request.getfixturevalue("moto_endpoint"))
    else:
        server: SeaweedServer = request.getfixturevalue("weed_server")
        store = store_at(server.endpoint)
    store.client.put_bucket_versioning(Bucket=store.bucket, VersioningConfiguration={"Status": "Enabled"})
    yield store
    store.close()


def put(store: S3Store, key: str, body: bytes = b"x") -> None:
    store.put(key, body, crc32c=crc.crc32c(body))


def rules(store: S3Store, *definitions: dict[str, Any]) -> None:
    named = [{"ID": f"r{number}", "Status": "Enabled", **rule} for number, rule in enumerate(definitions)]
    config: Any = {"Rules": named}
    store.client.put_bucket_lifecycle_configuration(Bucket=store.bucket, LifecycleConfiguration=config)


def warnings_for(store: S3Store, prefix: str = "tier/") -> list[str]:
    facts = read_bucket_config(MonitoredStore(store, SystemClock()))
    assert facts is not None
    return bucket_warnings(facts, prefix)


def test_warns_about_a_missing_abort_multipart_rule(moto: S3Store) -> None:
    facts = moto.facts()
    assert (facts.versioning, facts.lock, facts.rules, facts.unread) == ("", "", (), ())
    (line,) = warnings_for(moto)
    assert "AbortIncompleteMultipartUpload" in line


def test_warns_about_expiration_and_transition_rules(moto: S3Store) -> None:
    rules(
        moto,
        {"Filter": {"Prefix": ""}, "AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 2}},
        {"Filter": {"Prefix": "tier/logs"}, "Expiration": {"Days": 30}},
        {"Filter": {"Prefix": "ti"}, "Transitions": [{"Days": 1, "StorageClass": "DEEP_ARCHIVE"}]},
        {"Filter": {"Prefix": "tier/"}, "Transitions": [{"Days": 1, "StorageClass": "STANDARD_IA"}]},
        {"Filter": {"Prefix": "other/"}, "Expiration": {"Days": 1}},
        {"Filter": {"Prefix": ""}, "Status": "Disabled", "Expiration": {"Days": 1}},
        {"Filter": {"Tag": {"Key": "a", "Value": "b"}}, "Expiration": {"Days": 1}},
    )
    expires, frozen, moves = warnings_for(moto)
    assert "'r1' (prefix 'tier/logs') expires objects" in expires
    assert "'r2' (prefix 'ti') moves objects" in frozen
    assert "DEEP_ARCHIVE" in frozen
    assert "STANDARD_IA: reads of old data cost more" in moves


def test_warns_about_versioning_and_object_lock(moto_endpoint: str) -> None:
    store = store_at(moto_endpoint, lock=True)
    wanted: Any = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "GOVERNANCE", "Days": 7}}}
    store.client.put_object_lock_configuration(Bucket=store.bucket, ObjectLockConfiguration=wanted)
    versions, lock = [line for line in warnings_for(store) if "Abort" not in line]
    assert versions.startswith("versioning is enabled")
    assert "kept for 7 days (governance)" in lock
    store.close()


def test_warns_about_missing_permissions(moto: S3Store) -> None:
    def deny(operation: str) -> None:
        def raise_(**_: object) -> None:
            raise ClientError({"Error": {"Code": "AccessDenied", "Message": "no"}}, operation)

        moto.client.meta.events.register(f"before-call.s3.{operation}", raise_)

    deny("GetBucketLifecycleConfiguration")
    (line,) = warnings_for(moto)
    assert line == "cannot check the bucket configuration without these permissions: s3:GetLifecycleConfiguration"
    assert moto.facts().rules is None


def test_harmless_rule_leaves_only_the_versioning_warning() -> None:
    rule = LifecycleRule(
        name="x",
        prefix="tier/",
        tagged=False,
        expires=False,
        moves_to=(),
        old_versions_go=True,
        aborts_uploads=True,
    )
    facts = BucketConfig(versioning="Suspended", rules=(rule,))
    assert bucket_warnings(facts, "tier/") == [
        "versioning is suspended: deleted and replaced objects remain as old versions until a lifecycle rule or "
        "`tierd sweep --purge-versions` removes them"
    ]
    assert "AbortIncomplete" in bucket_warnings(facts, "")[0], "the rule does not cover the whole prefix"


@pytest.mark.parametrize(("prefix", "applies"), [("", True), ("tier/", True), ("other/", False), ("tier/t-", False)])
def test_only_a_rule_that_covers_the_prefix_expires_old_versions(prefix: str, applies: bool) -> None:
    rule = LifecycleRule(
        name="r", prefix=prefix, tagged=False, expires=False, moves_to=(), old_versions_go=True, aborts_uploads=True
    )
    note = bucket_warnings(BucketConfig(versioning="Enabled", rules=(rule,)), "tier/")[-1]
    assert ("until a lifecycle rule" in note) == applies


def test_versions_are_listed_by_key_and_deleted_permanently(either: S3Store) -> None:
    kept = as_versioned_store(MonitoredStore(either, SystemClock()))
    assert kept is not None
    assert kept.keeps_versions()
    for body in (b"1", b"22", b"333"):
        put(either, "p/a", body)
    put(either, "p/b")
    put(either, "q/c")
    either.delete(["p/b"])
    a, b = kept.list_versions("p/")
    assert [item.size for item in a] == [3, 2, 1]
    assert [item.current for item in a] == [True, False, False]
    assert [(item.key, item.marker, item.current) for item in b] == [("p/b", True, True), ("p/b", False, False)]
    gone = [(item.key, item.version_id) for item in (*a[1:], *b)]
    assert [item.refused for item in kept.delete_versions(gone)] == [None] * 4
    assert [[item.size for item in versions] for versions in kept.list_versions("p/")] == [[3]]
    assert either.get("p/a") == b"333"


def test_versions_of_one_key_are_joined_across_pages(moto: S3Store) -> None:
    moto.client.put_bucket_versioning(Bucket=moto.bucket, VersioningConfiguration={"Status": "Enabled"})
    for number in range(5):
        put(moto, "a", bytes(number))
    put(moto, "b")
    moto.delete(["a"])

    def small(params: dict[str, Any], **_: object) -> None:
        params["MaxKeys"] = 2

    moto.client.meta.events.register("provide-client-params.s3.ListObjectVersions", small)
    a, b = moto.list_versions("")
    assert [version.key for version in b] == ["b"]
    assert [version.size for version in a] == [0, 4, 3, 2, 1, 0]
    assert [version.marker for version in a] == [True] + [False] * 5


@pytest.mark.s3
def test_deleting_a_locked_version_reports_the_lock_expiry(weed_server: SeaweedServer) -> None:
    store = store_at(weed_server.endpoint, lock=True)
    put(store, "k")
    until = (datetime.now(UTC) + timedelta(days=3)).replace(microsecond=0)
    store.client.put_object_retention(
        Bucket=store.bucket, Key="k", Retention={"Mode": "GOVERNANCE", "RetainUntilDate": until}
    )
    (outcome,) = store.delete(["k"])
    assert outcome.refused is None, "a plain delete leaves a marker"
    ((marker, version),) = store.list_versions("")
    assert marker.marker
    (refused,) = store.delete_versions([("k", version.version_id)])
    assert refused.refused is not None
    assert refused.until_ms == int(until.timestamp() * 1000)
    store.close()


def refusal(code: str) -> ClientError:
    return ClientError({"Error": {"Code": code, "Message": "by policy"}}, "DeleteObjects")


def test_denied_batch_delete_is_reported_per_key(moto: S3Store) -> None:
    put(moto, "k")

    def deny(**_: object) -> None:
        raise refusal("AccessDenied")

    moto.client.meta.events.register("before-call.s3.DeleteObjects", deny)
    (outcome,) = moto.delete(["k"])
    assert outcome.refused is not None
    assert "by policy" in outcome.refused


@pytest.mark.parametrize(
    ("code", "denied"), [("AccessDenied", True), ("ExpiredToken", False), ("KMS.DisabledException", False)]
)
def test_only_access_denied_is_marked_as_denied(code: str, denied: bool) -> None:
    error = map_error("k", refusal(code))
    assert isinstance(error, AccessRefused)
    assert error.denied is denied
