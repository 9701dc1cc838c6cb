"""`tierd init`: the files that it writes, and the steps that it prints."""

import json
import os
import pwd
import re
import shlex
import shutil
import sys
from pathlib import Path

import pytest

from kit.harnesses.cli import tierd
from kit.marks import needs_root
from kit.paths import REPOSITORY
from tierd.checks.doctor.service import find_unit
from tierd.cli.commands.init import command, plan
from tierd.cli.commands.init.plan import find_program
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.config.serving import load_for_serving


@pytest.fixture
def init(capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return lambda *words: tierd(capsys, "init", "--dir", "etc", *words)


@pytest.fixture
def broker(tmp_path):
    (tmp_path / "kafka" / "logs").mkdir(parents=True)
    (tmp_path / "server.properties").write_text(f"node.id=3\nlog.dirs={tmp_path / 'kafka' / 'logs'}\n")
    return "--mode", "watch", "--kafka-config", "server.properties", "--remote", "s3://archive/k/"


def settings_in(tmp_path):
    return load(CommandLineOptions(config=tmp_path / "etc" / "tierd.toml"), base=Path("/"), need_data=True)


def commands_of(result):
    return [line for step in json.loads(result.out)["steps"] for line in step["commands"]]


def test_default_configuration_is_valid_private_and_deletes_nothing(init, tmp_path, capsys):
    assert init("--remote", "s3://archive/k/").code == 0
    assert tierd(capsys, "config", "check", "-c", "etc/tierd.toml").code == 0
    settings = settings_in(tmp_path)
    assert (settings.data_dirs, str(settings.http.address)) == ((Path("/var/lib/tierd/data"),), "127.0.0.1:9644")
    assert (settings.topics, settings.defaults) == ({}, {})
    assert (settings.remote.compression, settings.remote.wal_interval_ms) == ("zstd", 5_000)
    modes = {path.name: path.stat().st_mode & 0o777 for path in (tmp_path / "etc").iterdir()}
    assert modes == {"tierd.toml": 0o640, "tierd.env": 0o600, "tierd.service": 0o644}


@pytest.mark.parametrize("mode", ["own", "watch"])
def test_commented_examples_are_valid_settings(init, tmp_path, broker, mode):
    assert init(*(broker if mode == "watch" else ())).code == 0
    file = tmp_path / "etc" / "tierd.toml"
    file.write_text(re.sub(r"(?m)^# (?!node\.id)([a-z.]+ = |\[topics)", r"\1", file.read_text()))
    report = load_for_serving(CommandLineOptions(config=file))
    defaults = report.require_settings().topic_defaults
    resolve = defaults.resolve_watched if mode == "watch" else defaults.resolve
    assert [resolve(name).retention_ms // 86_400_000 for name in ("NAME", "other")] == [90, 365]
    assert report.warnings == ()


def test_pin_limit_can_be_set_together_with_the_pin_method(init, tmp_path, broker):
    """Unquoted, `pin.max.bytes` would make `pin` a TOML table."""
    assert init(*broker, "--set", "watch.pin=descriptors", "--set", "watch.pin.max.bytes=1GiB").code == 0
    report = load_for_serving(CommandLineOptions(config=tmp_path / "etc" / "tierd.toml"))
    assert report.require_settings().watch.pin_max_bytes == 1 << 30


def test_watch_mode_asks_for_a_pin_limit_unless_one_is_given(init, tmp_path, broker):
    assert "Choose watch.pin.max.bytes" in init(*broker).out
    assert "FILL KAFKA'S DISK" in (tmp_path / "etc" / "tierd.toml").read_text()
    report = load_for_serving(CommandLineOptions(config=tmp_path / "etc" / "tierd.toml"))
    assert (report.settings.watch.pin_max_bytes, report.settings.topics, report.warnings) == (None, {}, ())
    chosen = init(*broker, "--dir", "other", "--set", "watch.pin.max.bytes=0", "--set", "topics.*.retention.ms=9d")
    assert (chosen.code, "Choose watch.pin.max.bytes" in chosen.out) == (0, False)
    assert (tmp_path / "other" / "tierd.toml").read_text().count('[topics."*"]') == 1


def test_azure_asks_for_the_account_unless_one_is_given(init):
    words = ("--dry-run", "--remote", "az://box/")
    assert "Set remote.azure.account.url" in init(*words).out
    given = init(*words, "--set=remote.azure.account.url=http://127.0.0.1:1/a")
    assert (given.code, "Set remote.azure.account.url" in given.out) == (0, False)


def test_options_are_written_with_absolute_paths(init, tmp_path):
    sets = [
        "retention.ms=30d",
        "topics.a.b.retention.ms=1d",
        "remote.compression=none",
        "remote.wal.interval.ms=2s",
        "remote.s3.ca.bundle=ca.pem",
        "tierd.audit.file=log/audit.json",
        "listeners.SECOND.address=127.0.0.1:9093",
        "http.address=127.0.0.1:9700",
    ]
    options = CommandLineOptions(data=(Path("a b"), Path("c%$é")), state=Path("s"), remote="file:b", sets=tuple(sets))
    result = init(
        "--data", "a b", "--data", "c%$é", "--state", "s", "--remote", "file:b", *(f"--set={s}" for s in sets)
    )
    assert result.code == 0, result.err
    expected = load(options)
    expected = expected.model_copy(update={"defaults": expected.set_overrides, "set_overrides": {}})
    assert settings_in(tmp_path).model_dump() == expected.model_dump()
    unit = (tmp_path / "etc" / "tierd.service").read_text()
    for path in ('"-{}/a b"', '"-{}/c%%$é"', "{}/s", "{}/b", "{}/log"):
        assert re.search(rf"(?m)^(Bind|ReadWrite)Paths={re.escape(path.format(tmp_path))}$", unit), path


def test_watch_mode_runs_as_the_owner_of_the_logs_and_has_no_listener(init, tmp_path, broker):
    result = init(*broker, "--json")
    settings = settings_in(tmp_path)
    assert (settings.is_watch, settings.node_id, settings.endpoints) == (True, 3, {})
    assert settings.state_dir == Path("/var/lib/tierd-watch")
    assert f"\nUser={tmp_path.owner()}\n" in (tmp_path / "etc" / "tierd-watch.service").read_text()
    assert any("install -d" in line and "kafka/logs.tierd-pins" in line for line in commands_of(result))


def test_existing_state_directory_is_kept(init, tmp_path, broker):
    (tmp_path / "kafka" / "logs.tierd").mkdir()
    assert init(*broker).code == 0
    assert settings_in(tmp_path).state_dir == tmp_path / "kafka" / "logs.tierd"


def test_several_data_directories_get_a_state_directory(init, tmp_path):
    assert init("--data", "a", "--data", "b").code == 0
    assert settings_in(tmp_path).state_dir == Path("/var/lib/tierd/state")


@pytest.mark.parametrize("name", ["tierd.toml", "tierd.env", "tierd.service"])
def test_nothing_is_written_if_one_file_exists(init, tmp_path, name):
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc" / name).symlink_to(tmp_path / "missing")
    result = init()
    assert (result.code, name in result.err) == (2, True)
    assert [path.name for path in tmp_path.rglob("*")] == ["etc", name]


def test_failed_write_removes_the_earlier_files(capsys, tmp_path, monkeypatch):
    monkeypatch.setattr(plan, "DEFAULT_CONFIG", tmp_path / "etc" / "tierd.toml")
    monkeypatch.setattr(plan, "UNIT_DIRECTORY", tmp_path / "file")
    (tmp_path / "file").touch()
    assert tierd(capsys, "init").code == 1
    assert [path.name for path in tmp_path.iterdir()] == ["file"]


def test_dry_run_prints_the_files(init, tmp_path):
    result = init("--dry-run")
    assert (result.code, list(tmp_path.iterdir())) == (0, [])
    assert "ExecReload=" in result.out
    assert "no bucket given" in result.err


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--data", "a\nb"], "control characters"),
        (["--data", 'a"b'], "without quotes"),
        (["--user", "a\nExecStartPre=x"], "not a user name"),
        (["--mode", "watch"], "required in watch mode"),
        (["--bootstrap", "127.0.0.1:1"], "require --mode watch"),
        (["--set", "remote.s3.secret.access.key=x"], "secrets"),
        (["--dir", "/home/alice"], "--dir /home/alice/tierd"),
    ],
)
def test_invalid_options_write_nothing(init, tmp_path, words, message):
    result = init("--dry-run", *words)
    assert (result.code, message in result.err) == (2, True), result.err


