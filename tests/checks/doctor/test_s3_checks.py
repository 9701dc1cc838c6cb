"""The bucket checks against a real MinIO."""

import itertools
import socket

import pytest

from kit.fault_injection.http_message import Message
from kit.fault_injection.s3_providers import GoogleCloudStorage, Provider
from kit.fault_injection.s3_proxy import s3_fault_proxy
from kit.harnesses.bucket import in_s3
from kit.harnesses.doctor import doctor, documented_policy
from tierd.base.clock import SystemClock

pytestmark = pytest.mark.s3

WRITES = ("s3:DeleteObject", "s3:AbortMultipartUpload", "s3:PutObject", "capabilities")
NO_SWEEP = ("--set", "remote.sweep.interval.ms=0")
"""Otherwise the sweep purges the old versions of the write-ahead log."""
_NUMBERS = itertools.count()


@pytest.fixture
def bucket(minio_server):
    return in_s3(minio_server, f"doctor-{next(_NUMBERS)}")


@pytest.fixture
def diagnose(capsys, monkeypatch, tmp_path, bucket):
    """Run the command, and assert that it leaves no object, version, upload or file."""

    def run(*words, env=bucket.env, url=bucket.url):
        for name, value in env.items():
            monkeypatch.setenv(name, value)
        store = bucket.bucket.store
        before = list(store.list_versions(""))
        uploads = set(store.list_uploads(""))  # without a prefix, MinIO also lists the uploads of other buckets
        found = doctor(capsys, "--data", tmp_path / "data", "--remote", url, *bucket.set_args, *words)
        assert list(store.list_versions("")) == before
        assert set(store.list_uploads("")) <= uploads
        assert list(tmp_path.iterdir()) == []
        return found

    return run


def configure(bucket, operation, **params):
    store = bucket.bucket.store
    getattr(store.client, operation)(Bucket=store.bucket, **params)


def only(diagnosis, status):
    return [check for check, found in diagnosis.problems.items() if found == status]


def test_wrong_secret_fails_and_blocks_the_other_checks(diagnose, bucket):
    found = diagnose(env=bucket.env | {"AWS_SECRET_ACCESS_KEY": "a wrong secret"})
    assert only(found, "fail") == ["credentials"]
    assert "SignatureDoesNotMatch" in found.text("credentials")
    assert {"bucket", "lifecycle", "s3:GetObject", "archive", *WRITES} <= set(only(found, "unchecked"))
    assert "a wrong secret" not in str(found.rows)


def test_missing_bucket_fails(diagnose):
    found = diagnose(url="s3://no-such-bucket/tier/")
    assert only(found, "fail") == ["bucket"]
    assert "does not exist" in found.text("bucket")


@pytest.mark.parametrize(("url", "path"), [("s3://Archive/x/", ""), ("s3://{}//x//", ""), ("s3://{}/x/", "/{}")])
def test_refused_request_is_not_reported_as_unreachable(diagnose, bucket, url, path):
    store = bucket.bucket.store
    endpoint = f"remote.s3.endpoint={store.client.meta.endpoint_url}{path.format(store.bucket)}"
    assert "responds, but" in diagnose("--set", endpoint, url=url.format(store.bucket)).text("bucket")


def test_unresponsive_server_fails_once(diagnose):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        endpoint = f"remote.s3.endpoint=http://127.0.0.1:{listener.getsockname()[1]}"
        found = diagnose("--set", endpoint, "--set", "remote.request.timeout.ms=100")
    assert only(found, "fail") == ["bucket"]
    assert {"credentials", "clock", "s3:ListBucket", "archive"} <= set(only(found, "unchecked"))


