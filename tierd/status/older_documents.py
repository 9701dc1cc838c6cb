"""Converts the status document of a daemon that still runs an earlier release, which lacks some keys."""

from collections.abc import Container
from typing import Any, cast

from tierd.status.document import Row, StatusDocument, create_document, create_partition_row


def load_document(received: Row) -> StatusDocument:
    """Return *received* with every key of the current release."""
    document: dict[str, Any] = {**create_document(received["version"], running=received["running"]), **received}
    document["partitions"] = [_load_partition(row) for row in document["partitions"]]
    topics = {row["topic"] for row in document["partitions"]}
    document["problems"] = [
        {"offsets": None, "operation": None, "command": None, **_with_place(row, topics)}
        for row in document["problems"] or ()
    ]
    if (bucket := document["bucket"]) is not None:
        refused = [_with_place(row, topics) for row in bucket.get("delete_refused") or ()]
        document["bucket"] = {"notes": bucket.get("notes") or [], "delete_refused": refused}
    return cast(StatusDocument, document)


def _load_partition(row: Row) -> Row:
    unknown = create_partition_row(row["topic"], None, row["partition"])
    return {**unknown, "oldest_unarchived_ms": row["oldest_uncopied_ms"], **row}


def _with_place(row: Row, topics: Container[str]) -> Row:
    """Add `topic` and `partition`. Up to release 0.2.0, only `where` named a topic, partition or directory."""
    if "topic" in row:
        return row
    where = row["where"]
    name, _, number = where.rpartition("/")[2].rpartition("-")
    if where in topics:
        return {**row, "topic": where, "partition": None}
    if number.isdigit() and name in topics:
        return {**row, "topic": name, "partition": int(number)}
    return {**row, "topic": None, "partition": None}
