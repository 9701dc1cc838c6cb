"""`tierd init`, `tierd doctor` and `tierd plan` for a mirror, with tierd's own broker as the source."""

import json
import re
from contextlib import closing

import pytest

from broker.client import Client, batch
from broker.running import RunningBroker, settings
from kit.builders.certificates import CertificateAuthority
from kit.harnesses.cli import tierd
from kit.harnesses.doctor import doctor
from tierd.base.clock import SystemClock
from tierd.broker.partitions.registry import Registry
from tierd.checks.doctor.kafka import KafkaProbes, judge_retention
from tierd.checks.doctor.results import failed
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.config.state_files import REGISTRY
from tierd.daemon.registry_state import record_source_cluster_id
from tierd.kafka_client.batch_client import BatchClient
from tierd.kafka_client.source_cluster import FetchedPartition, FetchResult
from tierd.protocol.codes import ErrorCode
from tierd.status.mirror_progress import SourceRetention

CONFIG = ("-c", "etc/tierd.toml")


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    broker = RunningBroker(settings(tmp_path_factory.mktemp("source")), None, SystemClock())
    broker.start()
    with Client(broker.address) as client:
        client.create("orders", 2)
        client.create("tmp-1")
        for _ in range(4):
            client.produce("orders", batch(5))
    yield broker
    broker.stop()


@pytest.fixture(autouse=True)
def installation(source, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "client.properties").write_text("security.protocol=PLAINTEXT\n")
    words = ("--mode", "mirror", "--bootstrap", "{}:{}".format(*source.address), "--client-config", "client.properties")
    places = ("--dir", "etc", "--data", "data", "--remote", "file:bucket", "--set", "mirror.topics.exclude=tmp-*")
    assert tierd(capsys, "init", *words, *places).code == 0


def kafka_checks(capsys):
    found = doctor(capsys, *CONFIG, "--user", "0", "--dry-run")
    return found, {check: status for check, status in found.problems.items() if check.startswith("kafka")}


@pytest.fixture
def denied_read(monkeypatch):
    async def fetch(_self, _broker_id, changes, *_limits):
        return FetchResult(dict.fromkeys(changes, FetchedPartition(ErrorCode.TOPIC_AUTHORIZATION_FAILED)))

    monkeypatch.setattr(BatchClient, "fetch", fetch)


def test_init_writes_the_source_and_valid_examples(tmp_path, source):
    file = tmp_path / "etc" / "tierd.toml"
    file.write_text(re.sub(r"(?m)^# ([a-z.]+ = )", r"\1", file.read_text().partition("# Settings of one topic")[0]))
    loaded = load(CommandLineOptions(config=file))
    assert (loaded.mode, loaded.mirror.bootstrap[0].port) == ("mirror", source.address[1])
    assert (loaded.mirror.client_config, loaded.mirror.bytes_per_second) == (tmp_path / "client.properties", 50 << 20)
    assert f"{tmp_path}/client.properties" in (tmp_path / "etc" / "tierd.service").read_text()


def test_doctor_lists_the_selected_topics_and_can_read_them(capsys):
    found, problems = kafka_checks(capsys)
    assert problems == {"kafka groups": "unchecked"}
    assert "selected 1 topic with 2 partitions: orders" in found.text("kafka topics")
    assert "Read is allowed on 1 topic" in found.text("kafka fetch")


@pytest.mark.usefixtures("denied_read")
def test_denied_read_fails_doctor_and_plan(capsys):
    found, problems = kafka_checks(capsys)
    assert problems["kafka fetch"] == "fail"
    assert "grant Read on them to the user in mirror.client" in found.text("kafka fetch")
    result = tierd(capsys, "plan", *CONFIG)
    assert (result.code, "cannot read topic orders" in result.err) == (1, True)


def test_doctor_refuses_another_cluster(capsys, tmp_path):
    (tmp_path / "data.tierd").mkdir()
    with closing(Registry.open(tmp_path / "data.tierd" / REGISTRY)) as registry:
        record_source_cluster_id(registry, "earlier")
    found, problems = kafka_checks(capsys)
    assert problems["kafka"] == "fail"
    assert found.text("kafka").endswith("belong to earlier -> correct mirror.bootstrap")


def test_doctor_refuses_a_prefix_that_another_mode_wrote(capsys, tmp_path):
    (tmp_path / "bucket" / "orders-AAAAAAAAAAAAAAAAAAAAAQ" / "0").mkdir(parents=True)
    (tmp_path / "bucket" / "orders-AAAAAAAAAAAAAAAAAAAAAQ" / "0" / f"{0:020}-AAAAAAAAAAAAAAAAAAAAAg.log").touch()
    assert "holds an archive that no mirror wrote" in kafka_checks(capsys)[0].text("archive")


@pytest.mark.parametrize(("hours", "status"), [(5, "warn"), (6, "pass"), (None, "pass")])
def test_short_retention_of_the_source_is_a_warning(hours, status):
    limits = {"a": SourceRetention(), "b": SourceRetention(retention_ms=hours and hours * 3_600_000)}
    assert judge_retention(limits).status == status


def test_plan_measures_the_selected_topics_of_the_source(capsys, source):
    (topic,) = json.loads(tierd(capsys, "plan", *CONFIG, "--json").out)["topics"]
    assert (topic["topic"], topic["partitions"], topic["bytes"]) == ("orders", 2, source.log("orders").size_bytes)


@pytest.mark.parametrize(("days", "status"), [(-1, "fail"), (6, "warn"), (8, None)])
def test_client_certificate_is_reported_a_week_before_it_expires(capsys, monkeypatch, tmp_path, days, status):
    authority = CertificateAuthority(tmp_path)
    issued = authority.sign("mirror", days=days)
    files = f"ssl.ca.location={authority.file}\nssl.certificate.location={issued.certificate}\n"
    (tmp_path / "client.properties").write_text(f"security.protocol=SSL\n{files}ssl.key.location={issued.key}\n")
    monkeypatch.setattr(KafkaProbes, "check_connection", lambda _: failed("refused", "check it"))
    found, problems = kafka_checks(capsys)
    assert problems.get("kafka certificate") == status
    assert "the client certificate expire" in found.text("kafka certificate")
