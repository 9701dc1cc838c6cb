"""A new password and a rolling restart of a real Kafka with SCRAM need no attention, in mirror and watch mode."""

import json
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
from confluent_kafka import admin

from drill import clusters
from kit.clients import traffic
from kit.harnesses.daemon_ops import until
from kit.harnesses.kafka_metadata import ArchivedMetadata, commit
from kit.servers.daemon import Daemon
from kit.servers.kafka_cluster import Cluster
from kit.servers.mirror_daemon import MirrorDaemon
from kit.servers.watch_daemon import WatchDaemon

pytestmark = [pytest.mark.kafka, pytest.mark.e2e]
WAIT_S = clusters.WAIT_S
_SETTINGS = ("--set=remote.groups.interval.ms=5s", "--set=log.format=json")


@dataclass
class Installation:
    """A mirror, and a watch mode node for each broker."""

    home: Path
    cluster: Cluster
    endpoint: clusters.Endpoint
    daemons: list[Daemon]
    offset: int = 0

    def change_password(self, user, password):
        scram = admin.ScramCredentialInfo(admin.ScramMechanism.SCRAM_SHA_256, 4096)
        client = clusters.connect_admin(self.endpoint)
        change = admin.UserScramCredentialUpsertion(user, scram, password.encode())
        client.alter_user_scram_credentials([change])[user].result(WAIT_S)

    def replace_in_file(self, old, new):
        file = self.home / "tierd.properties"
        file.write_text(file.read_text().replace(old, new))

    def produce(self):
        traffic.produce_confluent(self.endpoint.plaintext, "t", traffic.stream("t", self.offset, self.offset + 10, 100))
        self.offset += 10
        commit(self.endpoint.plaintext, "g", {"t": self.offset})

    def check_archiving(self):
        """New records, group offsets and commits must arrive, which takes every client of every process."""
        self.produce()
        for daemon in self.daemons:
            until(
                "a copy succeeds",
                lambda d=daemon: not d.run_command("copy", "--wait", "--roll", expect=None).returncode,
                timeout_s=WAIT_S,
            )
        for mode in ("mirror", "watch"):
            assert ArchivedMetadata.in_folder(self.home / f"{mode}-bucket").offsets("g") == {"t": self.offset}
        for daemon in self.daemons:
            status = daemon.status()
            assert (status["health"]["reasons"], status["recovery_point"]["offsets_problem"]) == ([], None)
        assert self.daemons[0].partition("t")["copied_to"] == self.offset

    def list_complaints(self):
        """Return the logged warnings and errors, and any output that is no log line."""
        lines = (line for daemon in self.daemons for line in daemon.log.read_text().splitlines())
        logged = (line for line in lines if not line.startswith("tierd ready"))
        return [line for line in logged if not line.startswith("{") or json.loads(line)["level"].lower() != "info"]


@contextmanager
def installed(home, brokers, broker_settings):
    with clusters.formatted(home / "kafka", brokers, None) as (cluster, endpoint), ExitStack() as cleanup:
        for node in cluster.nodes.values():
            node.settings |= broker_settings
            node.configure()
        cluster.start()
        clusters.set_passwords(endpoint, ["tierd"])
        clusters.create_acls(endpoint)
        client = clusters.connect_admin(endpoint)
        client.create_topics([admin.NewTopic("t", 1, brokers)])["t"].result(WAIT_S)
        arguments = [*_SETTINGS, *endpoint.write_tierd_arguments(home, "tierd")]
        mirror_arguments = [*arguments, "--set=remote.wal.interval.ms=1s"]
        daemons = [
            MirrorDaemon(
                home / "mirror",
                f"file:{home}/mirror-bucket",
                extra=mirror_arguments,
                bootstrap=endpoint.sasl,
                has_listener=False,
            )
        ]
        for number, node in cluster.nodes.items():
            state = home / f"watch-{number}"
            daemons.append(
                WatchDaemon(
                    state,
                    f"file:{home}/watch-bucket",
                    state,
                    arguments,
                    kafka_config=node.configuration,
                    has_listener=False,
                )
            )
        for mode in ("mirror", "watch"):
            (home / f"{mode}-bucket").mkdir()
        installation = Installation(home, cluster, endpoint, daemons)
        installation.produce()
        for daemon in daemons:
            cleanup.callback(daemon.kill)
            daemon.start(timeout_s=WAIT_S)
        installation.check_archiving()
        yield installation


def test_changed_password_needs_no_restart(tmp_path):
    """Short sessions make every client log in again."""
    with installed(tmp_path, 1, {"connections.max.reauth.ms": "3000"}) as site:
        tierers = [daemon.tierer_pids() for daemon in site.daemons]
        site.change_password("tierd", "second-secret")
        site.replace_in_file("tierd-secret", "second-secret")
        for daemon in site.daemons:
            until("it switches by itself", lambda d=daemon: "switched to" in d.log.read_text(), timeout_s=WAIT_S)
        site.check_archiving()

        site.replace_in_file("second-secret", "third-secret")
        for daemon in site.daemons:
            refused = daemon.run_command("config", "reload", expect=None)
            assert (refused.returncode, "-secret" in refused.stderr) == (2, False), refused
        site.change_password("tierd", "third-secret")
        for daemon in site.daemons:
            until(
                "a reload succeeds",
                lambda d=daemon: ".client.config" in d.run_command("config", "reload", expect=None).stdout,
                timeout_s=WAIT_S,
            )
        site.check_archiving()
        assert [daemon.tierer_pids() for daemon in site.daemons] == tierers
        assert not any("-secret" in daemon.log.read_text() for daemon in site.daemons)


@pytest.mark.full
def test_rolling_restart_is_silent_but_a_refused_login_is_not(tmp_path):
    with installed(tmp_path, 3, {}) as site:
        at_startup = site.list_complaints()
        site.change_password("tierd", "second-secret")
        site.replace_in_file("tierd-secret", "second-secret")
        for node in site.cluster.nodes.values():
            node.stop()
            site.produce()
            node.start()
            until("the broker is in sync", lambda: site.cluster.is_fully_replicated("t"), timeout_s=WAIT_S)
        site.cluster.move_leader("t", 0, 1)
        site.check_archiving()
        assert [line for line in site.list_complaints() if line not in at_startup] == []

        site.change_password("tierd", "third-secret")
        for daemon in site.daemons:
            until(
                "the login is a problem",
                lambda d=daemon: "login" in {row["kind"] for row in d.status()["problems"]},
                timeout_s=WAIT_S,
            )
        site.replace_in_file("second-secret", "third-secret")
        for daemon in site.daemons:
            until("it is healthy", lambda d=daemon: d.status()["health"]["status"] == "ok", timeout_s=WAIT_S)
