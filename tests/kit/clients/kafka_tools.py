"""Runs Kafka's command-line tools in one JVM (java/Tools.java), because JVM startup dominates their run time."""

import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from kit.servers import kafka

_LIMIT_S = 60
"""The timeout of one command."""
_PACKAGE = "org.apache.kafka.tools."
_NEEDS_NO_ADDRESS = frozenset({"ProducerPerformance"})
_SUBCOMMAND_FIRST = frozenset({"ClusterTool"})


class ToolResult(NamedTuple):
    status: int
    text: str


@dataclass(frozen=True, slots=True)
class ToolCommand:
    """A tool, its arguments, and the expected result."""

    tool: str
    words: str
    """Separated by spaces. `{at}` is the broker's address, and `{folder}` the directory of input files."""
    expect: str = ""
    """A regular expression to search for in the output, with MULTILINE and DOTALL."""
    expect_failure: bool = False
    """The tool is expected to exit with a non-zero status."""

    def mismatch(self, result: ToolResult) -> str | None:
        """Return a description of how the result differs from the expectation, or None."""
        if (result.status == 0) is not self.expect_failure and re.search(
            self.expect, result.text, re.MULTILINE | re.DOTALL
        ):
            return None
        return f"{self.tool} {self.words}: status {result.status}, output {result.text[-1500:]!r}"


class ToolRunner:
    """Runs commands against the broker at *address*, one at a time."""

    def __init__(self, jvm: subprocess.Popen[bytes], address: str, folder: Path) -> None:
        self._jvm = jvm
        self.address = address
        self._placeholders = {"{at}": address, "{folder}": str(folder)}

    def run(self, tool: str, *words: str) -> ToolResult:
        """*tool* is a class below org.apache.kafka.tools, or a full name."""
        assert self._jvm.stdin is not None
        assert self._jvm.stdout is not None
        name = tool if tool.startswith("kafka.") else _PACKAGE + tool
        at = () if tool in _NEEDS_NO_ADDRESS else ("--bootstrap-server", self.address)
        first, rest = (words[:1], words[1:]) if tool in _SUBCOMMAND_FIRST else ((), words)
        self._jvm.stdin.write("\t".join([name, *first, *at, *rest]).encode() + b"\n")
        self._jvm.stdin.flush()
        head = self._jvm.stdout.readline().split()
        assert len(head) == 2, f"the JVM ended while it ran {name}"
        return ToolResult(int(head[0]), self._jvm.stdout.read(int(head[1])).decode(errors="replace"))

    def check(self, command: ToolCommand) -> str | None:
        """Run a command, and return a description of an unexpected result, or None."""
        words = command.words
        for name, value in self._placeholders.items():
            words = words.replace(name, value)
        return command.mismatch(self.run(command.tool, *words.split()))


@contextmanager
def running(address: str, folder: Path) -> Iterator[ToolRunner]:
    """Skips the test without Java, as `kafka.java` does."""
    command = ["java", *kafka.FLAGS, "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"]
    command += ["--add-opens", "java.base/java.lang=ALL-UNNAMED"]
    command += [*kafka.prepare_program("Tools"), str(_LIMIT_S)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as jvm:
        yield ToolRunner(jvm, address, folder)
        assert jvm.stdin is not None
        jvm.stdin.close()
        assert jvm.wait(_LIMIT_S) == 0
