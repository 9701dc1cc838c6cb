"""A run with `--thaw`: rehearses the command, requests its frozen objects, and prints their state."""

from collections.abc import Iterator, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING

import click

from tierd.base.clock import SystemClock, format_utc
from tierd.base.errors import Exit, UsageError
from tierd.base.text import counted, printable
from tierd.cli.common.output import print_json, progress_bars
from tierd.cli.common.read_notes import print_message
from tierd.recovery.thaw.needed_objects import (
    NeededObjects,
    Rehearsal,
    ThawSummary,
    find_cold_objects,
    find_earliest,
    request_objects,
    run_rehearsal,
)
from tierd.remote.features.server import backend_of, describe_backend
from tierd.remote.features.versioning import AZURE_ARCHIVE, GlacierStore, as_glacier_store
from tierd.remote.stores.factory import Bucket
from tierd.status.text import size

if TYPE_CHECKING:
    from tierd.cli.common.thaw_options import Thaw

_WITHOUT_COPIES = {
    AZURE_ARCHIVE: "the blobs move to the hot tier until a lifecycle rule archives them again",
    "INTELLIGENT_TIERING": "the objects move to the frequent access tier",
}


def thaw_and_report(thaw: Thaw, bucket: Bucket, rehearse: Rehearsal) -> int:
    """The exit code is 0 whether or not the objects are readable yet."""
    store = _open_glacier_store(thaw, bucket)
    with progress_bars(shows_bytes=False) as bars:
        task = bars.add_task("thaw", total=None, detail="finding the objects")
        needed = run_rehearsal(bucket, rehearse)
        objects = find_cold_objects(bucket, store, needed)
        bars.update(task, total=len(objects), detail=counted(len(objects), "object"))
        classes = request_objects(
            store,
            bucket.transfers,
            objects,
            days=thaw.days,
            tier=thaw.tier,
            dry_run=thaw.dry_run,
            now_ms=SystemClock().now_ms(),  # with --as-of, the store's time is in the past
            on_object=lambda: bars.advance(task),
        )
    for problem in needed.problems:
        print_message("WARNING", problem)
    if not_extended := sum(group.not_extended for group in classes):
        print_message("WARNING", _describe_short_copies(not_extended, thaw.days))
    if thaw.as_json:
        print_json(
            {
                "dry_run": thaw.dry_run,
                "days": thaw.days,
                "tier": thaw.tier,
                "ready": not needed.blocking and all(group.ready for group in classes),
                "expires_ms": find_earliest(group.expires_ms for group in classes),
                "may_need_more": bool(needed.blocking),
                "problems": needed.problems,
                "classes": [asdict(group) for group in classes],
            }
        )
    else:
        click.echo("\n".join([*_describe_classes(thaw, classes), *_describe_next_step(thaw, classes, needed)]))
    return Exit.DONE


def _open_glacier_store(thaw: Thaw, bucket: Bucket) -> GlacierStore:
    """Raise UsageError if the store cannot honor the options. A restore changes no contents, so it needs no claim."""
    store = as_glacier_store(backend_of(bucket.store))
    if store is None:
        raise UsageError(f"{bucket.url} is not in S3 or Azure, so it has no frozen objects; omit --thaw")
    if describe_backend(bucket.url).thaws_in_place:
        if thaw.tier == "Bulk":
            raise UsageError("Azure has no Bulk retrieval; use --thaw-tier Standard, or Expedited for high priority")
        if thaw.has_given_days:
            raise UsageError("in Azure, a blob stays readable until a lifecycle rule archives it; omit --thaw-days")
    return store


def _describe_classes(thaw: Thaw, classes: Sequence[ThawSummary]) -> Iterator[str]:
    for group in classes:
        name = printable(group.storage_class)
        requested = f"{group.asked} {'would be requested' if thaw.dry_run else 'requested now'}"
        if 0 < group.asked < group.objects:
            requested += f" ({size(group.asked_bytes)})"
        states = f"{group.readable} readable, {group.under_way} being retrieved, {requested}"
        yield f"{name}: {counted(group.objects, 'object')}, {size(group.bytes)}: {states}"
        if not group.ready:
            lifetime = _WITHOUT_COPIES.get(name, f"copies last {counted(thaw.days, 'day')}")
            yield f"  {thaw.tier} retrieval from {name} takes {group.takes}; {lifetime}"
        if group.extended:
            outcome = "would be extended" if thaw.dry_run else "extended"
            yield f"  {group.extended} of the readable copies {outcome} to {counted(thaw.days, 'day')}"
        if group.expires_ms is not None:
            yield f"  the first readable copy expires at {format_utc(group.expires_ms)}"


def _describe_short_copies(count: int, days: int) -> str:
    return (
        f"{count} of the readable copies may expire within {counted(days, 'day')}, because the server has not confirmed"
        " their extension; that needs s3:RestoreObject"
    )


def _describe_next_step(thaw: Thaw, classes: Sequence[ThawSummary], needed: NeededObjects) -> Iterator[str]:
    if not all(group.ready for group in classes):
        if needed.blocking:
            yield "another round may follow, because these objects decide what else the command reads"
        is_unrequested = thaw.dry_run and any(group.asked for group in classes)
        yield "omit --dry-run to request them" if is_unrequested else "repeat this command to check progress"
    elif needed.blocking:
        yield (
            f"{printable(min(needed.blocking), 1000)} could not be read, but is not listed as frozen; repeat this "
            "command, and if nothing changes, restore the object with the provider's tools"
        )
    elif needed.problems:
        yield "nothing that the command reads is frozen, but it will fail for the reasons above"
    else:
        yield "nothing that the command reads is frozen; run it without --thaw"
