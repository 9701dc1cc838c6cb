"""Whatever `tierd config check` accepts, `tierd serve` accepts."""

import json
import os
from contextlib import closing
from pathlib import Path

import pytest

from kit.harnesses.cli import tierd
from kit.ports import free_ports
from tierd.base.errors import StartRefused, WrongStartOptions
from tierd.broker.partitions.registry import Registry
from tierd.cli.common.server_process import ServerStartFailed, start_daemon
from tierd.cli.main import group
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.daemon import registry_state, remote_binding
from tierd.daemon.startup.data_directories import require_known_directory

OWN = "--data d --listen 127.0.0.1:0 "
S3 = OWN + "--remote s3://bucket/ --set "
WATCH = "--mode watch --remote file:b --bootstrap 127.0.0.1:1 --listen 127.0.0.1:0 --node-id 7 --data "
MIRROR = "--mode mirror --remote file:b --bootstrap 127.0.0.1:1 --listen 127.0.0.1:0 --data "
REFUSED = {
    OWN + "--bootstrap 127.0.0.1:1": "require --mode watch",
    OWN + "--set tierd.audit.file=absent/audit.log": "does not exist",
    OWN + "--set tierd.audit.file=kafka": "is a directory",
    OWN + "--set listener.security.protocol=SSL --set listener.ssl.certificate.location=plain": "no valid PEM",
    OWN + "--remote file:b --set remote.encryption.key.files=plain": "not an unencrypted PEM",
    OWN + "--state d/state": "must not be inside",
    OWN + "--state watched": "was used in watch mode",
    OWN + "--state bound --remote file:other": "tierd serve --remote",
    OWN + "--state foreign": "pass the --state that belongs",
    "--data kafka --listen 127.0.0.1:0": "belongs to node 7",
    "--data plain/a --data plain/b --state s --listen 127.0.0.1:0": "none of the data directories",
    "--data d --listen 192.0.2.1:0 --set listener.allow.anonymous=true": "cannot listen on 192.0.2.1",
    "--data d --listen 127.0.0.1:PORT --set http.address=localhost:PORT": "overlaps listener.address",
    "--data d --listen 127.0.0.1:PORT --set listeners.B.address=localhost:PORT": "overlaps listener.address",
    S3 + "remote.s3.profile=absent": "absent",
    S3 + "remote.s3.region=eu_west!": "region",
    S3 + "remote.s3.endpoint=s3.invalid": "http",
    S3 + "remote.s3.sse.mode=customer --set remote.s3.sse.customer.key.file=plain": "a key of 32 bytes",
    OWN + "--remote s3://logs--use1-az4--x-s3/": "directory bucket",
    WATCH + "absent": "cannot use log directory",
    WATCH + "kafka --node-id 8": "belongs to node 7",
    WATCH + "kafka --set watch.pin.dir=plain/pins": "is not a directory",
    WATCH + "kafka --set watch.client.no.such.property=1": "no.such.property",
    MIRROR + "d --client-config absent": "absent",
    MIRROR + "d --state watched": "was used in watch mode",
    MIRROR + "d --set mirror.client.no.such.property=1": "no.such.property",
    MIRROR + "logs": "not a mirror's",
    "--data mirrored --listen 127.0.0.1:0": "data directory of a mirror",
}
ACCEPTED = [
    OWN + "--remote file:b --set tierd.audit.file=audit.log --set http.address=127.0.0.1:0",
    "--data kafka --node-id 7 --listen localhost:0 --advertise kafka.example.org:9092",
    "--data d --data plain/broken --state s --listen 127.0.0.1:0",
    "--data kafka --data link --state s --node-id 7 --listen 127.0.0.1:0",
    OWN + "--state bound --remote file:b --set remote.s3.endpoint=minio:9000",
    S3 + "remote.s3.endpoint=http://127.0.0.1:1",
    WATCH + "kafka",
    MIRROR + "mirrored",
]


