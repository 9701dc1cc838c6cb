"""Runs a real Kafka broker and Kafka's tools, also on partition directories that tierd wrote.

Needs Java 25 and Maven. The jars are downloaded once from Maven Central (kit/java/pom.xml) into `$TIERD_KAFKA_HOME` or
`~/.cache/tierd-tests`. Without Java or Maven, a test that calls `jars()` is skipped, or fails if CI=true.
`running` starts the current Kafka in KRaft mode; `running_with_zookeeper` starts one of `ZOOKEEPER_VERSIONS`.
"""

import functools
import os
import re
import shutil
import signal
import socket
import subprocess
import tempfile
import threading
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from queue import Empty, Queue

import pytest
from kio.schema.metadata.v1.request import MetadataRequest

from kit.checkers.kafka_responses import LATEST, KafkaConnection
from kit.harnesses.daemon_ops import until
from kit.paths import KIT
from kit.ports import free_ports
from tierd.base.ids import Uuid
from tierd.storage.format import file_names
from tierd.storage.format.metadata_files import parse_epochs, parse_meta_properties, parse_partition_metadata

JAVA = KIT / "java"
NODE_ID = 1
VOTERS = "controller.quorum.voters"
START_S = 180
TOOL_S = 90
ZOOKEEPER_VERSIONS = ("2.8.2", "3.9.1")
_STARTED = re.compile(r"Kafka Server started|\[KafkaServer id=\d+\] started")
QUICK_START = (
    "-Xmx512m",
    "-XX:+UseSerialGC",
    "-XX:TieredStopAtLevel=1",
    "-XX:+UnlockDiagnosticVMOptions",
    "-XX:-BytecodeVerificationRemote",
)
"""These flags make the JVM start quickly but run slowly. Benchmarks must use others."""
_CACHE = Path.home() / ".cache" / "tierd-tests"
CLASS_ARCHIVE = _CACHE / "kafka-classes.jsa"
"""See `class_archive.py`."""
_SHARING = (f"-XX:SharedArchiveFile={CLASS_ARCHIVE}", "-Xlog:cds*=off") if CLASS_ARCHIVE.exists() else ()
FLAGS = (*QUICK_START, *_SHARING)
_LOGGING = (
    "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
    "-Dorg.slf4j.simpleLogger.log.kafka.server.KafkaRaftServer=info",
    "-Dorg.slf4j.simpleLogger.log.kafka.server.KafkaServer=info",
)

LOADING = tuple(
    f"-Dorg.slf4j.simpleLogger.log.{name}=info" for name in ("kafka.log.LogManager", "org.apache.kafka.storage")
)
"""Enables detailed logging of log loading and recovery."""

_WARNING = re.compile("WARN|ERROR|Recovering unflushed|[Rr]ebuilding (?!producer state)|[Cc]orrupt|[Tt]runcat")
_HARMLESS = re.compile(
    "controller activation|log.cleaner.enable` is deprecated|"
    # the JVM's notices that Kafka calls a deprecated method and loads native libraries
    "^WARNING: (.*sun.misc.Unsafe|Please consider reporting this to the maintainers)|"
    "^WARNING: (.*java.lang.System|Use --enable-native-access|Restricted methods will be blocked)|"
    # coordinators start loading during the first leader epoch, and then restart
    "Stopped loading .* no longer the leader"
)


@functools.cache
def jars(version: str | None = None) -> Path:
    """The directory with Kafka's jars, downloaded on first use. Skips or fails the test if that is not possible.

    *version* selects a release before 4.0, including its ZooKeeper server. The default is the version in pom.xml.
    """
    configured = os.environ.get("TIERD_KAFKA_HOME")
    if version is None:
        home = Path(configured or _CACHE / f"kafka-{_read_current_version()}")
        project = ["-f", str(JAVA / "pom.xml")]
    else:
        home = Path(configured or _CACHE) / f"kafka-{version}"
        project = ["-f", str(JAVA / "pom-zookeeper.xml"), f"-Dkafka.version={version}"]
    libs = home / "libs"
    _require("java")
    if not list(libs.glob("kafka_*.jar")):
        _require("mvn")
        _download(project, home, libs)
    return libs


