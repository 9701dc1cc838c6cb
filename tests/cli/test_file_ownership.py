"""The owner and mode of the files that commands create, especially when root runs them."""

import os
import shlex
import shutil
import sqlite3
import subprocess
from contextlib import ExitStack, closing
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from kit.builders.kafka_log_dirs import write_partition
from kit.harnesses import daemon_ops
from kit.harnesses.cli import tierd
from kit.harnesses.command_tree import commands_with_option
from kit.marks import needs_root
from kit.servers.daemon import running
from tierd.cli.common import file_ownership
from tierd.daemon import process_identity
from tierd.remote.stores.s3.credential_reloader import CredentialReloader

USER = 4242
pytestmark = needs_root


@pytest.fixture(autouse=True)
def _usual_umask():
    previous = os.umask(0o022)
    yield
    os.umask(previous)


@pytest.fixture
def home(tmp_path):
    """A directory of the service user, inside one that only root can enter."""
    return give(tmp_path / "home")


@pytest.fixture
def add_user(capsys, tmp_path):
    (tmp_path / "password").write_text("secret\n")
    (tmp_path / "password").chmod(0o600)
    return lambda *words: tierd(capsys, "users", "add", "alice", "--password-file", tmp_path / "password", *words)


def give(directory):
    directory.mkdir(parents=True, exist_ok=True)
    for path in (directory, *directory.rglob("*")):
        os.chown(path, USER, USER)
    return directory


def owners(directory):
    return {(status.st_uid, status.st_gid) for status in map(os.lstat, (directory, *directory.rglob("*")))}


def identity():
    lines = Path("/proc/thread-self/status").read_text().splitlines()
    return [line for line in lines if line.startswith(("Uid", "Gid", "Groups", "Cap", "Umask"))]


def test_state_directory_gets_the_owner_of_its_parent_and_the_process_is_restored(add_user, home):
    before = identity()
    assert add_user("--data", home / "data").code == 0
    assert (owners(home), identity()) == ({(USER, USER)}, before)
    assert (home / "data.tierd").stat().st_mode & 0o777 == 0o700


@pytest.mark.parametrize("exists", [False, True])
def test_unused_directory_in_roots_area_is_given_to_the_owner_of_the_data(add_user, home, tmp_path, exists):
    state = tmp_path / "lib" / "state"
    if exists:
        state.mkdir(parents=True)
    result = add_user("--data", home, "--state", state, "--dry-run")
    assert (result.code, exists or "running as root" not in result.err) == (0, True)
    assert not state.exists() or owners(state) == {(0, 0)}
    assert add_user("--data", home, "--state", state).code == 0
    assert (owners(state), state.parent.stat().st_uid) == ({(USER, USER)}, 0)


def test_directory_with_roots_files_is_not_given_away(add_user, home, tmp_path):
    result = add_user("--data", home, "--state", tmp_path)
    assert (result.code, tmp_path.stat().st_uid) == (0, 0)
    assert f"cannot run as user {USER}: that user cannot write {tmp_path}" in result.err


@pytest.mark.parametrize("name", ["data.tierd/registry.sqlite", "data/recovery-point-offset-checkpoint"])
def test_installation_that_runs_as_root_stays_roots(add_user, home, name):
    give((home / name).parent)
    (home / name).touch()
    assert add_user("--data", home / "data").code == 0
    assert (home / "data.tierd" / "registry.sqlite").stat().st_uid == 0


@pytest.mark.parametrize(
    ("link", "target", "words"),
    [
        ("data.tierd/registry.sqlite", "new", ()),
        ("data.tierd", "new", ()),
        ("data", "new", ()),
        ("link", ".", ("--state", "link/new")),
    ],
)
def test_link_of_the_service_user_gains_it_nothing(add_user, home, tmp_path, monkeypatch, link, target, words):
    (tmp_path / "protected").mkdir()
    give((home / link).parent)
    (home / link).symlink_to(tmp_path / "protected" / target)
    os.lchown(home / link, USER, USER)
    monkeypatch.chdir(home)
    add_user("--data", "data", *words)
    assert owners(tmp_path / "protected") == {(0, 0)}


def test_root_that_cannot_switch_users_continues_with_a_warning(add_user, home, monkeypatch):
    def refuse(*_):
        raise PermissionError(1, "Operation not permitted")

    before = identity()
    monkeypatch.setattr(os, "setresuid", refuse)
    result = add_user("--data", home / "data")
    assert (result.code, identity()) == (0, before)
    assert f"cannot run as user {USER}" in result.err


