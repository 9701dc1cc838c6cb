"""`tierd serve` and `tierd archive`: load the settings, set up logging and run the daemon."""

import logging
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path

import click

from tierd.base import log_output
from tierd.base.errors import StartRefused, TierdError
from tierd.base.garbage_collection import loading_modules
from tierd.cli.common.command_line import completing_serve_command, list_lasting_options
from tierd.cli.common.damage_advice import advising_on_damage
from tierd.cli.common.file_ownership import act_as_daemon_user
from tierd.cli.common.options import (
    PATH,
    READABLE_PATH,
    advertise_option,
    as_of_option,
    config_option,
    daemon_options,
    listen_option,
    pass_options,
    remote_option,
    set_option,
)
from tierd.cli.common.parameter_types import PathListType, flatten
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import SettingsReport, load_report
from tierd.config.model import ARCHIVE, OWN, Settings
from tierd.config.modes import describe_mode, mode_of
from tierd.config.problems import list_variables
from tierd.config.serving import explain, load_for_serving
from tierd.daemon.startup.early_start import NO_FLAGS, EarlyStart, StartFlags
from tierd.ipc.queued_stderr import queue_stderr

log = logging.getLogger(__name__)


# --- `tierd serve`: loads the settings, sets up logging and runs the daemon.
@click.command("serve", epilog="Example: tierd serve --data data --remote s3://my-bucket/logs/")
@daemon_options
@click.option(
    "--lost",
    metavar="DIR",
    multiple=True,
    type=PathListType(PATH),
    callback=flatten,
    help="Declare this data directory permanently lost. Its partitions continue from the bucket, or start empty.",
)
@click.option(
    "--take-over",
    is_flag=True,
    help="Take the archive over from another instance, which can then write no more. Local records that diverge from "
    "it are quarantined.",
)
@click.option(
    "--recover",
    is_flag=True,
    help="Recover from the bucket alone into an empty data directory, after the host that wrote it was lost. Needs "
    "--take-over too.",
)
@click.option(
    "--promote",
    is_flag=True,
    help="Continue a mirror in own mode, with the source's offsets and consumer groups. The logs end at the cut, and "
    "later records move to displaced topics. It cannot be undone.",
)
@click.option(
    "--no-consistent",
    is_flag=True,
    help="With --promote, or --recover from watch mode: continue after all records instead of at the cut, so that "
    "applications may process some twice.",
)
@click.option(
    "--apply-retention",
    is_flag=True,
    help="With --recover or --promote: give topics from Kafka its retention, which deletes older records.",
)
def serve(
    options: CommandLineOptions,
    lost: tuple[Path, ...],
    take_over: bool,
    recover: bool,
    promote: bool,
    no_consistent: bool,
    apply_retention: bool,
) -> int:
    """Run the daemon until SIGTERM. A second SIGTERM stops it without waiting for clients.

    Prints `tierd ready on HOST:PORT` to stdout when clients can connect, or `tierd ready without a listener`. Mirror
    and watch mode have a listener only if one is configured.
    """
    if promote:  # the mirror's command line and configuration file are accepted as they are
        if not describe_mode(options.mode).owns_logs:
            raise click.UsageError(f"--promote continues a mirror in own mode, not in {options.mode} mode")
        options = replace(options, mode=OWN, bootstrap=None, client_config=None)
    report = load_and_configure_logging(options)
    settings = report.require_settings()
    if promote and settings.remote.url is None:
        raise click.UsageError("--promote requires the mirror's bucket: pass --remote URL")
    if take_over and settings.remote.url is None:
        raise click.UsageError("--take-over requires a bucket: pass --remote URL")
    if recover and settings.remote.url is None:
        raise click.UsageError("--recover requires a bucket: pass --remote URL")
    if (apply_retention or no_consistent) and not (recover or promote):
        option = "--apply-retention" if apply_retention else "--no-consistent"
        raise click.UsageError(f"{option} requires --recover or --promote")
    if apply_retention and mode_of(settings).mirrors_cluster:
        raise click.UsageError("--apply-retention does not apply to mirror mode: set retention.ms in tierd.toml")
    if recover and lost:
        raise click.UsageError("use --recover if the whole host is lost, or --lost DIR for one directory, not both")
    if not mode_of(settings).owns_logs and (take_over or recover or lost):
        raise click.UsageError(
            f"--take-over, --recover and --lost do not apply to {settings.mode} mode, which does not own the logs"
        )
    flags = StartFlags(
        take_over=take_over,
        recover=recover,
        promote=promote,
        no_consistent=no_consistent,
        apply_retention=apply_retention,
        lost=tuple(path.absolute() for path in lost),
        other_options=list_lasting_options(click.get_current_context()),
    )
    with allowing_retry(), completing_serve_command(click.get_current_context()):
        return run_until_stopped(report, options, flags)