def fetch_additional_jars(pom: Path) -> Path:
    """The directory with the dependencies of *pom*, in which `kafka.version` is the current version."""
    home = jars().parent
    libs = home / f"additional-{zlib.crc32(pom.read_bytes()):08x}"
    if not libs.exists():
        _require("mvn")
        _download(["-f", str(pom), f"-Dkafka.version={_read_current_version()}"], home, libs)
    return libs


def _read_current_version() -> str:
    found = re.search(r"<kafka.version>(.*)<", (JAVA / "pom.xml").read_text())
    assert found is not None
    return found[1]


def _require(program: str) -> None:
    if shutil.which(program):
        return
    reason = f"{program} is not installed: a real Kafka needs Java 25 and Maven"
    if os.environ.get("CI") == "true":
        pytest.fail(reason)
    pytest.skip(reason)


def _download(project: Sequence[str], home: Path, libs: Path) -> None:
    """Download atomically, so that concurrent test runs are safe."""
    home.mkdir(parents=True, exist_ok=True)
    partial = Path(tempfile.mkdtemp(dir=home, prefix="libs-"))
    command = ["mvn", "-q", "-B", *project, "dependency:copy-dependencies"]
    done = subprocess.run([*command, f"-DoutputDirectory={partial}"], capture_output=True, text=True, check=False)
    if done.returncode:
        shutil.rmtree(partial)
        pytest.fail(f"Maven could not fetch Kafka's jars: {done.stdout[-2000:]}{done.stderr[-2000:]}")
    _publish(partial, libs)


def _publish(partial: Path, target: Path) -> None:
    partial.chmod(0o755)
    try:
        partial.rename(target)
    except OSError:  # another run was first
        shutil.rmtree(partial)


def compile_class(name: str) -> Path:
    """Return the directory with the classes of kit/java/*name*.java. Each version of the source is compiled once."""
    source = JAVA / f"{name}.java"
    classes = jars().parent / f"{name}-{zlib.crc32(source.read_bytes()):08x}"
    if not classes.exists():
        _require("javac")
        partial = Path(tempfile.mkdtemp(dir=classes.parent, prefix="classes-"))
        compiler = ["javac", *(f"-J{flag}" for flag in QUICK_START), "-proc:none"]
        subprocess.run([*compiler, "-cp", f"{jars()}/*", "-d", partial, source], check=True)
        _publish(partial, classes)
    return classes


def prepare_program(name: str) -> tuple[str, ...]:
    """Return the arguments with which `java` runs kit/java/*name*.java. They replace an earlier class path."""
    return "-cp", f"{jars()}/*:{compile_class(name)}", name


def java(
    *arguments: str | Path,
    stdin: str | None = None,
    timeout_s: float = TOOL_S,
    check: bool = True,
    version: str | None = None,
) -> str:
    """Run a class with Kafka on the class path, and return its output.

    With *check*, a non-zero exit code fails the test and shows the output.
    """
    command = ["java", *FLAGS, *_LOGGING, "-cp", f"{jars(version)}/*", *map(str, arguments)]
    done = subprocess.run(
        command,
        input=stdin,
        stdin=subprocess.DEVNULL if stdin is None else None,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=timeout_s,
        check=False,
    )
    if check and done.returncode:
        pytest.fail(f"{arguments[:3]} ended with {done.returncode}:\n{done.stdout[-4000:]}")
    return done.stdout


def dump_log_segments(*files: Path) -> str:
    """Return the output of Kafka's DumpLogSegments for these segment, index and snapshot files."""
    named = ",".join(map(str, files))
    return java("org.apache.kafka.tools.DumpLogSegments", "--deep-iteration", "--print-data-log", "--files", named)


