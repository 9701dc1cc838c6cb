"""Runs the commands of the quick starts as written, with tierd installed from its wheel, and compares the output.

They run in new network and PID namespaces, so the pages' ports are free and no process outlives the test. Where a page
relies on time passing, as in its `sleep` commands, the test waits for the event instead.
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

from kit import installed
from kit.paths import REPOSITORY
from kit.servers import kafka, minio

TIMEOUT_S = 570
pytestmark = pytest.mark.timeout(TIMEOUT_S + 180)

UNSHARE = ("unshare", "--user", "--map-root-user", "--net", "--pid", "--fork", "--kill-child", "--mount-proc")
LOOPBACK_UP = "import fcntl, socket, struct; fcntl.ioctl(socket.socket(), 0x8914, struct.pack('16sH22x', b'lo', 1))"
"""`ip link set lo up`, without needing iproute2."""
MIRROR_PAGE = "docs/modes/mirror-mode.md"
MARKER = "--- next command ---"
READY = {
    "minio": "grep -qs '^API:' /proc/$!/fd/1",
    "tierd": "tail -n 1 /proc/$!/fd/1 | grep -q '^tierd ready '",
    "kafka-server-start.sh": "grep -qs 'Kafka Server started' /proc/$!/fd/1",
}
"""What a reader waits for in the output of each background program."""
IS_ARCHIVED = """
import json, sys
status, since_ms = json.load(sys.stdin), int(sys.argv[1])
point_ms = status["recovery_point"]["exact_offsets_ms"] or 0
sys.exit(status["wal"]["at_risk_ms"] != 0 or (status["mode"] == "mirror" and point_ms < since_ms + 1000))
"""
"""Succeeds once the bucket has all that happened before a time. A cut can be up to 500 ms before the recovery point."""
SLEEP = (
    "since=$(date +%s%3N); "
    f"until tierd status --json | {shlex.join([sys.executable, '-c', IS_ARCHIVED])} $since; do sleep 0.5; done"
)
JOB_NOTICE = re.compile(
    r"^(bash: line \d+: +\d+ Killed|\[\d+\][+-]? +(Done|Exit \d+|Killed|Terminated)) .*\n", re.MULTILINE
)
"""What the shell prints when a background job has ended."""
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
    "OWNER": r"host [^,]+, directory [\w-]+",
    "ID": r"(?<=Kafka cluster )[\w-]{22}",
    "SIZE": r"\b[\d.]+ [KMG]iB\b",
    "TIME": r"\d{4}-\d\d-\d\d[T ][\d:.]+Z?",
    "DURATION": r"\b(\d+m )?\d+m?s\b",
    "EPOCH_MS": r"\b\d{13} ms\b",
    "COUNT": r"\b\d+(?= (requests|pass|warn)\b)",
    "DIRECTORY": r"(?:(?<!\S)|(?<=file:))/\S+/quickstart\b",
    "HOST": r"(?<=node 1 on )[^,]+",
    "VERSION": r"(?<=tierd )\d[^,]+",
    "SKIPPED_CHECKS": r"(?<=\d fail).*",
    "GROUP_SNAPSHOT": r"1 group \(1 (equal|behind)\)",
    "RECOVER": r"`tierd serve --recover( --take-over)?`",
    "SOURCE_OF_POINT": r"includes the write-ahead log$|held back only by the interval between node reports$",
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
    """With job control, as in a terminal, `kill %tierd` signals the daemon's child processes too."""
    lines = ["set -meo pipefail", shlex.join([sys.executable, "-c", LOOPBACK_UP])]
    for step in steps:
        program, *arguments = step.command.split()
        if program == "sleep":
            lines.append(SLEEP)
        elif step.command.startswith("kill -9 "):
            lines += [f"groups=$(jobs -p {' '.join(arguments[1:])})", step.command]
            lines.append("for group in $groups; do while kill -0 -- -$group 2> /dev/null; do sleep 0.1; done; done")
        else:
            lines.append(step.command)
        if step.command.endswith("&"):
            lines.append(f"until {READY[program]}; do kill -0 $!; sleep 0.1; done")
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
    *outputs, unfinished = JOB_NOTICE.sub("", transcript.read_text()).split(f"{MARKER}\n")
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
    work = follow(read_steps("docs/modes/own-mode.md"), tmp_path, Path(minio.command()).parent)
    uploaded = (work / "minio/archive/quickstart").glob("orders-*/0/*.log")
    assert {int(path.name[:20]) for path in uploaded} >= {0, 1000}


@pytest.mark.e2e
@pytest.mark.kafka
def test_mirror_mode_page_works_as_written(tmp_path):
    work = follow(read_steps(MIRROR_PAGE), tmp_path, write_kafka_scripts(tmp_path / "bin"))
    assert len(list((work / "bucket").glob("orders-*/0/*.log"))) == 1  # the other records came from the WAL


def test_mirror_mode_page_runs_the_documented_replay_and_the_steps_that_it_prints():
    replay, *later = (step for step in read_steps(MIRROR_PAGE) if step.command.startswith("tierd replay "))
    selection = replay.command.partition("--remote")[0]
    assert selection in (REPOSITORY / "docs/recover/lost-kafka-cluster.md").read_text()
    assert [line.strip() for line in replay.shown if line.startswith(" ")] == [step.command for step in later]


@pytest.mark.e2e
@pytest.mark.kafka
def test_watch_mode_page_works_as_written(tmp_path):
    work = follow(read_steps("docs/modes/watch-mode.md"), tmp_path, write_kafka_scripts(tmp_path / "bin"))
    segment = "orders-0/00000000000000000000.log"
    assert (work / "restored-logs" / segment).read_bytes() == (work / "kafka-logs" / segment).read_bytes()


@pytest.mark.e2e
def test_archive_mode_page_works_as_written(tmp_path):
    require_kcat()
    work = follow(read_steps("docs/modes/archive-mode.md"), tmp_path)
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
