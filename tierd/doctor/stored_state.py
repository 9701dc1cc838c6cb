"""What earlier runs recorded in the state directory. It is read without writing, even to the databases' WAL files."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from tierd.archive.catalog.catalog import ARCHIVE_ID
from tierd.base.files import path_exists
from tierd.base.ids import Uuid
from tierd.broker.partitions.registry import Registry
from tierd.config.model import Settings
from tierd.config.modes import mode_of
from tierd.config.state_files import REGISTRY
from tierd.daemon import registry_state
from tierd.daemon.remote_binding import apply_stored_remote, read_catalog_value
from tierd.daemon.startup.data_directories import known_directories
from tierd.storage.fs.database import DatabaseDamaged


@dataclass(frozen=True, slots=True)
class StoredState:
    """The defaults describe a state directory that was never used."""

    settings: Settings
    """The given settings, completed by the stored bucket URL and connection settings."""
    mode: str | None = None
    archive_id: Uuid | None = None
    holder: tuple[Uuid, int] | None = None
    data_dirs: Mapping[str, Path | None] = field(default_factory=dict)
    """The last path of each data directory, by id."""
    source_cluster_id: str | None = None


def read_stored_state(settings: Settings) -> StoredState:
    """Raises TierdError or OSError if the registry cannot be read."""
    with Registry.open_read_only(settings.state_dir / REGISTRY) as registry:
        if registry is None:
            return StoredState(settings)
        return StoredState(
            apply_stored_remote(registry, settings),
            registry_state.stored_mode(registry),
            registry_state.archive_id(registry) or _read_catalog_archive_id(settings),
            registry_state.stored_holder(registry),
            known_directories(registry),
            registry_state.source_cluster_id(registry),
        )


def _read_catalog_archive_id(settings: Settings) -> Uuid | None:
    path = settings.state_dir / mode_of(settings).catalog_file
    try:
        value = read_catalog_value(path, ARCHIVE_ID) if path_exists(path) else None
    except DatabaseDamaged:
        return None  # startup rebuilds the catalog
    return None if value is None else Uuid.parse(value)
