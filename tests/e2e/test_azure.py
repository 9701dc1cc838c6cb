"""Daemons and commands on Azurite."""

import json
import shutil
from contextlib import ExitStack, closing
from dataclasses import replace
from urllib.parse import parse_qs, urlsplit

import pytest

import tierd as library
from kit.checkers.compressed_objects import decompress_log
from kit.clients import traffic
from kit.golden import golden
from kit.harnesses import cli, daemon_ops
from kit.harnesses.doctor import doctor
from kit.servers import azurite, kafka
from kit.servers.archive_daemon import serving
from kit.servers.daemon import UNCOMPRESSED, WITHOUT_WAL, Daemon, StartupFailed
from kit.servers.mirror_daemon import MirrorDaemon
from kit.servers.watch_daemon import WatchDaemon
from tierd.base.ids import Uuid
from tierd.remote.crc import crc32c

pytestmark = [pytest.mark.e2e, pytest.mark.azure]

LONG_AGO = "Mon, 01 Jan 2001 00:00:00 GMT"


@pytest.fixture
def container(azurite_server, monkeypatch):
    monkeypatch.setenv("AZURE_STORAGE_CONNECTION_STRING", azurite_server.connection_string)
    return azurite_server.create_container()


@pytest.fixture
def url(container):
    return f"az://{container}/logs/"


@pytest.fixture
def store(container):
    with closing(azurite.open_container(container)) as opened:
        yield opened


@pytest.fixture
def start():
    with ExitStack() as stack:

        def start_daemon(daemon):
            stack.callback(daemon.kill)
            return daemon.start()

        yield start_daemon


@pytest.fixture
def command(capsys):
    def run(*words, code=0):
        ended = cli.tierd(capsys, *words, "--json")
        assert ended.code == code, ended
        return json.loads(ended.out)

    return run


def offsets(url, topic):
    with library.open_archive(url) as archive:
        return [record.offset for record in archive.read(topic)]


def remaining(result):
    return [
        (row["kind"], row["failed"], row["detail"])
        for row in result["remaining"]
        if row["where"].startswith(("az:", "logs/"))
    ]


def test_life_cycle(azurite_server, container, url, store, start, command, tmp_path, capsys):
    assert doctor(capsys, "--data", tmp_path / "data", "--remote", url).problems == {"lifecycle": "unchecked"}
    assert list(store.list("")) == []
    daemon = start(Daemon(tmp_path / "data", url, extra=["--set=remote.part.bytes=5MiB", UNCOMPRESSED]))
    sent = daemon_ops.fill(daemon, "t", 7)
    daemon_ops.copy(daemon, roll=True)
    daemon_ops.evict(daemon)
    assert daemon.partition("t")["local_start"] == len(sent)
    daemon_ops.read_back(daemon, "t", sent)
    (log_key,) = (info.key for info in store.list("logs/t-") if info.key.endswith(".log"))
    with azurite_server.client() as client:
        assert len(client.get_blob_client(container, log_key).get_block_list()[0]) == 2
    marker = f"{log_key.rpartition('/')[0]}/{0:020}-{Uuid(bytes(range(16)))}.log"
    store.put(marker, b"", crc32c=0, metadata={"tierd-aborted": "true"})  # as after a crash during an abort
    assert command("verify", "--deep", "--remote", url)["verdict"] == "OK"
    command("restore", "--remote", url, "--to", tmp_path / "restored")
    (restored,) = (tmp_path / "restored").glob("t-0/00000000000000000000.log")
    assert restored.read_bytes() == decompress_log(store.get(log_key))

    successor = start(replace(daemon, data=tmp_path / "new", address="", extra=["--recover", "--take-over"]))
    daemon.run_command("evict", expect=5)
    daemon_ops.read_back(successor, "t", sent)

    abandoned = log_key.replace("/00000000000000000000-", "/00000000000000000001-")
    store.begin_upload(abandoned).put_part(1, b"x", crc32c=crc32c(b"x"))
    swept = command("sweep", *successor.location_args)
    assert [row["keys"] for row in swept["leftovers"]] == [[abandoned], [marker]]
    assert swept["deleted"] == 0, "they are too new"
    assert remaining(command("erase", "t", "--yes", *successor.location_args)) == []
    assert (list(store.list("logs/t-")), list(store.list_uploads(""))) == ([], [])
    assert doctor(capsys, *successor.location_args).problems == {"lifecycle": "unchecked"}


