"""Runs java/Applications.java, which has the Streams applications and the Connect worker in one JVM."""

import json
import subprocess
import urllib.error
import urllib.request
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from drill.clusters import WAIT_S
from kit.harnesses.daemon_ops import until
from kit.ports import free_ports
from kit.servers import kafka

SOURCE_FILE = "source.txt"
SINK_FILE = "sink.txt"
_LOG_FILE = "applications.log"
_PROBE_INTERVAL_S = 0.25
_JAVA = Path(__file__).parent / "java"
_CONNECTORS = {
    "source": {"connector.class": "FileStreamSource", "file": SOURCE_FILE, "topic": "lines"},
    "sink": {"connector.class": "FileStreamSink", "file": SINK_FILE, "topics": "lines"},
}


def compile_applications(folder, name="Applications"):
    """Return their class path."""
    class_path = f"{kafka.jars()}/*:{kafka.fetch_additional_jars(_JAVA / 'pom.xml')}/*:{folder}"
    compiler = ["javac", *(f"-J{flag}" for flag in kafka.QUICK_START), "-proc:none"]
    subprocess.run([*compiler, "-cp", class_path, "-d", folder, _JAVA / f"{name}.java"], check=True)
    return class_path


@dataclass(frozen=True)
class Applications:
    home: Path
    process: subprocess.Popen
    connect_url: str

    def wait_until(self, what, probe):
        """Like `until`, but fails at once if an application has crashed."""

        def probe_while_running():
            with suppress(subprocess.TimeoutExpired):
                self.process.wait(_PROBE_INTERVAL_S)
            assert self.process.returncode is None, self.read_log()[-6000:]
            return probe()

        return until(f"{what} (see {self.home})", probe_while_running, timeout_s=WAIT_S)

    def read_log(self):
        return (self.home / _LOG_FILE).read_text()

    def create_connectors(self):
        self.wait_until("Connect accepts the connectors", lambda: all(map(self._put_connector, _CONNECTORS)))

    def _put_connector(self, name):
        url = f"{self.connect_url}/connectors/{name}/config"
        body = json.dumps(_CONNECTORS[name]).encode()
        request = urllib.request.Request(url, body, {"Content-Type": "application/json"}, method="PUT")
        try:
            urllib.request.urlopen(request, timeout=WAIT_S).close()
        except urllib.error.HTTPError as error:
            error.close()
            return False
        except OSError:
            return False
        return True


def read_lines(path):
    """Return the complete lines of a file that may be growing, or may not exist yet."""
    return path.read_text().split("\n")[:-1] if path.exists() else []


@contextmanager
def running(home, class_path, endpoint, protocols, commit_interval_ms=1000):
    """Run the applications without any local state. The connectors' files are in *home*."""
    for user in (*protocols, "connect"):
        endpoint.write_client_config(home, user)
    connect_url = f"http://127.0.0.1:{free_ports(1)[0]}"
    jvm = ["java", *kafka.FLAGS, "-Dorg.slf4j.simpleLogger.showDateTime=true", "-cp", class_path]
    command = [*jvm, "Applications", connect_url, str(commit_interval_ms), *protocols]
    with (home / _LOG_FILE).open("x") as log:
        process = subprocess.Popen(command, cwd=home, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    try:
        yield Applications(home, process, connect_url)
    finally:
        process.kill()
        process.wait(WAIT_S)