def test_root_that_cannot_give_a_directory_away_continues_with_a_warning(add_user, home, tmp_path, monkeypatch):
    def refuse(*_):
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(os, "chown", refuse)
    result = add_user("--data", home, "--state", tmp_path / "state")
    assert (result.code, owners(tmp_path / "state")) == (0, {(0, 0)})
    assert "running as root" in result.err


@pytest.fixture
def serve(capsys, monkeypatch):
    """Run `serve` without a daemon, and return the user as which the daemon would run."""

    def run(*words):
        uids = []
        monkeypatch.setattr("tierd.cli.commands.serve.EarlyStart", lambda _: ExitStack())  # spawns no tierer
        monkeypatch.setattr("tierd.daemon.run.run", lambda *_, **__: uids.append(os.geteuid()) or 0)
        result = tierd(capsys, "serve", *words)
        assert result.code == 0, result.err
        assert ("running as root" in result.err) == (uids == [0])
        return uids[0]

    return run


@pytest.mark.slow
@pytest.mark.parametrize("has_registry", [False, True])
@pytest.mark.parametrize(("path", "uid"), [("data", USER + 1), ("data/t-0", 0), ("bucket/t", 0), ("audit.log", 0)])
def test_serve_stays_root_if_the_owner_cannot_write(serve, add_user, home, has_registry, path, uid):
    if has_registry:
        assert add_user("--data", home / "data").code == 0
    for name in ("data/t-0", "data/lost+found", "bucket/t"):
        (home / name).mkdir(parents=True)
    (home / "audit.log").touch()
    give(home)
    os.chown(home / "data" / "lost+found", 0, 0)
    words = (
        "--data",
        home / "data",
        "--remote",
        f"file:{home / 'bucket'}",
        f"--set=tierd.audit.file={home / 'audit.log'}",
    )
    assert serve(*words) == USER
    os.chown(home / path, uid, uid)
    assert serve(*words) == 0


def mount_new_disk(path):
    (path / "lost+found").mkdir(0o700, parents=True)
    return path


def recovery_options(flag, data, *others):
    return "--data", data, "--remote", "s3://bucket/logs/", *others, flag, *([data] if flag == "--lost" else [])


@pytest.fixture
def _without_daemon(monkeypatch):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "test")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "test")
    monkeypatch.setattr("tierd.cli.commands.serve.EarlyStart", lambda _: ExitStack())
    monkeypatch.setattr("tierd.daemon.run.run", lambda *_, **__: 0)


@pytest.mark.usefixtures("_without_daemon")
@pytest.mark.parametrize("flag", ["--lost", "--recover"])
def test_new_disk_in_the_service_users_directory_is_given_to_that_user(serve, add_user, home, flag):
    if flag == "--lost":
        assert add_user("--data", home / "data").code == 0
    data = mount_new_disk(home / "data")
    assert serve(*recovery_options(flag, data)) == USER
    assert (data.stat().st_uid, (data / "lost+found").stat().st_uid, data.stat().st_mode & 0o777) == (USER, 0, 0o700)


@pytest.mark.usefixtures("_without_daemon")
def test_new_disk_for_all_directories_is_given_to_the_user_of_the_unit(serve, tmp_path, monkeypatch):
    disk, config = mount_new_disk(tmp_path / "disk"), tmp_path / "tierd.toml"
    config.write_text(f'data = "{disk}/data"\nremote.url = "s3://bucket/logs/"')
    (tmp_path / "tierd.service").write_text(f"ExecStart=/bin/tierd serve -c {config}\nUser={USER}\n")
    monkeypatch.setattr("tierd.checks.doctor.service.UNIT_DIRECTORIES", (tmp_path,))
    assert serve("-c", config, "--recover") == USER
    assert owners(disk / "data") == owners(disk / "data.tierd") == {(USER, USER)}


@pytest.mark.usefixtures("_without_daemon")
@pytest.mark.parametrize("obstacle", ["link", "file"])
def test_recovery_is_refused_with_commands_that_work(capsys, serve, add_user, home, tmp_path, obstacle):
    assert add_user("--data", home / "data").code == 0
    disk = mount_new_disk(tmp_path / "new disk" if obstacle == "link" else home / "data")
    if obstacle == "link":
        (home / "data").symlink_to(disk)
    else:
        (disk / "README").touch()
    words = recovery_options("--lost", home / "data", "--state", home / "data.tierd")
    result = tierd(capsys, "serve", *words)
    assert (result.code, owners(disk)) == (4, {(0, 0)})
    assert f"install -d -m 0700 -o {USER} -g {USER} {shlex.quote(str(disk))}" in result.err
    subprocess.run(result.err.split("`")[1], shell=True, check=True)
    assert serve(*words) == USER