def test_sas_token_on_an_account_with_soft_delete(
    azurite_server, container, url, store, start, command, tmp_path, capsys, monkeypatch
):
    """A proxy lists the deleted blobs as Azure does, and makes uncommitted ones old."""
    deleted = set()

    def edit(exchange, reply):
        target = urlsplit(exchange.target)
        query = {name: value for name, (value,) in parse_qs(target.query).items()}
        if exchange.method == "DELETE" and reply.status == 202:
            deleted.add(target.path.partition(f"/{container}/")[2])
        elif "deleted" in query.get("include", ""):
            keys = (key for key in list(deleted) if key.startswith(query["prefix"]))
            entries = "".join(f"<Blob><Name>{key}</Name><Deleted>true</Deleted></Blob>" for key in keys)
            reply.body = f"<EnumerationResults><Blobs>{entries}</Blobs></EnumerationResults>".encode()
        elif query.get("include") == "uncommittedblobs":
            reply.body = reply.body.replace(
                b"<Properties>", f"<Properties><Last-Modified>{LONG_AGO}</Last-Modified>".encode()
            )

    token = azurite_server.sas_token(container)
    monkeypatch.delenv("AZURE_STORAGE_CONNECTION_STRING")
    monkeypatch.setenv("AZURE_STORAGE_SAS_TOKEN", token)
    with azurite.proxy_to(azurite_server, edit) as account_url:
        daemon = start(
            Daemon(tmp_path / "data", url, extra=[f"--set=remote.azure.account.url={account_url}", WITHOUT_WAL])
        )
        daemon_ops.fill(daemon, "t", 1)
        daemon_ops.copy(daemon, roll=True)
        keys = [info.key for info in store.list("logs/t-")]
        abandoned = keys[1].replace("/00000000000000000000-", "/00000000000000000001-")
        store.begin_upload(abandoned).put_part(1, b"x", crc32c=crc32c(b"x"))
        assert command("sweep", *daemon.location_args)["deleted"] == 1
        assert ([info.key for info in store.list("logs/t-")], list(store.list_uploads(""))) == (keys, [])

        diagnosis = doctor(capsys, *daemon.location_args)  # it finds the account in the state directory
        unchecked = dict.fromkeys(("lifecycle", "soft delete", "immutability", "wal"), "unchecked")
        assert diagnosis.problems == unchecked | {"sas token": "warn"}
        retained, unknown = remaining(command("erase", "t", "--yes", *daemon.location_args, code=1))
        assert retained[:2] == ("backups", True)
        assert retained[2].startswith("4 deleted objects can still be restored")
        assert unknown[:2] == ("not_checked", False)
        assert "soft delete or immutability" in unknown[2]
        deleted.clear()
        assert remaining(command("erase", "t", "--yes", *daemon.location_args)) == [unknown]
        shown = cli.tierd(capsys, "config", "show", "--effective", *daemon.location_args).out + str(daemon.status())
        daemon.stop()
    stored = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    signature = token.partition("sig=")[2]
    assert signature not in shown + str(diagnosis)
    assert signature.encode() not in stored


@pytest.mark.parametrize(
    ("tier", "outcome", "text"),
    [("Hot", None, "every 5s"), ("Cold", "warn", "90 days in Cold"), ("Tepid", "unchecked", "storage class Tepid")],
)
def test_doctor_judges_the_wal_by_the_default_tier(
    azurite_server, url, tmp_path, capsys, monkeypatch, tier, outcome, text
):
    def edit(exchange, reply):
        reply.body = reply.body.replace(b"<AccessTier>Hot<", f"<AccessTier>{tier}<".encode())

    with azurite.proxy_to(azurite_server, edit) as account_url:
        account = replace(azurite_server, url=account_url)
        monkeypatch.setenv("AZURE_STORAGE_CONNECTION_STRING", account.connection_string)
        found = doctor(capsys, "--data", tmp_path / "data", "--remote", url)
    assert (found.problems.get("wal"), text in found.text("wal")) == (outcome, True)


