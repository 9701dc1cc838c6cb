"""Go and JavaScript clients, through small programs. Without their tools, tests are skipped, and in CI they fail."""

import functools
import os
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path

import pytest

from kit.clients.traffic import Message
from kit.paths import KIT

MODULE = KIT / "go"
_KAFKAJS = Path.home() / ".cache/tierd-tests/kafkajs-2.2.4/node_modules"
BUILD_S, RUN_S = 600, 90


def require_go() -> None:
    """Skip the test where Go is missing; with CI=true fail it."""
    if shutil.which("go") is None:
        reason = "go is not installed"
        if os.environ.get("CI") == "true":
            pytest.fail(reason)
        pytest.skip(reason)


def go(*words: str, cwd: Path = MODULE) -> str:
    """Run the `go` tool in the module and return its output."""
    command = ["go", *words]
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, timeout=BUILD_S, check=False)
    assert done.returncode == 0, (command, done.stdout, done.stderr)
    return done.stdout


@functools.cache
def program(name: str = "franz", package: str = ".") -> Path:
    """Build a program and return its path in the test cache. Safe against concurrent test runs."""
    require_go()
    cache_dir = Path.home() / ".cache" / "tierd-tests"
    cache_dir.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=cache_dir) as fresh:
        go("build", "-o", f"{fresh}/{name}", package)
        return Path(fresh, name).rename(cache_dir / name)


def _find_kafkajs() -> list[str]:
    if not (_KAFKAJS / "kafkajs").exists():
        reason = "KafkaJS is not installed; .ci/run shows how"
        if os.environ.get("CI") == "true":
            pytest.fail(reason)
        pytest.skip(reason)
    return ["env", f"NODE_PATH={_KAFKAJS}", "node", str(KIT / "node" / "kafkajs.cjs")]


@dataclass(frozen=True)
class ClientProgram:
    """A program with the commands that kit/go/main.go describes."""

    find_command: Callable[[], list[str]]

    def produce(self, address: str, topic: str, messages: Iterable[Message]) -> None:
        self._run(address, "produce", topic, stdin="".join(map(_line, messages)))

    def consume(self, address: str, topic: str, start: int, stop: int) -> list[Message]:
        return list(map(_message, self._run(address, "consume", topic, start, stop).splitlines()))

    def group(self, address: str, topic: str, group: str, count: int) -> list[Message]:
        return list(map(_message, self._run(address, "group", topic, group, count).splitlines()))

    def offset_at(self, address: str, topic: str, timestamp_ms: int) -> int:
        return int(self._run(address, "time", topic, timestamp_ms))

    def _run(self, *words: object, stdin: str | None = None) -> str:
        command = [*self.find_command(), *map(str, words)]
        done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=RUN_S, check=False)
        assert done.returncode == 0, (command, done.stderr)
        return done.stdout


PROGRAMS = {
    "franz-go": ClientProgram(lambda: [str(program())]),
    "kafka-go": ClientProgram(lambda: [str(program("segmentio", "./segmentio"))]),
    "KafkaJS": ClientProgram(_find_kafkajs),
}


def _line(m: Message) -> str:
    return f"{m.offset} {m.key.hex()} {m.value.hex()} {m.timestamp_ms}\n"


def _message(line: str) -> Message:
    offset, key, value, timestamp_ms = line.split(" ")
    return Message(int(offset), bytes.fromhex(key), bytes.fromhex(value), int(timestamp_ms))