@dataclass(slots=True)
class Kafka:
    """One KRaft node on loopback. `home` holds its configuration, data and log. It is stopped by process id."""

    home: Path
    settings: Mapping[str, str] = field(default_factory=dict)
    flags: Sequence[str] = FLAGS
    port: int = 0
    controller_port: int = 0
    version: str | None = None
    """See `jars`."""
    _process: subprocess.Popen[str] | None = None

    @property
    def data(self) -> Path:
        return self.home / "data"

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    @property
    def log(self) -> Path:
        return self.home / "broker.log"

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    @property
    def is_running(self) -> bool:
        return self._process is not None

    @property
    def configuration(self) -> Path:
        return self.home / "server.properties"

    def configure(self) -> None:
        """Allocate ports and write the configuration."""
        self.home.mkdir(parents=True, exist_ok=True)
        if not self.port:
            self.port, self.controller_port = free_ports(2)
        self.configuration.write_text("".join(f"{key}={value}\n" for key, value in self._configured().items()))

    def format(self) -> None:
        """Write the configuration and an empty data directory."""
        self.configure()
        quorum = [] if VOTERS in self.settings else ["--standalone"]
        cluster = Uuid(b"\x01" + os.urandom(15))  # an id must not begin with '-' on a command line
        arguments = ("format", *quorum, "-t", str(cluster), "-c", self.configuration)
        java("kafka.tools.StorageTool", *arguments, version=self.version)

    def start(self) -> Kafka:
        """Start or restart the broker, and wait until it is ready."""
        if not (self.data / file_names.META_PROPERTIES).exists():
            self.format()
        jvm = ["java", *self.flags, *_LOGGING, "-cp", f"{jars(self.version)}/*"]
        command = [*jvm, "kafka.Kafka", str(self.configuration)]
        self._process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        started: Queue[bool] = Queue()
        threading.Thread(target=self._pump, args=(self._process, started), daemon=True).start()
        try:
            answers = started.get(timeout=START_S)
        except Empty:
            answers = False
        if not answers:
            self.kill()
            pytest.fail(f"Kafka did not start:\n{self.log.read_text()[-4000:]}")
        return self

    def log_warnings(self) -> list[str]:
        """Return the log lines with warnings and errors, and those about recovering, rebuilding or truncating logs."""
        lines = self.log.read_text().splitlines()
        return [line for line in lines if _WARNING.search(line) and not _HARMLESS.search(line)]

    def recovered_nothing(self, logs: int) -> bool:
        """Whether the broker loaded *logs* logs as cleanly shut down, without recovery."""
        return f"Skipping recovery of {logs} logs from {self.data}" in self.log.read_text()

    def stop(self) -> None:
        """Shut the broker down cleanly."""
        self._end(signal.SIGTERM)

    def kill(self) -> None:
        self._end(signal.SIGKILL)

    def tool(self, name: str, *arguments: str, stdin: str | None = None, timeout_s: float = TOOL_S) -> str:
        """Run `org.apache.kafka.tools.<name>` against this broker."""
        tool = f"org.apache.kafka.tools.{name}"
        return java(tool, "--bootstrap-server", self.address, *arguments, stdin=stdin, timeout_s=timeout_s)

    def _end(self, how: signal.Signals) -> None:
        if self._process is not None:
            self._process.send_signal(how)
            self._process.wait(START_S)
            self._process = None

    def _pump(self, process: subprocess.Popen[str], started: Queue[bool]) -> None:
        assert process.stdout is not None
        with self.log.open("a") as log, process.stdout:
            for line in process.stdout:
                log.write(line)
                log.flush()
                if _STARTED.search(line):
                    started.put(True)
        started.put(False)

    def _configured(self) -> dict[str, str]:
        """Retention and compaction are disabled, so the data directory keeps its content."""
        internal = ("offsets.topic", "transaction.state.log", "share.coordinator.state.topic")
        single = {f"{topic}.{key}": "1" for topic in internal for key in ("replication.factor", "num.partitions")}
        return {
            "process.roles": "broker,controller",
            "node.id": str(NODE_ID),
            "controller.quorum.bootstrap.servers": f"127.0.0.1:{self.controller_port}",
            "listeners": f"PLAINTEXT://{self.address},CONTROLLER://127.0.0.1:{self.controller_port}",
            "advertised.listeners": f"PLAINTEXT://{self.address}",
            "listener.security.protocol.map": "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT",
            "controller.listener.names": "CONTROLLER",
            "inter.broker.listener.name": "PLAINTEXT",
            "log.dirs": str(self.data),
            "log.retention.ms": "-1",
            "log.cleaner.enable": "false",
            "group.initial.rebalance.delay.ms": "0",
            "transaction.state.log.min.isr": "1",
            "share.coordinator.state.topic.min.isr": "1",
            **single,
            **self.settings,
        }