def test_doctor_reports_protection_and_missing_permissions(
    azurite_server, container, url, tmp_path, capsys, monkeypatch
):
    is_held = False

    def edit(exchange, reply):
        reply.headers["x-ms-has-legal-hold"] = str(is_held).lower()
        reply.body = reply.body.replace(b"</Name>", b"</Name><VersionId>1</VersionId>")
        if "restype=service" in exchange.target:
            policy = b"<DeleteRetentionPolicy><Enabled>true</Enabled><Days>7</Days></DeleteRetentionPolicy>"
            reply.body = b"<StorageServiceProperties>" + policy + b"</StorageServiceProperties>"

    words = ("--data", tmp_path / "data", "--remote", url)
    with azurite.proxy_to(azurite_server, edit) as account_url:
        monkeypatch.setenv(
            "AZURE_STORAGE_CONNECTION_STRING", replace(azurite_server, url=account_url).connection_string
        )
        diagnosis = doctor(capsys, *words)
        assert diagnosis.problems == {
            "lifecycle": "unchecked",
            "soft delete": "warn",
            "versioning": "warn",
            "wal": "warn",
        }
        assert "restorable for 7 days" in diagnosis.text("soft delete")
        is_held = True
        assert {"immutability": "warn", "write": "unchecked"}.items() < doctor(capsys, *words).problems.items()

    monkeypatch.delenv("AZURE_STORAGE_CONNECTION_STRING")
    monkeypatch.setenv("AZURE_STORAGE_SERVICE_ENDPOINT", azurite_server.url)
    for permissions, hours, check in (
        ("rwl", 1, "write"),
        ("rdl", 1, "write"),
        ("wdl", 1, "read"),
        ("rwd", 1, "read"),
        ("rwdl", -1, "credentials"),
    ):
        monkeypatch.setenv("AZURE_STORAGE_SAS_TOKEN", azurite_server.sas_token(container, permissions, hours=hours))
        diagnosis = doctor(capsys, *words)
        assert [name for name, status in diagnosis.problems.items() if status == "fail"] == [check], permissions
        assert "immutability" not in diagnosis.text(check).partition("rwdl")[0]
        assert "s3" not in diagnosis.text(check).replace(url, "").lower()
    with azurite_server.client() as client:
        assert list(client.get_container_client(container).list_blob_names()) == []


@pytest.mark.full
def test_daemon_without_an_account_does_not_start(tmp_path):
    with pytest.raises(StartupFailed, match="needs a storage account"):
        Daemon(tmp_path / "data", "az://box/logs/").start()


@pytest.mark.full
def test_daemon_refuses_a_hierarchical_namespace(azurite_server, url, store, tmp_path):
    with azurite.proxy_to(
        azurite_server, lambda _, reply: reply.headers.update({"x-ms-is-hns-enabled": "true"})
    ) as account_url:
        env = {"AZURE_STORAGE_CONNECTION_STRING": replace(azurite_server, url=account_url).connection_string}
        assert "hierarchical namespace" in daemon_ops.expect_startup_refused(Daemon(tmp_path / "data", url, env=env))
    assert list(store.list("")) == []


@pytest.mark.full
def test_mirror_export_and_relocation(azurite_server, container, url, store, start, command, tmp_path, capsys):
    source = start(Daemon(tmp_path / "source"))
    sent = daemon_ops.fill(source, "t", 1)
    mirror = start(MirrorDaemon(tmp_path / "mirror", url, bootstrap=source.address))
    daemon_ops.copy(mirror, roll=True)
    daemon_ops.evict(mirror)
    assert "AWS S3" in cli.tierd(capsys, "cost", *mirror.location_args).out
    assert mirror.stop() == 0
    assert offsets(url, "t") == [record.offset for record in sent]
    command("index", "t", "--remote", url)

    for _ in range(2):
        command("export", "t", "--remote", url, "--format", "jsonl", "--to", f"az://{container}/lake")
    (exported,) = (
        info.key
        for info in store.list("lake/")
        if info.key.endswith(".jsonl") and "/_" not in info.key and "/." not in info.key
    )
    assert len(store.get(exported).splitlines()) == len(sent)

    moved = azurite_server.create_container()
    with closing(azurite.open_container(moved)) as target:
        for info in store.list("logs/"):
            target.put(info.key, data := store.get(info.key), crc32c=crc32c(data))
    assert command("relocate", *mirror.location_args, "--remote", f"az://{moved}/logs/")["complete"]
    daemon_ops.read_back(start(replace(mirror, remote=f"az://{moved}/logs/")), "t", sent)


