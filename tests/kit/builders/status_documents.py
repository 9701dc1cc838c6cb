"""Builds status documents, as a running daemon in own mode returns them."""

from typing import Any

from tierd.status.document import create_document, create_partition_row


def partition_row(topic: str = "orders", partition: int = 0, **changes: object) -> dict[str, Any]:
    """Return a partition with offsets only in the bucket, in both tiers, and only on the disk."""
    offsets = {"log_start": 0, "local_start": 50, "copied_to": 70, "log_end": 100, "remote_gaps": []}
    sizes = {"local_bytes": 1024, "remote_bytes": 2048}
    ages = {"oldest_uncopied_ms": 5_000, "oldest_unarchived_ms": 5_000}
    return create_partition_row(topic, None, partition) | {"directory": "/data"} | offsets | sizes | ages | changes


def status_document(*partitions: dict[str, Any], **changes: object) -> dict[str, Any]:
    directory = {"path": "/data", "id": "i", "state": "online", "reason": None, "partitions": len(partitions)}
    document = {
        "mode": "own",
        "epoch": 1,
        "claim": "held",
        "tierer_responding": True,
        "health": {"status": "ok", "reasons": []},
        "conditions": [],
        "problems": [],
        "directories": [directory | {"free_bytes": 3 << 30, "total_bytes": 4 << 30}],
        "partitions": list(partitions),
    }
    return complete_document(document | changes)


def complete_document(given):
    """Add the keys that a test has left out. A problem belongs to the topic or partition that its `where` names."""
    document = create_document("0.1.0", running=True) | given
    rows = [create_partition_row(row["topic"], None, row["partition"]) | row for row in document["partitions"]]
    places = {row["topic"]: {"topic": row["topic"]} for row in rows}
    places |= {f"{row['topic']}-{row['partition']}": {key: row[key] for key in ("topic", "partition")} for row in rows}
    unset = dict.fromkeys(("topic", "partition", "offsets", "operation", "command"))
    problems = [unset | places.get(problem["where"], {}) | problem for problem in document["problems"]]
    bucket = document["bucket"] and {"delete_refused": [], **document["bucket"]}
    return document | {"partitions": rows, "problems": problems, "bucket": bucket}
