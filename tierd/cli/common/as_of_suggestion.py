"""Turns a failed command into one that reads the bucket as of an earlier time, and that works as it is printed."""

import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import click

from tierd.base.clock import format_iso
from tierd.base.files import match_paths
from tierd.cli.common.command_line import build_location_command, parse_running_command
from tierd.config.model import Settings

_REFUSED_OPTIONS = {"verify": ("--heal", "--source", "--client-config", "--resume"), "replay": ("--standby",)}


def suggest_command(settings: Settings, time_ms: int, *, has_produced: bool) -> Iterator[str]:
    """Yield an introduction and the command. *has_produced*: a replay has used its targets."""
    context = click.get_current_context()
    name, values, time = str(context.command.name), context.params, format_iso(time_ms)
    if "as_of_ms" not in values:
        yield "To list the archive as it was before (cat, export, restore and replay take the same option):"
        yield f"  {build_location_command('ls').with_options({'--as-of': time})}"
        return
    label = "as-of-" + re.sub(r"\W", "", time)
    targets = _rename_topics(values, label) if has_produced else _rename_directories(name, values, settings, label)
    if values.get("kafka") and targets:
        yield "To read the archive as it was before, format the new directory with kafka-storage.sh, and run:"
    else:
        yield f"To read the archive as it was before{', with a new ' + next(iter(targets)) if targets else ''}:"
    omitted = dict.fromkeys(_REFUSED_OPTIONS.get(name, ()), False)
    yield f"  {parse_running_command().with_options({**omitted, **targets, '--as-of': time})}"


def _rename_topics(values: Mapping[str, Any], label: str) -> dict[str, str]:
    if values["to_topic"] is not None:
        return {"--to-topic": f"{label}.{values['to_topic']}"}
    return {"--topic-prefix": f"{label}.{values['topic_prefix']}"}


def _rename_directories(name: str, values: Mapping[str, Any], settings: Settings, label: str) -> dict[str, str]:
    """A directory that the failed command has used belongs to another view of the bucket."""
    to = values.get("to")
    new_state = {"--state": f"{settings.state_dir}-{label}"}
    if name == "archive":
        return new_state
    if to is None:
        return {}
    if not isinstance(to, Path):
        return {"--to": f"{str(to).rstrip('/')}{'-' if to.prefix else '/'}{label}/"}
    to = Path(os.path.abspath(to))
    new_target = {"--to": f"{to}-{label}"}
    if name == "export":
        return new_target if any(match_paths(to, "*")) else {}
    if not any(match_paths(to, "[!_]*-[0-9]*")) and not any(
        match_paths(settings.state_dir, "*")
    ):  # neither partitions nor a journal
        return {}
    return new_target if settings.state_dir == Path(f"{to}.tierd") else new_target | new_state