@pytest.mark.full
def test_import_archive_mode_and_the_archive_tier(
    azurite_server, container, url, store, command, tmp_path, capsys, monkeypatch
):
    shutil.copytree(golden("kafka") / "clean" / "codec-none-0", tmp_path / "kafka" / "codec-none-0")
    command("import", "--from", tmp_path / "kafka", "--state", tmp_path / "state", "--remote", url, code=3)
    imported = offsets(url, "codec-none")
    assert imported == list(range(len(imported))) != []
    with serving(url, tmp_path / "archive") as archive:
        host, port = archive.address
        assert len(traffic.consume_confluent(f"{host}:{port}", "codec-none", 0, len(imported))) == len(imported)

    monkeypatch.delenv("AZURE_STORAGE_CONNECTION_STRING")
    config = tmp_path / "etc" / "tierd.toml"
    words = ("--data", tmp_path / "data", "--remote", url, f"--set=remote.azure.account.url={azurite_server.url}")
    assert cli.tierd(capsys, "init", "--dir", config.parent, *words).code == 0
    variables, token = config.with_suffix(".env"), azurite_server.sas_token(container, "rl")
    variables.write_text(variables.read_text().replace("#AZURE_STORAGE_SAS_TOKEN=", f"AZURE_STORAGE_SAS_TOKEN={token}"))
    assert command("verify", "--deep", "-c", config)["verdict"] == "OK"

    with azurite_server.client() as client:
        key = next(info.key for info in store.list("logs/") if info.key.endswith(".log"))
        client.get_blob_client(container, key).set_standard_blob_tier("Archive")
    for words, code in ((("cat", "codec-none"), 1), (("verify", "--deep"), 0)):
        ended = cli.tierd(capsys, *words, "-c", config)  # as for Glacier, `verify` warns that it could not check
        assert (ended.code, "--thaw" in ended.out + ended.err) == (code, True), ended


@pytest.mark.full
@pytest.mark.kafka
def test_watch_mode(url, start, command, tmp_path, capsys):
    with kafka.running(tmp_path / "kafka") as broker:
        daemon_ops.create(broker, "t")
        sent = daemon_ops.fill(broker, "t", 1)
        watcher = start(WatchDaemon(tmp_path / "tierd", url, tmp_path / "state", kafka_config=broker.configuration))

        def is_archived():
            watcher.run_command("copy", "--wait", "--roll", expect=None)
            return any(row["copied_to"] == len(sent) for row in watcher.status()["partitions"])

        daemon_ops.until("the records are archived", is_archived, timeout_s=180)
        assert offsets(url, "t") == [record.offset for record in sent]
        assert command("verify", "--deep", "--remote", url)["verdict"] == "OK"

        broker.stop()
        shutil.rmtree(broker.data / "t-0")
        broker.start()

        def list_displaced():
            problems = json.loads(cli.tierd(capsys, "status", "--remote", url, "--json").out)["problems"]
            return [row for row in problems if row["kind"] == "displaced"] or None

        (problem,) = daemon_ops.until("the displacement is reported", list_displaced, timeout_s=180)
        assert problem["offsets"] == [0, len(sent)]
        daemon_ops.until("the takeover", lambda: not watcher.run_command("copy", "--wait", expect=None).returncode)
        (kept_as,) = {row["name"] for row in command("ls", "--remote", url)["topics"]} - {"t"}
        with library.open_archive(url) as archive:
            assert [record.value for record in archive.read(kept_as)] == [record.value for record in sent]
        assert command("verify", "--deep", "--remote", url)["verdict"] == "OK"
        assert command("erase", "t", "--yes", *watcher.location_args)["complete"]
        assert (offsets(url, kept_as), list_displaced()) == ([], None)


@pytest.mark.full
def test_conflict_on_each_first_read_and_write_is_retried(azurite_server, url, start, tmp_path, monkeypatch):
    seen = set()

    def edit(exchange, reply):
        request = exchange.method, exchange.target
        if exchange.method in ("GET", "PUT") and "restype" not in exchange.target and request not in seen:
            seen.add(request)
            reply.status, reply.body = 409, b""
            reply.headers["x-ms-error-code"] = "BlobModifiedWhileReading"

    with azurite.proxy_to(azurite_server, edit) as account_url:
        account = replace(azurite_server, url=account_url)
        monkeypatch.setenv("AZURE_STORAGE_CONNECTION_STRING", account.connection_string)
        daemon = start(Daemon(tmp_path / "data", url))
        sent = daemon_ops.fill(daemon, "t", 1)
        daemon_ops.copy(daemon, roll=True)
        daemon.stop()
        seen.clear()
        assert offsets(url, "t") == list(range(len(sent)))
        seen.clear()
        daemon.start().stop()
    assert any(target.partition("?")[0].endswith("/tierd/wal.json") for _, target in seen)
