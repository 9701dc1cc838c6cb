"""Times the commands that have no row of their own. Those that never open an archive or its catalog are left out.

Each table maps a name to a command for `Session.run`.
"""

from collections.abc import Mapping

from bench.aged.session import Session, check

_ONE_HOUR = "--since {middle} --until {after_middle}"


def _on_daemon(commands: Mapping[str, str]) -> dict[str, str]:
    return {name: f"{command} -c {{config}}" for name, command in commands.items()}


def _on_bucket(commands: Mapping[str, str]) -> dict[str, str]:
    return {name: f"{command} --remote {{remote}}" for name, command in commands.items()}


def _as_named(*commands: str) -> dict[str, str]:
    return {command.replace(" {topic}", ""): command for command in commands}


DAEMON = {
    "own": _on_daemon(
        _as_named(
            *("status", "topics list", "topics describe {topic}", "why {topic} --remote", "doctor", "config check"),
            *("config reload", "copy --wait --roll", "evict", "pause", "resume", "retention", "gaps list"),
            *("keys list", "cost --no-listing"),
        )
    ),
    "mirror": _on_daemon(_as_named("status", "doctor", "retention")),
    "watch": _on_daemon(_as_named("status", "doctor", "retention")),
    "archive": {"status": "status --state {home}/state"},
}
"""By mode, the commands for a running daemon that need not depend on the age."""

BUCKET = {
    "own": _on_bucket(
        _as_named("ls", "groups", "cat {topic} --last 1")
        | {
            "status --remote": "status",
            "cat, one hour": f"cat {{topic}} {_ONE_HOUR}",
            "export, one hour": f"export {{topic}} {_ONE_HOUR} --format jsonl --to {{home}}/hour",
        }
    ),
    "mirror": _on_bucket(
        {
            "verify --source": "verify --source {kafka.address}",
            "replay, one hour": f"replay {{topic}} {_ONE_HOUR} --bootstrap {{kafka.address}} --to-topic hour",
        }
    ),
    "watch": _on_bucket({"import": "import --from {kafka.data} --state {home}/state"}),
}
"""The same, for those that need only the bucket."""

BUCKET_LISTING = _on_bucket(_as_named("ls --check", "index {topic} --dry-run") | {"retention --remote": "retention"})
DAEMON_LISTING = _on_daemon(
    _as_named(
        "cost",
        "topics alter {topic} --retention 1d --dry-run",
        "topics delete {topic} --dry-run",
        "erase {topic} --dry-run",
    )
)
STOPPED = _on_daemon(
    {
        "rebuild": "rebuild",
        "relocate --dry-run": "relocate --dry-run --remote {remote}",
        "retention, stopped": "retention",
        "status, stopped": "status",
    }
)
ERASING = _on_daemon({"erase --before": "erase {topic} --before {middle} --yes", "erase": "erase {topic} --yes"})
_ACCEPT = {"gaps accept": "gaps accept {topic}-0 --why lost"}
GAPS = {
    "own": _on_daemon(_ACCEPT | {"gaps acknowledge": "gaps acknowledge {topic} --why seen"}),
    "mirror": _on_daemon(_as_named("refetch {topic} --dry-run", "refetch {topic}")),
    "watch": _on_daemon(_ACCEPT),
}
"""By mode, the commands that follow the loss of a segment."""

READING = _on_bucket(
    _as_named("verify", "verify --deep", "cat {topic}")
    | {
        "export": "export {topic} --format jsonl --to {home}/exported",
        "restore": "restore --to {home}/restored",
        "replay": "replay {topic} --bootstrap {kafka.address} --to-topic replayed",
        "export-metadata": "export-metadata --to {home}/metadata",
        "index": "index {topic}",
        "cat --key": "cat {topic} --key absent",
    }
)
"""The commands that send a request for every segment, and then one that uses the key index."""


def measure_commands(session: Session, commands: Mapping[str, str]) -> None:
    """Every command must exit with 0, and `cat` must print the selected records."""
    archive = session.archive
    records = {
        "cat": archive.partitions * archive.end_offset,
        "cat, one hour": archive.partitions * archive.topic.segment_records,
        "cat --last 1": 1,
        "cat --key": 0,
    }
    for name, command in commands.items():
        session.expand(command)  # starts the source, if needed, before the time starts
        with session.step(f"`{name}`") as result:
            output = session.run(result.used, command)
            if name in records:
                check("records", output.count("\n"), records[name])
