"""The final report of `tierd copy`, `tierd evict` and `tierd keys rotate`."""

import click

from tierd.cli.client import Reply
from tierd.cli.screen import print_json, size


def print_result(label: str, reply: Reply, *, as_json: bool) -> None:
    """Print the result of `copy`, `evict` or `keys rotate`. *label* says what happened to the segments."""
    result = reply.result
    if as_json:
        print_json(result)
        return
    for row in result["planned"]:
        contents = f"{row['segments']} segments, {size(row['bytes'])}"
        click.echo(f"{row['topic']}-{row['partition']}: offsets {row['start']} to {row['stop'] - 1}: {contents}")
    click.echo(f"{label}: {result['segments']} segments, {size(result['bytes'])}")
    if result["detail"] and all(row["detail"] != result["detail"] for row in result["left"]):
        click.echo(f"{result['outcome']}: {result['detail']}", err=True)
    for row in result["left"]:
        click.echo(f"left: {row['topic']}-{row['partition']}: {row['reason']}: {row['detail']}", err=True)
    for row in result.get("failures", ()):
        click.echo(f"failing: {row['where']}: {row['detail']}", err=True)