@dataclass(slots=True)
class ZooKeeperKafka(Kafka):
    """A ZooKeeper-mode broker. Its id is generated (1001, 1002, ...) unless `settings` has `broker.id`."""

    zookeeper: str = ""
    """The address of a running ZooKeeper server."""

    def format(self) -> None:
        """Write the configuration. The broker creates its data directory itself."""
        self.configure()

    def start(self) -> Kafka:
        """Also wait for the controller's first metadata update, which can arrive after the broker logs "started".

        Until then it lists no brokers. After one such response, librdkafka's admin client waits until it times out.
        """
        Kafka.start(self)
        until("the broker knows the controller", self._knows_controller, timeout_s=START_S)
        return self

    def _knows_controller(self) -> bool:
        with KafkaConnection(self.address, START_S) as connection:
            metadata = connection.call(MetadataRequest(topics=()))
        return metadata.controller_id >= 0 and any(broker.port == self.port for broker in metadata.brokers)

    def _configured(self) -> dict[str, str]:
        internal = ("offsets.topic", "transaction.state.log")
        single = {f"{topic}.{key}": "1" for topic in internal for key in ("replication.factor", "num.partitions")}
        return {
            "zookeeper.connect": self.zookeeper,
            "zookeeper.connection.timeout.ms": str(START_S * 1000),
            "listeners": f"PLAINTEXT://{self.address}",
            "log.dirs": str(self.data),
            "log.retention.ms": "-1",
            "log.cleaner.enable": "false",
            "group.initial.rebalance.delay.ms": "0",
            "transaction.state.log.min.isr": "1",
            **single,
            **self.settings,
        }


@contextmanager
def running_zookeeper(home: Path, version: str) -> Iterator[str]:
    """Run the ZooKeeper server of Kafka *version* with its data in *home*, and yield its address."""
    home.mkdir(parents=True, exist_ok=True)
    (port,) = free_ports(1)
    configuration, log = home / "zookeeper.properties", home / "zookeeper.log"
    configuration.write_text(
        f"dataDir={home / 'data'}\nclientPortAddress=127.0.0.1\nclientPort={port}\nadmin.enableServer=false\n"
    )
    jvm = ["java", *FLAGS, *_LOGGING, "-Dzookeeper.jmx.log4j.disable=true", "-cp", f"{jars(version)}/*"]
    command = [*jvm, "org.apache.zookeeper.server.ZooKeeperServerMain", str(configuration)]
    with log.open("a") as output:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.STDOUT)

    def is_listening() -> bool:
        assert process.poll() is None, f"ZooKeeper did not start:\n{log.read_text()[-4000:]}"
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    try:
        until("ZooKeeper listens", is_listening, timeout_s=START_S)
        yield f"127.0.0.1:{port}"
    finally:
        process.kill()
        process.wait(START_S)


@contextmanager
def running_with_zookeeper(
    home: Path, version: str, settings: Mapping[str, str] | None = None
) -> Iterator[ZooKeeperKafka]:
    """Run a new Kafka *version* and its ZooKeeper server in *home*. Both are stopped at the end.

    To upgrade the broker, call `stop`, change `version` or `settings`, then call `configure` and `start`.
    """
    with running_zookeeper(home / "zookeeper", version) as zookeeper:
        kafka = ZooKeeperKafka(home, settings or {}, version=version, zookeeper=zookeeper)
        with _stopped_on_exit(kafka):
            kafka.start()
            yield kafka


