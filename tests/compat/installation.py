"""An installation of tierd in one directory, as `write_release.py` writes it and the tests open it.

tierd.toml  keys/  bucket/  state/    both modes
data/                                 own mode
kafka/data/  kafka/data.tierd-pins/   watch mode
"""

import json
import os
import re
import sqlite3
import subprocess
import sys
import tarfile
import time
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from kit.clients import transactions
from kit.harnesses import cli
from kit.harnesses.daemon_ops import http, until
from kit.ports import free_ports
from kit.servers.archive_daemon import ArchiveDaemon
from kit.servers.daemon import Daemon
from kit.servers.watch_daemon import WatchDaemon
from tierd.base.ids import Uuid
from tierd.daemon.claim_identity import new_identity

RELEASES = Path(__file__).with_name("releases")
WRITTEN_AT = Path("/tmp/tierd-release")
"""The directory in which the installations were written. State directories record absolute paths."""

USER, PASSWORD, GROUP = "alice", "alice's test password", "readers"
LOGIN = {
    "security.protocol": "SASL_PLAINTEXT",
    "sasl.mechanism": "SCRAM-SHA-256",
    "sasl.username": USER,
    "sasl.password": PASSWORD,
}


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

    def serve(self, *sets):
        extra = [*self.config, *_set(f"listeners.SASL.address={self.sasl_address}", *sets)]
        return _running(Daemon(self.root / "data", self.url, self.root / "state", extra, self.env))

    def watch(self, *sets):
        extra, properties = [*self.config, *_set(*sets)], self.root / "kafka" / "server.properties"
        watcher = WatchDaemon(
            self.root / "watch", self.url, self.root / "state", extra, self.env, kafka_config=properties
        )
        return _running(watcher)

    def archive(self):
        state = self.root / "archive-state"
        return _running(ArchiveDaemon(self.root / "archive", self.url, state, self.key_options, self.env))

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


@contextmanager
def _running(daemon):
    try:
        yield daemon.start()
        assert daemon.stop() == 0
    finally:
        daemon.kill()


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
    """Unpack an installation so that it looks as if it had been written in *root* on this machine.

    tierd treats a copied data directory as a second owner of the bucket, but an upgrade happens in place. The
    recorded paths, inode and machine id are therefore replaced. Nothing else is changed.
    """
    with tarfile.open(RELEASES / release / f"{mode}.tar.xz") as archive:
        archive.extraction_filter = getattr(tarfile, "tar_filter", None)
        archive.extractall(root)
    root.chmod(0o700)
    with closing(sqlite3.connect(root / "state" / "registry.sqlite")) as registry, registry:
        registry.execute("UPDATE meta SET value = replace(value, ?, ?)", (str(WRITTEN_AT / mode), str(root)))
    for path in (root / "bucket" / "tierd" / "owner").glob("*.json"):
        claim = json.loads(path.read_bytes())
        holder = new_identity(Uuid.parse(claim["holder"]["directory_id"]), (root / "data").stat().st_ino).holder
        claim["holder"] |= {"inode": holder.inode, "machine_id": holder.machine_id}
        written = path.stat()
        path.write_text(json.dumps(claim))
        os.utime(path, ns=(written.st_atime_ns, written.st_mtime_ns))
    for properties in root.glob("kafka/server.properties"):
        text = properties.read_text().replace(str(WRITTEN_AT / mode), str(root))
        for old, new in zip(sorted(set(re.findall(r"127.0.0.1:\d+", text))), free_ports(2), strict=True):
            text = text.replace(old, f"127.0.0.1:{new}")
        properties.write_text(text)
    return Installation(root, checkout, capsys)


def read_records(address, topics):
    """Map each topic to the [offset, value] pairs that a read_committed consumer gets."""
    return {
        topic: [[offset, value.decode()] for _, offset, value in transactions.read(address, topic)] for topic in topics
    }


def key_paths(document, prefix=""):
    """Yield the path of each key in a JSON document, such as "partitions[].log_end"."""
    if isinstance(document, dict):
        for key, value in document.items():
            yield f"{prefix}.{key}".lstrip(".")
            yield from key_paths(value, f"{prefix}.{key}")
    elif isinstance(document, list):
        for value in document:
            yield from key_paths(value, f"{prefix}[]")


def observe_commands(installation, commands):
    """Run each command with --json. Return its exit code and key paths, by command line."""
    places = {
        "CONFIG": installation.config,
        "REMOTE": ["--remote", installation.url, *installation.key_options],
    }
    written_s = (installation.root / "tierd.toml").stat().st_mtime
    places["MONTH"] = [time.strftime("%Y-%m", time.gmtime(written_s))]
    observed = {}
    for command in commands:
        words = command.replace("ROOT", str(installation.root)).split()
        ended = installation.run(*(item for word in words for item in places.get(word, [word])), "--json")
        documents = ended.out.splitlines() if words[0] == "dump" else [ended.out]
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
        observed = observe_commands(installation, ("status CONFIG", "gaps list CONFIG")) | observe_http(daemon)
    return observed | observe_commands(installation, ("verify --deep REMOTE",))
