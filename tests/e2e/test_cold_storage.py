"""The tags, lifecycle rules and scripts of docs/bucket/cost.md. The emulators do not run rules themselves."""

import json
import re
from contextlib import closing
from pathlib import Path
from uuid import uuid4

import boto3
import pytest

from kit.harnesses import daemon_ops
from kit.harnesses.cli import tierd
from kit.harnesses.doctor import doctor
from kit.servers.daemon import UNCOMPRESSED, WITHOUT_WAL, running
from tierd import open_archive

pytestmark = pytest.mark.e2e

PAGE = Path(__file__).resolve().parents[2] / "docs/bucket/cost.md"
TAGGING = "--set=remote.segment.tag.enable=true"
GIB = 2**30


def documented(language, bucket):
    """Return the page's code blocks for S3 and for Azure."""
    text = re.sub("BUCKET|CONTAINER", bucket, PAGE.read_text()).replace("PREFIX", "tier")
    return re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)


class S3Provider:
    cold_class, price, overhead_cost = "DEEP_ARCHIVE", 0.00099, (32 * 0.00099 + 8 * 0.023) * 1024 / GIB

    def __init__(self, client, env):
        self.client, self.env, self.name = client, env, f"cold-{uuid4().hex}"
        self.url, self.script = f"s3://{self.name}/tier/", documented("python", self.name)[0]
        rules = json.loads(documented("json", self.name)[0])
        self.rule = rules["Rules"][0]
        client.create_bucket(Bucket=self.name)
        client.put_bucket_lifecycle_configuration(Bucket=self.name, LifecycleConfiguration=rules)

    def sizes(self):
        return {row["Key"]: row["Size"] for row in self.client.list_objects_v2(Bucket=self.name)["Contents"]}

    def matches(self, key, size):
        wanted = self.rule["Filter"]["And"]
        tags = self.client.get_object_tagging(Bucket=self.name, Key=key)["TagSet"]
        has_tags = all(tag in tags for tag in wanted["Tags"])
        return has_tags and key.startswith(wanted["Prefix"]) and size > wanted["ObjectSizeGreaterThan"]

    def untag(self, key):
        self.client.delete_object_tagging(Bucket=self.name, Key=key)

    def move(self, key):
        location = {"Bucket": self.name, "Key": key}
        storage_class = self.rule["Transitions"][0]["StorageClass"]
        self.client.copy_object(**location, CopySource=location, StorageClass=storage_class)


class AzureProvider:
    cold_class, price, overhead_cost = "Archive", 0.002, 0

    def __init__(self, container, env):
        self.container, self.env, self.name = container, env, container.container_name
        self.url, self.script = f"az://{self.name}/tier/", documented("python", self.name)[1]
        self.rule = json.loads(documented("json", self.name)[1])["rules"][0]["definition"]

    def sizes(self):
        return {blob.name: blob.size for blob in self.container.list_blobs()}

    def matches(self, key, size):
        wanted, tags = self.rule["filters"], self.container.get_blob_client(key).get_blob_tags()
        has_tags = all(tags.get(tag["name"]) == tag["value"] for tag in wanted["blobIndexMatch"])
        return has_tags and f"{self.name}/{key}".startswith(tuple(wanted["prefixMatch"]))

    def untag(self, key):
        self.container.get_blob_client(key).set_blob_tags({})

    def move(self, key):
        (action,) = self.rule["actions"]["baseBlob"]
        self.container.get_blob_client(key).set_standard_blob_tier(action.removeprefix("tierTo"))


@pytest.fixture
def s3(moto_endpoint, monkeypatch):
    env = {"AWS_ACCESS_KEY_ID": "a", "AWS_SECRET_ACCESS_KEY": "s"}
    env |= {"AWS_ENDPOINT_URL": moto_endpoint, "AWS_DEFAULT_REGION": "us-east-1"}
    for name, value in env.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(boto3, "DEFAULT_SESSION", None)
    with closing(boto3.client("s3", endpoint_url=moto_endpoint)) as client:
        yield S3Provider(client, env)


@pytest.fixture
def azure(azurite_server, monkeypatch):
    monkeypatch.setenv("AZURE_STORAGE_CONNECTION_STRING", azurite_server.connection_string)
    with azurite_server.client() as client:
        yield AzureProvider(client.get_container_client(azurite_server.create_container()), {})


def select(provider):
    return {key: size for key, size in provider.sizes().items() if provider.matches(key, size)}


@pytest.mark.parametrize("name", ["s3", pytest.param("azure", marks=pytest.mark.azure)])
def test_documented_rule_freezes_only_segment_data(name, request, tmp_path, capsys):
    provider = request.getfixturevalue(name)
    with running(
        tmp_path / "old",
        provider.url,
        TAGGING,
        UNCOMPRESSED,
        WITHOUT_WAL,
        "--set=remote.part.bytes=5MiB",
        env=provider.env,
    ) as daemon:
        old = []
        for mib in (6, 1):  # a multipart and a single upload
            old += daemon_ops.fill(daemon, "t", mib, start=len(old))
            daemon_ops.copy(daemon, roll=True)
        assert daemon.stop() == 0
    selected = select(provider)
    assert [Path(key).suffix for key in selected] == [".log", ".log"]

    for key in selected:
        provider.untag(key)
    assert select(provider) == {}
    exec(provider.script, {})
    assert select(provider) == selected

    for key in selected:
        provider.move(key)
    check_cost(provider, daemon, sum(selected.values()), capsys)
    with running(tmp_path / "new", provider.url, "--recover", "--take-over", env=provider.env) as daemon:
        recent = daemon_ops.fill(daemon, "t", 1, start=len(old))
        daemon_ops.copy(daemon, roll=True)
        daemon_ops.evict(daemon)
        daemon_ops.read_back(daemon, "t", recent)
    others = provider.sizes().items() - selected.items()
    assert not any(provider.matches(key, size) for key, size in others), "tags are off by default"
    assert tierd(capsys, "ls", "--remote", provider.url).code == 0
    with open_archive(provider.url) as archive:
        assert len(list(archive.read("t", from_offset=len(old)))) == len(recent)


def check_cost(provider, daemon, cold_bytes, capsys):
    def total(*words):
        return json.loads(tierd(capsys, "cost", "--json", *daemon.location_args, *words).out)["total"]

    assumed = total("--no-listing")
    assert assumed["storage_cost_per_month"] == pytest.approx(assumed["stored_bytes"] * 0.023 / GIB)
    saved = cold_bytes * (0.023 - provider.price) / GIB - 2 * provider.overhead_cost
    assert total() == pytest.approx(assumed | {"storage_cost_per_month": assumed["storage_cost_per_month"] - saved})
    assert re.search(rf"^{provider.cold_class} +2 ", tierd(capsys, "cost", *daemon.location_args).out, re.MULTILINE)


def test_doctor_accepts_the_documented_rule_only_with_tags(s3, tmp_path, capsys):
    words = ("--data", tmp_path / "data", "--remote", s3.url, "--dry-run")
    assert "lifecycle" not in doctor(capsys, *words, TAGGING).problems
    assert "set remote.segment.tag.enable=true" in doctor(capsys, *words).text("lifecycle")


def test_cost_warns_if_the_listing_fails(s3, tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("TIERD_REMOTE_URL", "s3://missing-bucket/tier/")
    result = tierd(capsys, "cost", "--state", tmp_path, "--json")
    assert (result.code, json.loads(result.out)["storage_classes"]) == (0, None)
    assert "all storage is priced as STANDARD" in result.err