@pytest.mark.parametrize(
    ("action", "unchecked"),
    [
        ("s3:ListBucket", ["capabilities", "archive"]),
        pytest.param("s3:GetObject", ["capabilities", "archive"], marks=pytest.mark.full),
        pytest.param("s3:ListBucketMultipartUploads", [], marks=pytest.mark.full),
        ("s3:DeleteObject", ["capabilities"]),
        pytest.param("s3:AbortMultipartUpload", ["capabilities"], marks=pytest.mark.full),
        pytest.param("s3:PutObject", ["capabilities"], marks=pytest.mark.full),
    ],
)
def test_each_missing_action_is_named(diagnose, bucket, minio_server, action, unchecked):
    found = diagnose(env=minio_server.add_user(documented_policy("Read and write", bucket.url, without=action)))
    assert found.problems == {action: "fail"} | dict.fromkeys(unchecked, "unchecked")
    assert f"allow {action}" in found.text(action)


@pytest.mark.full
def test_denial_of_only_missing_keys_blames_the_list_condition(diagnose, bucket, minio_server):
    bucket.put("tier/existing", b"data")
    policy = documented_policy("Read and write", bucket.url, without="s3:GetObject")
    policy["Statement"].append(
        {"Effect": "Allow", "Action": ["s3:GetObject"], "Resource": policy["Statement"][0]["Resource"] + "existing"}
    )
    assert "without a condition" in diagnose("--dry-run", env=minio_server.add_user(policy)).text("s3:GetObject")


def test_denial_in_an_empty_prefix_names_both_causes(diagnose, bucket, minio_server):
    policy = documented_policy("Read and write", bucket.url, without="s3:GetObject")
    found = diagnose("--dry-run", env=minio_server.add_user(policy)).text("s3:GetObject")
    assert "allow s3:GetObject" in found
    assert "without a condition" in found


def test_probes_write_nothing_if_object_lock_is_unknown(capsys, monkeypatch, tmp_path, bucket, minio_server):
    store, name = bucket.bucket.store, "doctor-locked"
    store.client.create_bucket(Bucket=name, ObjectLockEnabledForBucket=True)
    lock = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}}}
    store.client.put_object_lock_configuration(Bucket=name, ObjectLockConfiguration=lock)
    url = f"s3://{name}/tier/"
    policy = documented_policy("Read and write", url, without="s3:GetBucketObjectLockConfiguration")
    for variable, value in minio_server.add_user(policy).items():
        monkeypatch.setenv(variable, value)
    found = doctor(capsys, "--data", tmp_path / "data", "--remote", url, *bucket.set_args)
    assert "Versions" not in store.client.list_object_versions(Bucket=name)
    assert "allow s3:GetBucketObjectLockConfiguration" in found.text("s3:DeleteObject")


def test_dry_run_needs_no_write_permission(diagnose, bucket, minio_server):
    policy = documented_policy("Read and write", bucket.url, without="s3:GetLifecycleConfiguration")
    policy["Statement"][0]["Action"] = ["s3:GetObject"]
    found = diagnose("--dry-run", env=minio_server.add_user(policy))
    assert found.problems == dict.fromkeys(("lifecycle", "wal", *WRITES), "unchecked")


@pytest.mark.parametrize(("prefix", "problems"), [("tier/orders", {"lifecycle": "fail"}), ("other/", {})])
def test_expiration_rule_fails_if_it_covers_the_archive(diagnose, bucket, prefix, problems):
    rule = {"ID": "cleanup", "Status": "Enabled", "Filter": {"Prefix": prefix}, "Expiration": {"Days": 30}}
    configure(bucket, "put_bucket_lifecycle_configuration", LifecycleConfiguration={"Rules": [rule]})
    assert diagnose().problems == problems


@pytest.mark.full
def test_probes_leave_no_versions(diagnose, bucket, minio_server):
    configure(bucket, "put_bucket_versioning", VersioningConfiguration={"Status": "Enabled"})
    bucket.put("tier/tierd/probe-of-a-daemon", b"in use")
    assert diagnose().problems == {"versioning": "warn"}
    policy = documented_policy("Read and write", bucket.url)  # in MinIO, s3:DeleteObject also covers versions
    policy["Statement"].append(policy["Statement"][0] | {"Effect": "Deny", "Action": ["s3:DeleteObjectVersion"]})
    found = diagnose(env=minio_server.add_user(policy))
    assert found.problems == {"versioning": "warn", "wal": "warn"} | dict.fromkeys(
        ("s3:DeleteObject", "capabilities"), "unchecked"
    )


