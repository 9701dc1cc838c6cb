"""An installation of tierd in one directory, as `write_release.py` writes it and the tests open it.

Each fixture of a release is one installation:

tierd.toml  keys/  bucket/  state/    all
data/                                 all but watch
kafka/data/  kafka/data.tierd-pins/   watch
source/                               mirror: the directories of a second tierd, which is its source
progress/                             tools: what interrupted and repeatable commands left, in an own mode installation
ledger.json                           scenarios: what the release was given to store
"""

import json
import os
import re
import shutil
import sqlite3
import subprocess
import sys
import tarfile
import time
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import pytest

import tierd
from kit.clients import transactions
from kit.harnesses import cli
from kit.harnesses.bucket import in_folder
from kit.harnesses.daemon_ops import http, topics, until
from kit.ports import free_ports
from kit.servers.archive_daemon import ArchiveDaemon
from kit.servers.daemon import ANONYMOUS, Daemon
from kit.servers.mirror_daemon import MirrorDaemon
from kit.servers.watch_daemon import WatchDaemon
from tierd.base.ids import Uuid
from tierd.daemon.registry_state import new_identity
from tierd.daemon.startup.power_failure import read_boot_id
from tierd.reader.wal.tail import read_wal_tail

RELEASES = Path(__file__).with_name("releases")
WRITTEN_AT = Path("/tmp/tierd-release")
"""The directory in which the installations were written. State directories record absolute paths."""

USER, PASSWORD, GROUP = "alice", "alice's test password", "readers"
APPLICATION = "app"
"""The transactional id in the fixtures of recoveries."""
SECOND_DISK = "second-data"
LOGIN = {
    "security.protocol": "SASL_PLAINTEXT",
    "sasl.mechanism": "SCRAM-SHA-256",
    "sasl.username": USER,
    "sasl.password": PASSWORD,
}
INDEX = "index keyed REMOTE"
EXPORT_JSONL = "export keyed --format jsonl --to ROOT/progress/jsonl REMOTE"
EXPORT_PARQUET = "export keyed --format parquet --text --by-date --to file:ROOT/progress/parquet REMOTE"
REPLAY = "replay keyed --to-topic copy --groups --restart BOOTSTRAP REMOTE"
RESTORE = "restore --topic keyed --offsets ROOT/progress/ends.json --to ROOT/progress/restored REMOTE"
VERIFY = "verify --deep --resume ROOT/progress/verify.json REMOTE"
IMPORT = "import --from ROOT/progress/logs --remote file:ROOT/progress/imported --state ROOT/progress/import-state"
"""The commands that a release begins in its `tools` fixture, and that later releases continue."""

REPLAY_CONSISTENT = "replay left right --consistent BOOTSTRAP REMOTE"
RESTORE_CONSISTENT = "restore --consistent --to ROOT/progress/restored REMOTE"
RESTORE_ALL = "restore --to ROOT/progress/restored REMOTE"
EXPORT_WHERE = "export keyed --format jsonl --where value.key=='a' --to ROOT/progress/where REMOTE"
EXPORT_STATE = "export keyed --format jsonl --latest-per-key --to ROOT/progress/state REMOTE"
REPLAY_WHERE = "replay keyed --to-topic where --where value.key=='a' BOOTSTRAP REMOTE"
REPLAY_STATE = "replay keyed --to-topic state --latest-per-key BOOTSTRAP REMOTE"
REPLAY_SHARED = "replay keyed --to-topic shared BOOTSTRAP REMOTE"
DECODING_OPTIONS = ("--decode", "--connect-types", "--key-schema ROOT/key.avsc", "--value-schema ROOT/value.avsc")
_DECODING = " ".join(DECODING_OPTIONS)
EXPORT_DECODED = f"export avro --format jsonl {_DECODING} --to ROOT/progress/decoded REMOTE"
REPLAY_DECODED = f"replay avro --to-topic decoded --where value.key=='a' {_DECODING} BOOTSTRAP REMOTE"
REPLAY_GAP = "replay gap --to-topic copy BOOTSTRAP REMOTE"
REPLAY_LIVE = "replay --all --consistent --live-only BOOTSTRAP REMOTE"
RESTORE_LIVE = "restore --consistent --live-only --to ROOT/progress/restored REMOTE"
EXPORT_MOVED = "export moved --format jsonl --latest-per-key --to ROOT/progress/moved REMOTE"
REPLAY_MOVED = "replay moved --to-topic state --latest-per-key BOOTSTRAP REMOTE"
REPLAY_HISTORY = "replay history --to-topic history-copy BOOTSTRAP REMOTE"
"""The same for the scenarios."""


