import os
import shlex
import shutil
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from kit.servers import kafka
from kit.servers.watch_daemon import as_another_user

KAFKA_UID = 4242


@pytest.fixture
def shared() -> Iterator[Path]:
    """A directory that Kafka's user can enter, unlike those of pytest."""
    with TemporaryDirectory(prefix="tierd-systemd-") as directory:
        os.chmod(directory, 0o755)
        yield Path(directory)


@pytest.fixture
def broker(shared: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[kafka.Kafka]:
    """A Kafka that runs as an unprivileged user."""
    kafka.jars()
    (shared / "java").write_text(f'#!/bin/sh\nexec {shlex.join(as_another_user())} {shutil.which("java")} "$@"\n')
    (shared / "java").chmod(0o755)
    monkeypatch.setenv("PATH", f"{shared}{os.pathsep}{os.environ['PATH']}")
    (shared / "kafka").mkdir()
    os.chown(shared / "kafka", KAFKA_UID, KAFKA_UID)
    with kafka.running(shared / "kafka") as running:
        yield running
