"""Builds the Debian package, and follows the manual's commands for it in a fresh Debian 12 under a real systemd."""

import json
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from kit.harnesses import daemon_ops
from kit.paths import REPOSITORY
from kit.ports import free_ports
from kit.servers import debian
from kit.servers.debian import SHARED, output_of
from tierd import __version__

pytestmark = [
    pytest.mark.full,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(not debian.can_boot(), reason="needs root, debootstrap and systemd-container"),
    pytest.mark.skipif(not shutil.which("dh"), reason="needs the package's build tools: apt build-dep ./"),
]

PIP_RELEASE = "99abb444"
"""0.3.0, the last release without a package."""
ENVIRONMENT = (
    "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin",
    "DEBIAN_FRONTEND=noninteractive",
    "AWS_ENDPOINT_URL=http://127.0.0.1:1",
    "AWS_EC2_METADATA_DISABLED=true",
)
KEPT = "/etc/tierd /var/lib/tierd /srv"
RECORDS = 1000


@pytest.fixture(scope="module")
def packages():
    """A directory with the package, a later version of it in `later/`, and sources in `old/` and `new/`."""
    with TemporaryDirectory(prefix="tierd-deb-") as name:
        folder = Path(name)
        folder.chmod(0o755)
        output_of("make", "-C", REPOSITORY, "deb")
        (built,) = REPOSITORY.glob("tierd_*.deb")
        package = shutil.copy(built, folder)
        output_of("dpkg-deb", "--raw-extract", package, folder / "unpacked")
        control = folder / "unpacked/DEBIAN/control"
        control.write_text(control.read_text().replace(f"Version: {__version__}\n", f"Version: {__version__}+1\n"))
        for child in ("later", "old", "new"):
            (folder / child).mkdir()
        output_of("dpkg-deb", "-Znone", "--build", folder / "unpacked", folder / "later")
        for child, commit in (("old", PIP_RELEASE), ("new", "HEAD")):
            output_of("git", "-C", REPOSITORY, "archive", "-o", folder / f"{child}.tar", commit)
            output_of("tar", "-xf", folder / f"{child}.tar", "-C", folder / child)
        output_of(sys.executable, "-m", "pip", "wheel", "-c", REPOSITORY / "constraints.txt", "-w", folder, "lz4")
        yield folder


class Host:
    """A storage host with kcat as the client. It shares the tests' network, so `init` gets free ports."""

    def __init__(self, systemd):
        self.systemd = systemd
        self.address, http = (f"127.0.0.1:{port}" for port in free_ports(2))
        self.ports = f"--listen {self.address} --set http.address={http}"
        self.run(
            """echo 'APT::Get::Assume-Yes "true";' > /etc/apt/apt.conf.d/90yes; apt-get update; apt install kcat"""
        )

    def run(self, line, directory=SHARED):
        script = f"cd {directory}; {line}"
        return self.systemd.call("env", "-i", *ENVIRONMENT, "bash", "-eo", "pipefail", "-c", script, timeout_s=900)

    def follow(self, page, heading, *, block=0, directory=SHARED):
        """Run a block of commands from the manual as root, and return the output of the last one."""
        section = (REPOSITORY / "docs" / page).read_text().split(f"# {heading}\n")[1]
        lines = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)[block].splitlines()
        lines = [f"{line} {self.ports}" if " init --remote" in line else line for line in lines]
        return [self.run(line.removeprefix("sudo "), directory) for line in lines][-1]

    def service(self, name, unit="tierd"):
        return self.systemd.unit_property(unit, name)

    def produce_and_evict(self):
        self.run(f"seq {RECORDS} | kcat -P -b {self.address} -t orders; tierd copy --wait --roll; tierd evict")
        assert self.run("find /var/lib /srv -path '*/orders-0/*.log' -size +0") == ""

    def consume(self):
        return list(map(int, self.run(f"kcat -C -b {self.address} -t orders -o beginning -e -q").split()))

    def list_checksums(self):
        return self.run(f"find {KEPT} -type f -exec sha256sum {{}} + | sort")


@pytest.fixture
def host(packages, tmp_path):
    with debian.booted(tmp_path, packages) as systemd:
        yield Host(systemd)


def test_lintian_finds_no_error_or_warning(packages):
    if not shutil.which("lintian"):
        pytest.skip("needs lintian")
    command = ["lintian", "--allow-root", "--fail-on", "error,warning", *packages.glob("*.deb")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-5000:] + done.stderr


def test_package_installs_serves_upgrades_and_is_purged_without_its_data(host):
    assert host.follow("start/install.md", "The Debian package", block=1).startswith(f"OK: tierd {__version__}")
    assert host.run("type -P gcc pip pip3 || true") == ""
    assert host.service("FragmentPath") == "/lib/systemd/system/tierd.service"
    assert host.service("UnitFileState", "tierd-verify.timer") == "disabled"
    assert host.service("UnitFileState", "tierd-watch") == "disabled"
    host.run("tierd keys add /etc/tierd/first.pem")
    settings = '[remote.encryption]\nkey.active = "first"\nkey.files = ["/etc/tierd/first.pem"]'
    host.run(f"echo {shlex.quote(settings)} >> /etc/tierd/tierd.toml; systemctl restart tierd")
    host.produce_and_evict()
    assert host.consume() == list(range(1, RECORDS + 1))
    check_tools(host)

    before = host.service("MainPID")
    assert host.follow("start/install.md", "Upgrading the package", directory=f"{SHARED}/later").startswith("OK")
    assert host.service("MainPID") not in ("0", before)
    assert host.service("ActiveState", "tierd-watch") == "inactive"
    assert host.consume() == list(range(1, RECORDS + 1))

    host.run("apt remove tierd")
    assert host.run("ls /var/lib/tierd/data/.kafka_cleanshutdown")
    kept = host.list_checksums()
    assert "first.pem" in kept
    host.run("apt purge tierd")
    assert host.list_checksums() == kept
    assert host.run("ls -d /usr/lib/tierd /usr/bin/tierd 2> /dev/null || true") == ""

    host.run("apt install ./tierd_*.deb; apt install ./later/tierd_*.deb")
    assert host.service("ActiveState") == "inactive"
    host.run("systemctl enable --now tierd")
    assert host.consume() == list(range(1, RECORDS + 1))


