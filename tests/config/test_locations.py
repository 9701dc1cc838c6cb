"""Addresses, bucket URLs, endpoints and paths, including the spellings under which earlier releases stored data."""

from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tierd.config.command_line import CommandLineOptions
from tierd.config.load import SettingsError, load, load_report
from tierd.config.location_types import Address, Addresses, HostPort
from tierd.config.serving import find_warnings
from tierd.remote.stores.factory import parse_location


@pytest.fixture
def read(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    return lambda *sets: load(CommandLineOptions(sets=("data=d", "state=s", *sets)), base=tmp_path)


@pytest.mark.parametrize(
    ("raw", "address"),
    [
        *((raw, "127.0.0.1:9092") for raw in (":9092", "9092", 9092, "PLAINTEXT://:9092", " 127.0.0.1:9092\n")),
        ("sasl_ssl://kafka_1:9093/", "kafka_1:9093"),
        ("PLAINTEXT://[::1]:9092", "[::1]:9092"),
        ("[fe80::1%eth0]:0", "[fe80::1%eth0]:0"),
    ],
)
def test_parses_addresses(raw, address):
    assert str(Address().read(raw)) == address


@pytest.mark.parametrize("raw", ["[::1]:1,h:2", '["[::1]:1", "h:2"]', "[[::1]:1, h:2]", ["[::1]:1", " h:2"]])
def test_parses_lists_of_addresses(raw):
    assert Addresses().read(raw) == (HostPort("::1", 1), HostPort("h", 2))


@settings(max_examples=50)
@given(st.lists(st.builds(HostPort, st.ip_addresses().map(str), st.integers(0, 65535)), max_size=3).map(tuple))
def test_printed_addresses_parse_back(addresses):
    assert Addresses().read(Addresses().show(addresses)) == addresses


def test_scheme_that_agrees_with_the_listener_is_accepted(read):
    loaded = read(
        "listener.address=plaintext://127.0.0.1:1",
        "listeners.INNER.address=INNER://:2",
        "http.address=http://localhost:3/",
        "watch.bootstrap=SSL://k:4",
        "watch.client.security.protocol=ssl",
    )
    assert [loaded.listener.port, loaded.listeners["INNER"].port, loaded.http.address.port] == [1, 2, 3]
    assert loaded.watch.client_properties()["bootstrap.servers"] == "k:4"


@pytest.mark.parametrize(
    ("text", "url"),
    [
        *((text, "s3://b/k/") for text in ("S3://b/k/", "s3a://b/k/", " s3://b/k/ ", '"s3://b/k/"')),
        *((text, text) for text in ("s3://b", "s3://b/", "s3://Old_Name/K//x", "s3://b/a%20b/", "s3://b/${X}/")),
        *((text, "file:{}/b") for text in ("./b", "{}/b", "file:b", "FILE:b", "file://{}/b", "file://./b")),
        *((text, "file:{}/home/b") for text in ("~/b", "file:~/b", "file://~/b")),
        ("file://localhost{}/a%20b", "file:{}/a b"),
        ("file:a%20b", "file:{}/a%20b"),
    ],
)
def test_bucket_url_is_stored_in_one_form(read, tmp_path, text, url):
    text, url = (item.replace("{}", str(tmp_path)) for item in (text, url))
    assert read(f"remote.url={text}").remote.url == url == read(f"remote.url={url}").remote.url


@pytest.mark.parametrize("prefix", ["k/?region=eu-west-1", "k#1/", "k/ "])
def test_unusual_prefix_keeps_its_meaning_and_causes_a_warning(read, prefix):
    loaded = read(f"remote.url=s3://b/{prefix}")
    assert parse_location(loaded.remote.url).prefix == prefix
    (warning,) = find_warnings(loaded)
    assert repr(prefix) in warning


def test_directory_that_was_created_for_an_upper_case_scheme_is_still_found(read, tmp_path):
    (tmp_path / "FILE:b").mkdir()
    assert read("remote.url=FILE:b").remote.url == f"file:{tmp_path}/FILE:b"


@pytest.mark.parametrize(
    ("assignment", "advice"),
    [
        ("listener.address=SSL://:9093", "set listener.security.protocol=SSL"),
        ("listener.advertised=OUTER://h:9093", "nor the listener's name"),
        ("watch.bootstrap=SASL_SSL://k:9093", "set watch.client.security.protocol=SASL_SSL"),
        ("listener.address=http://h:1", "leave out http://"),
        ("listener.address=a:1,b:2", "expected one HOST:PORT"),
        ("listener.address=a..b:1", "not a valid host name"),
        ("listener.address=:65536", "0 to 65535"),
        ("http.address=http://h:1/metrics", "without a path"),
        ("remote.url=logs/k", "write s3://logs/k/ for a bucket, or file:logs/k"),
        ("remote.url=https://b.s3.eu-west-1.amazonaws.com/k", "write s3://BUCKET/PREFIX/"),
        ("remote.url=http://minio:9000/b", "belongs in remote.s3.endpoint"),
        ("remote.url=s3://minio:9000/b", "remote.s3.endpoint"),
        ("remote.url=s3://b?region=x", "takes no parameters"),
        ("remote.url=s3:/b", "two slashes"),
        ("remote.url=gs://b", "write s3://"),
        ("remote.url=file://dir/b", "file:///DIR"),
        ("remote.s3.endpoint=minio:9000", "scheme is missing: write https://minio:9000"),
        ("remote.s3.endpoint=http://my_minio:9000", "only letters"),
        ("remote.s3.endpoint=http://minio:port", "port"),
        ("remote.s3.proxy=http://[::1", "IPv6"),
        ("data=", "path is empty"),
        ("data=s3://b/k", "not a URL"),
        ('data=["a", "b"', "closing bracket"),
        ("state=~no-such-user/s", "no such user"),
    ],
)
def test_invalid_location_is_refused_with_the_remedy(read, assignment, advice):
    with pytest.raises(SettingsError) as caught:
        read("remote.url=s3://b/", assignment)
    assert advice in str(caught.value)


@pytest.mark.parametrize(
    "assignment",
    [
        "remote.url=S3A://key:hunter2/x@b/k/",
        "remote.url=https://key:hunter2@minio:9000/b",
        "remote.url=s3://b/k/?region=x&secret_access_key=hunter2",
        "remote.url=https://b.s3.amazonaws.com/k?X-Amz-Signature=hunter2",
        "remote.s3.endpoint=key:hunter2@minio:9000",
        "remote.s3.proxy=user:hunter2@proxy:3128",
        "watch.bootstrap=a:1,SSL://user:hunter2@k:9093",
    ],
)
def test_credentials_in_a_url_are_not_printed(read, assignment):
    with pytest.raises(SettingsError) as caught:
        read("remote.url=s3://b/", assignment)
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize("text", ["a,b", "a, b,", '["a", "b"]', "{0}/a,{0}/b", "[a,b]"])
def test_list_of_paths_is_split(read, tmp_path, text):
    assert read(f"data={text.format(tmp_path)}").data_dirs == (tmp_path / "a", tmp_path / "b")


@pytest.mark.parametrize(
    ("text", "existing"),
    [
        ("a,b", "a,b"),
        ("a,b", "a,b.tierd"),
        ("a,b/logs", "a,b"),
        ("{0}/a,{0}/b", "a,{0}/b"),
        ("{0}/a,b", "x"),
        ("[a,b]", "[a,b]"),
    ],
)
def test_comma_in_the_name_of_an_existing_installation_is_not_a_separator(read, tmp_path, text, existing):
    (tmp_path / existing.format(tmp_path)).mkdir(parents=True)
    loaded = read(f"data={text.format(tmp_path)}")
    assert loaded.data_dirs == (tmp_path / text.format(tmp_path),)
    assert "one directory with a comma" in find_warnings(loaded)[0]


def test_items_of_an_array_are_never_split(read, tmp_path):
    assert read('data=["a,b"]').data_dirs == (tmp_path / "a,b",)
    assert load(CommandLineOptions(data=(Path("a,b"),)), base=tmp_path).data_dirs == (tmp_path / "a,b",)


@pytest.mark.parametrize("bucket", [(), ("remote.url=file:b",)])
@pytest.mark.parametrize("endpoint", ["minio:9000", "", "http://[::1"])
def test_invalid_endpoint_is_a_warning_without_an_s3_bucket(read, bucket, endpoint):
    loaded = read(*bucket, f"remote.s3.endpoint={endpoint}")
    (warning,) = find_warnings(loaded)
    assert (loaded.remote.s3.endpoint, warning.startswith("remote.s3.endpoint")) == (endpoint, True)


def test_data_directory_that_is_listed_twice_is_used_once(tmp_path):
    (tmp_path / "link").symlink_to("a")
    report = load_report(CommandLineOptions(sets=("data=a,b,a,link", "state=s")), base=tmp_path)
    assert report.require_settings().data_dirs == (tmp_path / "a", tmp_path / "b")
    assert ["same directory" in line for line in report.warnings] == [True, True]
