"""Loads the settings of a daemon, for `tierd serve`, `tierd archive` and `tierd config check` alike."""

from collections.abc import Iterator
from dataclasses import replace

from tierd.config.command_line import CommandLineOptions
from tierd.config.load import SettingsReport, load_report
from tierd.config.model import ARCHIVE, Settings
from tierd.config.modes import mode_of
from tierd.config.problems import SettingProblem, with_variable
from tierd.config.summary import find_warnings


def load_for_serving(options: CommandLineOptions) -> SettingsReport:
    """Like `load_report`, with the rules and warnings that apply only to a daemon."""
    report = load_report(options, need_data=True)
    if (settings := report.settings) is None:
        return report
    problems = tuple(with_variable(problem, report.sources) for problem in _find_problems(settings, options))
    if problems:
        return replace(report, settings=None, problems=problems)
    return replace(report, warnings=(*report.warnings, *find_warnings(settings)))


def _find_problems(settings: Settings, options: CommandLineOptions) -> Iterator[SettingProblem]:
    # `tierd archive` may be given the file of a watch or mirror mode installation.
    if options.mode == ARCHIVE and not options.kafka_config and not options.bootstrap:
        return
    mirrors = mode_of(settings).mirrors_cluster
    if not settings.is_watch and (settings.watch.kafka_config or settings.watch.bootstrap):
        path = "watch.kafka.config" if settings.watch.kafka_config else "watch.bootstrap"
        why = "--kafka-config and --bootstrap require --mode watch; --bootstrap also applies to --mode mirror"
        yield SettingProblem(path, None, "requires --mode watch; a mirror reads mirror.bootstrap" if mirrors else why)
    if mode_of(settings).follows_cluster and settings.remote.wal_interval_ms is not None:
        remedy = "remove it, and shorten tierd.archive.max.age.ms of the topics that need it, or use mirror mode"
        yield SettingProblem("remote.wal.interval.ms", None, f"watch mode has no write-ahead log: {remedy}")
    if mirrors and settings.remote.url is None:
        yield SettingProblem("remote.url", None, "no bucket given: pass --remote URL")
    if mirrors and not settings.mirror.bootstrap:
        yield SettingProblem("mirror.bootstrap", None, "required in mirror mode: pass --bootstrap HOST:PORT")
    if settings.mirror.bootstrap and "mode" not in settings.model_fields_set:  # own mode would claim the prefix
        yield SettingProblem("mirror.bootstrap", None, 'requires mode = "mirror"; after a promotion, remove it')
