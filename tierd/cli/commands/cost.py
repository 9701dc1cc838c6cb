"""`tierd cost`: bucket usage by topic and operation, priced with the `prices.*` settings."""

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from tierd.base.clock import SystemClock
from tierd.base.errors import TierdError
from tierd.base.files import path_exists
from tierd.base.text import counted, printable
from tierd.cli.common.control_client import NotRunning, send_request
from tierd.cli.common.options import READABLE_PATH, add_stored_remote, json_option, location_options
from tierd.cli.common.output import counting_bar, plain_table, print_document
from tierd.cli.common.parameter_types import MonthType
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.config.model import Settings
from tierd.config.modes import find_stored_mode, mode_of
from tierd.config.state_files import CATALOG, USAGE
from tierd.status.text import describe_prices, money, size
from tierd.storage.fs.database import DatabaseDamaged

if TYPE_CHECKING:
    from tierd.remote.stores.factory import Bucket
    from tierd.tiering.context.bucket_usage import UsageRow
    from tierd.tiering.costs.report import ClassUsage, ListingProgress

_COLUMNS = ("topic", "requests", "sent", "read", "request cost", "egress cost", "stored", "storage/month")
_CLASS_COLUMNS = ("class", "objects", "stored", "billed", "storage/month")
_NO_TOPIC = "(no topic)"


@click.command("cost", epilog="Example: tierd cost --data data --month 2026-11")
@location_options
@click.option("--month", metavar="YYYY-MM", type=MonthType(), help="Month, in UTC. Default: the current month.")
@click.option("--operations", "show_operations", is_flag=True, help="Also show each operation, and exact amounts.")
@click.option("--no-listing", is_flag=True, help="Do not list the bucket; assume the configured storage class.")
@click.option(
    "--resume", metavar="FILE", type=READABLE_PATH, help="Save the listing's progress to FILE, and resume from it."
)
@json_option
def cost(
    options: CommandLineOptions,
    month: str | None,
    show_operations: bool,
    no_listing: bool,
    resume: Path | None,
    as_json: bool,
) -> int:
    """Show a month's bucket requests and traffic by topic, their cost, and the monthly storage cost.

    Prices come from the prices.* settings. The daemon does not have to be running. Requests made by verify and restore
    are not included; those commands report their own. The line "(no topic)" has the requests for the archive as a
    whole, such as ownership checks, and the write-ahead log. --json always has the operations.

    The bucket is listed to find the storage class of each object, which takes one request per 1,000 objects. With
    --resume, a command that is repeated within a day lists only the partitions that were not finished. A complete
    listing deletes FILE.
    """
    settings = load(options)
    try:
        document = send_request(settings.control_socket, "cost", month=month).result
    except NotRunning:
        if not path_exists(settings.state_dir):
            raise  # a mistyped path must not be reported as free of cost
        document = _offline_document(settings, month)
    if not no_listing:
        document = _price_by_class(document, settings, resume)
    print_document(document, as_json, partial(_print_table, show_operations=show_operations))
    return 0


