"""A real Prometheus with the shipped alert rules, from PATH or from where `.ci/run` unpacks it."""

import json
import shutil
import subprocess
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import urlopen

import pytest

from kit.harnesses.daemon_ops import until
from kit.paths import REPOSITORY
from kit.ports import free_ports

_CACHE = Path.home() / ".cache" / "tierd-tests" / "prometheus"
_INTERVAL = "5s"
_WAIT_S = 120


@dataclass(frozen=True)
class Prometheus:
    address: str

    def query(self, expression):
        """Return the labels and the current value of each series."""
        with urlopen(f"http://{self.address}/api/v1/query?{urlencode({'query': expression})}", timeout=_WAIT_S) as body:
            return [(row["metric"], float(row["value"][1])) for row in json.load(body)["data"]["result"]]


def find_program(name):
    """Skip the test if it is not installed."""
    return shutil.which(name) or shutil.which(name, path=_CACHE) or pytest.skip(f"needs {name}")


@contextmanager
def running(home, targets):
    """Yield a `Prometheus` that has scraped each of the addresses *targets*."""
    home.mkdir()
    configuration = {
        "global": {"scrape_interval": _INTERVAL, "evaluation_interval": _INTERVAL},
        "rule_files": [str(REPOSITORY / "prometheus" / "alerts.yml")],
        "scrape_configs": [{"job_name": "tierd", "static_configs": [{"targets": list(targets)}]}],
    }
    (home / "prometheus.yml").write_text(json.dumps(configuration))
    server = Prometheus(f"127.0.0.1:{free_ports(1)[0]}")
    command = [find_program("prometheus"), "--config.file=prometheus.yml", "--storage.tsdb.path=data"]

    def has_scraped_all():
        with suppress(OSError):
            try:
                return len(server.query("up == 1")) == len(targets)
            except HTTPError as error:  # It is starting.
                error.close()

    with (home / "prometheus.log").open("x") as log:
        process = subprocess.Popen([*command, f"--web.listen-address={server.address}"], cwd=home, stderr=log)
    try:
        until(f"Prometheus has scraped {targets} (see {home})", has_scraped_all, timeout_s=_WAIT_S)
        yield server
    finally:
        process.kill()
        process.wait(_WAIT_S)
