"""The options of the commands that read records from a bucket: where the archive is, and which records to select."""

import os
import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import wraps
from typing import Any

import click

from tierd.api import Archive
from tierd.base.errors import Exit, UsageError
from tierd.base.files import is_directory
from tierd.cli.common.bucket_scan import reuse_freed_buffers
from tierd.cli.common.control_client import NoStateDirectory
from tierd.cli.common.damage_advice import advising_on_damage
from tierd.cli.common.options import (
    add_stored_remote,
    as_of_option,
    include_deleted_option,
    location_options,
    print_as_of_note,
    remote_option,
    set_option,
)
from tierd.cli.common.parameter_types import (
    ChoiceType,
    DurationType,
    IntegerType,
    ListType,
    PartitionListType,
    TimeType,
    flatten,
    parse_base64,
)
from tierd.cli.common.thaw_options import print_thaw_hint, suggesting_thaw
from tierd.config.command_line import CommandLineOptions, selects_installation
from tierd.config.load import load_for_reading
from tierd.config.model import Settings
from tierd.config.topic_names import is_pattern
from tierd.query.export.record_formats import Encoding
from tierd.query.records.selection import Selection

_OFFSET = IntegerType()
_SELECTION_OPTIONS = (
    click.option(
        "--partition",
        "partitions",
        metavar="N",
        type=PartitionListType(),
        multiple=True,
        help="Select these partitions, such as 0,3; may be repeated.",
    ),
    click.option(
        "--since",
        metavar="TIME",
        type=TimeType(),
        help="Select records from TIME on: ISO 8601, epoch milliseconds, or an age such as 2h.",
    ),
    click.option("--until", metavar="TIME", type=TimeType(), help="Select records before TIME."),
    click.option("--from-offset", metavar="N", type=_OFFSET, help="Select offsets from N on."),
    click.option("--to-offset", metavar="N", type=_OFFSET, help="Select offsets below N."),
    click.option("--key", metavar="TEXT", multiple=True, help="Select records with this key."),
    click.option("--key-base64", metavar="BASE64", multiple=True, help="Select records with this binary key."),
    click.option(
        "--header",
        "headers",
        metavar="NAME=VALUE",
        multiple=True,
        help="Select records with this header; may be repeated.",
    ),
    click.option(
        "--header-base64",
        "encoded_headers",
        metavar="NAME=BASE64",
        multiple=True,
        help="Like --header, for a binary value.",
    ),
    click.option(
        "--grep", metavar="REGEX", multiple=True, help="Select records whose value contains a match (RE2 syntax)."
    ),
    click.option(
        "--where",
        metavar="EXPRESSION",
        multiple=True,
        help="Select records for which this JMESPath expression is true, such as \"value.status == 'FAILED'\".",
    ),
    click.option(
        "--latest-per-key",
        is_flag=True,
        help="Select the last record of each key, unless it is a tombstone.",
    ),
    click.option("--limit", metavar="N", type=_OFFSET, help="Stop after N records in total."),
    click.option(
        "--isolation",
        type=ChoiceType(("read_committed", "read_uncommitted")),
        default="read_committed",
        help="read_uncommitted includes aborted and open transactions. Default: read_committed.",
    ),
    click.option(
        "--max-lateness",
        metavar="DURATION",
        type=DurationType(),
        help="With --until, end each partition at a timestamp this much later, such as 1h.",
    ),
)


def archive_options(command: Callable[..., int]) -> Callable[..., int]:
    """Add the bucket's location, --set, --as-of and --include-deleted, and pass the open Archive first."""

    @wraps(command)
    def wrapper(options: CommandLineOptions, include_deleted: bool, **values: Any) -> int:
        settings, url = locate_archive(options)
        reuse_freed_buffers()
        with (
            interrupt_on_sigterm(),
            advising_on_damage(settings),
            suggesting_thaw(),
            Archive(settings, url, include_deleted=include_deleted) as archive,
        ):
            print_as_of_note(settings)
            code = command(archive, **values)
            if code != Exit.DONE:  # a successful read may have met a frozen object only by reading ahead
                print_thaw_hint(archive.reader.inventory.bucket)
            return code

    return include_deleted_option(as_of_option(remote_option(set_option(location_options(wrapper)))))