@pytest.mark.usefixtures("_without_daemon")
def test_new_disk_that_is_replaced_with_a_link_meanwhile_gains_the_user_nothing(capsys, home, tmp_path, monkeypatch):
    (tmp_path / "protected").mkdir()
    (home / "data").mkdir()
    give_directory = file_ownership._give_directory

    def replace_first(path, *others, **named):
        path.rmdir()
        path.symlink_to(tmp_path / "protected")
        give_directory(path, *others, **named)

    monkeypatch.setattr(file_ownership, "_give_directory", replace_first)
    assert tierd(capsys, "serve", *recovery_options("--recover", home / "data")).code == 4
    assert owners(tmp_path / "protected") == {(0, 0)}


@pytest.mark.parametrize("uid", [USER, USER + 1, 0])
def test_watch_mode_stays_root_unless_the_owner_may_link_kafkas_files(serve, home, tmp_path, uid):
    (tmp_path / "logs").mkdir()
    os.chown(tmp_path / "logs", uid, uid)
    places = ("--data", tmp_path / "logs", "--state", home / "state", "--remote", f"file:{home / 'bucket'}")
    assert serve("--mode", "watch", "--node-id", "1", "--bootstrap", "127.0.0.1:1", *places) == (uid == USER) * USER


def test_root_without_the_capability_to_read_any_file_keeps_its_credentials(serve, monkeypatch):
    """Docker does not grant CAP_DAC_READ_SEARCH by default."""
    with TemporaryDirectory() as directory:
        credentials = Path(directory, "credentials")
        credentials.touch(0o600)
        os.chown(directory, USER, USER)
        monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(credentials))
        words = ("--data", Path(directory, "data"), "--remote", "s3://bucket/logs/")
        assert serve(*words) == USER
        monkeypatch.setattr(process_identity, "_KEPT_CAPABILITIES", ())
        monkeypatch.setattr(file_ownership, "_MODULES", ())
        assert serve(*words) == 0
        credentials.chmod(0o644)
        assert serve(*words) == USER


def test_roots_credential_files_are_still_watched(tmp_path):
    with process_identity.switched_user(USER, USER):
        reloader = CredentialReloader([tmp_path / "credentials"], lambda: None)
        reloader.start()
        is_watching = reloader._observer is not None
        reloader.close()
    assert is_watching


def test_import_resumes_with_roots_files_in_another_users_directory(capsys, home, tmp_path):
    write_partition(tmp_path / "source", "t-0", [0, 10, 20])
    words = ("--from", tmp_path / "source", "--state", tmp_path / "import", "--remote", f"file:{tmp_path / 'bucket'}")
    assert tierd(capsys, "import", *words).code == 0
    for name in ("import", "bucket"):
        os.chown(tmp_path / name, USER, USER)
    assert tierd(capsys, "import", *words).code == 0


def test_keys_belong_to_the_service_user(capsys, home, tmp_path, monkeypatch):
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc" / "tierd.toml").write_text(f'data = "{home}/data"')
    monkeypatch.setenv("TIERD_CONFIG", str(tmp_path / "etc" / "tierd.toml"))
    monkeypatch.setattr("tierd.cli.commands.keys.KEY_BITS", 1024)
    for directory, uid in ((home, USER), (tmp_path / "etc", USER), (tmp_path, 0)):
        assert tierd(capsys, "keys", "add", directory / "key.pem").code == 0
        assert (directory / "key.pem").stat().st_uid == uid


def test_import_and_assign_ids_read_roots_files_and_keep_the_owner(capsys, home, tmp_path):
    write_partition(tmp_path / "source", "t-0", [0, 10, 20], with_id=False)
    shutil.copytree(tmp_path / "source", home / "data")
    (tmp_path / "source").chmod(0o700)
    remote = ("--remote", f"file:{give(home / 'bucket')}")
    give(home)
    assert tierd(capsys, "import", "--from", tmp_path / "source", "--state", tmp_path / "import", *remote).code == 0
    assert tierd(capsys, "assign-ids", "--data", home / "data", *remote).code == 0
    assert (home / "data" / "t-0" / "partition.metadata").exists()
    assert owners(home) == {(USER, USER)}


def test_restore_reads_a_bucket_that_only_root_can_read(capsys, home, tmp_path):
    write_partition(tmp_path / "source", "t-0", [0, 10, 20])
    remote = ("--remote", f"file:{tmp_path / 'bucket'}")
    assert tierd(capsys, "import", "--from", tmp_path / "source", "--state", tmp_path / "import", *remote).code == 0
    assert tierd(capsys, "restore", "--to", home / "data", *remote).code == 0
    assert (owners(home), owners(tmp_path / "bucket")) == ({(USER, USER)}, {(0, 0)})


