"""A host with two data directories, a state directory, and an encrypted `file:` bucket."""

import json
import shutil
from abc import ABC, abstractmethod
from types import SimpleNamespace

from mishaps.ledger import Ledger
from simulation import kafka_client
from simulation.kernel import Violation, kernel
from simulation.programs import Node, command
from simulation.snapshots import Snapshot

_SETTINGS = {
    "auto.create.topics.enable": "false",
    "defaults.segment.index.bytes": 4096,
    "defaults.index.interval.bytes": 100,
    "defaults.file.delete.delay.ms": 1_000,
    "log.retention.check.interval.ms": 2_000,
    "log.cleaner.backoff.ms": 2_000,
    "log.cleaner.dedupe.buffer.size": "1MiB",
    "remote.head.interval.ms": 1_000,
    "remote.groups.interval.ms": 1_000,
    "remote.wal.interval.ms": 1_000,
}
_CONFIG = """
[remote.encryption]
key.files = ["{key_file}"]

[topics."__consumer_offsets"]
segment.index.bytes = 4096

[topics."__transaction_state"]
segment.index.bytes = 4096
"""
_MAINTENANCE_S = 2.5
"""Longer than each interval in the settings."""


class Installation(ABC):
    """The base class of the modes. The daemon is stopped when `prepare` returns."""

    mode_flags = ()

    def __init__(self, root):
        self.root = root / "installation"
        self.root.mkdir()
        key_file = root / "key1.pem"
        command("host/keys", "keys", "add", key_file)
        bucket = SimpleNamespace(url=f"file:{self.root / 'bucket'}")
        self.node = Node("host", self.root, bucket, _SETTINGS)
        self.node.config_file = root / "tierd.toml"
        self.node.config_file.write_text(_CONFIG.format(key_file=key_file))
        self.node.data = self.root / "host" / "data1"
        self.node.further_data_dirs = [self.root / "host" / "data2"]
        self.ledger = Ledger()
        self.snapshots = {}
        """By name, oldest first."""
        self.snapshot_times_us = {}

    @abstractmethod
    def prepare(self):
        """Write the records, and take the snapshots `stopped`, `running` and `recent`."""

    @abstractmethod
    def write(self):
        """Add records to every partition. Return the partitions that refuse them."""

    @abstractmethod
    def create_topic(self, name):
        """Create a topic with a partition for each data directory, unless the daemon refuses."""

    def take_snapshot(self, name):
        self.snapshots[name] = Snapshot(self.root)
        self.snapshot_times_us[name] = kernel.now_us
        kernel.record("", f"the snapshot `{name}` is taken")
        kernel.sleep(0.001)  # the next record must be later

    def move_aside(self, directory):
        """Take a directory away, but keep its inode, by which the daemon knows it, for `move_back`."""
        directory.rename(self.root.with_name("aside"))
        self.root.with_name("aside.origin").symlink_to(directory)

    def move_back(self):
        """Whatever was created in the directory's place is lost."""
        link = self.root.with_name("aside.origin")
        if link.is_symlink():
            shutil.rmtree(link.readlink(), ignore_errors=True)
            self.root.with_name("aside").rename(link.readlink())
            link.unlink()

    def reset(self):
        """Undo an earlier case, which ran in another process."""
        self.move_back()
        self.snapshots["final"].restore()

    def start(self, *flags):
        """Return whether the daemon has become ready."""
        self.node.start(*self.mode_flags, *flags)
        return self.node.wait_until_ready()

    def require_start(self):
        if not self.start():
            raise Violation(f"the daemon does not start: {self.node.daemon.err}")

    def require(self, *words):
        """Run a command that must succeed, and return its document."""
        code, document = self.node.command(*words)
        if code != 0:
            raise Violation(f"`tierd {' '.join(map(str, words))}` exits with {code}: {self.node.last_output}")
        return document

    def fill_cache(self):
        kafka_client.fetch_committed(self.node, "orders", 0, 0)

    def upload(self):
        self.require("copy", "--roll", "--wait")

    def wait_for_maintenance(self):
        """Let retention and compaction run, and heads and group offsets be uploaded."""
        kernel.sleep(_MAINTENANCE_S)

    def note_copies(self):
        """Record where each record is stored, and whether the newest claim covers its offset."""
        claim = json.loads(max(self.root.glob("bucket/tierd/owner/*.json")).read_bytes())
        first_appends = {row["topic"]: row["first_append"] for row in claim["topics"]}
        for row in self.require("status")["partitions"]:
            first_append = first_appends.get(row["topic"], {}).get(str(row["partition"]), 0)
            for record in self.ledger.of(row["topic"], row["partition"]):
                record.is_local = record.offset >= row["local_start"]
                record.is_uploaded = record.offset < (row["copied_to"] or 0)
                record.is_known_to_bucket = record.is_uploaded or record.offset < first_append
