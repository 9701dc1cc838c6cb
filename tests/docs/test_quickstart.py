"""Runs the commands of the quick start pages as written, with tierd installed from its wheel, and compares the output.

They run in new network and PID namespaces, so the pages' ports are free and no process outlives the test.
"""

import difflib
import re
import shlex
import shutil
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path

import pytest
import zstandard

from kit import installed
from kit.paths import REPOSITORY
from kit.servers import kafka, minio

UNSHARE = ("unshare", "--user", "--map-root-user", "--net", "--pid", "--fork", "--kill-child", "--mount-proc")
LOOPBACK_UP = "import fcntl, socket, struct; fcntl.ioctl(socket.socket(), 0x8914, struct.pack('16sH22x', b'lo', 1))"
"""`ip link set lo up`, without needing iproute2."""
TIMEOUT_S = 270
MARKER = "--- next command ---"
READY = {
    "minio": "grep -qs '^API:' /proc/$!/fd/1",
    "tierd": "tail -n 1 /proc/$!/fd/1 | grep -q '^tierd ready on'",
    "kafka-server-start.sh": "grep -qs 'Kafka Server started' /proc/$!/fd/1",
}
"""What a reader waits for in the output of each background program."""
KAFKA_SCRIPTS = {
    "kafka-storage.sh": "kafka.tools.StorageTool",
    "kafka-server-start.sh": "-Dorg.slf4j.simpleLogger.log.kafka.server.KafkaRaftServer=info kafka.Kafka",
    "kafka-topics.sh": "org.apache.kafka.tools.TopicCommand",
    "kafka-console-producer.sh": "org.apache.kafka.tools.ConsoleProducer",
    "kafka-console-consumer.sh": "org.apache.kafka.tools.consumer.ConsoleConsumer",
}
"""The class that each script runs. The tests have Kafka's jars, but not its `bin` directory."""
ANY_LINES = "..."
VARYING = {
    "SIZE": r"\b[\d.]+ [KMG]iB\b",
    "TIME": r"\d{4}-\d\d-\d\d[T ][\d:.]+Z?",
    "DURATION": r"\b(\d+m )?\d+m?s\b",
    "COUNT": r"\b\d+(?= (requests|pass|warn)\b)",
    "DIRECTORY": r"(?<!\S)/\S+/quickstart\b",
    "HOST": r"(?<=node 1 on )[^,]+",
    "VERSION": r"(?<=tierd )\d[^,]+",
}
"""The parts of the output that differ between runs, hosts and releases."""


@dataclass
class Step:
    """A command of a page, and the output that the page shows for it."""

    page: str
    line_number: int
    command: str
    shown: list[str] = field(default_factory=list)

    @property
    def place(self):
        return f"{self.page}:{self.line_number}"


def read_steps(page):
    steps, in_block = [], False
    for number, line in enumerate((REPOSITORY / page).read_text().splitlines(), 1):
        if line.startswith("```"):
            in_block = line == "```console"
        elif in_block and line.startswith("$ "):
            steps.append(Step(page, number, line[2:]))
        elif in_block and line.startswith("> "):
            steps[-1].command += f"\n{line[2:]}"
        elif in_block:
            steps[-1].shown.append(line)
    return steps


def to_script(steps):
    lines = ["set -eo pipefail", shlex.join([sys.executable, "-c", LOOPBACK_UP])]
    for step in steps:
        lines.append(step.command)
        if step.command.endswith("&"):
            lines.append(f"until {READY[step.command.split()[0]]}; do kill -0 $!; sleep 0.1; done")
        lines.append(f"echo {MARKER}")
    return "\n".join(lines)


def normalize(line):
    line = re.sub(" +", " ", line).rstrip(" ")
    for name, pattern in VARYING.items():
        line = re.sub(pattern, name, line)
    return line


def differences(shown, printed):
    """Return a diff from the lines of a page to those that were printed, or no lines if they match."""
    expected, actual = [normalize(line) for line in shown], [normalize(line) for line in printed]
    pattern = "".join(r"(.*\n)*" if line == ANY_LINES else re.escape(f"{line}\n") for line in expected)
    if re.fullmatch(pattern, "".join(f"{line}\n" for line in actual)):
        return []
    diff = []
    for kind, start, stop, first, last in difflib.SequenceMatcher(None, expected, actual, False).get_opcodes():
        if kind == "equal" or shown[start:stop] == [ANY_LINES]:
            diff += [f"  {line}" for line in shown[start:stop]]
        else:
            diff += [f"- {line}" for line in shown[start:stop]] + [f"+ {line}" for line in printed[first:last]]
    return diff


