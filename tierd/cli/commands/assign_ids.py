"""`tierd assign-ids`: gives topic ids to the partitions of an adopted directory that have none."""

from contextlib import ExitStack, closing
from dataclasses import asdict

import click

from tierd.base.clock import SystemClock
from tierd.base.errors import Exit, StartRefused
from tierd.base.files import path_exists
from tierd.base.text import counted, printable
from tierd.broker.partitions.registry import Registry
from tierd.cli.common.file_ownership import act_as_service_user
from tierd.cli.common.options import dry_run_option, json_option, location_options, set_option, topic_option
from tierd.cli.common.output import print_json
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.config.model import Settings
from tierd.config.modes import mode_of
from tierd.config.state_files import REGISTRY
from tierd.config.topic_names import matches_any
from tierd.daemon.offline.assign_ids import Assignment, IdOrigin, assign_topic_ids
from tierd.daemon.offline.state_reader import read_registry, require_directories
from tierd.daemon.registry_state import stored_remote
from tierd.daemon.remote_binding import is_bound, with_stored_remote
from tierd.remote.stores.factory import open_bucket
from tierd.storage.fs.directory_lock import DirectoryLock
from tierd.storage.fs.posix_disk import PosixDisk

_ORIGINS = {
    IdOrigin.REGISTRY: "from the registry",
    IdOrigin.PARTITIONS: "from the topic's other partitions",
    IdOrigin.BUCKET: "continues the topic in the bucket",
    IdOrigin.NEW: "new",
}


@click.command("assign-ids", epilog="Example: tierd assign-ids --data data --dry-run")
@location_options
@click.option("--remote", metavar="URL", help="Bucket URL. Default: the one stored in the state directory.")
@topic_option
@set_option
@dry_run_option
@json_option
def assign_ids(options: CommandLineOptions, topics: tuple[str, ...], dry_run: bool, as_json: bool) -> int:
    """Write a topic id to every partition directory that has none, so that tierd can append to it and upload it.

    Stop tierd and Kafka first. With a bucket, a topic that continues an imported or watched one gets the same id, even
    if Kafka has given it another one since. The command can be repeated after an interruption.

    Exits with 1 if a topic cannot be given an id; the other topics get theirs.
    """
    settings = load(options, need_data=True)
    act_as_service_user(settings)
    if not mode_of(settings).owns_logs:
        raise click.UsageError(f"assign-ids needs own mode; {settings.mode} mode never changes partition directories")
    require_directories(settings.data_dirs)
    clock, disk = SystemClock(), PosixDisk()
    with ExitStack() as stack:
        for path in () if dry_run else settings.data_dirs:
            stack.callback(DirectoryLock(path).release)
        rows, _ = read_registry(settings.state_dir / REGISTRY)
        settings = with_stored_remote(settings)
        _check_bucket(settings)
        url = settings.remote.url
        bucket = None
        if url is not None:
            bucket = stack.enter_context(open_bucket(url, settings.remote, disk, clock, writable=not dry_run))
        results = []
        for result in assign_topic_ids(
            settings.data_dirs,
            {row.name: row.id for row in rows},
            bucket,
            disk,
            now_ms=clock.now_ms(),
            is_selected=lambda topic: not topics or matches_any(topic, topics),
            dry_run=dry_run,
        ):
            results.append(result)
            if not as_json:
                _print_assignment(result)
    failed = sum(result.error is not None for result in results)
    if as_json:
        documents = [asdict(result) | {"topic_id": result.topic_id and str(result.topic_id)} for result in results]
        print_json({"url": url, "dry_run": dry_run, "topics": documents})
    else:
        assigned = len(results) - failed
        if dry_run:
            click.echo(f"{counted(assigned, 'topic')} would be given an id")
        else:
            click.echo(f"{counted(assigned, 'topic was', 'topics were')} given an id")
    return Exit.FAILED if failed else Exit.DONE


def _check_bucket(settings: Settings) -> None:
    """Raise StartRefused if the state directory is bound to another bucket."""
    if path_exists(path := settings.state_dir / REGISTRY):
        with closing(Registry.open(path)) as registry:
            stored = stored_remote(registry)
            if stored not in (None, settings.remote.url) and is_bound(registry, settings):
                raise StartRefused(f"{settings.state_dir} uses {stored}, not {settings.remote.url}: omit --remote")


def _print_assignment(result: Assignment) -> None:
    for label, text in (("error", result.error), ("warning", result.warning)):
        if text is not None:
            click.echo(f"{label}: {result.topic}: {printable(text)}", err=True)
    if result.origin is not None:
        topic_id = f"{result.topic_id} " if result.topic_id else ""
        partitions = counted(len(result.partitions), "partition")
        click.echo(f"{result.topic}: {topic_id}({_ORIGINS[result.origin]}), {partitions}")
