"""`tierd serve`: settings, log lines, then the daemon until it ends."""

import logging
from collections.abc import Callable
from pathlib import Path

import click

from tierd.base import logs
from tierd.base.errors import TierdError
from tierd.cli.places import PLACE, place_options
from tierd.config.explain import cautions, explain
from tierd.config.load import Options, load
from tierd.config.model import ARCHIVE, OWN, WATCH, Settings

log = logging.getLogger(__name__)


@click.command("serve")
@place_options
@click.option("--listen", metavar="HOST:PORT", help="Where Kafka clients connect; port 0 takes a free one.")
@click.option("--advertise", metavar="HOST:PORT", help="What clients are told to connect to, when that differs.")
@click.option("--remote", metavar="URL", help="The bucket: s3://BUCKET/PREFIX/ or file:DIR.")
@click.option(
    "--lost",
    metavar="DIR",
    multiple=True,
    type=PLACE,
    help="This data directory is gone for good: its partitions begin again from what the bucket has, or empty.",
)
@click.option(
    "--take-over",
    is_flag=True,
    help="Take the archive from the data directory that has claimed it. Local records outside of it are set aside.",
)
@click.option(
    "--recover",
    is_flag=True,
    help="The host that wrote the archive is lost: go on from the bucket alone, with an empty data directory.",
)
@click.option(
    "--mode",
    type=click.Choice((OWN, ARCHIVE, WATCH)),
    help="archive: as `tierd archive`. watch: beside a Kafka broker, whose log directories --data names.",
)
@click.option(
    "--kafka-config",
    metavar="FILE",
    type=PLACE,
    help="With --mode watch: the broker's server.properties; has its log directories, node id and address.",
)
@click.option("--node-id", metavar="N", type=int, help="Id of this node; with --mode watch the broker's.")
@click.option("--bootstrap", metavar="HOST:PORT", help="With --mode watch: where the Kafka cluster answers.")
@click.option("--set", "sets", metavar="KEY=VALUE", multiple=True, help="Any setting; may be repeated.")
def serve(
    config: Path | None,
    data: tuple[Path, ...],
    state: Path | None,
    listen: str | None,
    advertise: str | None,
    remote: str | None,
    lost: tuple[Path, ...],
    take_over: bool,
    recover: bool,
    mode: str | None,
    kafka_config: Path | None,
    node_id: int | None,
    bootstrap: str | None,
    sets: tuple[str, ...],
) -> int:
    """Run the daemon until SIGTERM; a second SIGTERM ends it at once.

    Prints `tierd ready on HOST:PORT` on stdout when it answers clients.
    """
    given = Options(
        config=config,
        data=data,
        state=state,
        listen=listen,
        advertise=advertise,
        remote=remote,
        mode=mode,
        kafka_config=kafka_config,
        node_id=node_id,
        bootstrap=bootstrap,
        sets=sets,
    )

    def read() -> Settings:
        return load(given, need_data=True)

    settings = read()
    if take_over and settings.remote.url is None:
        raise click.UsageError("--take-over goes with a bucket: --remote URL")
    if recover and settings.remote.url is None:
        raise click.UsageError("--recover goes with a bucket: --remote URL")
    if recover and lost:
        raise click.UsageError("--recover is for when all is lost, --lost DIR for one data directory of several")
    if settings.is_archive and (take_over or recover or lost):
        raise click.UsageError("an archive is only read: it takes nothing over and has lost nothing")
    if settings.is_watch and (take_over or recover or lost):
        raise click.UsageError("what Kafka leads is Kafka's to say: nothing is taken over here, and nothing lost")
    if not settings.is_watch and (settings.watch.kafka_config or settings.watch.bootstrap):
        raise click.UsageError("--kafka-config and --bootstrap go with --mode watch")
    return run(settings, read, take_over=take_over, recover=recover, lost=lost)


def run(
    settings: Settings,
    read: Callable[[], Settings],
    *,
    take_over: bool = False,
    recover: bool = False,
    lost: tuple[Path, ...] = (),
) -> int:
    """Say what the settings mean, then serve until it ends; the exit code. *read* gives them as they are later on."""
    logs.to_stderr(settings.log_level)
    for line in explain(settings):
        log.info("%s", line)
    for line in cautions(settings):
        log.warning("%s", line)
    from tierd.daemon.run import run as run_daemon  # slow to import

    effective = _with_stored_connection(settings)
    for name in ("endpoint", "region", "ca_bundle"):
        if (value := getattr(effective.remote.s3, name)) != getattr(settings.remote.s3, name):
            log.info(
                "using a setting stored in the state directory", extra={f"remote.s3.{name.replace('_', '.')}": value}
            )
    return run_daemon(
        effective,
        lambda: _with_stored_connection(read()),
        take_over=take_over,
        recover=recover,
        lost=[path.absolute() for path in lost],
    )


def _with_stored_connection(settings: Settings) -> Settings:
    """Startup opens the registry again, and reports any error with its remedy."""
    from tierd.daemon.remote_binding import with_stored_remote

    try:
        return settings if settings.remote.url is None else with_stored_remote(settings)
    except (TierdError, OSError):
        return settings
