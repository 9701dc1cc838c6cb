"""When a state directory is bound to its bucket, and how stored connection settings are applied."""

from contextlib import closing

import pytest

from tierd.base.errors import StartRefused
from tierd.base.ids import Uuid
from tierd.broker.partitions.registry import Registry
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.config.state_files import CATALOG, REGISTRY
from tierd.daemon import registry_state
from tierd.daemon.remote_binding import check_remote, record_remote, with_stored_remote
from tierd.reader.catalog.catalog import ARCHIVE_ID as ARCHIVE
from tierd.reader.catalog.catalog import HELD_EPOCH, Catalog

URL, TYPO = "s3://archive/k/", "s3://archve/k/"
ARCHIVE_ID = Uuid(b"0123456789abcdef")


@pytest.fixture
def registry(tmp_path):
    with closing(Registry.open(tmp_path / REGISTRY)) as opened:
        yield opened


@pytest.fixture
def settings(tmp_path):
    def make(url=None, **s3):
        sets = tuple(f"remote.s3.{name.replace('_', '.')}={value}" for name, value in s3.items())
        return load(CommandLineOptions(state=tmp_path, remote=url, sets=sets))

    return make


def write_catalog(state_dir, facts):
    with closing(Catalog.open(state_dir / CATALOG)) as catalog:
        for key, value in facts.items():
            catalog.put(key, value)


def test_url_that_was_never_claimed_can_be_corrected(tmp_path, registry, settings):
    registry_state.record_url(registry, TYPO)  # all that earlier versions recorded
    write_catalog(tmp_path, {ARCHIVE: str(ARCHIVE_ID)})
    check_remote(registry, settings(URL))
    assert registry_state.stored_remote(registry) is None
    assert not (tmp_path / CATALOG).exists(), "it describes the wrong bucket"


@pytest.mark.parametrize("evidence", ["catalog", "archive id", "late claim", "missing catalog"])
def test_url_that_may_have_been_claimed_is_binding(tmp_path, registry, settings, evidence):
    record_remote(registry, settings(TYPO).remote, claimed=evidence == "late claim")
    if evidence != "missing catalog":
        write_catalog(tmp_path, {HELD_EPOCH: "3"} if evidence == "catalog" else {})
    if evidence == "archive id":
        registry_state.record_archive_id(registry, ARCHIVE_ID)
    with pytest.raises(StartRefused, match="tierd relocate"):
        check_remote(registry, settings(URL))
    with pytest.raises(StartRefused, match="no --remote"):
        check_remote(registry, settings())


def test_configuration_overrides_stored_settings(tmp_path, registry, settings):
    bundle = tmp_path / "ca.pem"
    bundle.touch()
    first = settings(URL, endpoint="https://127.0.0.1:2", region="here", ca_bundle=bundle)
    record_remote(registry, first.remote, claimed=True)
    assert with_stored_remote(settings()).remote == first.remote
    overridden = with_stored_remote(settings(URL, region="there")).remote.s3
    assert (overridden.endpoint, overridden.region) == ("https://127.0.0.1:2", "there")
    assert with_stored_remote(settings(TYPO)) == settings(TYPO), "they belong to one URL"
    bundle.unlink()
    assert with_stored_remote(settings()).remote.s3.ca_bundle is None


def test_unconfirmed_endpoint_does_not_replace_a_working_one(registry, settings):
    record_remote(registry, settings(URL, endpoint="http://127.0.0.1:2").remote, claimed=True)
    record_remote(registry, settings(URL, endpoint="http://127.0.0.1:3").remote, claimed=False)
    assert with_stored_remote(settings()).remote.s3.endpoint == "http://127.0.0.1:2"


def test_endpoint_from_the_environment_is_the_weakest_default(registry, settings, monkeypatch):
    monkeypatch.delenv("AWS_ENDPOINT_URL_S3", raising=False)
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://user:secret@127.0.0.1:2")
    record_remote(registry, settings(URL).remote, claimed=True)
    assert with_stored_remote(settings()).remote.s3.endpoint is None, "botocore reads the variable"
    monkeypatch.delenv("AWS_ENDPOINT_URL")
    assert with_stored_remote(settings()).remote.s3.endpoint == "http://127.0.0.1:2"
