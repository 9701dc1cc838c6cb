"""`tierd relocate`: points a state directory at a complete copy of its archive."""

from contextlib import ExitStack, closing
from typing import Any

import click

from tierd.base.clock import SystemClock
from tierd.base.errors import Exit, StartRefused, UsageError
from tierd.base.files import is_directory, path_exists
from tierd.base.ids import Uuid
from tierd.base.text import counted, printable
from tierd.broker.partitions.registry import Registry
from tierd.cli.common.file_ownership import act_as_service_user
from tierd.cli.common.options import dry_run_option, json_option, location_options, require_registry, set_option
from tierd.cli.common.output import print_document
from tierd.cli.common.state_lock import lock_state_dir
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.config.model import Settings
from tierd.config.state_files import ARCHIVE_DATA, CATALOG, COPIES, REGISTRY
from tierd.daemon import remote_binding
from tierd.daemon.registry_state import archive_id, stored_remote
from tierd.reader.catalog.catalog import ARCHIVE_ID, Catalog
from tierd.recovery.relocation_check import check_copy
from tierd.remote.stores.factory import open_bucket
from tierd.status.text import size
from tierd.storage.fs.posix_disk import PosixDisk

_MAX_LISTED_PROBLEMS = 1000


@click.command("relocate", epilog="Example: tierd relocate --data data --remote s3://new-bucket/logs/")
@location_options
@click.option("--remote", metavar="URL", help="URL of the copy. Default: remote.url in the configuration file.")
@set_option
@dry_run_option
@json_option
def relocate(options: CommandLineOptions, dry_run: bool, as_json: bool) -> int:
    """Switch a stopped tierd to a complete copy of its archive, keeping topics, users and ACLs.

    The copy must have the same archive id and every object that the catalog lists, with the same size. Neither bucket
    is modified. A new URL without an endpoint uses the stored endpoint, region and CA bundle. Otherwise they are
    replaced by those given here.

    Exits with 1 if the copy is incomplete, and with 4 if it is another archive or tierd is running.
    """
    settings = load(options)
    act_as_service_user(settings)
    if (url := settings.remote.url) is None:
        raise UsageError("no bucket given: pass the URL of the copy with --remote")
    require_registry(settings)
    settings = _on_same_server(settings)
    with (
        lock_state_dir(settings.state_dir, "tierd is running: stop it first"),
        closing(Registry.open(settings.state_dir / REGISTRY)) as registry,
    ):
        result = _check_new_bucket(settings, url, registry) | {"dry_run": dry_run}
        if result["complete"] and not dry_run:
            remote_binding.record_remote(registry, settings.remote, claimed=True)
    print_document(result, as_json, _print_report)
    return Exit.DONE if result["complete"] else Exit.FAILED


def _on_same_server(settings: Settings) -> Settings:
    """Apply the stored connection settings to a new URL for which no endpoint is configured."""
    url, remote = settings.remote.url, settings.remote
    without_url = settings.model_copy(update={"remote": remote.model_copy(update={"url": None})})
    stored = remote_binding.with_stored_remote(without_url).remote
    if stored.url == url or remote.s3.endpoint is not None:
        return settings
    return settings.model_copy(update={"remote": stored.model_copy(update={"url": url})})


def _check_new_bucket(settings: Settings, url: str, registry: Registry) -> dict[str, Any]:
    state_dir, old_url = settings.state_dir, stored_remote(registry)
    if old_url is None:
        raise UsageError(f"{state_dir} has no bucket yet: start tierd with --remote {url}")
    if not path_exists(state_dir / CATALOG):
        raise StartRefused(f"{state_dir} has no catalog to check the copy against: run `tierd rebuild` first")
    is_owner = not path_exists(state_dir / COPIES) and not is_directory(state_dir / ARCHIVE_DATA)
    with ExitStack() as stack:
        paths = [state_dir / name for name in (CATALOG, COPIES)]
        catalogs = [stack.enter_context(closing(Catalog.open(path))) for path in paths if path_exists(path)]
        known = next(filter(None, (catalog.get(ARCHIVE_ID) for catalog in catalogs)), None)
        if known is None and archive_id(registry) is not None:
            raise StartRefused(f"the catalog in {state_dir} has not been loaded yet: run `tierd rebuild` first")
        if known is None:
            raise UsageError(f"{state_dir} has no archive id for {old_url}: there is nothing to relocate")
        bucket = stack.enter_context(open_bucket(url, settings.remote, PosixDisk(), SystemClock()))
        report = check_copy(bucket, Uuid.parse(known), catalogs, is_owner=is_owner)
    return {
        "old_url": old_url,
        "url": url,
        "archive_id": known,
        "complete": not report.problems,
        "partitions": report.partitions,
        "segments": report.segments,
        "bytes": report.bytes,
        "problem_count": len(report.problems),
        "problems": list(report.problems[:_MAX_LISTED_PROBLEMS]),
    }


def _print_report(result: dict[str, Any]) -> None:
    for problem in result["problems"]:
        click.echo(printable(problem), err=True)
    if not result["complete"]:
        click.echo(
            f"not relocated: {result['url']} is not a complete copy ({counted(result['problem_count'], 'problem')}); "
            f"copy {result['old_url']} again while tierd is stopped",
            err=True,
        )
        return
    label = "would be relocated" if result["dry_run"] else "relocated"
    partitions, segments = counted(result["partitions"], "partition"), counted(result["segments"], "segment")
    contents = f"{partitions}, {segments}, {size(result['bytes'])}"
    click.echo(f"{label} from {result['old_url']} to {result['url']}: {contents}")