@dataclass
class Installation:
    root: Path
    checkout: Path | None = None
    """The source of the release to run. None runs the code under test."""
    capsys: pytest.CaptureFixture | None = None
    """If set, commands run in this process, which is faster."""
    sasl_address: str = field(default_factory=lambda: f"127.0.0.1:{free_ports(1)[0]}")

    @property
    def url(self):
        return f"file:{self.root / 'bucket'}"

    @property
    def config(self):
        return ["-c", str(self.root / "tierd.toml")]

    @property
    def env(self):
        return {} if self.checkout is None else {"PYTHONPATH": str(self.checkout), "PYTHONSAFEPATH": "1"}

    @property
    def ledger(self):
        return json.loads((self.root / "ledger.json").read_text())

    def configure_topic(self, topic, settings):
        """Set the table `[topics.TOPIC]` of the configuration file, in place of any earlier one."""
        file, header = self.root / "tierd.toml", f"\n[topics.{topic}]\n"
        others = re.sub(rf'{re.escape(header)}(".*\n)*', "", file.read_text())
        file.write_text(others + header + "".join(f'"{name}" = "{value}"\n' for name, value in settings.items()))

    def run(self, *words, stdin=None):
        if self.capsys is not None:
            return cli.tierd(self.capsys, *words)
        command = [sys.executable, "-m", "tierd", *map(str, words)]
        done = subprocess.run(command, input=stdin, capture_output=True, text=True, env=os.environ | self.env)
        return cli.CliResult(done.returncode, done.stdout, done.stderr)

    def json(self, *words, code=0):
        """Run a command with this installation's configuration, and return its JSON output."""
        ended = self.run(*words, *self.config, "--json")
        assert ended.code == code, (words, ended)
        return json.loads(ended.out)

    def run_line(self, command, address=None):
        """Run a command line with --json, after replacing its placeholders. BOOTSTRAP stands for *address*."""
        return self.run(*self.expand(command, address), "--json")

    def expand(self, command, address=None):
        written_s = (self.root / "tierd.toml").stat().st_mtime
        places = {
            "BOOTSTRAP": ["--bootstrap", address],
            "CONFIG": self.config,
            "MONTH": [time.strftime("%Y-%m", time.gmtime(written_s))],
            "REMOTE": ["--remote", self.url, *self.key_options],
        }
        words = command.replace("ROOT", str(self.root)).split()
        return [item for word in words for item in places.get(word, [word])]

    def run_checked(self, command, address=None, code=0):
        """Like `run_line`, but check the exit code and return the JSON output."""
        ended = self.run_line(command, address)
        assert ended.code == code, (command, ended)
        return json.loads(ended.out)

    def own_daemon(self, *extra):
        """Return the daemon of an own mode installation, not started."""
        extra = [*self.config, *_set(f"listeners.SASL.address={self.sasl_address}"), *extra]
        return Daemon(self.root / "data", self.url, self.root / "state", extra, self.env)

    def serve(self, *sets):
        return _running(self.own_daemon(*_set(*sets)))

    def recover(self):
        """Run own mode as on a new host."""
        self.lose_host()
        return _running(self.own_daemon("--recover", "--take-over"))

    def lose_host(self):
        shutil.rmtree(self.root / "data")
        shutil.rmtree(self.root / "state")

    def watch(self, *sets):
        return _running(self.watch_daemon(*sets))

    def watch_daemon(self, *sets):
        extra = [*self.config, *self._upgrade_steps, *_set(*sets)]
        properties = self.root / "kafka" / "server.properties"
        return WatchDaemon(self.root / "watch", self.url, self.root / "state", extra, self.env, kafka_config=properties)

    def source(self):
        return self.broker("source")

    def broker(self, name):
        """Run a tierd without a bucket in the directory *name*."""
        home = self.root / name
        home.mkdir(exist_ok=True)
        return _running(Daemon(home / "data", None, home / "state", _BROKER_OPTIONS, self.env))

    def mirror(self, bootstrap, *extra):
        return _running(self.mirror_daemon(bootstrap, *extra))

    def mirror_daemon(self, bootstrap, *extra):
        data, state, extra = self.root / "data", self.root / "state", [*self.config, *self._upgrade_steps, *extra]
        return MirrorDaemon(data, self.url, state, extra, self.env, bootstrap=bootstrap)

    def archive(self):
        state, extra = self.root / "archive-state", [*self.key_options, *self._upgrade_steps]
        return _running(ArchiveDaemon(self.root / "archive", self.url, state, extra, self.env))

    @property
    def _upgrade_steps(self):
        """The installations have a key, with which only own mode still serves anonymous clients by default."""
        return [ANONYMOUS] if self.checkout is None else []

    @property
    def key_options(self):
        return _set(f"remote.encryption.key.files={self.root / 'keys' / 'key1.pem'}")

    def segment_objects(self):
        """Map the key of each segment object in the bucket to its content."""
        bucket = self.root / "bucket"
        paths = (path for path in bucket.glob("*/*/*") if re.match(r"\d{20}-", path.name))
        return {str(path.relative_to(bucket)): path.read_bytes() for path in paths}