def selection_options(command: Callable[..., int]) -> Callable[..., int]:
    """Add the record filters, and pass them as the keyword argument `selection`."""

    @wraps(command)
    def wrapper(*arguments: Any, **values: Any) -> int:
        selection = Selection(
            partitions=tuple(sorted({number for group in values.pop("partitions") for number in group})) or None,
            since_ms=values.pop("since"),
            until_ms=values.pop("until"),
            from_offset=values.pop("from_offset"),
            to_offset=values.pop("to_offset"),
            key=_parse_key(values.pop("key"), values.pop("key_base64")),
            headers=_parse_headers(values.pop("headers"), values.pop("encoded_headers")),
            grep=_take_single(values.pop("grep"), "--grep cannot be repeated; separate alternatives with |"),
            where=_take_single(values.pop("where"), "--where cannot be repeated; join conditions with && or ||"),
            latest_per_key=values.pop("latest_per_key"),
            limit=values.pop("limit"),
            read_committed=values.pop("isolation") == "read_committed",
            max_lateness_ms=values.pop("max_lateness"),
        )
        return command(*arguments, selection=selection, **values)

    decorated: Callable[..., int] = wrapper
    for option in reversed(_SELECTION_OPTIONS):
        decorated = option(decorated)
    return decorated


@contextmanager
def interrupt_on_sigterm() -> Iterator[None]:
    """Treat SIGTERM like Ctrl-C, so that temporary files are deleted and a replay ends its transaction."""
    previous = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, previous)


def _parse_key(texts: Sequence[str], encoded: Sequence[str]) -> bytes | None:
    if texts and encoded:
        raise UsageError("--key and --key-base64 cannot be combined")
    if len({*texts, *encoded}) > 1:
        raise UsageError("only one key can be selected; run the command once for each key, or use --where")
    if encoded:
        return _parse_base64("--key", encoded[-1])
    return os.fsencode(texts[-1]) if texts else None


def _parse_headers(texts: Sequence[str], encoded: Sequence[str]) -> tuple[tuple[bytes, bytes], ...]:
    pairs = {(name, os.fsencode(value)) for name, value in map(_split_header, texts)}
    pairs |= {(name, _parse_base64("--header", value)) for name, value in map(_split_header, encoded)}
    return tuple(sorted(pairs))


def _split_header(text: str) -> tuple[bytes, str]:
    name, separator, value = text.partition("=")
    if not separator:
        raise UsageError(f"the header filter {text!r} is not NAME=VALUE; write NAME= for an empty value")
    return os.fsencode(name), value


def _take_single(expressions: Sequence[str], error: str) -> str | None:
    if len(expressions) > 1:
        raise UsageError(error)
    return expressions[0] if expressions else None


def _parse_base64(text_option: str, encoded: str) -> bytes:
    try:
        return parse_base64(encoded)
    except ValueError:
        raise UsageError(f"{text_option}-base64 {encoded!r} is not base64; use {text_option} for text") from None


def locate_archive(options: CommandLineOptions) -> tuple[Settings, str]:
    """Return the settings and the bucket URL. A state directory that the options name supplies the defaults."""
    settings = load_for_reading(options)
    if selects_installation(options):
        settings = add_stored_remote(settings)
    if settings.remote.url is not None:
        return settings, settings.remote.url
    if (options.data or options.state) and not is_directory(settings.state_dir):
        raise NoStateDirectory(settings.state_dir)
    raise UsageError("no bucket given: pass --remote URL, -c FILE or --data DIR")


# --- The arguments with which `tierd replay` and `tierd export` select their topics.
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


# --- The option --encoding of the commands that write records as text.
encoding_option = click.option(
    "--encoding",
    type=ChoiceType(Encoding),
    default=Encoding.UTF8.value,
    help="How keys and values are written; utf8 marks bytes that are not UTF-8. Default: utf8.",
)