def test_steps_quote_paths_and_use_sudo_outside_a_root_shell(init, tmp_path, monkeypatch):
    monkeypatch.setenv("SUDO_USER", "alice")
    lines = [shlex.split(line) for line in commands_of(init("--data", "a $b", "--user", "no-such-user", "--json"))]
    assert {words[0] for words in lines} == {"sudo"}
    assert [words[1] for words in lines[:2]] == ["useradd", "install"]
    assert lines[1][-2:] == [str(tmp_path / "a $b"), str(tmp_path / "a $b.tierd")]
    assert (lines[2][1:3], lines[2][-1]) == (["chown", "root:no-such-user"], str(tmp_path / "etc" / "tierd.env"))


def test_directory_that_the_user_cannot_enter_is_reported(init, tmp_path, monkeypatch):
    (tmp_path / "venv").mkdir(mode=0o700)
    program = plan.Program(command=("/bin/true",), directories=(tmp_path / "venv",))
    monkeypatch.setattr(command, "find_program", lambda: program)
    assert f"user nobody cannot enter {tmp_path / 'venv'}" in init("--user", "nobody").err


def test_link_to_the_script_is_resolved(tmp_path, monkeypatch):
    (tmp_path / "venv").mkdir()
    (tmp_path / "venv" / "tierd").touch()
    (tmp_path / "tierd").symlink_to("venv/tierd")
    monkeypatch.setattr(sys, "argv", [str(tmp_path / "tierd")])
    assert find_program().command == (str(tmp_path / "venv" / "tierd"),)