def test_delete_markers_of_the_wal_need_a_rule_or_the_sweep(diagnose, bucket, minio_server):
    configure(bucket, "put_bucket_versioning", VersioningConfiguration={"Status": "Enabled"})
    rule = {"ID": "wal", "Status": "Enabled", "Filter": {"Prefix": "tier/tierd/wal/"}}
    rule["NoncurrentVersionExpiration"] = {"NoncurrentDays": 1}
    configure(bucket, "put_bucket_lifecycle_configuration", LifecycleConfiguration={"Rules": [rule]})
    found = diagnose()
    assert found.problems == {"versioning": "warn"}
    assert "ExpiredObjectDeleteMarker" in found.text("versioning")
    policy = documented_policy("Read and write", bucket.url)
    policy["Statement"].append(policy["Statement"][0] | {"Effect": "Deny", "Action": ["s3:DeleteObjectVersion"]})
    without_purge = minio_server.add_user(policy)
    found = diagnose(env=without_purge)
    assert (found.problems.get("wal"), "ExpiredObjectDeleteMarker" in found.text("wal")) == ("warn", True)
    rule["Expiration"] = {"ExpiredObjectDeleteMarker": True}
    configure(bucket, "put_bucket_lifecycle_configuration", LifecycleConfiguration={"Rules": [rule]})
    assert "wal" not in diagnose(env=without_purge).problems


def test_clock_is_compared_with_the_server(diagnose, monkeypatch):
    now_ms = SystemClock.now_ms
    monkeypatch.setattr(SystemClock, "now_ms", lambda self: now_ms(self) + 600_000)
    found = diagnose("--dry-run")
    assert only(found, "fail") == ["clock"]
    assert "ahead of" in found.text("clock")


def test_rule_that_keeps_the_newest_old_versions_expires_no_deleted_object(diagnose, bucket):
    configure(bucket, "put_bucket_versioning", VersioningConfiguration={"Status": "Enabled"})
    expiration = {"NoncurrentDays": 7, "NewerNoncurrentVersions": 3}
    rule = {"ID": "old", "Status": "Enabled", "Filter": {"Prefix": ""}, "NoncurrentVersionExpiration": expiration}
    configure(bucket, "put_bucket_lifecycle_configuration", LifecycleConfiguration={"Rules": [rule]})
    found = diagnose(*NO_SWEEP)
    assert found.problems == {"versioning": "warn", "wal": "warn"}
    assert "without NewerNoncurrentVersions" in found.text("versioning")
    assert "indefinitely" in found.text("wal")

    del expiration["NewerNoncurrentVersions"]
    rule["Expiration"] = {"ExpiredObjectDeleteMarker": True}
    configure(bucket, "put_bucket_lifecycle_configuration", LifecycleConfiguration={"Rules": [rule]})
    found = diagnose(*NO_SWEEP)
    assert found.problems == {"wal": "warn"}
    assert "expires old versions, after 7 days" in found.text("wal")
    assert "16.10 USD" in found.text("wal")

    expiration["NoncurrentDays"] = 1
    configure(bucket, "put_bucket_lifecycle_configuration", LifecycleConfiguration={"Rules": [rule]})
    found = diagnose(*NO_SWEEP)
    assert (found.problems, "2.30 USD" in found.text("wal")) == ({}, True)


