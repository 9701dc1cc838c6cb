"""Searches a bucket's old versions for a failed command, within a time limit, and describes the result."""

import os
import re
import threading
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import click

from tierd.base.clock import SystemClock, format_iso, format_timestamp
from tierd.base.errors import TierdError
from tierd.base.files import match_paths
from tierd.base.text import counted, printable
from tierd.cli.common.command_line import build_location_command, parse_running_command
from tierd.config.model import Settings
from tierd.reader.versions.intact_time import IntactTime, IntactTimeSearch
from tierd.remote.errors import AccessRefused
from tierd.remote.features.versioning import VersionReader, as_version_reader
from tierd.remote.stores.factory import open_bucket
from tierd.storage.fs.posix_disk import PosixDisk

SEARCH_S = 10
_VERIFY_SEARCH_S = 600
"""`verify` lists the whole archive anyway, and the other commands refer to it for a complete search."""
_MAX_TEXT_CHARS = 1000
_PAGE = "docs/recover/damaged-bucket.md"


def describe_old_versions(settings: Settings, url: str, *, has_produced: bool, is_certain: bool) -> Iterator[str]:
    """Yield lines for the user. An error of the search is one of them, so that it never hides the original one."""
    context = click.get_current_context()
    limit_s = _VERIFY_SEARCH_S if context.command.name == "verify" else SEARCH_S
    thread = _SearchThread(settings, url, _select_topics(context.params))
    failure = thread.run_for(limit_s)
    search = thread.search
    if search is not None and (found := search.result) is not None:
        yield from _describe_result(settings, found, has_produced=has_produced)
        if failure is not None:
            yield f"That time is uncertain, and later records may exist: {failure}."
    elif failure is not None:
        yield f"It is unknown whether old versions exist: {failure}."
        if not is_certain:
            yield f"If another client may have deleted or overwritten objects, see {_PAGE}."
            return
    elif not is_certain:
        return
    elif search is None:
        yield "The bucket has no versioning, so it has no old versions of deleted or overwritten objects."
    else:
        yield "The bucket has versioning, but no old versions of needed objects that were deleted or overwritten."
    yield f"See {_PAGE}."


class _SearchThread(threading.Thread):
    """A daemon thread, which the command abandons at the time limit, whatever it is waiting for."""

    def __init__(self, settings: Settings, url: str, topics: list[str]) -> None:
        super().__init__(name="version-search", daemon=True)
        self.search: IntactTimeSearch | None = None
        """None until the bucket is known to have versioning."""
        self._settings, self._url, self._topics = settings, url, topics
        self._failure: str | None = "the search did not finish"

    def run_for(self, limit_s: float) -> str | None:
        """Return why the search is incomplete, if it is. Ctrl-C ends only the search."""
        self.start()
        with suppress(KeyboardInterrupt):
            self.join(min(limit_s, SEARCH_S))
            if self.is_alive() and limit_s > SEARCH_S:
                click.echo("note: searching the bucket's old versions; Ctrl-C skips this", err=True)
                self.join(limit_s - SEARCH_S)
            if self.is_alive():
                return _describe_timeout(limit_s)
        return self._failure

    def run(self) -> None:
        try:
            with open_bucket(self._url, self._settings.remote, PosixDisk(), SystemClock()) as bucket:
                reader = as_version_reader(bucket.store)
                if reader is not None and _may_keep_versions(reader):
                    self.search = IntactTimeSearch(bucket, reader, self._topics)
                    self.search.run(self._settings.as_of_ms)
            self._failure = None
        except TierdError as error:
            self._failure = printable(str(error), _MAX_TEXT_CHARS)


def _may_keep_versions(reader: VersionReader) -> bool:
    try:
        return reader.keeps_versions()
    except AccessRefused:  # listing the versions is another permission
        return True


def _describe_result(settings: Settings, found: IntactTime, *, has_produced: bool) -> Iterator[str]:
    yield (
        "Old versions exist: another client has deleted or overwritten objects, first at "
        f"{format_timestamp(found.time_ms + 1)} ({printable(found.key, _MAX_TEXT_CHARS)})."
    )
    if found.time_ms == settings.as_of_ms:
        yield "This command has already read the last time before that."
        return
    if found.absent_topics:
        yield f"Before that, the bucket had nothing of {printable(', '.join(found.absent_topics), _MAX_TEXT_CHARS)}."
    else:
        yield from suggest_command(settings, found.time_ms, has_produced=has_produced)
    if found.later_segments:
        yield f"Later records exist: that time lacks {counted(found.later_segments, 'segment')} uploaded since."
        yield "To get those too, put the archive back."
    if found.later_segments and found.later_time_ms is not None:
        yield f"Later segments were damaged too, after {format_iso(found.later_time_ms)}."


def _describe_timeout(limit_s: float) -> str:
    remedy = "select fewer topics with --topic" if limit_s == _VERIFY_SEARCH_S else "`tierd verify` searches for longer"
    return f"the search was stopped after {limit_s} s; {remedy}"


def _select_topics(values: Mapping[str, Any]) -> list[str]:
    """Return the names and patterns of the topics that the command reads, or none if it may read any."""
    if any(values.get(name) for name in ("consistent", "decode", "schemas_topic")):
        return []
    given = values.get("topic") or values.get("topics") or ()
    names = given if isinstance(given, str) else ",".join(given)
    return [] if ":" in names else list(filter(None, names.split(",")))  # `ls` takes a URL in place of a topic


# --- Turns a failed command into one that reads the bucket as of an earlier time, and that works as it is printed.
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