@pytest.mark.parametrize(("mode", "expected"), [(0o700, 0o600), (0o750, 0o640), (0o755, 0o640)])
def test_files_are_private_unless_their_directory_is_shared(capsys, tmp_path, mode, expected):
    write_partition(tmp_path / "source", "t-0", [0, 10, 20])
    (tmp_path / "bucket").mkdir(mode)
    remote = ("--remote", f"file:{tmp_path / 'bucket'}")
    assert tierd(capsys, "import", "--from", tmp_path / "source", "--state", tmp_path / "import", *remote).code == 0
    assert {path.stat().st_mode & 0o777 for path in (tmp_path / "bucket").rglob("*.log")} == {expected}
    assert tierd(capsys, "restore", "--to", tmp_path / "restored", *remote).code == 0
    assert {path.stat().st_mode & 0o777 for path in (tmp_path / "restored").rglob("*.log")} == {0o600}


@pytest.mark.parametrize("command", ["status", "users list", "rebuild", "why t-0", "verify"])
def test_permission_error_names_the_path_and_the_user(capsys, add_user, home, monkeypatch, command):
    assert add_user("--data", home / "data").code == 0
    tierd(capsys, *command.split(), "--data", home / "data")  # imports the modules, which another user may not read
    monkeypatch.setattr(process_identity, "_KEPT_CAPABILITIES", ())
    monkeypatch.chdir(home)
    with process_identity.switched_user(USER + 1, USER + 1):
        result = tierd(capsys, *command.split(), "--state", "/proc/self/cwd/data.tierd")
    assert result.code != 0
    assert "data.tierd" in result.err
    assert f"run this command as user {USER}, or with sudo" in result.err


@pytest.mark.cold_start
@pytest.mark.e2e
def test_no_command_leaves_roots_files_in_the_service_users_directories(capsys, add_user, home, tmp_path):
    """The commands are discovered, so a new one is covered automatically."""
    data, remote = home / "data", ("--remote", f"file:{home / 'bucket'}")
    place = ("--data", data)
    listed = {
        "serve": [],
        "archive": [],
        "import": [],
        "replay": [],
        "why": [("t-0", *place)],
        "retention": [(*place, "--dry-run")],
        "cat": [("t", *place, "--limit", "1")],
        "export": [("t", *place, "--format", "jsonl", "--to", tmp_path / "roots-export")],
        "verify": [place, (*place, "--resume", tmp_path / "roots-progress")],
        "relocate": [(*place, *remote)],
        "restore": [(*remote, "--to", home / "restored"), (*remote, "--to", give(tmp_path / "mount"))],
        "export-metadata": [(*remote, "--to", home / "metadata", "--partitions", "1")],
        "topics describe": [("t", *place)],
        "users add": [("bob", "--password-file", tmp_path / "password", *place)],
        "users remove": [("bob", *place)],
    }
    succeeded = set()

    def run_all():
        for command in commands_with_option("--config"):
            for words in listed.get(command, [place]):
                if tierd(capsys, *command.split(), *words).code == 0:
                    succeeded.add((command, words))
                (home / "data.daemon.log").unlink(missing_ok=True)
                assert owners(home) == {(USER, USER)}, command

    assert add_user(*place).code == 0
    with running(data, remote[1], "--set", "segment.bytes=1MiB") as daemon:
        sent = daemon_ops.fill(daemon, "t", 2)
        daemon_ops.create(daemon, "erased")
        daemon_ops.copy(daemon, roll=True)
        daemon_ops.evict(daemon)
        daemon_ops.read_back(daemon, "t", sent)
        assert tierd(capsys, "erase", "erased", "--yes", *place).code == 0
        written = [path for name in ("data", "data.tierd", "bucket") for path in (home / name).rglob("*")]
        assert [path for path in written if path.stat().st_mode & 0o077] == []
        run_all()
        assert daemon.stop() == 0
    run_all()
    assert succeeded >= {(command, words) for command, cases in listed.items() for words in cases}
    assert ("rebuild", place) in succeeded
    assert owners(tmp_path / "mount") == {(USER, USER)}
    assert owners(tmp_path / "roots-export") == {(0, 0)}


def test_sqlite_gives_its_temporary_files_to_the_owner_of_the_database(add_user, home):
    """Commands that only read the state directory, such as `status` and `export`, stay root and rely on this."""
    assert add_user("--data", home / "data").code == 0
    with closing(sqlite3.connect(home / "data.tierd" / "registry.sqlite")) as database:
        database.execute("SELECT * FROM meta")
        assert len(list(home.rglob("registry.sqlite-*"))) == 2
        assert owners(home) == {(USER, USER)}
