"""The numbered steps with which the output of a recovery ends."""

from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from tierd.base.shell_command import ShellCommand, Variable, Word
from tierd.base.text import counted
from tierd.tools.restore.access_policy import AccessPlan

STREAMS_ADVICE = "Start those of Kafka Streams without their local state, and without a reset."


@dataclass(frozen=True, slots=True)
class NextStep:
    """The field names are JSON keys."""

    description: str
    commands: Sequence[str] = ()
    """Each runs in a shell as it is, once its variables are set. Empty if the step is manual."""


def format_steps(steps: Sequence[NextStep]) -> Iterator[str]:
    if steps:
        yield "\nNext steps:"
    for number, step in enumerate(steps, 1):
        yield f"{number}. {step.description}"
        yield from (f"     {command}" for command in step.commands)


def to_steps_json(steps: Sequence[NextStep]) -> list[dict[str, Any]]:
    return [asdict(step) for step in steps]


def list_password_steps(access: AccessPlan, servers: Word, client_config: Word | None) -> Iterator[NextStep]:
    """Yield the step for the users that need a password, if there are any. The summary lists their names."""
    if not access.users:
        return
    tool = ShellCommand("kafka-configs.sh").with_options(
        {"--bootstrap-server": servers, "--command-config": client_config, "--alter": True}
    )
    passwords = (Variable("PASSWORD", f"{mechanism}=[password=", "]") for mechanism in access.mechanisms)
    commands = [tool.with_options({"--user": Variable("KAFKA_USER"), "--add-config": item}) for item in passwords]
    users = counted(len(access.users), "user")
    choice = ", with the mechanism of its clients" if len(commands) > 1 else ""
    yield NextStep(f"Set the password of {users}. Run this for each{choice}:", list(map(str, commands)))


def describe_retention_step(topics: int) -> str:
    return f"When the consumers have caught up, apply the retention of {counted(topics, 'topic')}. It deletes records:"
