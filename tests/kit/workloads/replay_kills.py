"""Kills a replay with group offsets at ten different steps, and checks what the target has at the end."""

from pathlib import Path

from kit.fault_injection.killed_replay import run_killed
from kit.harnesses.replay import Target, contents, random_source, unread
from tierd.cli.main import run

_KILLS = (
    ("create_topic", 1),
    ("records_delivered", 1),
    ("checkpoint_delivered", 2),
    ("fenced", 1),
    ("committed", 1),
    ("record_queued", 40),
    ("checkpoint_queued", 2),
    ("committing", 1),
    ("group_offsets", 1),
    ("commit_group_offsets", 1),
)


def check_replay_survives_ten_kills(folder: Path, bootstrap: str) -> None:
    source, target = random_source(folder, 3, 120), Target(bootstrap)
    groups = {f"replayed-{n}": {log.partition: log.end * n // 3 for log in source.logs} for n in range(4)}
    source.commit(groups)
    words = ["replay", "t", "--remote", source.url, "--bootstrap", bootstrap, "--to-topic", "replayed", "--groups"]
    words += ["--timeout", "90s"]
    for point, count in _KILLS:
        run_killed(point, count, *words)
    assert run(words) == 0
    received = target.read("replayed")
    assert contents(received) == contents(source.records)
    assert contents(target.read("replayed", "read_uncommitted")) != contents(received)
    for group, offsets in groups.items():
        committed = target.committed(group, "replayed")
        assert committed.keys() == offsets.keys()
        assert unread(received, committed) == unread(source.records, offsets)
