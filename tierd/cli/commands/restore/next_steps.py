"""What the operator does after `tierd restore`."""

from collections.abc import Iterator

from tierd.base.shell_command import ShellCommand, Variable, quote
from tierd.cli.common.command_line import BUCKET_OPTIONS, parse_running_command
from tierd.cli.common.next_steps import STREAMS_ADVICE, NextStep, describe_retention_step, list_password_steps
from tierd.config.forgotten_units import add_unit
from tierd.daemon.offline.restore.writer import ZOOKEEPER_COMMANDS
from tierd.tools.replay.target_settings import SettingsScope
from tierd.tools.restore.result import RestoreResult
from tierd.tools.restore.skipped_settings import group_topics
from tierd.tools.restore.target import RestoreTarget
from tierd.tools.restore.topic_settings import SkipKind, SkippedSetting

_BOOTSTRAP = Variable("BOOTSTRAP")
_TOPIC_OPTIONS = ("--exclude-topic", "--include-deleted", "--until")
_CUT_OPTIONS = ("--consistent", "--no-consistent", "--live-only", "--no-live-only", "--assume-archived")


def list_next_steps(result: RestoreResult, target: RestoreTarget, *, has_keys: bool) -> Iterator[NextStep]:
    """A dry run has none."""
    if result.restored is None:
        return
    request = result.job.asked
    if request.zookeeper_broker is not None:
        shell = f"zookeeper-shell.sh {quote(Variable('ZOOKEEPER'))} < {quote(target.state_dir / ZOOKEEPER_COMMANDS)}"
        yield NextStep("Before the broker's first start, create the topics:", [shell])
    if request.is_for_kafka:
        yield NextStep("Start Kafka.")
    else:
        needed = [] if request.keep_ids else ["a new prefix"]
        if has_keys:
            needed.append("an encryption key")
        condition = f", with {' and '.join(needed)}" if needed else ""
        yield NextStep(f"Start tierd on {quote(target.data_dir)}{condition}.")
    if result.access.plan is not None:
        yield from list_password_steps(result.access.plan, _BOOTSTRAP, _find_client_config(result))
    if request.consistent and result.groups is not None:
        yield NextStep(f"Start the applications. {STREAMS_ADVICE}")
    postponed = {
        name: limits
        for name, topic in result.settings.topics.items()
        if (limits := [item for item in topic.skipped if item.kind is SkipKind.DELETES_RECORDS])
    }
    if postponed and request.is_for_kafka:
        yield NextStep(describe_retention_step(len(postponed)), [str(_build_replay_command(result))])
    elif postponed:
        yield NextStep(describe_retention_step(len(postponed)), list(_format_alter_commands(postponed, target)))


def _find_client_config(result: RestoreResult) -> Variable | None:
    """A cluster that had users or ACLs will need a login."""
    file = result.access.archived.file
    has_logins = file is not None and bool(file.acls.rows or file.users.rows)
    return Variable("CLIENT_CONFIG") if has_logins else None


def _build_replay_command(result: RestoreResult) -> ShellCommand:
    """Build the `tierd replay` command that applies the topic settings.

    `tierd replay` has the client of a running cluster. The command selects the same topics, and sends no records.
    """
    request = result.job.asked
    # A replay omits the id from the target of an earlier topic that is named exactly, but not of one that is matched.
    with_id = {item.topic.name for item in result.plan.topics if item.topic.name != item.topic.original_name}
    wanted = tuple(f"{name}*" if name in with_id else name for name in request.wanted)
    carried = (*_TOPIC_OPTIONS, *_CUT_OPTIONS, *BUCKET_OPTIONS)
    command = ShellCommand("tierd replay", wanted).with_options({"--all": not wanted})
    if request.ends and "--no-consistent" not in (option[0] for option in parse_running_command().options):
        command = command.with_options({"--no-consistent": True})
    return command.with_options_of(parse_running_command(), carried).with_options(
        {
            "--as-of": None if request.as_of_ms is None else str(request.as_of_ms),
            "--bootstrap": _BOOTSTRAP,
            "--client-config": _find_client_config(result),
            "--apply-settings": SettingsScope.ALL,
        }
    )


def _format_alter_commands(postponed: dict[str, list[SkippedSetting]], target: RestoreTarget) -> Iterator[str]:
    for names, settings in group_topics(postponed):
        topic = names[0] if len(names) == 1 else Variable("topic")
        pairs = [f"{item.name}={add_unit(item.name, item.value)}" for item in settings]
        command = ShellCommand("tierd topics alter", (topic,)).with_options(
            {"--state": target.state_dir, "--set": pairs}
        )
        yield str(command) if len(names) == 1 else command.format_for_each("topic", names)
