"""Formats the watch mode instances for `tierd status`, with or without --remote."""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from tierd.base.text import counted, printable
from tierd.status.text import age, size

_MAX_LISTED_PARTITIONS = 4  # per node; --json lists all
_MAX_PROBLEMS, _MAX_PROBLEM_CHARS = 50, 4_000
_PROBLEM_SEPARATOR = re.compile(r"; (?=[\w./-]+: |\d+ |topic |cannot )")
"""A report joins its problems with semicolons, which also precede remedies. A problem starts with its subject."""


def format_fleet(document: Mapping[str, Any], shown: Sequence[str] = ()) -> Iterator[str]:
    """Yield the nodes in a status document with their problems, and advice if some have stopped reporting.

    Problems that are part of a message in *shown* are only counted.
    """
    nodes = document.get("fleet") or ()
    for node in nodes:
        problems = _PROBLEM_SEPARATOR.split(node["trouble"]) if node.get("trouble") else []
        new = [problem for problem in problems if not any(problem in text for text in shown)]
        yield _format_node(node, has_wal=document.get("wal") is not None) + (
            "; see also the problems and notes" if len(new) < len(problems) else ""
        )
        stopped = (item for item in node.get("stopped_topics", ()) if item["reason"] not in (node["trouble"] or ""))
        new += (f"topic {item['topic']} is no longer archived or expired ({item['reason']})" for item in stopped)
        yield from _format_problems(new)
    for node in document.get("unreadable_nodes") or ():
        yield f"node {node['node']}: archive lag unknown; cannot read its report: {printable(node['error'])}"
    if error := document.get("fleet_error"):
        yield f"cannot read the reports of other nodes: {printable(error)}"
    if any(node.get("stale") for node in nodes):
        yield (
            "a report is stale if its tierd is stopped or cannot write to the bucket, or if a clock is wrong; "
            "if the broker was removed from the cluster, delete tierd/nodes/<node id>.json from the bucket"
        )


def _format_node(node: Mapping[str, Any], *, has_wal: bool) -> str:
    if "report_age_ms" not in node:
        return f"node {node['node']} on {printable(node['host'])}: restart the daemon to see its archive lag"
    age_ms = node["report_age_ms"]
    written = f"{age(-age_ms)} in the future" if node["stale"] and age_ms < 0 else f"{age(age_ms)} ago"
    if node["stale"]:
        written = f"STALE, last report {written}"
    lag_scope = " in segments, without the write-ahead log" if has_wal and node["archive_lag_ms"] else ""
    details = [_format_lag(node) + lag_scope, _format_partitions(node)]
    if node["waiting_segments"]:
        oldest = age(node["written_ms"] + age_ms - node["oldest_waiting_ms"] if node["oldest_waiting_ms"] else None)
        segments = counted(node["waiting_segments"], "segment")
        details.append(f"{segments} waiting ({size(node['waiting_bytes'])}, oldest {oldest})")
    return f"node {node['node']} on {printable(node['host'])}, {written}: {'; '.join(details)}"


def _format_problems(problems: Sequence[str]) -> Iterator[str]:
    yield from (f"  {printable(problem, _MAX_PROBLEM_CHARS)}" for problem in problems[:_MAX_PROBLEMS])
    if len(problems) > _MAX_PROBLEMS:
        yield f"  and {len(problems) - _MAX_PROBLEMS} more; --json lists all"


def _format_lag(node: Mapping[str, Any]) -> str:
    lag_ms = node["archive_lag_ms"]
    if node["superseded"]:
        return "other nodes have taken over its partitions"
    if lag_ms is None:
        return "archive lag unknown"
    if node["stale"]:
        return f"archive lag up to {age(lag_ms)}"
    return "no archive lag" if node["unarchived_since_ms"] is None else f"archive lag {age(lag_ms)}"


def _format_partitions(node: Mapping[str, Any]) -> str:
    if "owns" not in node or node.get("mirror"):
        return counted(node["partitions"], "partition" if node.get("mirror") else "non-empty partition")
    more = len(node["owns"]) - _MAX_LISTED_PARTITIONS
    owned = printable(", ".join(node["owns"][:_MAX_LISTED_PARTITIONS])) or "nothing"
    return f"owns {owned} and {more} more" if more > 0 else f"owns {owned}"
