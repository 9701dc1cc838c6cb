"""The checks of the host, with real users, file systems and limits."""

import os
import re
import shutil
import socket
import tempfile
import threading
from concurrent.futures import wait
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from kit.fault_injection.mounts import small_disk
from kit.harnesses.cli import tierd
from kit.harnesses.doctor import doctor
from kit.marks import needs_root
from kit.ports import free_ports
from tierd.broker.partitions.registry import Registry
from tierd.checks.doctor import checklist, kafka
from tierd.checks.doctor import service as systemd_unit
from tierd.checks.doctor.results import Runner, blocked_by, failed, passed
from tierd.checks.doctor.service import acting_as, find_service
from tierd.cli.common.control_client import Reply
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.config.topic_settings import MIB
from tierd.daemon import registry_state
from tierd.daemon.process_identity import switched_user

USER, OTHER = 4242, 4343


@pytest.fixture
def home():
    """Unlike `tmp_path`, a directory that other users can enter."""
    path = Path(tempfile.mkdtemp(prefix="tierd-doctor-", dir="/tmp"))
    path.chmod(0o755)
    yield path
    shutil.rmtree(path)


def make(path, owner, mode=0o755):
    path.mkdir(mode)
    os.chown(path, owner, owner)
    return path


def own_mode(home):
    return "--data", home / "data", "--remote", f"file:{home / 'bucket'}"


def init(capsys, home, user):
    """Write an installation with free ports, because the default ones may be in use on this host."""
    listen, http = (f"127.0.0.1:{port}" for port in free_ports(2))
    ports = "--listen", listen, "--set", f"http.address={http}"
    assert tierd(capsys, "init", "--dir", home / "etc", "--user", user, *own_mode(home), *ports).code == 0


def test_first_run_prints_a_line_per_check_and_creates_nothing(capsys, home):
    result = tierd(capsys, "doctor", *own_mode(home), "--listen", "127.0.0.1:0", "--all")
    *lines, summary = result.out.splitlines()
    assert result.code == 0
    assert all(line.startswith("pass  ") or (line.startswith("warn  ") and " -> " in line) for line in lines)
    assert summary.endswith("0 fail")
    assert list(home.iterdir()) == []
    assert doctor(capsys, *own_mode(home)).problems == {"bucket": "warn"}
    assert "not checked" in doctor(capsys, *own_mode(home), "--dry-run").text("fsync")


def test_only_problems_are_printed_and_the_summary_counts_the_lines(capsys, home, monkeypatch):
    results = {"settings": passed("valid"), "bucket": failed("unreachable", "start it")}
    results |= {name: blocked_by("bucket") for name in ("claim", "clock", "versions")}

    def run_checks(_request, runner, *_):
        for name, result in results.items():
            runner.report(name, result)

    monkeypatch.setattr(checklist, "run_checks", run_checks)
    result = tierd(capsys, "doctor", *own_mode(home))
    assert result.code == 1
    assert result.out.splitlines() == [
        "fail  bucket         unreachable -> start it",
        "warn  3 checks       not checked: depends on the bucket check -> fix that first",
        "1 pass, 1 warn, 1 fail; 3 checks could not run (--all prints every check)",
    ]
    *lines, summary = tierd(capsys, "doctor", *own_mode(home), "--all").out.splitlines()
    assert [line.split()[:2] for line in lines] == [[result.status, name] for name, result in results.items()]
    assert summary == "1 pass, 3 warn, 1 fail; 3 checks could not run"
    assert [row["check"] for row in doctor(capsys, *own_mode(home)).rows] == list(results)


def test_invalid_settings_fail_and_block_the_other_checks(capsys, home):
    found = doctor(capsys, *own_mode(home), "--set", "num.partitions=many", "--set", "no.such=1")
    assert [row["status"] for row in found.rows] == ["fail", "fail", "warn"]