def _set(*settings):
    return [f"--set={setting}" for setting in settings]


_BROKER_OPTIONS = _set(
    "offsets.topic.num.partitions=1",
    "offsets.retention.minutes=100000000",
    "transaction.state.log.num.partitions=1",
    "tierd.disk.reserve.bytes=0",
    "retention.ms=-1",
)


@contextmanager
def _running(daemon):
    try:
        yield daemon.start()
        assert daemon.stop() == 0
    finally:
        daemon.kill()


@contextmanager
def corrupted(paths):
    """Replace the content of these files with zeros for a while."""
    contents = {path: path.read_bytes() for path in paths}
    for path, content in contents.items():
        path.write_bytes(bytes(len(content)))
    yield
    for path, content in contents.items():
        path.write_bytes(content)


@contextmanager
def unreachable_bucket(installation):
    """Make listings of the claims fail for a while, so that a daemon starts as in an outage of its bucket."""
    folder = installation.root / "bucket" / "tierd" / "owner"
    moved = folder.rename(installation.root / "moved-claims")
    folder.symlink_to(folder.name)
    yield
    folder.unlink()
    moved.rename(folder)


def read_registry(state):
    """Return the keys and values in the registry of a state directory whose daemon is stopped."""
    with closing(sqlite3.connect(state / "registry.sqlite")) as registry:
        return dict(registry.execute("SELECT key, value FROM meta"))


def write_registry(state, key, value):
    """Replace the value of a key, if the registry has it."""
    with closing(sqlite3.connect(state / "registry.sqlite")) as registry, registry:
        registry.execute("UPDATE meta SET value = ? WHERE key = ?", (value, key))


def check_out(release, root):
    """Extract a release from git, and return the environment in which `python -m tierd` runs it."""
    archive = subprocess.run(["git", "-C", RELEASES.parents[2], "archive", release], capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"needs a git clone that has commit {release}")
    root.mkdir()
    subprocess.run(["tar", "-xC", root], input=archive.stdout, check=True)
    assert (root / "tierd" / "__main__.py").exists()
    return Installation(root, root).env


def unpack(release, mode, root, capsys=None, checkout=None):
    """Unpack an installation so that it looks as if it had been stopped just now, in *root* on this machine.

    tierd treats a copied data directory as a second owner of the bucket, a long downtime as a clock jump, and a
    reboot after a crash as a power failure. An upgrade happens in place and at once, so the recorded paths, inode,
    machine id, boot id and last trusted time are replaced. Nothing else is changed.
    """
    with tarfile.open(RELEASES / release / f"{mode}.tar.xz") as archive:
        archive.extraction_filter = getattr(tarfile, "tar_filter", None)
        archive.extractall(root)
    root.chmod(0o700)
    for path in root.glob("**/registry.sqlite"):
        with closing(sqlite3.connect(path)) as registry, registry:
            registry.execute("UPDATE meta SET value = replace(value, ?, ?)", (str(WRITTEN_AT / mode), str(root)))
        write_registry(path.parent, "boot.id", read_boot_id())
    for path in (*root.glob("progress/verify.json"), *root.glob("progress/*/restore.json")):
        path.write_text(path.read_text().replace(str(WRITTEN_AT / mode), str(root)))
    for path in root.glob("**/clock.json"):
        path.write_text(json.dumps(json.loads(path.read_text()) | {"trusted_ms": int(time.time() * 1000)}))
    _move_claims(root / "bucket", root / "data")
    _move_claims(root / "progress" / "imported", root / "progress" / "import-state")
    for properties in root.glob("kafka/server.properties"):
        text = properties.read_text().replace(str(WRITTEN_AT / mode), str(root))
        for old, new in zip(sorted(set(re.findall(r"127.0.0.1:\d+", text))), free_ports(2), strict=True):
            text = text.replace(old, f"127.0.0.1:{new}")
        properties.write_text(text)
    return Installation(root, checkout, capsys)


