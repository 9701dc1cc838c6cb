"""`tierd status --remote`: the watch mode instances or the mirror of a bucket, and the problems that it records."""

import asyncio
from collections.abc import Mapping
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import click

from tierd import __version__
from tierd.base.clock import Clock, SystemClock
from tierd.base.errors import TierdError
from tierd.base.text import counted, printable
from tierd.cli.commands.status_text import format_commands, format_fleet, format_recovery
from tierd.cli.common.options import require_bucket_url
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.reader.inventory.bucket_inventory import BucketInventory, open_inventory
from tierd.reader.inventory.open_notices import scan_recorded_problems
from tierd.reader.inventory.recovery_point import RecoveryReader
from tierd.reader.inventory.wal_status import build_remote_row, list_tail_problems, read_current_tail
from tierd.remote.format.claims import read_archive
from tierd.remote.format.node_reports import read_nodes
from tierd.remote.stores.factory import Bucket, advise_on_empty_location
from tierd.status.document import WalRow
from tierd.status.problems import Problem
from tierd.status.recovery_point import RecoveryState, RecoveryStatus, describe_recovery, find_recovery_problem
from tierd.status.retention import summarize_deleted_records
from tierd.status.summary import describe_unverified
from tierd.status.text import sanitize
from tierd.status.wal import add_wal_details
from tierd.status.wal_report import create_wal_row
from tierd.tiering.retention.deleted_records import list_from_scan
from tierd.tiering.snapshots.fleet import build_fleet_rows, build_unreadable_rows

_UNUSED_STATE_DIR = Path("/nowhere/state")
"""The settings require a state directory, but this command never opens it."""


def read_remote_status(options: CommandLineOptions) -> dict[str, object]:
    """Return the document of `tierd status --remote`. Raises TierdError if the bucket is unreadable or unused."""
    settings = load(replace(options, state=options.state or _UNUSED_STATE_DIR, is_standalone=True))
    url, clock = require_bucket_url(settings), SystemClock()
    unreadable: dict[int, str] = {}
    with open_inventory(settings, url) as inventory:
        bucket = inventory.bucket
        store = bucket.store
        reports = asyncio.run(
            bucket.transfers.run(lambda: list(read_nodes(store, bucket.keys, unreadable.__setitem__)))
        )
        archive = asyncio.run(bucket.transfers.run(lambda: read_archive(store, bucket.keys)))
        if archive is None and not reports and not unreadable:
            raise TierdError(describe_unused_bucket(url))
        problems, unverified = scan_recorded_problems(inventory, settings.remote)
        recovery = _read_recovery(inventory, clock)
        wal, wal_problems = _read_wal(bucket, clock)
    recovery_problems = filter(None, [find_recovery_problem(recovery, clock.now_ms())])
    return {
        "recovery_point": recovery.row(clock.now_ms()),
        "wal": wal,
        "version": __version__,
        "url": url,
        "kafka_cluster": None if archive is None else archive.kafka_cluster,
        "fleet": build_fleet_rows(reports, clock.now_ms()),
        "unreadable_nodes": build_unreadable_rows(unreadable),
        "problems": [problem.row() for problem in (*problems, *wal_problems, *recovery_problems)],
        "deleted_records": list(map(asdict, list_from_scan(inventory))),
        "unverified": [item.row() for item in unverified],
    }


def _read_recovery(inventory: BucketInventory, clock: Clock) -> RecoveryStatus:
    """The rest of the status is shown even if the reader's policy denies one of the objects that this needs."""
    try:
        return RecoveryReader(inventory.bucket, inventory.catalog, clock).read(inventory.topics.values())
    except TierdError as error:
        return RecoveryStatus(state=RecoveryState.UNKNOWN, error=str(error))


def _read_wal(bucket: Bucket, clock: Clock) -> tuple[WalRow | None, list[Problem]]:
    try:
        tail = read_current_tail(bucket)
    except TierdError as error:
        return create_wal_row(clock.now_ms(), error=str(error)), []
    return build_remote_row(tail, clock.now_ms()), list_tail_problems(tail)


def has_remote_problem(document: Mapping[str, Any]) -> bool:
    """Return whether `--check` fails. The last report of a promoted mirror does not count."""
    if document["problems"] or document["unreadable_nodes"]:
        return True
    nodes = () if document["recovery_point"]["state"] == RecoveryState.PER_PARTITION else document["fleet"]
    return any(node["stale"] or node["has_problem"] for node in nodes if not node["superseded"])


def describe_unused_bucket(url: str) -> str:
    return f"no tierd has written to {url}: {advise_on_empty_location(url)}"


def print_remote_status(document: Mapping[str, Any]) -> None:
    nodes, cluster = len(document["fleet"]) + len(document["unreadable_nodes"]), document["kafka_cluster"]
    source = "" if cluster is None else f" of Kafka cluster {printable(cluster)}"
    kind = "mirror" if any(node["mirror"] for node in document["fleet"]) else "watch mode node"
    writers = counted(nodes, kind) if nodes else "no mirror or watch mode node"
    click.echo(f"{document['url']}: {writers}{source}")
    recovery = add_wal_details(describe_recovery(document["recovery_point"]), document["wal"])
    for line in format_recovery(recovery):
        click.echo(line)
    if document["problems"]:
        lines = (sanitize(f"  {problem['where']}: {problem['detail']}") for problem in document["problems"])
        click.echo("\n".join(["", "Problems:", *lines, ""]))
    for line in format_fleet(document):
        click.echo(line)
    if not nodes:
        click.echo(
            "only watch mode and mirror mode write node reports; run `tierd status` without --remote on the daemon's "
            "host, or `tierd verify --remote URL` to list the archived offsets"
        )
    notes = [*describe_unverified(document["unverified"]), *summarize_deleted_records(document["deleted_records"])]
    if notes:
        click.echo("\nNotes:")
    for note in notes:
        click.echo(sanitize(f"  {note}"))
    for line in format_commands(document["problems"]):
        click.echo(line)