def test_archive_mode_needs_an_existing_bucket_directory(capsys, home):
    words = ("--mode", "archive", "--state", home / "state", "--remote", f"file:{home / 'bucket'}")
    assert doctor(capsys, *words).problems["bucket"] == "fail"
    (home / "bucket").mkdir()
    assert doctor(capsys, *words).problems == {"archive": "warn"}


def test_registry_is_read_without_writing(capsys, home):
    state = home / "data.tierd"
    state.mkdir()
    with closing(Registry.open(state / "registry.sqlite")) as registry:
        registry_state.check_mode(registry, "watch", state)
    before = state.stat().st_mtime_ns
    assert "used in watch mode" in doctor(capsys, *own_mode(home), "--mode", "own").text("state")
    assert "required in watch mode" in doctor(capsys, "--state", state).text("configuration")
    assert state.stat().st_mtime_ns == before
    (state / "registry.sqlite").write_bytes(b"damaged" * 1000)
    assert doctor(capsys, *own_mode(home)).problems["state"] == "fail"


@needs_root
def test_root_checks_access_as_the_owner_of_the_directories(capsys, monkeypatch, home):
    monkeypatch.delenv("SUDO_USER", raising=False)
    assert "cannot create it" in doctor(capsys, *own_mode(home), "--user", str(USER)).text("ownership")
    for name in ("data", "data.tierd", "bucket", "data/orders-0"):
        make(home / name, USER)
    (home / "data.tierd" / "backup.sqlite").touch()
    assert doctor(capsys, *own_mode(home)).problems == {}
    (home / "data" / "orders-0" / "00000000000000000000.log").touch()
    found = doctor(capsys, *own_mode(home))
    assert found.problems == {"ownership": "fail"}
    assert ".log (owner root" in found.text("ownership")
    assert f"`chown -R {USER} {home / 'data'}" in found.text("ownership")
    monkeypatch.setenv("SUDO_USER", "alice")
    assert doctor(capsys, *own_mode(home)).text("ownership").count("`sudo ch") == 2
    assert os.geteuid() == os.getegid() == 0


@needs_root
def test_other_user_is_not_advised_to_take_the_files_of_a_daemon_that_runs_as_root(home):
    state = make(home / "data.tierd", 0, 0o700)
    Registry.open(state / "registry.sqlite").close()
    settings = load(CommandLineOptions(data=(home / "data",)))
    with switched_user(USER, USER, keep=()):
        service = find_service(settings, None, None)
        with pytest.raises(PermissionError), acting_as(service.user):
            pass
    assert (service.user.uid, service.open_files) == (0, None)
    assert find_service(settings, None, None).source == f"the owner of {state}/registry.sqlite"


@needs_root
def test_full_disk_fails(capsys, home):
    with small_disk(home / "disk", 8 * MIB) as disk:
        assert doctor(capsys, *own_mode(disk)).problems["free space"] == "fail"


@pytest.mark.slow
def test_hung_daemon_is_identified_without_a_response(capsys, home, monkeypatch):
    monkeypatch.setattr("tierd.checks.doctor.results.Runner", partial(Runner, timeout_s=5))
    (home / "data.tierd").mkdir()
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(home / "data.tierd" / "control.sock"))
        listener.listen(1)
        assert f"pid {os.getpid()}" in doctor(capsys, *own_mode(home)).text("service user")


@pytest.fixture
def install_unit(home, monkeypatch):
    """Install a unit for a configuration file, and return the options that select it."""
    units, config = home / "units", home / "tierd.toml"
    (units / "tierd.service.d").mkdir(parents=True)
    (units / "tierd-other.service").write_text("ExecStart=/bin/tierd serve -c /nowhere/other.toml\nUser=other\n")
    monkeypatch.setattr(checklist, "UNIT_DIRECTORIES", (units,))

    def install(settings, *directives):
        config.write_text(settings)
        (units / "tierd.service").write_text(f'[Service]\nExecStart=/bin/tierd serve \\\n  -c "{config}"\nUser=root\n')
        (units / "tierd.service.d" / "override.conf").write_text("\n".join(directives))
        return "-c", config

    return install