def test_minio_rule_for_deleted_objects_is_understood(diagnose, bucket):
    def add_action(params, **_):
        action = b"<DelMarkerExpiration><Days>7</Days></DelMarkerExpiration>"
        params["body"] = params["body"].replace(b"</Rule>", action + b"</Rule>")

    bucket.bucket.store.client.meta.events.register_first("before-call.s3.PutBucketLifecycleConfiguration", add_action)
    configure(bucket, "put_bucket_versioning", VersioningConfiguration={"Status": "Enabled"})
    rule = {"ID": "deleted", "Status": "Enabled", "Filter": {"Prefix": "tier/"}}
    configure(bucket, "put_bucket_lifecycle_configuration", LifecycleConfiguration={"Rules": [rule]})
    found = diagnose(*NO_SWEEP)
    assert found.problems == {"versioning": "warn", "wal": "warn"}
    assert "until a lifecycle rule" in found.text("wal")
    assert "delete marker" not in found.text("wal")


def test_server_on_this_host_does_not_confirm_the_clock(diagnose):
    found = diagnose("--dry-run")
    assert "shares this host's clock" in found.text("clock")
    assert not {"clock", "wal"} & found.problems.keys()


@pytest.fixture
def diagnose_google(diagnose, bucket, minio_server):
    def run(provider, *words):
        with s3_fault_proxy(minio_server.endpoint, provider=provider) as proxy:
            return diagnose(*bucket.via_proxy(proxy.endpoint).set_args, *words)

    return run


def test_google_rule_that_deletes_the_archive_fails(diagnose_google):
    rule = "<Rule><Action><Delete/></Action><Condition><Age>30</Age></Condition></Rule>"
    assert only(diagnose_google(GoogleCloudStorage(rule), "--dry-run"), "fail") == ["lifecycle"]


@pytest.mark.parametrize("words", [(), ("--set", "remote.sweep.versions=true")])
def test_google_version_listing_blames_no_permission(diagnose_google, bucket, words):
    configure(bucket, "put_bucket_versioning", VersioningConfiguration={"Status": "Enabled"})
    found = diagnose_google(GoogleCloudStorage(), *words)
    assert only(found, "fail") == []
    assert found.problems["versioning"] == "unchecked"
    assert "indefinitely" in found.text("wal")
    assert "would leave old versions" in found.text("capabilities")
    assert "turn it off" not in found.text("wal")
    for advice in ("remote.sweep.versions=true", "--purge-versions", "allow s3:", "NoncurrentVersionExpiration"):
        assert advice not in str(found.rows)


@pytest.mark.parametrize(
    ("default_class", "outcome", "text"),
    [
        ("COLDLINE", "warn", "90 days in COLDLINE"),
        ("STANDARD", "unchecked", "soft delete"),
        pytest.param("TEPID", "unchecked", "storage class TEPID", marks=pytest.mark.full),
    ],
)
def test_wal_is_judged_by_the_class_that_an_upload_gets(diagnose_google, default_class, outcome, text):
    found = diagnose_google(GoogleCloudStorage(default_class=default_class), *NO_SWEEP)
    assert (found.problems["wal"], text in found.text("wal")) == (outcome, True)


class RenamedVersions(Provider):
    def on_response(self, request, response):
        return Message(response.first, response.headers, response.body.replace(b"Version>", b"ObjectVersion>"))


def test_probe_that_cannot_list_its_versions_says_so_and_writes_no_more(
    bucket, minio_server, monkeypatch, capsys, tmp_path
):
    for name, value in bucket.env.items():
        monkeypatch.setenv(name, value)
    configure(bucket, "put_bucket_versioning", VersioningConfiguration={"Status": "Enabled"})
    with s3_fault_proxy(minio_server.endpoint, provider=RenamedVersions()) as proxy:
        words = bucket.via_proxy(proxy.endpoint).set_args
        found = doctor(capsys, "--data", tmp_path / "data", "--remote", bucket.url, *words)
    assert "has left old versions" in found.text("s3:PutObject")
    assert found.problems["capabilities"] == "unchecked"
    assert (bucket.glob("tierd/*"), len(list(bucket.bucket.store.list_versions("")))) == ([], 1)
