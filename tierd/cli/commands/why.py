"""`tierd why`: explains why a segment is not copied, not evicted, or not deleted from the bucket."""

from collections.abc import Mapping
from typing import Any

import click

from tierd.base.ids import TopicPartition
from tierd.cli.common.control_client import NotRunning, send_request
from tierd.cli.common.options import has_files, json_option, location_options
from tierd.cli.common.output import age, print_json, size
from tierd.cli.common.parameter_types import PartitionType
from tierd.config.load import CommandLineOptions, load
from tierd.status.text import format_wait, sanitize

_MESSAGES = {
    "copy": ("are not in the bucket", "everything is copied to the bucket"),
    "local": ("are still on local disk", "nothing is on local disk"),
    "remote": ("are still in the bucket", "nothing is in the bucket"),
}
"""For each question: the state of the affected offsets, and the message if there are none."""
_OUTAGE_REMEDY = "check the server, the network and the credentials; tierd continues by itself once the bucket is back"


@click.command("why", epilog="Example: tierd why orders-0 --data data --local")
@click.argument("partition", metavar="TOPIC-PARTITION", type=PartitionType())
@location_options
@click.option("--local", "question", flag_value="local", help="Explain why the oldest local segment is not evicted.")
@click.option("--remote", "question", flag_value="remote", help="Explain why the oldest remote segment is not deleted.")
@json_option
def why(options: CommandLineOptions, partition: tuple[str, int], question: str | None, as_json: bool) -> int:
    """Explain why the next segment of a partition is not copied: the reason, the details, and what to do."""
    question = question or "copy"
    settings = load(options)
    topic, number = partition
    try:
        answers: Mapping[str, Any] = send_request(settings.control_socket, "why", topic=topic, partition=number).result
    except NotRunning:
        if not has_files(settings):
            raise
        from tierd.daemon.offline.why import explain_offline  # slow to import

        answers = explain_offline(settings, TopicPartition(topic, number))
    failures, age_ms, outage = answers.get("failures"), answers.get("oldest_unarchived_ms"), answers.get("outage")
    if as_json:
        fields = {"question": question, "why": answers[question], "oldest_unarchived_ms": age_ms, "failures": failures}
        print_json({"topic": topic, "partition": number, **fields, "outage": outage})
        return 0
    has_age = question == "copy" and age_ms is not None
    if answers[question] is not None or not has_age:
        _print_answer(f"{topic}-{number}", question, answers[question], outage)
    if has_age:
        click.echo(f"oldest unarchived record: {age(age_ms)} old")
    if outage is not None and outage != (answers[question] or {}).get("detail"):
        click.echo(f"failing: {outage}")
    for failure in failures or ():
        if failure["detail"] != outage:
            click.echo(f"failing: {failure['where']}: {failure['detail']}")
    return 0


def _print_answer(name: str, question: str, answer: Mapping[str, Any] | None, outage: str | None) -> None:
    state, if_empty = _MESSAGES[question]
    if answer is None:
        click.echo(f"{name}: {if_empty}")
        return
    if answer["start"] is not None:
        click.echo(f"{name}: offsets {answer['start']} to {answer['stop'] - 1} ({size(answer['bytes'])}) {state}")
    if answer["detail"] == outage:
        reason = "; ".join(filter(None, (outage, answer.get("dropped"))))
        click.echo(f"reason: {reason}\nnext: {_OUTAGE_REMEDY}")
        return
    click.echo(f"reason: {sanitize(format_wait(answer['reason'], answer['detail']))}")
    click.echo(f"next: {answer['next']}")
