"""A slow startup extends systemd's timeout for as long as it makes progress."""

import asyncio
import socket
from pathlib import Path

import pytest

from tierd.daemon.startup import progress
from tierd.daemon.startup.progress import StartupProgress, SystemdNotifier


def test_status_is_sent_and_timeout_extended_only_on_progress(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("FIRST_POLL_S", "POLL_S"):
        monkeypatch.setattr(progress, name, 0.001)
    path = tmp_path / "notify"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(str(path))
        systemd.settimeout(60)
        notifier = SystemdNotifier({"NOTIFY_SOCKET": str(path)})
        start = StartupProgress(notifier)
        texts = iter(("scanning the bucket", "scanning the bucket", "starting partitions: 1 of 2"))

        async def run() -> None:
            work: asyncio.Future[None] = asyncio.get_running_loop().create_future()

            def text() -> str:
                now = next(texts, None)
                if now is None:
                    work.set_result(None)
                return now or "starting partitions: 2 of 2"

            start.begin_phase(text)
            await start.report_until_done(work)

        asyncio.run(run())
        received = [systemd.recv(1000).decode() for _ in range(4)]
        systemd.setblocking(False)
        with pytest.raises(BlockingIOError):
            systemd.recv(1000)
        notifier.close()
    extension = f"EXTEND_TIMEOUT_USEC={progress.EXTEND_MS * 1000}"
    assert received == ["STATUS=scanning the bucket", extension, "STATUS=starting partitions: 1 of 2", extension]
