"""The first command that a refused start or `tierd status` prints starts the daemon, with its records."""

import re
import shlex
import shutil
import sys
from contextlib import closing
from unittest.mock import patch

import pytest

from broker.client import batch
from e2e.disks import connect, sets
from kit.harnesses import daemon_ops
from kit.harnesses.kafka_metadata import commit
from kit.servers.daemon import Daemon
from tierd.broker.partitions.registry import Registry

pytestmark = pytest.mark.e2e

MIRROR = "--mode mirror --bootstrap 127.0.0.1:9"
DISKS = "--data a --data b --data c"


def full(*values):
    return pytest.param(*values, marks=pytest.mark.full)


class Host(Daemon):
    """Its data directories are those in `extra`."""

    def command(self):
        words = super().command()
        del words[words.index("--data") : words.index("--data") + 2]
        return words

    def configure(self, options):
        root = self.data.parent
        words = [str(root / word) if len(word) == 1 and word.isalpha() else word for word in options.split()]
        self.extra = [*words, *sets(offsets_topic_num_partitions="1")]
        return self

    def fill(self, options):
        self.configure(options).start()
        with connect(self) as client:
            client.create("t", 3)
            client.produce("t", batch(5))
        self.run_command("copy", "--wait", "--roll")
        assert self.stop() == 0

    def lose(self, names):
        for name in names.split():
            (self.data.parent / name).rename(self.data.parent / f"{name}.away")

    def start_with(self, command):
        with patch.object(self, "command", lambda: [sys.executable, "-m", *shlex.split(command)]):
            self.start()

    def follow_advice(self, options):
        """Return the flags of the advised command that may give up data or another host."""
        self.log.write_text("")
        (command,) = re.findall("`(tierd serve.*?)`", daemon_ops.expect_startup_refused(self.configure(options)))
        self.start_with(command)
        return " ".join(sorted(re.findall("--(lost|promote|recover|take-over)", command)))


@pytest.fixture
def host(tmp_path):
    host = Host(tmp_path / "a", f"file:{tmp_path / 'bucket'}", tmp_path / "state")
    yield host
    host.kill()


@pytest.mark.parametrize(
    ("lost", "options", "flags"),
    [
        ("", "--data a --data b --recover", ""),
        full("", "--data x", ""),
        full("c", "--data a", ""),
        full("c", "--data c", ""),
        full("b c", "--data a", "lost lost"),
        full("a b c", f"{DISKS} --lost a", "lost lost lost"),
        full("a b c", "--data x --recover", "lost lost lost"),
        ("a state", f"{DISKS} --recover", "take-over"),
        full("", f"{DISKS} --node-id 7", ""),
        full("", f"{DISKS} {MIRROR} --recover", ""),
        full("", f"{DISKS} --promote --apply-retention", ""),
        full("a b c state", f"{DISKS} --recover --promote", "recover take-over"),
    ],
)
def test_own_mode(host, lost, options, flags):
    host.fill(DISKS)
    host.lose(lost)
    assert host.follow_advice(options) == flags
    assert host.partition("t")["log_end"] == 5


@pytest.mark.parametrize(
    ("lost", "options", "flags"),
    [
        ("a state", "", "promote recover take-over"),
        full("a state", "--recover", "promote recover take-over"),
        full("a state", "--promote", "promote recover take-over"),
        full("a state", MIRROR, "recover take-over"),
        full("a", MIRROR, "lost"),
        full("a", f"{MIRROR} --promote", "lost promote"),
        full("state", f"{MIRROR} --promote", "recover"),
        full("", "", "promote"),
    ],
)
def test_mirror(host, lost, options, flags):
    assert host.configure(f"--data a {MIRROR}").start().stop() == 0
    host.lose(lost)
    assert host.follow_advice(f"--data a {options}") == flags
    assert host.status()["mode"] == ("own" if "promote" in flags else "mirror")


def test_copy_that_lacks_a_disk(host, tmp_path):
    host.fill(DISKS)
    host.lose("a c")
    shutil.copytree(tmp_path / "a.away", tmp_path / "a")
    assert host.follow_advice("--data a --data b") == "lost take-over"


@pytest.mark.full
def test_only_disk_has_lost_its_identity(host):
    host.fill("--data a")
    host.lose("a/meta.properties")
    assert host.follow_advice("--data a") == "lost"
    assert host.partition("t")["log_end"] == 5


@pytest.mark.full
def test_only_disk_returns_after_it_was_replaced(host, tmp_path):
    host.fill("--data a")
    host.lose("a")
    assert host.configure("--data a --lost a").start().stop() == 0
    shutil.rmtree(tmp_path / "a")
    (tmp_path / "a.away").rename(tmp_path / "a")
    output = daemon_ops.expect_startup_refused(host.configure("--data a"))
    (command,) = re.findall("moved these files away, run `(tierd serve.*?)`", output)
    host.lose("a")
    host.start_with(command)
    assert host.partition("t")["log_end"] == 5


@pytest.mark.full
def test_disks_can_still_be_mounted_after_a_refusal(host, tmp_path):
    host.fill("--data a --data b")
    host.lose("a b")
    daemon_ops.expect_startup_refused(host.configure("--data a --data b --lost a"))
    (tmp_path / "b.away").rename(tmp_path / "b")
    assert host.start().partition("t")["log_end"] == 5


def test_status_of_offline_disks(host):
    host.fill(DISKS)
    host.lose("a c")
    *_, mount, _, command = host.start().run_command("status", expect=None).stdout.splitlines()
    assert mount.startswith("Mount")
    assert host.stop() == 0
    host.start_with(command)
    assert host.status()["lost_command"] is None
    assert host.partition("t")["log_end"] == 5


def test_no_topic_is_adopted_after_a_lost_state_directory(host):
    daemon_ops.create(host.configure("--data a").start(), "t")
    commit(host.address, "g", {"t": 0})
    assert host.stop() == 0
    host.lose("state")
    assert host.start().stop() == 0
    with closing(Registry.open(host.state / "registry.sqlite")) as registry:
        assert {row.name: row.adopted for row in registry.topics()} == {"t": False, "__consumer_offsets": False}
    assert "adopted from Kafka" not in host.log.read_text()