@pytest.fixture(autouse=True)
def directories(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("plain").write_text("text")
    for name in ("kafka", "watched", "bound", "foreign", "logs/t-0", "mirrored"):
        Path(name).mkdir(parents=True)
    Path("mirrored/tierd-mirror").touch()
    Path("kafka/meta.properties").write_text("version=1\nnode.id=7\ncluster.id=MkU3OEVBNTcwNTJENDM2Qg\n")
    Path("link").symlink_to("kafka")
    with closing(Registry.open(Path("watched/registry.sqlite"))) as registry:
        registry_state.check_mode(registry, "watch", Path("watched"))
    with closing(Registry.open(Path("bound/registry.sqlite"))) as registry:
        remote = load(CommandLineOptions(state=Path("bound"), remote="file:b")).remote
        remote_binding.record_remote(registry, remote, claimed=True)
    with closing(Registry.open(Path("foreign/registry.sqlite"))) as registry:
        registry.put("directory.ids", json.dumps(["MkU3OEVBNTcwNTJENDM2Qg"]))


def words(line: str) -> list[str]:
    return line.replace("PORT", str(free_ports(1)[0])).split()


def serve(line: str) -> None:
    process, _ = start_daemon(words(line), log=Path("log"), env=os.environ, timeout_s=120)
    process.stop()


@pytest.mark.parametrize("line", REFUSED)
def test_check_refuses(capsys, line):
    result = tierd(capsys, "config", "check", *words(line))
    assert (result.code, result.err.count("\n")) == (2, 1), result.err
    assert REFUSED[line] in result.err


@pytest.mark.parametrize("line", ACCEPTED)
def test_check_accepts_and_changes_nothing(capsys, line):
    before = sorted(Path().rglob("*"))
    assert tierd(capsys, "config", "check", *words(line)).code == 0
    assert sorted(Path().rglob("*")) == before


@pytest.mark.e2e
@pytest.mark.full
@pytest.mark.parametrize("line", [*REFUSED, *ACCEPTED])
def test_serve_agrees_with_check(line):
    if line in ACCEPTED:
        serve(line)
    else:
        with pytest.raises(ServerStartFailed):
            serve(line)


@pytest.mark.parametrize("line", ["--data d --listen 192.0.2.1:0 --set listener.allow.anonymous=on", WATCH + "absent"])
def test_settings_for_another_host_can_be_validated_with_show(capsys, line):
    assert "`tierd config show`" in tierd(capsys, "config", "check", *words(line)).err
    assert tierd(capsys, "config", "show", *words(line)).code == 0


def test_check_has_every_option_of_serve_that_sets_a_setting():
    serve_command, check = group.get_command(None, "serve"), group.get_command(None, "config").commands["check"]
    missing = {option.name for option in serve_command.params} - {option.name for option in check.params}
    assert missing == {"lost", "take_over", "recover", "promote", "apply_retention", "no_consistent"}


@pytest.mark.parametrize(
    ("text", "caution"),
    [
        ("data = 'd'\ndefaults.segment.ms = 30", "segment.ms is only 30ms"),
        ("data = '${DATA_DIR}/logs'", "is not expanded"),
        ("data = 'd'\nremote.url = 's3://bucket/${CLUSTER}/'", "is not expanded"),
    ],
)
def test_cautions(capsys, text, caution):
    Path("t.toml").write_text(text)
    result = tierd(capsys, "config", "check", "-c", "t.toml", "--json")
    (found,) = json.loads(result.out)["cautions"]
    assert (result.code, caution in found) == (0, True), found


def test_startup_logs_the_cautions_and_keeps_a_literal_path(capsys, monkeypatch):
    started = []
    monkeypatch.setattr("tierd.daemon.run.run", lambda settings, *_, **__: started.append(settings) or 0)
    monkeypatch.setattr("tierd.base.log_output.configure_logging", lambda *_, **__: None)
    monkeypatch.setattr("tierd.cli.commands.serve.log.warning", lambda _, line: print(line))
    monkeypatch.setattr("tierd.cli.commands.serve.log.info", lambda text, line: print(text % line))
    monkeypatch.setenv("DIR", "expanded")
    monkeypatch.setenv("TIERD_RETENTION_MS", "7d")
    monkeypatch.setenv("TIERD_NUM_PARTITION", "3")
    Path("t.toml").write_text("data = '${DIR}'")
    logged = tierd(capsys, "serve", "-c", "t.toml").out
    assert started[0].data_dirs[0].name == "${DIR}"
    assert "is not expanded" in logged
    assert "TIERD_NUM_PARTITION is ignored" in logged
    assert "settings from the environment: TIERD_RETENTION_MS\n" in logged


def test_directory_that_is_intact_is_not_proposed_as_lost(tmp_path):
    state = tmp_path / "foreign"
    first, second = (load(CommandLineOptions(state=state, data=(tmp_path / name,))) for name in ("kafka", "d"))
    directory_id = "MkU3OEVBNTcwNTJENDM2Qg"
    meta = first.data_dirs[0] / "meta.properties"
    meta.write_text(f"{meta.read_text()}directory.id={directory_id}\n")
    with closing(Registry.open(state / "registry.sqlite")) as registry:
        registry.put("directory.paths", json.dumps({directory_id: str(meta.parent)}))
        with pytest.raises(StartRefused) as intact:
            require_known_directory(registry, second)
        meta.unlink()
        with pytest.raises(WrongStartOptions):
            require_known_directory(registry, second)
    assert intact.value.add == ("--data", str(meta.parent), "--state", str(state))
