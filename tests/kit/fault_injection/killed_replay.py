"""Runs a tierd command that signals itself at a step of a replay: `killed_replay SIGNAL POINT COUNT OFTEN WORDS...`.

The points, in order: fenced, topic_created, records_sent, records_delivered, checkpoint_sent, checkpoint_delivered,
committing, committed, group_offsets, write_progress and commit_group_offsets. Both producers reach them.
"""

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from kit.paths import TESTS
from kit.servers import fork_server
from tierd.cli.main import run
from tierd.kafka_client.batch_producer import BatchProducer
from tierd.kafka_client.librdkafka_producer import LibrdkafkaProducer
from tierd.recovery.replay import topic_writer
from tierd.recovery.replay.target_cluster import ProgressAppender, TargetCluster
from tierd.recovery.replay.target_groups import TargetGroups

_IN_FLIGHT_S = 0.002
"""The delay of a signal that should hit a request in flight."""


def run_killed(point: str, count: int, *words: str, commit_often: bool = True) -> None:
    """Run `tierd WORDS`, which is killed when it reaches *point* for the *count*-th time.

    With *commit_often*, every batch gets its own transaction.
    """
    command = _build_command(signal.SIGKILL, point, count, commit_often, words)
    done = fork_server.run(command, env=os.environ, timeout_s=240)
    assert done.returncode == -signal.SIGKILL, (point, done.returncode, done.stdout, done.stderr)


@contextmanager
def start_suspended(point: str, count: int, *words: str) -> Iterator[subprocess.Popen]:
    """Yield `tierd WORDS` once it has stopped itself at *point*. SIGCONT continues it."""
    command = _build_command(signal.SIGSTOP, point, count, False, words)
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, cwd=TESTS) as process:
        try:
            change = os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
            assert change.si_code == os.CLD_STOPPED, (point, process.communicate())
            yield process
        finally:
            process.kill()


def _build_command(how, point, count, commit_often, words):
    return [sys.executable, "-m", __name__, how.name, point, str(count), str(int(commit_often)), *words]


def _instrument_producer(kind, reach) -> None:
    fence, send, commit = kind.fence, kind.send, kind.commit

    async def fence_and_reach(self, *arguments):
        await fence(self, *arguments)
        reach("fenced")

    def send_and_reach(self, topic, *arguments):
        is_checkpoint = topic == "tierd-replay-progress"
        if is_checkpoint:
            reach("records_delivered")
        send(self, topic, *arguments)
        reach("checkpoint_sent" if is_checkpoint else "records_sent", _IN_FLIGHT_S)

    async def commit_and_reach(self):
        await self.flush()
        reach("checkpoint_delivered")
        reach("committing", _IN_FLIGHT_S)
        await commit(self)
        reach("committed")

    kind.fence, kind.send, kind.commit = fence_and_reach, send_and_reach, commit_and_reach


def _instrument_request(kind, method, point, reach) -> None:
    original = getattr(kind, method)

    def call_and_reach(self, items, *arguments, **options):
        result = original(self, items, *arguments, **options)
        if items and not options.get("validate_only"):
            reach(point)
        return result

    setattr(kind, method, call_and_reach)


def _main(how: signal.Signals, point: str, count: int, words: list[str]) -> int:
    def reach(name: str, delay_s: float = 0) -> None:
        nonlocal count
        count -= name == point
        if name == point and count == 0:
            if delay_s:
                threading.Timer(delay_s, os.kill, (os.getpid(), how)).start()
            else:
                os.kill(os.getpid(), how)

    for kind in (BatchProducer, LibrdkafkaProducer):
        _instrument_producer(kind, reach)
    _instrument_request(TargetCluster, "create_topics", "topic_created", reach)
    _instrument_request(TargetGroups, "fetch_offsets", "group_offsets", reach)
    _instrument_request(ProgressAppender, "append", "write_progress", reach)
    _instrument_request(TargetGroups, "commit_offsets", "commit_group_offsets", reach)
    return run(words)


if __name__ == "__main__":
    if int(sys.argv[4]):
        topic_writer._MAX_CHECKPOINT_ENTRIES = 1
    sys.exit(_main(signal.Signals[sys.argv[1]], sys.argv[2], int(sys.argv[3]), sys.argv[5:]))