def check_tools(host):
    checks = json.loads(host.run("tierd doctor --json"))
    assert [check for check in checks["checks"] if check["status"] in ("warn", "fail")] == []
    host.run("tierd export orders --format parquet --to /var/tmp/exported")
    host.run("/usr/lib/tierd/bin/python -c 'import azure.identity, azure.storage.blob, fastavro, grpc_tools.protoc'")
    assert "tierd gaps accept" in host.run("zcat /usr/share/man/man1/tierd.1.gz")
    assert "remote.url" in host.run("zcat /usr/share/man/man5/tierd.toml.5.gz")
    assert host.run("cat /usr/share/tierd/alerts.yml") == (REPOSITORY / "prometheus/alerts.yml").read_text()
    completion = 'COMP_WORDS=(tierd veri); COMP_CWORD=1; _tierd_completion tierd; echo "${COMPREPLY[@]}"'
    assert host.run(f". /usr/share/bash-completion/completions/tierd; {completion}") == "verify\n"

    host.follow("operate/verify.md", "Scheduled verification")
    assert host.service("ActiveState", "tierd-verify.timer") == "active"
    assert "orders-0: OK" in host.run("journalctl -u tierd-verify")
    host.run(
        "segment=$(find /srv/tierd-bucket/orders-* -name '*.log'); mv $segment /var/tmp; echo $segment > /tmp/path"
    )
    host.run("! systemctl start tierd-verify")
    assert "verification failed" in host.run("tierd status")
    host.run("mv /var/tmp/*.log $(cat /tmp/path); tierd verify --deep --heal")


def test_package_takes_over_a_pip_installation_and_returns_it(host):
    host.run("cp -r old /tmp/source; apt install python3-venv; python3 -m venv /opt/tierd")
    host.run("/opt/tierd/bin/pip install -c constraints.txt .", "/tmp/source")
    host.run("ln -s /opt/tierd/bin/tierd /usr/local/bin/tierd")
    steps = json.loads(host.run(f"tierd init --json --data /srv/data --remote file:/srv/bucket {host.ports}"))["steps"]
    for line in (line for step in steps for line in step["commands"]):
        host.run(line)
    assert "/opt/tierd/" in host.service("ExecStart")
    host.produce_and_evict()
    host.run(f"seq {RECORDS + 1} {2 * RECORDS} | kcat -P -b {host.address} -t orders")

    assert "to switch to the package" in host.run("apt install ./tierd_*.deb 2>&1")
    status = host.follow("start/install.md", "Switching from pip to the package")
    assert status.startswith(f"OK: tierd {__version__}")
    host.run(f"seq {2 * RECORDS + 1} {3 * RECORDS} | kcat -P -b {host.address} -t orders; tierd copy --wait --roll")
    host.run(f"tierd evict; seq {3 * RECORDS + 1} {4 * RECORDS} | kcat -P -b {host.address} -t orders")

    host.run(f"cp -r new /tmp/same-release; {debian.PYTHON}/bin/python3 -m venv --clear /opt/tierd")
    host.run("/opt/tierd/bin/pip install lz4-*.whl")  # the host has no compiler
    host.run("/opt/tierd/bin/pip install -c constraints.txt .", "/tmp/same-release")
    status = host.follow("start/install.md", "Switching from the package back to pip")
    assert status.startswith(f"OK: tierd {__version__}")
    assert host.consume() == list(range(1, 4 * RECORDS + 1))
    host.run("tierd verify --deep; apt install ./tierd_*.deb")

    assert host.follow("start/install.md", "Switching from pip to the package").startswith("OK")
    host.run("rm -r /opt/tierd /etc/tierd/old.service; systemctl restart tierd; tierd verify --deep")
    assert host.service("FragmentPath") == "/lib/systemd/system/tierd.service"
    assert host.service("UnitFileState") == "enabled"
    assert host.consume() == list(range(1, 4 * RECORDS + 1))


@pytest.mark.kafka
def test_watch_unit_archives_a_broker_and_is_restarted_by_an_upgrade(packages, broker, tmp_path):
    with debian.booted(tmp_path, packages, broker.data.parent) as systemd:
        host = Host(systemd)
        host.run(f"useradd --uid {broker.data.stat().st_uid} --user-group kafka; apt install ./tierd_*.deb")
        options = f"--mode watch --kafka-config {broker.configuration} --remote file:/srv/bucket {host.ports}"
        steps = json.loads(host.run(f"tierd init --json {options}"))["steps"]
        for line in (line for step in steps for line in step["commands"]):
            host.run(line)
        assert host.service("FragmentPath", "tierd-watch") == "/lib/systemd/system/tierd-watch.service"
        daemon_ops.create(broker, "orders")
        host.run(f"seq {RECORDS} | kcat -P -b {broker.address} -t orders; tierd copy --wait --roll")

        before = host.service("MainPID", "tierd-watch")
        host.run("apt install ./later/tierd_*.deb")
        assert host.service("MainPID", "tierd-watch") not in ("0", before)
        assert host.service("ActiveState") == "inactive"
        assert host.consume() == list(range(1, RECORDS + 1))
        host.run("tierd verify --deep")