def _move_claims(bucket, owner):
    if not owner.exists():
        return
    for path in bucket.glob("tierd/owner/*.json"):
        claim = json.loads(path.read_bytes())
        holder = new_identity(Uuid.parse(claim["holder"]["directory_id"]), owner.stat().st_ino).holder
        claim["holder"] |= {"inode": holder.inode, "machine_id": holder.machine_id}
        written = path.stat()
        path.write_text(json.dumps(claim))
        os.utime(path, ns=(written.st_atime_ns, written.st_mtime_ns))


def read_records(address, names):
    """Map each topic to the [offset, value] pairs that a read_committed consumer gets."""
    return {
        topic: [[offset, value.decode()] for _, offset, value in transactions.read(address, topic)] for topic in names
    }


def read_archive(installation, names, **options):
    """Like `read_records`, but from the segments in the bucket."""
    with tierd.open_archive(config=installation.root / "tierd.toml", **options) as archive:
        return {name: [[record.offset, record.value.decode()] for record in archive.read(name)] for name in names}


def read_wal(installation):
    return read_wal_tail(in_folder(installation.root / "bucket").bucket, ())


def read_checkpoints(target):
    """Return the checkpoints of the replays into a broker."""
    documents = map(json.loads, filter(None, transactions.values(target.address, "tierd-replay-progress")))
    return [document for document in documents if "positions" in document]


def read_released_segments(installation):
    """Map the topic and base offset of each segment in `deleted-topics.sqlite` to the start of its delete delay."""
    query = "SELECT topic, base, released_ms FROM segments"
    with closing(sqlite3.connect(installation.root / "state" / "deleted-topics.sqlite")) as catalog:
        return {(topic, base): time_ms for topic, base, time_ms in catalog.execute(query) if time_ms is not None}


def stopped_topics(mirror):
    return {row["topic"] for row in mirror.status()["partitions"] if (row["source"] or {}).get("state") == "stopped"}


def key_paths(document, prefix=""):
    """Yield the path of each key in a JSON document, such as "partitions[].log_end"."""
    if isinstance(document, dict):
        for key, value in document.items():
            yield f"{prefix}.{key}".lstrip(".")
            yield from key_paths(value, f"{prefix}.{key}")
    elif isinstance(document, list):
        for value in document:
            yield from key_paths(value, f"{prefix}[]")


def observe_commands(installation, commands, address=None):
    """Run each command with --json. Return its exit code and key paths, by command line."""
    observed = {}
    for command in commands:
        has_all_topics = "--consistent" in command and installation.checkout is None  # as in the releases
        ended = installation.run_line(f"{command} --no-live-only" if has_all_topics else command, address)
        documents = ended.out.splitlines() if command.split()[0] in ("cat", "dump") else [ended.out]
        keys = {path for document in documents for path in key_paths(json.loads(document))}
        observed[command] = {"exit": ended.code, "keys": sorted(keys)}
    return observed


def observe_http(daemon):
    """Return the keys of /health, and the metric series with their enumerated label values."""
    series = set()
    for name, labels in re.findall(r"^(\w+)(?:\{(.*)\})? ", http(daemon, "/metrics"), re.MULTILINE):
        series.add(" ".join([name, *re.findall(r'\b(?:kind|state|tier)="[^"]*"', labels)]))
    health = json.loads(http(daemon, "/health"))
    return {
        "GET /health": {"exit": 0, "keys": sorted(key_paths(health))},
        "GET /metrics": {"exit": 0, "keys": sorted(series)},
    }


