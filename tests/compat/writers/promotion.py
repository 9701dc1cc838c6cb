"""Writes the fixture `promotion`: a cut record, and what the state and the bucket record of a secured source."""

import sqlite3
from contextlib import closing

from confluent_kafka import admin

from compat.installation import GROUP, LOGIN, PASSWORD, USER, read_registry
from compat.writers.configuration import MIRROR, install
from compat.writers.interruption import kill, start_until_killed
from compat.writers.workload import Workload, mark_time, wait_for
from kit.builders.kafka_log_dirs import write_partition
from kit.fault_injection.kill_point import BROKER
from kit.harnesses.daemon_ops import until
from kit.servers.daemon import Daemon
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record

_ACL_RECORD = b"\x01\x12\x00"
"""The start of such a record in Kafka's metadata log."""


def _start_secured_source(installation):
    """Its default listener is open to the workload. The mirror logs in."""
    root = installation.root
    (root / "password").write_text(PASSWORD)
    (root / "client.properties").write_text("".join(f"{name}={value}\n" for name, value in LOGIN.items()))
    settings = (
        "authorizer.enable=true",
        f"super.users=User:ANONYMOUS;User:{USER}",
        f"listeners.SASL.address={installation.sasl_address}",
        "listeners.SASL.security.protocol=SASL_PLAINTEXT",
        "offsets.topic.num.partitions=1",
        "transaction.state.log.num.partitions=1",
    )
    extra = [f"--set={setting}" for setting in settings]
    source = Daemon(root.with_name("secured-source"), extra=extra, env=installation.env).start()
    source.run_command("users", "add", USER, "--password-file", str(root / "password"))
    return source


def _deny_reading(workload):
    resource = admin.ResourceType.TOPIC, "plain", admin.ResourcePatternType.LITERAL
    rule = admin.AclBinding(*resource, "User:bob", "*", admin.AclOperation.READ, admin.AclPermissionType.DENY)
    wait_for(workload.admin.create_acls([rule]))


def _has_wal_purge(installation):
    with closing(sqlite3.connect(installation.root / "state" / "catalog.sqlite")) as catalog:
        return bool(catalog.execute("SELECT value FROM meta WHERE key = 'wal_purge'").fetchall())


def _import_log_with_acls(installation):
    logs = installation.root.with_name("secured-logs")
    write_partition(logs, "t-0", [0, 10])
    (logs / ".kafka_cleanshutdown").touch()
    (logs / "__cluster_metadata-0").mkdir()
    (logs / "__cluster_metadata-0" / f"{0:020}.log").write_bytes(encode_batch([Record(0, 1, None, _ACL_RECORD)]))
    installation.run_checked(f"import --from {logs} --remote file:ROOT/imported --state {logs}-state")


def write_promotion(name, checkout):
    """A promotion was killed after it had written its cut record. An open transaction had held the cut back.

    The source needed a login and had an ACL. The bucket `imported` is an import of another cluster with ACLs.
    """
    installation = install(name, checkout, MIRROR)
    login = f"--client-config={installation.root / 'client.properties'}"
    # A listener with a login makes the mirror look for the source's ACLs.
    listener = "--set=listener.security.protocol=SASL_PLAINTEXT"
    mirror = installation.mirror_daemon(installation.sasl_address, login, listener)
    source = _start_secured_source(installation)
    try:
        workload = Workload(source.address)
        for topic in ("plain", "held"):
            workload.create(topic, {})
        _deny_reading(workload)
        workload.write("plain", 10)
        workload.commit("plain", 5)
        at_cut = workload.snapshot()["plain"]
        mirror.start()
        mark_time()
        installation.json("copy", "--wait", "--roll")
        until("the listener is closed", lambda: any(row["kind"] == "setting" for row in mirror.status()["problems"]))
        workload.begin("open", ["held"])
        mark_time()
        workload.write("plain", 10)
        until("all is fetched", lambda: mirror.partition("plain")["log_end"] == 20)
        until("the purge of the WAL has begun", lambda: _has_wal_purge(installation), timeout_s=300)
        assert mirror.stop() == 0
    finally:
        kill(mirror)
        source.kill()
    start_until_killed(installation, mirror.promoted(), BROKER, r"^bucket\.put tierd/cut\.json")
    assert {"source.has.acls", "source.needs.login"} <= read_registry(installation.root / "state").keys()
    _import_log_with_acls(installation)
    return {"at_cut": at_cut, "displaced": workload.records["plain"][10:], "offsets": {GROUP: 5}}