@contextmanager
def allowing_retry() -> Iterator[None]:
    """Give a refusal that may pass an exit code after which systemd starts the daemon again."""
    try:
        yield
    except StartRefused as refusal:
        if refusal.may_pass:
            raise TierdError(str(refusal)) from refusal
        raise


def load_and_configure_logging(options: CommandLineOptions) -> SettingsReport:
    """Load the daemon's settings. All later output on stderr, errors included, has the configured format."""
    report = load_for_serving(options)
    settings = report.require_settings()
    log_output.configure_logging(settings.log_level, settings.log_format)
    queue_stderr()
    return report


def run_until_stopped(report: SettingsReport, options: CommandLineOptions, flags: StartFlags = NO_FLAGS) -> int:
    """Log a summary of the settings, run the daemon, and return its exit code. A reload reads *options* again."""
    settings = report.require_settings()
    act_as_daemon_user(settings, options.config, is_recovery=flags.is_recovery)
    for line in explain(settings):
        log.info("%s", line)
    if variables := list_variables(report.sources.values()):
        log.info("settings from the environment: %s", ", ".join(variables))
    for line in report.warnings:
        log.warning("%s", line)
    for refusal in report.refusals:
        log.error("%s", refusal.detail)
    with closing(EarlyStart(settings)) as early_start:
        with loading_modules():
            from tierd.daemon.run import run as run_daemon

        effective = _with_stored_connection(settings)
        _log_stored_connection(settings, effective)
        with advising_on_damage(effective):
            return run_daemon(effective, lambda: _reload_settings(options), early_start, flags)


def _log_stored_connection(settings: Settings, effective: Settings) -> None:
    for name in ("endpoint", "region", "ca_bundle"):
        if (value := getattr(effective.remote.s3, name)) != getattr(settings.remote.s3, name):
            log.info(
                "using a setting stored in the state directory", extra={f"remote.s3.{name.replace('_', '.')}": value}
            )


def _reload_settings(options: CommandLineOptions) -> Settings:
    report = load_report(options, need_data=True)
    settings = report.require_settings()
    for line in report.warnings:
        log.warning("%s", line)
    return _with_stored_connection(settings)


def _with_stored_connection(settings: Settings) -> Settings:
    """Return *settings* with the connection settings that the state directory has stored as defaults.

    Errors are ignored here, because startup reports them with a remedy.
    """
    from tierd.daemon.remote_binding import with_stored_remote

    try:
        return settings if settings.remote.url is None else with_stored_remote(settings)
    except TierdError, OSError:
        return settings


# --- `tierd archive`: serves a bucket read-only to Kafka clients, without local logs.
@click.command("archive", epilog="Example: tierd archive --remote s3://my-bucket/logs/ --state state")
@config_option
@remote_option
@as_of_option
@click.option(
    "--state", metavar="DIR", type=READABLE_PATH, help="State directory, for group offsets and the read cache."
)
@listen_option
@advertise_option
@set_option
@pass_options
def archive(options: CommandLineOptions) -> int:
    """Serve a bucket read-only until SIGTERM. It may have been written by tierd or by Kafka with Aiven's plugin.

    The bucket is neither modified nor claimed, so its owner can keep writing to it. Prints `tierd ready on HOST:PORT`
    to stdout when clients can connect. Each time of --as-of needs its own state directory.
    """
    options = replace(options, mode=ARCHIVE)
    with allowing_retry():
        return run_until_stopped(load_and_configure_logging(options), options)