def follow(steps, tmp_path, programs=None):
    """Run *steps* with the directory *programs* on the PATH, check their output, and return the working directory."""
    if subprocess.run([*UNSHARE, "true"], check=False).returncode != 0:
        pytest.skip("needs user namespaces")
    assert steps
    env = installed.from_wheel().environment | {"HOME": str(tmp_path), "MINIO_UPDATE": "off"}
    if programs:
        env["PATH"] = f"{env['PATH']}:{programs}"
    work = tmp_path / "quickstart"
    work.mkdir()
    transcript = tmp_path / "transcript"
    command = ["timeout", "--signal=KILL", str(TIMEOUT_S), *UNSHARE, "bash", "-c", to_script(steps)]
    with transcript.open("a") as out:
        result = subprocess.run(
            command, cwd=work, env=env, stdin=subprocess.DEVNULL, stdout=out, stderr=out, check=False
        )
    *outputs, unfinished = transcript.read_text().split(f"{MARKER}\n")
    report = []
    for step, output in zip(steps, outputs, strict=False):
        if diff := differences(step.shown, output.splitlines()):
            report += [f"{step.place}: other output (- page, + printed)", f"$ {step.command}", *diff, ""]
    if len(outputs) < len(steps):
        step = steps[len(outputs)]
        report += [f"{step.place}: exit code {result.returncode}", f"$ {step.command}", unfinished]
        report += [f"{log.name}:\n{log.read_text()[-2000:]}" for log in sorted(work.glob("*.log"))]
    if report:
        pytest.fail("\n".join(report), pytrace=False)
    return work


def require_kcat():
    if shutil.which("kcat") is None:
        pytest.skip("needs kcat")


def write_kafka_scripts(directory):
    java = shlex.join(["java", *kafka.FLAGS, "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"])
    class_path = shlex.quote(f"{kafka.jars()}/*")
    directory.mkdir()
    for name, arguments in KAFKA_SCRIPTS.items():
        (directory / name).write_text(f'#!/bin/sh\nexec {java} -cp {class_path} {arguments} "$@"\n')
        (directory / name).chmod(0o755)
    return directory


@pytest.mark.e2e
@pytest.mark.s3
def test_own_mode_page_works_as_written(tmp_path):
    require_kcat()
    if minio.command() is None:
        pytest.skip("needs MinIO")
    work = follow(read_steps("docs/start/quickstart.md"), tmp_path, Path(minio.command()).parent)
    restored = list((work / "restored/orders-0").glob("*.log"))
    (uploaded,) = (work / "minio/archive/quickstart").glob("orders-*/0/*.log")
    assert [path.name[:20] for path in restored] == [uploaded.name[:20]]


@pytest.mark.e2e
@pytest.mark.kafka
def test_watch_mode_and_mirror_mode_pages_work_as_written(tmp_path):
    """The mirror's page starts with the broker of watch mode's page, and leaves it unchanged."""
    steps = read_steps("docs/start/quickstart-watch.md")
    at = next(number for number, step in enumerate(steps) if step.command.startswith("tierd "))
    steps[at:at] = [*read_steps("docs/start/quickstart-mirror.md"), Step("", 0, "unset TIERD_CONFIG")]
    work = follow(steps, tmp_path, write_kafka_scripts(tmp_path / "bin"))
    segment = "orders-0/00000000000000000000.log"
    assert (work / "restored-logs" / segment).read_bytes() == (work / "kafka-logs" / segment).read_bytes()
    (mirrored,) = (work / "archive").glob("orders-*/0/*.log")
    assert len(zstandard.decompress(mirrored.read_bytes())) == (work / "kafka-logs" / segment).stat().st_size


@pytest.mark.e2e
def test_archive_mode_page_works_as_written(tmp_path):
    require_kcat()
    work = follow(read_steps("docs/start/quickstart-archive.md"), tmp_path)
    assert [path.relative_to(work).parts[0] for path in work.rglob("orders-*/**/*.log")] == ["bucket"]


@pytest.mark.e2e
def test_transcript_of_the_readme_is_real(tmp_path):
    require_kcat()
    follow(read_steps("README.md"), tmp_path)


def test_varying_parts_and_omitted_lines_match():
    shown = ["wrote /home/user/quickstart/a", "...", "copied: 1 segment, 10.6 KiB"]
    assert differences(shown, ["wrote /tmp/1/quickstart/a", "one", "two", "copied:  1 segment, 9.1 KiB"]) == []


def test_diff_shows_only_the_lines_that_differ():
    shown = ["...", "copied: 1 segment, 10.6 KiB", "topic  state"]
    printed = ["one", "two", "copied: 1 segment, 9.1 KiB", "TOPIC  STATE"]
    assert differences(shown, printed) == ["  ...", f"  {shown[1]}", "- topic  state", "+ TOPIC  STATE"]
