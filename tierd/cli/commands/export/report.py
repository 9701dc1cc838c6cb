"""Prints the result of `tierd export` as text or as JSON, for one topic and for several."""

from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import click

from tierd.archive.records.events import MissingRecords
from tierd.archive.records.not_covered import NotCovered
from tierd.archive.records.selection import Selection
from tierd.base.exit_codes import Exit
from tierd.base.text import counted, printable
from tierd.cli.common.output import plain_table, print_document
from tierd.cli.common.read_notes import join_not_covered, print_message, print_not_covered, print_unverified
from tierd.remote.status.unverified import UnverifiedRange
from tierd.status.text import size
from tierd.tools.export.progress import Omission

_NOT_STARTED = "not started"
_EARLIER_OMISSIONS = {
    Omission.UNDECODABLE: ("could not decode", "key or value", "keys or values"),
    Omission.WITHOUT_SCHEMA: ("found no schema for", "key or value", "keys or values"),
    Omission.UNEVALUATED: ("could not evaluate --where for", "record", "records"),
}


class TopicResult(NamedTuple):
    """The result of a topic whose export has run to its end."""

    summary: dict[str, Any]
    """Its JSON document."""
    not_covered: list[NotCovered]
    missing: list[tuple[MissingRecords, bool]]
    """Each range, and whether it was skipped permanently."""
    unverified: list[UnverifiedRange]
    selection: Selection

    @property
    def may_be_damaged(self) -> bool:
        return any(item.may_be_damage for item, _ in self.missing)


def report_topic(result: TopicResult, *, as_json: bool) -> Exit:
    print_document(result.summary, as_json, _print_summary)
    return _report_omissions([result])


def report_topics(run: Mapping[str, Any], outcomes: Mapping[str, TopicResult | str | None], *, as_json: bool) -> Exit:
    """Print the report of an export of several topics, and return the exit code.

    *run* has the first keys of the document. An outcome is a result, an error, or None if the run ended before.
    """
    results = [item for item in outcomes.values() if isinstance(item, TopicResult)]
    rows = [
        item.summary | {"error": None}
        if isinstance(item, TopicResult)
        else {"topic": name, "complete": False, "error": item or _NOT_STARTED}
        for name, item in outcomes.items()
    ]
    totals = {key: sum(item.summary[key] for item in results) for key in ("source_bytes", "records", "files", "bytes")}
    document = {**run, "complete": all(row["complete"] for row in rows), **totals, "topics": rows}
    print_document(document, as_json, _print_table)
    code = _report_omissions(results)
    for name, error in outcomes.items():
        if isinstance(error, str):
            print_message("tierd", f"cannot export {name}: {error}")
    return code if len(results) == len(outcomes) else Exit.FAILED


def _report_omissions(results: Collection[TopicResult]) -> Exit:
    notes = join_not_covered({result.summary["topic"]: result.not_covered for result in results})
    print_not_covered(notes, next((result.selection for result in results), None))
    print_unverified([item for result in results for item in result.unverified])
    _print_missing([item for result in results for item in result.missing])
    for result in results:
        _print_earlier_omissions(result.summary)
    has_failed = any(not result.summary["complete"] or result.summary["undecodable"] for result in results)
    return Exit.FAILED if has_failed else Exit.DONE


def _print_earlier_omissions(summary: Mapping[str, Any]) -> None:
    found = [
        f"{outcome} {counted(count, singular, plural)}"
        for kind, (outcome, singular, plural) in _EARLIER_OMISSIONS.items()
        if (count := summary["total"][kind] - summary[kind]) > 0
    ]
    if found:
        text = f"earlier runs of the export of {summary['topic']} {', and '.join(found)}; only a new target tries again"
        print_message("note", text)


def _print_table(document: Mapping[str, Any]) -> None:
    amounts = ["to read"] if document["dry_run"] else ["records", "files", "size"]
    rows = []
    for row in document["topics"]:
        if row["error"]:
            cells = [*("-" for _ in amounts), _NOT_STARTED if row["error"] == _NOT_STARTED else "failed"]
        else:
            cells = (
                [size(row["source_bytes"])] if row["dry_run"] else [row["records"], row["files"], size(row["bytes"])]
            )
            done = "ready" if row["dry_run"] else "complete"
            if row["total"][Omission.UNDECODABLE]:
                done = "not all decoded"
            cells.append(done if row["complete"] else "records missing")
        rows.append([printable(row["topic"]), *map(str, cells)])
    click.echo("\n".join(plain_table(["topic", *amounts, "result"], rows, range(1, len(amounts) + 1))))
    _print_total(document)


def _print_total(summary: Mapping[str, Any]) -> None:
    if summary["dry_run"]:
        click.echo(f"would read up to {size(summary['source_bytes'])} of segments into {summary['directory']}")
    else:
        click.echo(f"exported to {summary['directory']}: {_format_counts(summary)}")


def _print_summary(summary: Mapping[str, Any]) -> None:
    _print_total(summary)
    if summary["resumed"]:
        place = "bucket" if summary["directory"].startswith(("s3://", "az://")) else "directory"
        click.echo(f"total in the {place}: {_format_counts(summary['total'])}")
    if summary["missing"]:
        click.echo(f"incomplete: {counted(len(summary['missing']), 'offset range is', 'offset ranges are')} missing")
    elif not summary["complete"]:
        click.echo("incomplete: records may be missing or outdated")


def _format_counts(counts: Mapping[str, Any]) -> str:
    return f"{counted(counts['records'], 'record')}, {counted(counts['files'], 'file')}, {size(counts['bytes'])}"


def _print_missing(missing: list[tuple[MissingRecords, bool]]) -> None:
    for item, is_skipped in missing:
        print_message("skipped" if is_skipped else "tierd", item)
    if any(not (is_skipped or item.is_accepted) and item.stop is not None for item, is_skipped in missing):
        print_message(
            "note",
            "a partition ends at its first missing range; repeat the command when the range is readable, "
            "or add --skip-missing to leave it out permanently",
        )
