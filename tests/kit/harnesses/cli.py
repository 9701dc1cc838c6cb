"""Runs a tierd command in this process, optionally against a fake control socket."""

import json
import re
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tierd.cli.main import run


@dataclass(frozen=True)
class CliResult:
    code: int
    out: str
    err: str

    @property
    def other_err(self) -> str:
        """The standard error without the note on the end of the archive, which follows every unbounded read."""
        return re.sub(r"(?m)^note: .*any later records have not been uploaded.*\n", "", self.err)


def tierd(capsys: pytest.CaptureFixture[str], *words: str | Path) -> CliResult:
    """Run `tierd WORDS` and return its exit code and output."""
    capsys.readouterr()
    code = run([str(word) for word in words])
    out, err = capsys.readouterr()
    return CliResult(code, out, err)


@contextmanager
def fake_daemon(state: Path, *answers: dict[str, Any]) -> Iterator[list[dict[str, Any]]]:
    """Fake a daemon at *state* that replies to one request with these lines. Yields the list of received requests."""
    got: list[dict[str, Any]] = []
    state.mkdir(parents=True, exist_ok=True)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(state / "control.sock"))
        listener.listen(1)

        def serve() -> None:
            connection, _ = listener.accept()
            with connection, connection.makefile("rwb") as stream:
                got.append(json.loads(stream.readline()))
                del got[0]["version"]
                for answer in answers:
                    stream.write(json.dumps(answer).encode() + b"\n")

        thread = threading.Thread(target=serve, daemon=True)  # must not block the exit if no request comes
        thread.start()
        yield got
        thread.join(10)