@needs_root
def test_unit_gives_user_limit_and_environment_before_the_first_start(capsys, home, install_unit):
    data, environment = make(home / "lib", USER) / "data", home / "tierd.env"
    environment.write_text(f'# TIERD_MODE=watch\nTIERD_REMOTE_URL="file:{make(home / "bucket", USER)}"\n')
    unit = (f'data = "{data}"', f"User={USER}", f"EnvironmentFile=-{environment}", "ProtectSystem=strict")
    found = doctor(capsys, *install_unit(*unit, f"ReadWritePaths={home}", "LimitNOFILE=50:100"))
    assert found.problems == {"open files": "fail"}
    assert f"user {USER}" in found.text("service user")
    assert "limit 100 (tierd.service)" in found.text("open files")
    assert "TIERD_REMOTE_URL" not in os.environ

    assert f"add ReadWritePaths={data}" in doctor(capsys, *install_unit(*unit)).text("ownership")
    assert f"add BindPaths={data}" in doctor(capsys, *install_unit(*unit, "PrivateTmp=yes")).text("ownership")
    (home / "tierd.toml").chmod(0o600)
    assert f"cannot read {home}/tierd.toml" in doctor(capsys, *install_unit(*unit)).text("ownership")
    found = doctor(capsys, *install_unit(*unit, "User=no-such-user"))
    assert (found.problems["service user"], found.problems["ownership"]) == ("fail", "unchecked")


@needs_root
def test_state_directory_of_the_unit_need_not_exist(capsys, install_unit):
    words = install_unit('data = "/var/lib/tierd-absent/data"', f"User={USER}", "StateDirectory=tierd-absent")
    assert "ownership" not in doctor(capsys, *words, "--dry-run").problems


@needs_root
def test_installation_written_by_init_passes(capsys, home):
    for name in ("data", "data.tierd", "bucket"):
        make(home / name, USER)
    init(capsys, home, str(USER))
    config = home / "etc" / "tierd.toml"
    os.chown(config, 0, USER)
    found = doctor(capsys, "-c", config)
    assert found.problems == {}
    assert "limit 1048576 (tierd.service)" in found.text("open files")
    os.chown(home / "etc" / "tierd.service", USER, USER)
    assert "tierd.service" not in doctor(capsys, "-c", config).text("open files")


def test_unit_that_is_not_installed_and_has_no_user_yet_is_ignored(capsys, home):
    init(capsys, home, "no-such-user")
    found = doctor(capsys, "-c", home / "etc" / "tierd.toml")
    assert set(found.problems.values()) <= {"warn"}
    assert "tierd.service is not installed" in found.text("service user")
    assert "tierd.service" not in found.text("open files")


def test_default_configuration_matches_a_unit_without_a_location(home):
    (home / "tierd.toml").touch()
    (home / "tierd.service").write_text("ExecStart=/bin/tierd serve\n")
    assert systemd_unit.find_unit(home / "tierd.toml", home / "tierd.toml", [home]) is not None
    assert systemd_unit.find_unit(home / "tierd.toml", home / "other.toml", [home]) is None


@pytest.fixture
def watched(home, monkeypatch):
    """The settings for a Kafka log directory that belongs to USER, and whose broker is down."""
    monkeypatch.setattr(kafka, "REQUEST_TIMEOUT_S", 0.05)
    log_dir = make(home / "kafka", USER)
    (log_dir / "meta.properties").write_text("version=1\nnode.id=1\ncluster.id=MkU3OEVBNTcwNTJENDM2Qk\n")
    os.chown(log_dir / "meta.properties", USER, USER)
    home.chmod(0o777)
    return f'mode = "watch"\ndata = "{log_dir}"\nremote.url = "file:{home}/bucket"\nwatch.bootstrap = "127.0.0.1:1"\n'