@contextmanager
def running(home: Path, settings: Mapping[str, str] | None = None, flags: Sequence[str] = FLAGS) -> Iterator[Kafka]:
    """A fresh Kafka in *home*, stopped at the end. *flags* are the JVM's."""
    with _stopped_on_exit(Kafka(home, settings or {}, flags)) as kafka:
        yield kafka.start()


@contextmanager
def opened(
    home: Path, source: Path, topics: Sequence[str], settings: Mapping[str, str] | None = None
) -> Iterator[Kafka]:
    """Run a Kafka that serves copies of the partition directories of *topics* in *source*.

    Its leader epoch is above all of theirs. Checkpoints and the clean shutdown marker are copied if they exist. Log
    loading is logged in detail, for `log_warnings` and `recovered_nothing`.
    """
    with _stopped_on_exit(Kafka(home, settings or {}, (*FLAGS, *LOADING))) as kafka:
        fill(kafka, source, topics)
        kafka.start()
        until("leads every partition", lambda: _leads(kafka, source, topics), timeout_s=START_S)
        yield kafka


@contextmanager
def formatted(home: Path) -> Iterator[Kafka]:
    """Yield a Kafka that is formatted but not started, with detailed logging of log loading."""
    with _stopped_on_exit(Kafka(home, {}, (*FLAGS, *LOADING))) as kafka:
        kafka.format()
        yield kafka


def fill(kafka: Kafka, source: Path, topics: Sequence[str]) -> None:
    """Format *kafka* and give it copies of the partition directories of *topics* in *source*."""
    kafka.format()
    meta = parse_meta_properties((kafka.data / file_names.META_PROPERTIES).read_bytes())
    known: list[str] = []
    for topic in topics:
        known += _topic_arguments(source, topic)
    java(*prepare_program("Bootstrap"), kafka.data, str(NODE_ID), str(meta.directory_id), *known)
    for directory in (path for topic in topics for path in _partitions(source, topic).values()):
        shutil.copytree(directory, kafka.data / directory.name)
    for name in (
        file_names.RECOVERY_POINT_CHECKPOINT,
        file_names.REPLICATION_CHECKPOINT,
        file_names.LOG_START_CHECKPOINT,
        file_names.CLEANER_CHECKPOINT,
        file_names.CLEAN_SHUTDOWN,
    ):
        if (source / name).exists():
            shutil.copy(source / name, kafka.data / name)


def _leads(kafka: Kafka, source: Path, topics: Sequence[str]) -> bool:
    """Whether the broker leads all partitions. It logs "started" before its registration has bumped every epoch."""
    with KafkaConnection(kafka.address) as connection:
        return all(
            connection.list_offsets(topic, LATEST, partition=number).leader_epoch > _epoch(source, topic)
            for topic in topics
            for number in _partitions(source, topic)
        )


def _topic_arguments(source: Path, topic: str) -> list[str]:
    """NAME TOPIC_ID PARTITIONS LEADER_EPOCH for Bootstrap.java."""
    partitions = _partitions(source, topic)
    assert partitions, f"no partition of {topic} in {source}"
    topic_id = parse_partition_metadata((partitions[min(partitions)] / file_names.PARTITION_METADATA).read_bytes())
    return [topic, str(topic_id), str(max(partitions) + 1), str(_epoch(source, topic))]


def _epoch(source: Path, topic: str) -> int:
    """Return an epoch above all in which the topic's partitions were written."""
    files = [directory / file_names.LEADER_EPOCH_CHECKPOINT for directory in _partitions(source, topic).values()]
    return (
        max((entry.epoch for file in files if file.exists() for entry in parse_epochs(file.read_bytes())), default=0)
        + 1
    )


def _partitions(source: Path, topic: str) -> dict[int, Path]:
    parsed = ((path, file_names.parse_partition_directory(path.name)) for path in source.iterdir() if path.is_dir())
    return {tp.partition: path for path, tp in parsed if tp is not None and tp.topic == topic}


@contextmanager
def _stopped_on_exit(kafka: Kafka) -> Iterator[Kafka]:
    try:
        yield kafka
    except BaseException:
        kafka.kill()
        raise
    kafka.stop()
