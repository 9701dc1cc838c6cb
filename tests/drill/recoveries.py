"""The recoveries of the manual. Each is a context manager that yields the `Target` for the applications."""

from contextlib import contextmanager
from dataclasses import dataclass

from drill import clusters
from drill.clusters import WAIT_S, Endpoint
from drill.manual import Operator
from kit.ports import free_ports
from kit.servers.daemon import ANONYMOUS, Daemon, run_tierd
from kit.servers.mirror_daemon import MirrorDaemon

_WITHOUT_LOGIN = (ANONYMOUS, "--set=authorizer.enable=false")
"""The lost cluster was secured, but the applications and the checks connect to tierd anonymously."""


@dataclass(frozen=True)
class Target:
    endpoint: Endpoint
    protocols: tuple
    """The group protocols that it supports."""


@contextmanager
def restore(disaster, mode, home):
    with clusters.formatted(home / "kafka", 1, disaster.scenario.version) as (cluster, endpoint):
        locations = ("--remote", disaster.get_remote(mode), "--to", cluster.nodes[1].data)
        _run_tierd(home, "restore", "--kafka", "--acls", *locations)
        cluster.start()
        clusters.set_passwords(endpoint, clusters.USERS)
        assert clusters.list_acls(endpoint) == clusters.build_acls()
        yield Target(endpoint, disaster.scenario.protocols)


@contextmanager
def replay(disaster, mode, home, check_finished=lambda endpoint: None):
    """*check_finished* is called after the last of the printed steps."""
    scenario = disaster.scenario
    with clusters.formatted(home / "kafka", scenario.brokers, scenario.version) as (cluster, endpoint):
        cluster.start()
        clusters.set_passwords(endpoint, ["admin"])
        operator = Operator(home, endpoint, disaster.get_remote(mode))
        operator.recover([user for user in clusters.USERS if user != "admin"])
        assert clusters.list_acls(endpoint) == clusters.build_acls()
        yield Target(endpoint, scenario.protocols)
        operator.finish()
        check_finished(endpoint)


@contextmanager
def restore_for_tierd(disaster, mode, home):
    _run_tierd(home, "restore", "--remote", disaster.get_remote(mode), "--to", home / "data")
    with _serving(Daemon(home / "data", extra=_WITHOUT_LOGIN)) as endpoint:
        yield Target(endpoint, ("classic",))


def promote(disaster, mode, home):
    """A promotion changes the bucket, so it must be the last recovery from it."""
    return _promoted(disaster.home / "mirror", disaster.get_remote(mode))


def promote_without_disk(disaster, mode, home):
    return _promoted(home / "data", disaster.get_remote(mode), "--recover", "--take-over")


@contextmanager
def _promoted(data, remote, *arguments):
    lost_source = f"127.0.0.1:{free_ports(1)[0]}"
    mirror = MirrorDaemon(data, remote, bootstrap=lost_source)
    with _serving(mirror.promoted(*arguments, *_WITHOUT_LOGIN)) as endpoint:
        yield Target(endpoint, ("classic",))


@contextmanager
def _serving(daemon):
    try:
        yield Endpoint(daemon.start(timeout_s=WAIT_S).address)
    finally:
        daemon.kill()


def _run_tierd(home, *words):
    result = run_tierd(*map(str, words), env={}, timeout_s=WAIT_S)
    output = result.stdout + result.stderr
    (home / "recovery.log").write_text(output)
    assert result.returncode == 0, f"tierd {words[0]} exited with {result.returncode}:\n{output}"
