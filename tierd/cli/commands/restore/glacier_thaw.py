"""`tierd restore --thaw`: requests readable copies of objects in an archive storage class such as Glacier."""

from collections.abc import Sequence
from dataclasses import asdict

import click

from tierd.base.clock import SystemClock
from tierd.base.text import counted
from tierd.cli.common.options import require_bucket_url
from tierd.cli.common.output import print_json, size
from tierd.config.model import Settings
from tierd.remote.open_bucket import open_bucket
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.tools.restore.glacier_thaw import ThawSummary, thaw


def thaw_bucket(
    settings: Settings, topics: Sequence[str], *, days: int, tier: str, dry_run: bool, as_json: bool
) -> int:
    """Send the S3 restore requests, print their state and the expected wait, and return the exit code."""
    with open_bucket(
        require_bucket_url(settings), settings.remote, PosixDisk(), SystemClock(), writable=True
    ) as bucket:
        classes = thaw(bucket, topics, days=days, tier=tier, dry=dry_run)
    if as_json:
        rows = [asdict(group) for group in classes]
        print_json({"dry_run": dry_run, "days": days, "tier": tier, "ready": _is_ready(classes), "classes": rows})
        return 0
    for group in classes:
        label = "would be requested" if dry_run else "requested now"
        click.echo(
            f"{group.storage_class}: {counted(group.objects, 'object')}, {size(group.bytes)}: "
            f"{group.readable} readable, {group.under_way} being retrieved, {group.asked} {label}"
        )
        if group.asked or group.under_way:
            lifetime = counted(days, "day")
            click.echo(f"  {tier} retrieval from {group.storage_class} takes {group.takes}; copies last {lifetime}")
    click.echo("all objects are readable" if _is_ready(classes) else "repeat this command to check progress")
    return 0


def _is_ready(classes: Sequence[ThawSummary]) -> bool:
    return all(group.ready for group in classes)
