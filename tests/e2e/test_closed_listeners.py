"""No daemon serves the records of a secured source to an anonymous client, or leaves ACLs unenforced."""

import socket

import pytest
from confluent_kafka.admin import AclBinding, AclOperation, AclPermissionType, AdminClient, ResourcePatternType
from confluent_kafka.admin import ResourceType as Resource

from broker.client import batch
from e2e.disks import connect
from kit.harnesses.bucket import in_folder
from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import until
from kit.ports import free_ports
from kit.servers.daemon import Daemon, running
from tierd.remote.format.kafka_snapshots import parse_kafka_access
from tierd.remote.object_keys import KafkaSeries
from tierd.tiering.snapshots.kafka_series import read_newest_snapshot

pytestmark = pytest.mark.e2e

AUTHORIZER = ("--set=authorizer.enable=true", "--set=super.users=User:ANONYMOUS")
OFTEN = ("--set=remote.groups.interval.ms=200", "--set=mirror.refresh.interval.ms=200")
SASL = "--set=listener.security.protocol=SASL_PLAINTEXT"


class BareDaemon(Daemon):
    """Has no --listen."""

    def command(self):
        words = super().command()
        at = words.index("--listen")
        return words[:at] + words[at + 2 :]


def list_refusals(daemon):
    return [row["detail"] for row in daemon.status()["problems"] if row["kind"] == "setting"]


def fill(daemon):
    with connect(daemon) as client:
        client.create("t")
        assert client.produce("t", batch(5)).error_code == 0


def add_acl(daemon):
    rule = Resource.TOPIC, "t", ResourcePatternType.LITERAL, "User:bob", "*", AclOperation.READ, AclPermissionType.DENY
    admin = AdminClient({"bootstrap.servers": daemon.address})
    for future in admin.create_acls([AclBinding(*rule)]).values():
        future.result(60)


def start_once(daemon):
    """Return whether the daemon has a listener, and its refusals."""
    try:
        return bool(daemon.start().address), list_refusals(daemon)
    finally:
        daemon.kill()


def test_mirror_has_no_listener_and_archives(tmp_path):
    with running(tmp_path / "source") as source:
        fill(source)
        extra = "--mode=mirror", f"--bootstrap={source.address}"
        mirror = BareDaemon(tmp_path / "mirror", f"file:{tmp_path}/bucket", extra=extra)
        try:
            assert mirror.start().address == ""
            mirror.run_command("copy", "--roll", "--wait")
            assert (mirror.partition("t")["copied_to"], mirror.status()["problems"]) == (5, [])
            assert "listening" not in mirror.log.read_text()
        finally:
            mirror.kill()


def test_mirror_of_a_cluster_with_a_login_archives_without_its_anonymous_listener(tmp_path):
    """This is the configuration that `init` of release 0.4.0 wrote."""
    (tmp_path / "password").write_text("secret")
    login = "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=SCRAM-SHA-256\nsasl.username=a\nsasl.password=secret"
    (tmp_path / "client.properties").write_text(login)
    address, remote = f"127.0.0.1:{free_ports(1)[0]}", f"file:{tmp_path}/bucket"
    secured = f"--set=listeners.IN.address={address}", "--set=listeners.IN.security.protocol=SASL_PLAINTEXT"
    with running(tmp_path / "source", None, *secured) as source:
        source.run_command("users", "add", "a", "--password-file", str(tmp_path / "password"))
        fill(source)
        extra = "--mode=mirror", f"--bootstrap={address}", f"--client-config={tmp_path}/client.properties"
        with running(tmp_path / "mirror", remote, *extra, "--set=listener.allow.anonymous=false") as mirror:
            (detail,) = list_refusals(mirror)
            assert (mirror.address, "needs a login" in detail) == ("", True)
            mirror.run_command("copy", "--roll", "--wait")
            assert mirror.partition("t")["copied_to"] == 5
    archived = read_newest_snapshot(in_folder(tmp_path / "bucket").bucket, KafkaSeries.ACCESS)
    assert parse_kafka_access(archived, "").needs_login
    has_listener, (detail,) = start_once(BareArchive(tmp_path / "archive", remote, tmp_path / "state"))
    assert (has_listener, "needs a login" in detail) == (False, True)


def test_sasl_listener_replaces_the_default_one(tmp_path):
    extra = "--set=listeners.IN.address=127.0.0.1:0", "--set=listeners.IN.security.protocol=SASL_PLAINTEXT"
    daemon = BareDaemon(tmp_path / "data", extra=extra)
    assert start_once(daemon) == (True, [])
    assert [line for line in daemon.log.read_text().splitlines() if "protocol=PLAINTEXT" in line] == []


def test_acls_of_the_source_close_the_listeners_of_a_mirror_and_of_its_promotion(tmp_path, capsys):
    remote = f"file:{tmp_path}/bucket"
    with running(tmp_path / "source", None, *AUTHORIZER) as source:
        fill(source)
        extra = "--mode=mirror", f"--bootstrap={source.address}", *OFTEN
        with running(tmp_path / "mirror", remote, *extra, "--set=listener.allow.anonymous=false") as mirror:
            host, port = mirror.address.split(":")
            with socket.create_connection((host, int(port)), timeout=60) as client:
                add_acl(source)
                assert client.recv(1) == b""
            (detail,) = list_refusals(mirror)
            assert "the source of the records has ACLs" in detail
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection((host, int(port)))
            mirror.run_command("copy", "--roll", "--wait")
            assert mirror.partition("t")["copied_to"] == 5
            assert mirror.stop() == 0
    checked = tierd(capsys, "config", "check", "--data", mirror.data, "--remote", remote, *extra, "--listen=:0")
    assert (checked.code, "has ACLs" in checked.err) == (2, True)

    has_listener, (detail,) = start_once(Daemon(mirror.data, remote, extra=("--promote", SASL)))
    assert (has_listener, detail.partition(":")[0]) == (False, "authorizer.enable")
    assert start_once(Daemon(mirror.data, remote, extra=(SASL, "--set=authorizer.enable=true"))) == (True, [])


class BareArchive(Daemon):
    def command(self):
        listen = f"--listen=127.0.0.1:{free_ports(1)[0]}"
        return [
            *super().command()[:3],
            "archive",
            f"--state={self.state}",
            f"--remote={self.remote}",
            listen,
            *self.extra,
        ]


def test_acls_of_own_mode_stay_enforced(tmp_path, capsys):
    remote = f"file:{tmp_path}/bucket"
    with running(tmp_path / "data", remote, *AUTHORIZER, OFTEN[0]) as daemon:
        fill(daemon)
        add_acl(daemon)
        daemon.run_command("copy", "--roll", "--wait")
        until("the ACLs are in the bucket", lambda: list((tmp_path / "bucket").glob("tierd/access/*")))
        assert daemon.stop() == 0
    has_listener, (detail,) = start_once(Daemon(daemon.data, remote))
    assert (has_listener, "the state directory has ACLs" in detail) == (False, True)
    assert start_once(Daemon(daemon.data, remote, extra=["--set=authorizer.enable=false"])) == (True, [])

    assert tierd(capsys, "restore", "--to", tmp_path / "restored", "--remote", remote).code == 0
    for reader in (BareArchive(tmp_path / "archive", remote, tmp_path / "state"), Daemon(tmp_path / "restored")):
        has_listener, (detail,) = start_once(reader)
        assert (has_listener, "allow.anonymous" in detail) == (False, True)
        reader.extra = ["--set=listener.allow.anonymous=true"]
        assert start_once(reader) == (True, [])
