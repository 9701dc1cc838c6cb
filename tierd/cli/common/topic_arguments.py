"""The arguments with which `tierd replay` and `tierd export` select their topics."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import wraps
from typing import Any

import click

from tierd.base.errors import UsageError
from tierd.cli.common.parameter_types import ListType, flatten
from tierd.config.topic_names import is_pattern


@dataclass(frozen=True, slots=True)
class TopicArguments:
    wanted: tuple[str, ...]
    """Names and patterns. Empty for all topics."""
    excluded: tuple[str, ...]

    @property
    def single(self) -> str | None:
        """The name, if the command has the form for one topic. That does not depend on what the archive holds."""
        is_single = len(self.wanted) == 1 and not self.excluded and not is_pattern(self.wanted[0])
        return self.wanted[0] if is_single else None


def topic_arguments(command: Callable[..., int]) -> Callable[..., int]:
    """Add TOPIC..., --all and --exclude-topic, and pass them as the keyword argument `topics`."""

    @click.argument("topic", nargs=-1)
    @click.option("--all", "is_all", is_flag=True, help="Select all topics, instead of names or patterns as TOPIC.")
    @click.option("--exclude-topic", "excluded", metavar="PATTERN", type=ListType(), multiple=True, callback=flatten,
                  help="Omit matching topics; may be repeated.")  # fmt: skip
    @wraps(command)
    def wrapper(*arguments: Any, topic: tuple[str, ...], is_all: bool, excluded: tuple[str, ...], **values: Any) -> int:
        if is_all == bool(topic):
            raise UsageError("TOPIC and --all cannot be combined" if is_all else "no topic given: pass TOPIC or --all")
        wanted = tuple(name for text in topic for name in text.split(",") if name) or topic
        return command(*arguments, topics=TopicArguments(wanted, excluded), **values)

    return wrapper
