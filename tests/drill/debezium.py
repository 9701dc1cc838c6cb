"""Runs MySQL, which inserts numbered rows by itself, and a Connect worker with Debezium's connectors.

`mysqld` is on the path, or where `.ci/run` installs it.
"""

import json
import os
import shutil
import socket
import subprocess
import urllib.error
import urllib.request
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

import pytest

from drill.clients import read_topics
from drill.clusters import WAIT_S, connect_admin
from kit.harnesses.daemon_ops import until
from kit.harnesses.replay import Target
from kit.ports import free_ports
from kit.servers import kafka

HISTORY_TOPIC = "connect-history"
ROWS_TOPIC = "connect-db.shop.orders"
_ROWS_RETENTION_MS = 86_400_000
_PLUGIN_POM = Path(__file__).parent / "java" / "pom-debezium.xml"
_CACHE = Path.home() / ".cache" / "tierd-tests" / "mysqld-9.6" / "bin"
_SETUP_SQL = """\
CREATE USER debezium IDENTIFIED BY 'debezium-secret';
GRANT ALL ON *.* TO debezium;
CREATE DATABASE shop;
CREATE TABLE shop.orders (id INT AUTO_INCREMENT PRIMARY KEY);
CREATE DEFINER = debezium EVENT shop.insertion ON SCHEDULE EVERY 1 SECOND DO INSERT INTO shop.orders VALUES ();
"""


@contextmanager
def running_mysql(home):
    """Yield its port."""
    program = shutil.which("mysqld") or shutil.which("mysqld", path=_CACHE) or pytest.skip("needs mysqld")
    (port,) = free_ports(1)
    home.mkdir()
    (home / "setup.sql").write_text(_SETUP_SQL)
    server = [program, "--no-defaults", f"--datadir={home / 'data'}", *["--user=root"] * (os.geteuid() == 0)]
    subprocess.run([*server, "--initialize-insecure"], check=True, capture_output=True)
    listener = ["--bind-address=127.0.0.1", f"--port={port}", "--socket=mysql.sock", "--mysqlx=OFF"]

    def is_listening():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with _running([*server, *listener, "--server-id=1", f"--init-file={home / 'setup.sql'}"], home / "mysql.log"):
        until(f"MySQL listens (see {home})", is_listening, timeout_s=WAIT_S)
        yield port


def running_connector(home, endpoint, mysql_port):
    """The connector's settings name the cluster, so they are stored each time."""
    return running_worker(home, endpoint.plaintext, {"db": _describe_connector(endpoint, mysql_port)})


@contextmanager
def running_worker(home, address, connectors):
    """Start a worker without local state, give it the settings of *connectors* by name, and yield its pid."""
    url = f"http://127.0.0.1:{free_ports(1)[0]}"
    (home / "plugins").mkdir(parents=True)
    (home / "plugins" / "debezium").symlink_to(kafka.fetch_additional_jars(_PLUGIN_POM))
    settings = _describe_worker(address, url, home / "plugins")
    (home / "worker.properties").write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
    jvm = [
        "java",
        *kafka.FLAGS,
        "-cp",
        f"{kafka.jars()}/*:{kafka.fetch_additional_jars(_PLUGIN_POM.with_name('pom.xml'))}/*",
    ]
    command = [*jvm, "org.apache.kafka.connect.cli.ConnectDistributed", home / "worker.properties"]
    with _running(command, home / "connect.log") as pid:
        for name, connector in connectors.items():
            put = partial(_put_connector, f"{url}/connectors/{name}/config", connector)
            until(f"Connect accepts the connector (see {home})", put, timeout_s=WAIT_S)
        yield pid


def read_row_ids(endpoint):
    """Return the id of each row that the connector has sent, in order."""
    client = connect_admin(endpoint)
    if ROWS_TOPIC not in client.list_topics(timeout=WAIT_S).topics:
        return []
    return [json.loads(record.key)["id"] for record in read_topics(endpoint, [ROWS_TOPIC])[ROWS_TOPIC]]


@contextmanager
def continuing_connector(home, endpoint, mysql_port, required_row):
    """Run the connector on a recovered cluster. It must continue without a new snapshot, and lose no row."""
    target = Target(endpoint.plaintext)
    history = target.read(HISTORY_TOPIC, "read_uncommitted")
    last_row = max(read_row_ids(endpoint))
    assert last_row >= required_row
    with running_connector(home, endpoint, mysql_port):
        yield
        until(f"new rows arrive (see {home})", lambda: read_row_ids(endpoint)[-1] > last_row, timeout_s=WAIT_S)
    row_ids = read_row_ids(endpoint)
    assert set(row_ids) == set(range(1, max(row_ids) + 1))
    assert row_ids.count(1) == 1
    assert target.read(HISTORY_TOPIC) == history


def check_retention(endpoint):
    """A replay postpones the retention of the rows until its last step."""
    target = Target(endpoint.plaintext)
    until("the retention applies", lambda: target.settings(ROWS_TOPIC)["retention.ms"] == str(_ROWS_RETENTION_MS))


def _describe_worker(address, url, plugins):
    settings = {
        "bootstrap.servers": address,
        "group.id": "connect-debezium",
        "listeners": url,
        "rest.advertised.host.name": "127.0.0.1",
        "plugin.path": plugins,
        "plugin.discovery": "service_load",
        "offset.flush.interval.ms": 1000,
        "scheduled.rebalance.max.delay.ms": 0,
        "offset.storage.partitions": 1,
        "status.storage.partitions": 1,
    }
    for field in ("key", "value"):
        settings[f"{field}.converter"] = "org.apache.kafka.connect.json.JsonConverter"
        settings[f"{field}.converter.schemas.enable"] = "false"
    for store in ("config", "offset", "status"):
        settings[f"{store}.storage.topic"] = f"connect-debezium-{store}"
        settings[f"{store}.storage.replication.factor"] = -1
    return settings


def _describe_connector(endpoint, mysql_port):
    return {
        "connector.class": "io.debezium.connector.mysql.MySqlConnector",
        "topic.prefix": "connect-db",
        "topic.creation.default.partitions": 1,
        "topic.creation.default.retention.ms": _ROWS_RETENTION_MS,
        "topic.creation.default.replication.factor": -1,
        "database.hostname": "127.0.0.1",
        "database.port": mysql_port,
        "database.user": "debezium",
        "database.password": "debezium-secret",
        "database.server.id": 2,
        "database.include.list": "shop",
        "schema.history.internal.kafka.bootstrap.servers": endpoint.plaintext,
        "schema.history.internal.kafka.topic": HISTORY_TOPIC,
    }


def _put_connector(url, settings):
    body = json.dumps(settings).encode()
    request = urllib.request.Request(url, body, {"Content-Type": "application/json"}, method="PUT")
    with suppress(OSError):
        try:
            urllib.request.urlopen(request, timeout=WAIT_S).close()
        except urllib.error.HTTPError as error:
            error.close()
        else:
            return True
    return False


@contextmanager
def _running(command, log_path):
    with log_path.open("x") as log:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    try:
        yield process.pid
    finally:
        process.kill()
        process.wait(WAIT_S)
