"""What each mode does. Code asks for one of these properties instead of testing for a mode's name."""

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tierd.base.files import is_directory, path_exists
from tierd.config.model import ARCHIVE, MIRROR, OWN, WATCH, Settings
from tierd.config.source_cluster import Mirror, Watch
from tierd.config.state_files import ARCHIVE_DATA, CATALOG, COPIES, MIRROR_MARKER

KafkaSource = Watch | Mirror
"""The settings that name a Kafka cluster and select its topics."""
MIRROR_OPTIONS = ("--bootstrap", "--client-config", "--promote")
"""The options of `tierd serve` that own mode accepts only for a former mirror."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Mode:
    name: str
    owns_logs: bool = False
    """The logs are in tierd's data directories, and a claim fences the bucket."""
    accepts_writes: bool = False
    """Clients produce and change topics."""
    mirrors_cluster: bool = False
    """The logs are fetched from a Kafka cluster, at its offsets."""
    writes_bucket: bool = False
    """It uploads segments and applies retention, if it has a bucket."""
    follows_cluster: bool = False
    """Topics, their settings and their leaders belong to a Kafka cluster. Several instances can share the bucket."""
    reads_broker_files: bool = False
    """The logs are in a Kafka broker's log directories, where tierd pins them."""
    catalog_file: str = CATALOG
    """The catalog in the state directory that records this instance's uploads or, without uploads, its reads."""

    @property
    def has_source(self) -> bool:
        """Whether it archives a Kafka cluster, with that cluster's groups and topic settings."""
        return self.follows_cluster or self.mirrors_cluster


_MODES: Final = {
    mode.name: mode
    for mode in (
        Mode(name=OWN, owns_logs=True, accepts_writes=True, writes_bucket=True),
        Mode(name=MIRROR, owns_logs=True, mirrors_cluster=True, writes_bucket=True),
        Mode(name=WATCH, writes_bucket=True, follows_cluster=True, reads_broker_files=True, catalog_file=COPIES),
        Mode(name=ARCHIVE),
    )
}


def describe_mode(name: str | None) -> Mode:
    """Return the description of a mode.

    *name* is None in the status of a daemon that is too old to report it, which is treated as own mode.
    """
    return _MODES[name or OWN]


def mode_of(settings: Settings) -> Mode:
    return _MODES[settings.mode]


def writes_wal(settings: Settings) -> bool:
    remote = settings.remote
    return mode_of(settings).owns_logs and remote.url is not None and remote.wal_interval_ms is not None


def source_of(settings: Settings) -> KafkaSource:
    """Return the settings of the archived Kafka cluster. They apply only if the mode `has_source`."""
    return settings.mirror if mode_of(settings).mirrors_cluster else settings.watch


def log_dirs_of(settings: Settings) -> tuple[Path, ...]:
    """Return the directories with the partitions' logs: the Kafka broker's, or tierd's data directories."""
    return settings.watch.log_dirs if mode_of(settings).reads_broker_files else settings.data_dirs


def find_stored_mode(settings: Settings) -> Mode:
    """Return the mode in which the state directory was used, because a command may be given nothing but its path."""
    if path_exists(settings.state_dir / COPIES):
        return _MODES[WATCH]
    if path_exists(settings.state_dir / MIRROR_MARKER):
        return _MODES[MIRROR]
    return (
        _MODES[ARCHIVE]
        if settings.mode == OWN and is_directory(settings.state_dir / ARCHIVE_DATA)
        else mode_of(settings)
    )