def test_module_is_run_by_this_interpreter_with_its_python_path(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["/somewhere/tierd/__main__.py"])
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path}{os.pathsep}")
    monkeypatch.syspath_prepend(tmp_path)
    program = find_program()
    assert program.command == (sys.executable, "-P", "-m", "tierd")
    assert program.python_path[0] == tmp_path


def test_settings_in_the_environment_are_reported_as_ignored(init, monkeypatch):
    monkeypatch.setenv("TIERD_REMOTE_URL", "s3://archive/k/")
    monkeypatch.setenv("TIERD_UNRELATED", "x")
    assert "init ignores TIERD_REMOTE_URL in the environment" in init().err


def test_wal_is_on_except_in_watch_mode_which_refuses_it(init, broker, tmp_path, capsys):
    setting = ("--set", "remote.wal.interval.ms=2s")
    mirror = ("--mode", "mirror", "--bootstrap", "127.0.0.1:1", "--remote", "file:bucket")
    for words, interval_ms in (((), 5_000), (mirror, 5_000), ((*mirror, *setting), 2_000), (broker, None)):
        shutil.rmtree(tmp_path / "etc", ignore_errors=True)
        assert init(*words).code == 0
        assert settings_in(tmp_path).remote.wal_interval_ms == interval_ms
    refused = tierd(capsys, "config", "check", "-c", "etc/tierd.toml", *setting)
    assert refused.code == 2
    assert "shorten tierd.archive.max.age.ms" in refused.err + refused.out