@pytest.mark.slow
@needs_root
@pytest.mark.parametrize(
    ("directives", "expected"),
    [
        ([f"User={USER}"], "pass"),
        ([f"User={USER}", "ReadWritePaths={home}"], "pass"),
        ([f"User={USER}", "ReadOnlyPaths=-{home}/kafka"], "warn not checked: the sandbox"),
        ([f"User={OTHER}"], "fail cannot create a hard link"),
        ([f"User={OTHER}", "AmbientCapabilities=CAP_FOWNER"], "pass"),
    ],
)
def test_hard_links_are_tried_with_the_rights_of_the_service(capsys, home, install_unit, watched, directives, expected):
    if Path("/proc/sys/fs/protected_hardlinks").read_text().strip() != "1":
        pytest.skip("needs fs.protected_hardlinks")
    words = install_unit(watched, *(directive.format(home=home) for directive in directives))
    before = sorted(home.rglob("*"))
    found = doctor(capsys, *words)
    assert found.text("hard links").startswith(expected)
    assert (found.problems["kafka"], found.problems["kafka topics"]) == ("fail", "unchecked")
    assert sorted(home.rglob("*")) == before
    assert doctor(capsys, *words, "--dry-run").problems["hard links"] == "unchecked"


@needs_root
def test_pins_on_another_file_system_fail_even_in_a_dry_run(capsys, home, install_unit, watched):
    with small_disk(home / "disk", MIB) as disk:
        found = doctor(capsys, *install_unit(watched), f"--set=watch.pin.dir={disk}/pins", "--dry-run")
    assert "different file systems" in found.text("hard links")
    assert found.problems["hard links"] == "fail"


@pytest.mark.parametrize("setting", ["listener.address", "http.address"])
def test_port_in_use_fails(capsys, home, setting):
    with socket.create_server(("127.0.0.1", 0)) as server:
        words = (*own_mode(home), "--set", f"{setting}=127.0.0.1:{server.getsockname()[1]}")
        assert re.search(f"fail .*{setting}", doctor(capsys, *words).text("ports"))
    assert doctor(capsys, *words).text("ports").startswith("pass")


def test_degraded_daemon_fails(capsys, home, monkeypatch):
    status = {"health": {"status": "degraded", "reasons": ["SignatureDoesNotMatch"]}}
    monkeypatch.setattr("tierd.cli.commands.doctor.send_request", lambda *_: Reply(status, 0))
    (home / "data.tierd").mkdir()
    with socket.create_server(str(home / "data.tierd" / "control.sock"), family=socket.AF_UNIX):
        found = doctor(capsys, *own_mode(home))
    assert re.match("fail .*DEGRADED: SignatureDoesNotMatch.*restart", found.text("daemon"))
    assert found.text("ports") == ""


@needs_root
def test_denied_state_directory_names_the_user_to_run_as(capsys, home):
    doctor(capsys, *own_mode(home))  # imports the modules, which the other user may be unable to read
    make(home / "data.tierd", USER, 0o700)
    with switched_user(OTHER, OTHER, keep=()):
        found = doctor(capsys, *own_mode(home))
    for check in ("configuration", "state"):
        assert f"-> run this command as user {USER}" in found.text(check)


@needs_root
def test_no_check_runs_while_an_abandoned_one_acts_as_another_user(capsys, home, monkeypatch):
    entered, released, futures = threading.Event(), threading.Event(), []

    def hang(*_, **__):
        entered.set()
        released.wait()

    def wait_unless_hanging(pending, _):
        futures.extend(pending)
        while not (outcome := wait(pending, 0.01)).done and not entered.is_set():
            pass
        entered.clear()
        return outcome

    monkeypatch.setattr("tierd.checks.doctor.results.wait", wait_unless_hanging)
    monkeypatch.setattr("tierd.checks.doctor.host.check_directory", hang)
    try:
        found = doctor(capsys, *own_mode(home), "--user", str(USER))
    finally:
        released.set()
        wait(futures)
    assert [row["check"] for row in found.rows[-2:]] == ["ownership", "other checks"]