def _offline_document(settings: Settings, month: str | None) -> dict[str, Any]:
    from tierd.tiering.context.bucket_usage import StoredRow, month_of
    from tierd.tiering.costs.report import cost_document

    wanted = month or month_of(time.time_ns() // 1_000_000)
    stored = []
    rows = _read_usage(settings.state_dir / USAGE, wanted)
    if path_exists(settings.state_dir / CATALOG) and mode_of(settings).writes_bucket:
        from tierd.reader.catalog.catalog import Catalog

        with closing(Catalog.open(settings.state_dir / CATALOG)) as catalog:
            stored = [StoredRow(*row) for row in catalog.stored_by_topic()]
    storage_class = settings.remote.s3.storage_class.log  # `.log` objects hold nearly all bytes
    return cost_document(settings.prices, rows, stored, month=wanted, storage_class=storage_class)


def _price_by_class(document: dict[str, Any], settings: Settings, resume: Path | None) -> dict[str, Any]:
    """Price the storage by the classes that a listing of the bucket shows.

    If the listing fails, warn and keep the estimate, because the rest of the report needs no bucket.
    """
    from tierd.remote.stores.factory import open_bucket
    from tierd.storage.fs.posix_disk import PosixDisk
    from tierd.tiering.costs.forecast import add_wal_usage
    from tierd.tiering.costs.report import apply_class_usage, load_progress

    saved = None if resume is None else load_progress(resume)
    try:
        remote = add_stored_remote(settings).remote
        if remote.url is None:
            return document
        with open_bucket(remote.url, remote, PosixDisk(), SystemClock()) as bucket:
            priced = apply_class_usage(document, _list_classes(bucket, resume, saved))
            if not find_stored_mode(settings).owns_logs:
                return priced
            return add_wal_usage(priced, bucket, sweeps_versions=remote.sweep_interval_ms > 0)
    except (TierdError, OSError) as error:
        assumed = document["storage_class"]
        click.echo(f"warning: cannot list the bucket, so all storage is priced as {assumed}: {error}", err=True)
        return document


def _list_classes(bucket: Bucket, resume: Path | None, saved: ListingProgress | None) -> list[ClassUsage]:
    from tierd.storage.fs.posix_disk import PosixDisk
    from tierd.tiering.costs.report import ClassLister, save_progress

    disk = PosixDisk()
    save = (lambda _: None) if resume is None else partial(save_progress, disk, resume)
    with counting_bar("listing", shows_bytes=False) as show:

        def report(done: int, folders: int, objects: int) -> None:
            show(done, folders, f"{done}/{folders} folders, {counted(objects, 'object')}")

        usage = ClassLister(bucket, SystemClock(), save, report).run(saved)
    if resume is not None and path_exists(resume):
        disk.unlink(resume)
    return usage


def _read_usage(path: Path, month: str) -> list[UsageRow]:
    if not path_exists(path):
        return []
    from tierd.tiering.context.bucket_usage import UsageDatabase

    try:
        with closing(UsageDatabase(path)) as usage:
            return usage.rows(month)
    except DatabaseDamaged as error:
        raise TierdError(
            f"{error}; restart tierd, which quarantines the file and counts from zero, or move the file away"
        ) from error


def _print_table(document: Mapping[str, Any], *, show_operations: bool) -> None:
    format_money = money if show_operations else _round_to_cents
    rows = []
    for topic in document["topics"]:
        rows.append(_topic_cells(topic["topic"] or _NO_TOPIC, topic, format_money))
        rows += [_operation_cells(operation) for operation in topic["operations"] if show_operations]
    rows.append(_topic_cells("total", document["total"], format_money))
    title = f"{document['month']} (UTC), costs in {document['currency']}"
    classes = document.get("storage_classes")
    assumed = None if classes else f"storage class {document['storage_class']}"
    click.echo(", ".join(filter(None, (title, assumed, describe_prices(document)))))
    click.echo("\n".join(plain_table(_COLUMNS, rows, range(1, len(_COLUMNS)))))
    if classes:
        _print_classes(classes, format_money)
    if (wal := document.get("wal")) is not None:
        _print_wal(wal, format_money)


def _print_wal(wal: Mapping[str, Any], format_money: Callable[[float], str]) -> None:
    click.echo(
        f"\nwrite-ahead log, included in {_NO_TOPIC}: {counted(wal['objects'], 'object')}, {size(wal['stored_bytes'])},"
        f" {format_money(wal['storage_cost_per_month'])} per month"
    )
    if wal["deleted_billed"] is not None:
        click.echo(
            f"not included: its deleted objects are billed {printable(wal['deleted_billed'])}; for that time,"
            f" this month's uploads cost up to {format_money(wal['deleted_cost_per_month'])} per month"
        )
    for reason in wal["not_checked"]:
        click.echo(f"not checked: {printable(reason)}")


def _print_classes(classes: Sequence[Mapping[str, Any]], format_money: Callable[[float], str]) -> None:
    rows = [
        (
            printable(row["storage_class"]),
            f"{row['objects']:,}",
            size(row["stored_bytes"]),
            size(row["billed_bytes"]),
            format_money(row["storage_cost_per_month"]),
        )
        for row in classes
    ]
    click.echo("\nall segments in the archive:")
    click.echo("\n".join(plain_table(_CLASS_COLUMNS, rows, range(1, len(_CLASS_COLUMNS)))))
    for row in classes:
        if not row["has_price"]:
            click.echo(f"note: {printable(row['storage_class'])} has no price, so prices.storage.standard is used")


def _round_to_cents(amount: float) -> str:
    return "<0.01" if 0 < amount < 0.01 else money(amount)


def _topic_cells(name: str, topic: Mapping[str, Any], format_money: Callable[[float], str]) -> tuple[str, ...]:
    return (
        name,
        f"{topic['requests']:,}",
        size(topic["sent_bytes"]),
        size(topic["received_bytes"]),
        format_money(topic["requests_cost"]),
        format_money(topic["egress_cost"]),
        size(topic["stored_bytes"]),
        format_money(topic["storage_cost_per_month"]),
    )


def _operation_cells(row: Mapping[str, Any]) -> tuple[str, ...]:
    sent, received = (size(row[name]) if row[name] else "" for name in ("sent_bytes", "received_bytes"))
    return (f"  {row['operation']}", f"{row['requests']:,}", sent, received, money(row["cost"]), "", "", "")