@pytest.fixture
def packaged_init(capsys, tmp_path, monkeypatch):
    """`tierd init` of the Debian package, with `etc/` in place of /etc/tierd and `units/` of /etc/systemd/system."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(plan, "DEFAULT_CONFIG", tmp_path / "etc" / "tierd.toml")
    monkeypatch.setattr(plan, "STATE_ROOT", tmp_path / "lib")
    for module in (plan, command):
        monkeypatch.setattr(module, "UNIT_DIRECTORY", tmp_path / "units")
    monkeypatch.setattr(command, "find_program", lambda: plan.Program(command=("/usr/bin/tierd",), is_packaged=True))
    return lambda *words: tierd(capsys, "init", *words)


@needs_root
def test_root_gives_the_new_files_and_directories_to_the_service_user(packaged_init, tmp_path):
    words = ("--user", "nobody", "--remote", "file:srv/bucket", "--json")
    planned = packaged_init(*words, "--dry-run")
    assert list(tmp_path.iterdir()) == []
    result = packaged_init(*words)
    assert json.loads(planned.out) == json.loads(result.out) | {"dry_run": True}
    user = pwd.getpwnam("nobody")
    for name in ("lib/tierd", "lib/tierd/data", "lib/tierd/data.tierd", "srv/bucket"):
        status = (tmp_path / name).stat()
        assert (status.st_uid, status.st_gid, status.st_mode & 0o777) == (user.pw_uid, user.pw_gid, 0o700)
    for name in ("tierd.toml", "tierd.env"):
        status = (tmp_path / "etc" / name).stat()
        assert (status.st_uid, status.st_gid, status.st_mode & 0o777) == (0, user.pw_gid, 0o640)
    assert not [line for line in commands_of(result) if re.search(r"\b(useradd|install|chown|chmod|cp) ", line)]


@pytest.mark.parametrize("mode", ["own", "watch"])
def test_drop_in_adapts_the_unit_of_the_package(packaged_init, tmp_path, broker, mode):
    result = packaged_init("--user", "no-such-user", *(broker if mode == "watch" else ("--data", "/srv/logs")))
    assert result.code == 0, result.err
    (drop_in,) = (tmp_path / "units").glob("*.service.d/init.conf")
    assert "SystemCallFilter" not in drop_in.read_text()
    shutil.copytree(REPOSITORY / "systemd", tmp_path / "package")
    config = tmp_path / "etc" / "tierd.toml"
    unit = find_unit(config, config, [tmp_path / "units", tmp_path / "package"])
    assert unit.path.name == ("tierd-watch.service" if mode == "watch" else "tierd.service")
    assert unit.words("ExecStart") == ["/usr/bin/tierd", "serve", "-c", str(config)]
    assert (unit.last("User"), unit.environment_files) == ("no-such-user", [config.with_suffix(".env")])
    assert mode == "watch" or unit.find_missing_directive(Path("/srv/logs")) is None


@pytest.mark.parametrize(("others", "is_required"), [((), True), (("--data", "/srv/disk2"), False)])
def test_default_data_directory_is_required_only_as_the_sole_one(packaged_init, tmp_path, others, is_required):
    """A drop-in cannot remove a dependency of the package's unit."""
    assert packaged_init("--user", "no-such-user", "--data", "/var/lib/tierd/data", *others).code == 0
    files = [REPOSITORY / "systemd/tierd.service", tmp_path / "units/tierd.service.d/init.conf"]
    lines = [line for file in files for line in file.read_text().splitlines()]
    assert ("RequiresMountsFor=/var/lib/tierd/data" in lines) == is_required


def test_unit_that_would_hide_that_of_the_package_is_reported(packaged_init, tmp_path):
    (tmp_path / "units").mkdir()
    (tmp_path / "units" / "tierd.service").touch()
    result = packaged_init()
    assert (result.code, "would hide the package's unit" in result.err) == (2, True)
    assert not (tmp_path / "etc").exists()


def test_unit_only_describes_the_existing_configuration_and_changes_nothing_else(init, tmp_path):
    assert init("--data", "a", "--remote", "s3://archive/k/").code == 0
    unit = tmp_path / "etc" / "tierd.service"
    written = unit.read_text()
    assert (init("--unit-only").code, init("--unit-only", "--data", "b").code) == (2, 2)
    unit.unlink()
    result = init("--unit-only")
    assert (result.code, unit.read_text()) == (0, written)
    assert "Create the bucket" not in result.out

    unit.unlink()
    (tmp_path / "etc" / "tierd.env").write_text("TIERD_AUDIT_FILE=/srv/audit/log.json\n")
    assert init("--unit-only").code == 0
    assert "ReadWritePaths=/srv/audit\n" in unit.read_text()
    assert [path.name for path in tmp_path.iterdir()] == ["etc"]


def test_second_init_advises_only_what_works(init, tmp_path):
    assert init("--data", "a").code == 0
    again = init("--data", "a")
    assert (again.code, "--unit-only" in again.err, "the existing service" in again.err) == (2, False, True)
    (tmp_path / "etc" / "tierd.service").unlink()
    assert "--unit-only" in init("--data", "a").err
    assert init("--unit-only").code == 0
    for name in ("tierd.toml", "tierd.env"):
        (tmp_path / "etc" / name).unlink()
    assert "tierd.service: remove it first" in init("--data", "a").err


def test_unit_only_needs_a_configuration(init, tmp_path):
    result = init("--unit-only")
    assert (result.code, "tierd.toml" in result.err, list(tmp_path.iterdir())) == (2, True, [])