_WHILE_RUNNING = (
    "status CONFIG",
    "why plain-0 CONFIG",
    "copy --dry-run --roll CONFIG",
    "pause --dry-run CONFIG",
    "resume --dry-run CONFIG",
    "evict --dry-run CONFIG",
    "sweep --dry-run CONFIG",
    "retention --dry-run --within 36500d CONFIG",
    "cost --month MONTH CONFIG",
    "gaps list CONFIG",
    "keys list CONFIG",
    "keys rotate --dry-run CONFIG",
    "users list CONFIG",
    f"users remove {USER} --dry-run CONFIG",
    "users add bob --password-file ROOT/password CONFIG",
    "config reload CONFIG",
    "copy --wait --roll CONFIG",
    "evict CONFIG",
    "sweep CONFIG",
)
_WHILE_STOPPED = (
    "status --data ROOT/data --state ROOT/state",
    "why plain-0 --data ROOT/data --state ROOT/state",
    "verify --deep CONFIG",
    "rebuild --dry-run CONFIG",
    "retention --dry-run --within 36500d REMOTE",
    "plan --data ROOT/data --state ROOT/state",
    "config check CONFIG",
    "config show --effective CONFIG",
    "dump --records ROOT/data/transactions-0",
    "keys add ROOT/new-key.pem",
    "restore --dry-run --to ROOT/restored REMOTE",
    "restore --to ROOT/restored REMOTE",
    "export-metadata --dry-run --to ROOT/restored REMOTE",
    "import --dry-run --from ROOT/restored --remote file:ROOT/imported --state ROOT/import-state",
    "import --from ROOT/restored --remote file:ROOT/imported --state ROOT/import-state",
    "verify --remote file:ROOT/empty",
    "demo --mib 4",
)


def observe_own(installation):
    """Run the commands on an unpacked own-mode installation."""
    (installation.root / "password").write_text(PASSWORD)
    with installation.serve("remote.encryption.key.active=key1") as daemon:
        observed = observe_commands(installation, _WHILE_RUNNING) | observe_http(daemon)
    return observed | observe_commands(installation, _WHILE_STOPPED)


def observe_watch(installation):
    """Run the commands on an unpacked watch-mode installation whose Kafka broker is down."""
    with installation.watch() as daemon:
        until("the bucket has been read", lambda: any(node["owns"] for node in daemon.status()["fleet"]) or None)
        until("its topics are served", lambda: daemon.status()["partitions"] or None)
        until("it has written to the bucket", lambda: "\ntierd_bucket_sent_bytes_total" in http(daemon, "/metrics"))
        observed = observe_commands(installation, ("status CONFIG", "gaps list CONFIG")) | observe_http(daemon)
    return observed | observe_commands(installation, ("verify --deep REMOTE",))


def observe_mirror(installation):
    """Run the commands on an unpacked mirror and its source."""
    with installation.source() as source, installation.mirror(source.address) as daemon:
        until("the truncation is found", lambda: stopped_topics(daemon) == {"truncated"})
        until("the deleted topic is retired", lambda: "deleted" not in topics(daemon))
        observed = observe_commands(installation, ("refetch truncated CONFIG", "copy --wait --roll CONFIG"))
        while_running = (
            "status CONFIG",
            "status REMOTE",
            "why plain CONFIG",
            "gaps list CONFIG",
            "restore --consistent --to ROOT/restored REMOTE",
            "replay plain --to-topic copy --consistent --groups --dry-run BOOTSTRAP REMOTE",
        )
        return observed | observe_commands(installation, while_running, source.address) | observe_http(daemon)


def observe_tools(installation):
    """Run the commands that `observe_own` lacks on an unpacked `tools` fixture."""
    with installation.serve() as daemon:
        while_running = (
            REPLAY,
            "replay --all --topic-prefix new. --dry-run BOOTSTRAP REMOTE",
            "topics create new CONFIG",
            "topics describe new CONFIG",
            "topics alter new --retention 1d --yes CONFIG",
            "topics list CONFIG",
            "topics delete new --yes CONFIG",
            "erase keyed --dry-run CONFIG",
        )
        observed = observe_commands(installation, while_running, daemon.address)
    while_stopped = (
        INDEX,
        EXPORT_JSONL,
        RESTORE,
        "export --all --format jsonl --to ROOT/exported REMOTE",
        "ls REMOTE",
        "ls keyed REMOTE",
        "cat keyed REMOTE",
        "groups REMOTE",
        f"groups {GROUP} REMOTE",
        "assign-ids --dry-run --data ROOT/progress/logs --remote file:ROOT/progress/imported",
        "init --dry-run --dir ROOT/new --remote file:ROOT/new-bucket",
        "demo --mib 16",
        "version",
    )
    return observed | observe_commands(installation, while_stopped)


OBSERVERS = {"own": observe_own, "watch": observe_watch, "mirror": observe_mirror, "tools": observe_tools}
