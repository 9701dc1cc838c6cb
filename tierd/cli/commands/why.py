"""`tierd why`: explains why a segment is not uploaded, evicted or expired."""

from collections.abc import Callable, Iterator, Mapping
from functools import cache, partial
from typing import Any

import click

from tierd.base.clock import SystemClock
from tierd.base.errors import Exit, TierdError, UsageError
from tierd.base.ids import TopicPartition
from tierd.cli.commands.compact import format_unrewritten
from tierd.cli.common.control_client import NotRunning, RequestFailed, send_request
from tierd.cli.common.options import has_files, json_option, location_options
from tierd.cli.common.output import format_offsets, print_document
from tierd.cli.common.parameter_types import TopicOrPartitionType
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.config.model import Settings
from tierd.status.text import age, format_wait, sanitize, size

_MESSAGES = {
    "copy": ("are in no uploaded segment", "everything is uploaded"),
    "local": ("are still on local disk", "nothing is on local disk"),
    "remote": ("are still in the bucket", "no segment is in the bucket"),
}
"""For each question: the state of the affected offsets, and the message if there are none."""
_LOGGED = "are in the write-ahead log, but in no uploaded segment yet"
_OUTAGE_REMEDY = "check the server, the network and the credentials; tierd resumes unless the reason asks for a restart"


@click.command("why", epilog="Example: tierd why orders-0 --data data --local")
@click.argument("subject", metavar="TOPIC[-PARTITION]", type=TopicOrPartitionType())
@location_options
@click.option("--local", "question", flag_value="local", help="Explain why the oldest local segment is not evicted.")
@click.option("--remote", "question", flag_value="remote", help="Explain why the oldest remote segment is not expired.")
@json_option
def why(
    options: CommandLineOptions, subject: tuple[str, tuple[str, int] | None], question: str | None, as_json: bool
) -> int:
    """Explain why the next segment of a partition is not uploaded: the reason, the details, and what to do.

    It also lists the segments that are not compacted or merged, for example because they are locked.

    Given a topic, the command explains each of its partitions, and --json lists them under "partitions". A name such as
    logs-7 means partition 7 of logs if that exists, and otherwise the topic logs-7.
    """
    settings = load(options)
    get_status = cache(partial(_read_status, settings))
    explain = partial(_explain, settings, get_status, question or "copy")
    name, partition = subject
    error: TierdError = UsageError(f"there is no topic {name!r}; `tierd status` lists the topics")
    if partition is not None:
        try:
            document = explain(*partition)
        except (UsageError, RequestFailed) as refusal:
            if isinstance(refusal, RequestFailed) and refusal.exit != Exit.USAGE:
                raise
            error = refusal
        else:
            print_document(document, as_json, lambda _: click.echo("\n".join(_format_document(document))))
            return 0
    if not (numbers := _list_partitions(get_status(), name)):
        raise error
    print_document({"topic": name, "partitions": [explain(name, number) for number in numbers]}, as_json, _print_topic)
    return 0


def _explain(
    settings: Settings, get_status: Callable[[], Mapping[str, Any]], question: str, topic: str, number: int
) -> dict[str, Any]:
    """Return the --json document of one partition.

    If it names offsets that wait for their upload, `logged_to` is that of `tierd status`, so that the two agree.
    """
    try:
        answers: Mapping[str, Any] = send_request(settings.control_socket, "why", topic=topic, partition=number).result
    except NotRunning:
        if not has_files(settings):
            raise
        from tierd.daemon.offline.status import explain_offline

        answers = explain_offline(settings, TopicPartition(topic, number))
    others = {key: answers.get(key) for key in ("oldest_unarchived_ms", "failures", "outage")}
    others |= {"not_rewritten": answers.get("not_rewritten", []), "rewrite_waits": answers.get("rewrite_waits")}
    answer, others["logged_to"] = answers[question], None
    if question == "copy" and answer is not None and answer["start"] is not None:
        rows = (row for row in get_status()["partitions"] if (row["topic"], row["partition"]) == (topic, number))
        others["logged_to"] = next((row.get("logged_to") for row in rows), None)
    return {"topic": topic, "partition": number, "question": question, "why": answer, **others}


def _read_status(settings: Settings) -> Mapping[str, Any]:
    try:
        status: Mapping[str, Any] = send_request(settings.control_socket, "status").result
    except NotRunning:
        if not has_files(settings):
            raise
        from tierd.daemon.offline.status import offline_status
        from tierd.daemon.offline.topics import add_wal_status

        status = stored = offline_status(settings)
        add_wal_status(stored, settings, SystemClock())
    return status


def _list_partitions(status: Mapping[str, Any], topic: str) -> list[int]:
    """Return the partitions that `tierd status` has. One partition stands for a topic that has no log."""
    numbers = sorted({row["partition"] for row in status["partitions"] if row["topic"] == topic})
    excluded = (row["topic"] for row in status.get("excluded_topics") or ())
    with_problems = (row["where"] for row in status.get("problems") or ())
    return numbers or ([0] if topic in (*excluded, *with_problems) else [])


def _print_topic(document: Mapping[str, Any]) -> None:
    for partition in document["partitions"]:
        name, lines = f"{partition['topic']}-{partition['partition']}:", list(_format_document(partition))
        heading = lines.pop(0) if lines[0].startswith(name) else name
        click.echo("\n  ".join([heading, *lines]))


def _format_document(document: Mapping[str, Any]) -> Iterator[str]:
    question, answer, age_ms, outage = (document[key] for key in ("question", "why", "oldest_unarchived_ms", "outage"))
    has_age = question == "copy" and age_ms is not None
    if answer is not None or not has_age:
        yield from _format_answer(document)
    if has_age:
        yield f"oldest record that is in no uploaded segment: {age(age_ms)} old"
    if question != "local":
        yield from format_unrewritten(document)
    if outage is not None and outage != (answer or {}).get("detail"):
        yield f"failing: {outage}"
    for failure in document["failures"] or ():
        if failure["detail"] != outage:
            yield f"failing: {failure['where']}: {failure['detail']}"


def _format_answer(document: Mapping[str, Any]) -> Iterator[str]:
    name, answer, outage = f"{document['topic']}-{document['partition']}", document["why"], document["outage"]
    state, if_empty = _MESSAGES[document["question"]]
    if answer is None:
        yield f"{name}: {if_empty}"
        return
    if answer["start"] is not None:
        if (logged_to := document["logged_to"] or 0) > answer["start"]:
            in_part = f"{state}; the write-ahead log has those up to {logged_to - 1}"
            state = in_part if logged_to < answer["stop"] else _LOGGED
        yield f"{name}: {format_offsets(answer['start'], answer['stop'])} ({size(answer['bytes'])}) {state}"
    if answer["detail"] == outage:
        yield f"reason: {'; '.join(filter(None, (outage, answer.get('dropped'))))}"
        yield f"next: {_OUTAGE_REMEDY}"
        return
    yield f"reason: {sanitize(format_wait(answer['reason'], answer['detail']))}"
    yield f"next: {answer['next']}"
