"""Daemons that run with the configuration of `tierd init`."""

import sys
from dataclasses import dataclass, field
from pathlib import Path

from drill.clusters import WAIT_S
from drill.disaster import create_bucket
from kit.ports import free_ports
from kit.servers.daemon import Daemon, run_tierd

WAL_INTERVAL_S = 5
WATCH_AGE_S = 30
_WATCH_PREPARATION = (
    f"--set=defaults.tierd.archive.max.age.ms={WATCH_AGE_S}s",
    "--set=remote.groups.interval.ms=10s",
)
"""What docs/recover/lost-kafka-cluster.md tells a user of watch mode to set."""


@dataclass
class Installation(Daemon):
    """`data` only determines where its log is written."""

    config: Path = field(default_factory=Path)
    http_address: str = ""
    upload_interval_s: int = 0

    def command(self):
        return [sys.executable, *self.program, "serve", *self.location_args]

    @property
    def location_args(self):
        return ["-c", str(self.config)]


def install_daemons(home, scenario, cluster, endpoint):
    """Return a mirror, and a node of watch mode for each broker."""
    login = endpoint.write_tierd_arguments(home, "tierd")
    mirror = ["--mode=mirror", "--remote", create_bucket(home, "mirror"), "--data", home / "mirror"]
    watch = ["--mode=watch", "--remote", create_bucket(home, "watch"), *_WATCH_PREPARATION]
    return [
        _install(home / "mirror", WAL_INTERVAL_S, *mirror, *login),
        *(
            _install(home / f"watch-{node}", WATCH_AGE_S, *watch, "--kafka-config", broker.configuration, *login)
            for node, broker in cluster.nodes.items()
        ),
    ]


def _install(path, upload_interval_s, *arguments):
    http = f"127.0.0.1:{free_ports(1)[0]}"
    state, folder = path.with_suffix(".tierd"), path.with_suffix(".etc")
    places = ["--dir", folder, "--state", state, f"--set=http.address={http}"]
    done = run_tierd("init", *map(str, [*arguments, *places]), env={}, timeout_s=WAIT_S)
    assert done.returncode == 0, done.stderr
    config = folder / "tierd.toml"
    return Installation(path, state=state, config=config, http_address=http, upload_interval_s=upload_interval_s)
