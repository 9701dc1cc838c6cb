"""`tierd rebuild`: rebuilds the catalog of a stopped daemon from its bucket."""

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import asdict
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import click

from tierd.base.clock import SystemClock
from tierd.base.errors import Exit, UsageError
from tierd.base.files import is_directory
from tierd.base.ids import Uuid
from tierd.base.text import counted
from tierd.cli.common.file_ownership import act_as_service_user
from tierd.cli.common.options import dry_run_option, json_option, location_options, require_registry
from tierd.cli.common.output import format_offsets, print_document, stderr_console
from tierd.cli.common.state_lock import lock_state_dir
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.config.model import Settings
from tierd.config.state_files import ARCHIVE_DATA, CATALOG, REGISTRY
from tierd.status.text import size


@click.command("rebuild", epilog="Example: tierd rebuild --data data --dry-run")
@location_options
@dry_run_option
@json_option
def rebuild(options: CommandLineOptions, dry_run: bool, as_json: bool) -> int:
    """Rebuild the catalog from the bucket, and list how the old catalog differed. Stop tierd first.

    tierd also rebuilds a missing catalog at startup, but this command shows its progress and does not claim the bucket.
    The bucket is only read, and the old catalog is kept in the state directory.
    """
    settings = load(options)
    act_as_service_user(settings)
    url, archive_id = _stored_bucket(settings)
    with lock_state_dir(settings.state_dir, "tierd is running: stop it first"), _progress() as update_progress:
        result = _rebuild_catalog(settings, url, archive_id, update_progress, dry_run=dry_run)
    print_document(result, as_json, _print_report)
    return Exit.DONE


def _stored_bucket(settings: Settings) -> tuple[str, Uuid | None]:
    """Return the bucket URL and, if it is known, the archive id from the registry."""
    require_registry(settings)
    if is_directory(settings.state_dir / ARCHIVE_DATA):
        raise UsageError(f"{settings.state_dir} is used in archive mode, which rescans the bucket at every startup")
    from tierd.broker.partitions.registry import Registry
    from tierd.daemon import registry_state

    with closing(Registry.open(settings.state_dir / REGISTRY)) as registry:
        url, archive_id = registry_state.stored_remote(registry), registry_state.archive_id(registry)
    if url is None:
        raise UsageError(f"{settings.state_dir} has no bucket")
    return url, archive_id


def _rebuild_catalog(
    settings: Settings, url: str, archive_id: Uuid | None, update_progress: Callable[[int, int], None], *, dry_run: bool
) -> dict[str, Any]:
    """Rebuild the catalog and return the --json document."""
    from tierd.daemon.remote_binding import with_stored_remote
    from tierd.remote.stores.factory import open_bucket
    from tierd.storage.fs.posix_disk import PosixDisk
    from tierd.tiering.startup.catalog_rebuild import install_catalog, rebuild_catalog

    clock, disk, old = SystemClock(), PosixDisk(), settings.state_dir / CATALOG
    stored = with_stored_remote(settings.model_copy(update={"remote": settings.remote.model_copy(update={"url": url})}))
    with (
        open_bucket(url, stored.remote, disk, clock) as bucket,
        TemporaryDirectory(prefix="rebuild-", dir=None if dry_run else settings.state_dir) as directory,
    ):
        new = Path(directory) / CATALOG
        rebuilt = rebuild_catalog(bucket, clock, old=old, new=new, archive_id=archive_id, on_progress=update_progress)
        kept = None if dry_run else install_catalog(disk, new, old)
    return {
        "url": url,
        "archive_id": None if archive_id is None else str(archive_id),
        "dry_run": dry_run,
        "old": rebuilt.old,
        "kept": None if kept is None else str(kept),
        "partitions": rebuilt.partitions,
        "segments": rebuilt.segments,
        "bytes": rebuilt.bytes,
        "different": rebuilt.different,
        "differences": [asdict(difference) for difference in rebuilt.differences],
    }


@contextmanager
def _progress() -> Iterator[Callable[[int, int], None]]:
    """Show the progress if stderr is a terminal."""
    console = stderr_console()
    with console.status("listing the bucket") as status:
        yield lambda done, total: status.update(f"{done} of {total} partitions")


def _print_report(result: dict[str, Any]) -> None:
    for row in result["differences"]:
        where = f"{row['topic']}-{row['partition']}: {format_offsets(row['start'], row['stop'])}"
        click.echo(f"{where}: {row['what']}")
    if result["different"] > len(result["differences"]):
        click.echo(f"... {result['different'] - len(result['differences'])} more")
    label = "would be rebuilt" if result["dry_run"] else "rebuilt"
    partitions, segments = counted(result["partitions"], "partition"), counted(result["segments"], "segment")
    contents = f"{partitions}, {segments}, {size(result['bytes'])}"
    comparison = f"the old catalog was {result['old']}"
    if result["old"] == "used" and result["different"]:
        comparison = counted(result["different"], "difference")
    elif result["old"] == "used":
        comparison = "the old catalog matched the bucket"
    click.echo(f"catalog {label} from {result['url']}: {contents}; {comparison}")
    if result["kept"] is not None:
        click.echo(f"the old catalog was moved to {result['kept']}")
