"""Opens the data directories at startup. Unusable ones are logged and taken offline, as long as one usable remains.

The registry records the id and path of each data directory. A known path that is now empty is most likely an unmounted
disk, so nothing is written to it.
"""

import json
import logging
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing
from dataclasses import dataclass, field
from pathlib import Path

from tierd.base.clock import Clock
from tierd.base.errors import CorruptFile, DiskFull, StartRefused, TierdError, WrongStartOptions
from tierd.base.files import Disk, is_directory, match_paths, path_exists, write_atomically
from tierd.base.ids import TopicPartition, Uuid
from tierd.broker.partitions.data_dirs import NO_DIRECTORY, DataDir, unusable_data_dir
from tierd.broker.partitions.registry import Registry
from tierd.config.model import MIRROR, RemoteSettings, Settings
from tierd.config.modes import mode_of
from tierd.config.state_files import MIRROR_MARKER
from tierd.reader.catalog.catalog import Catalog
from tierd.remote.format.topic_files import TopicFile, read_topic, read_topic_ids
from tierd.remote.object_keys import TopicFileKey
from tierd.remote.stores.factory import Bucket, open_bucket
from tierd.storage.format.file_names import META_PROPERTIES, Suffix, parse_partition_directory
from tierd.storage.format.metadata_files import ZOOKEEPER_VERSION, MetaProperties
from tierd.storage.fs.node_and_topic_ids import placeholder_topic_id, read_identity, read_topic_id
from tierd.storage.logdir.log_directory import LogDirectory

log = logging.getLogger(__name__)

_DIRECTORIES, _PATHS = "directory.ids", "directory.paths"

Lock = Callable[[Path, str | None], LogDirectory]
"""Locks the directory at a path. The second argument is the cluster id that it must have, if that is known."""


@dataclass(frozen=True, slots=True)
class _Probe:
    """The identity of a directory, read before it is locked or modified."""

    meta: MetaProperties | None
    """None if the directory is new, or if its meta.properties is corrupt, which locking then reports."""
    problem: str | None = None


def _probe(path: Path) -> _Probe:
    try:
        return _Probe(read_identity(path))
    except CorruptFile:
        return _Probe(None)
    except OSError as error:
        return _Probe(None, str(error))


def with_adopted_node_id(settings: Settings) -> Settings:
    """Use the `broker.id` of ZooKeeper-mode data directories as the node id, unless `node.id` is configured."""
    if "node_id" in settings.model_fields_set:
        return settings
    for meta in (_probe(path).meta for path in settings.data_dirs):
        if meta is not None and meta.version == ZOOKEEPER_VERSION and meta.node_id is not None:
            return settings.model_copy(update={"node_id": meta.node_id})
    return settings


def require_known_directory(registry: Registry, settings: Settings) -> None:
    """Raise StartRefused if none of the data directories belongs to the state directory. Nothing is locked."""
    known, probes = known_directories(registry), [_probe(path) for path in settings.data_dirs]
    ids = {str(probe.meta.directory_id) for probe in probes if probe.meta is not None}
    if known and not ids & known.keys() and not any(probe.problem for probe in probes):
        raise _explain_unknown_data(settings.state_dir, known, settings.data_dirs)


def _explain_unknown_data(state_dir: Path, expected: Mapping[str, Path | None], given: Sequence[Path]) -> StartRefused:
    """Return the error for a state directory that was used with none of the *given* data directories."""
    places = ", ".join(str(path or "another directory") for path in expected.values())
    problem = f"{state_dir} belongs to the data that was last in {places}"
    remedy = "pass the --state that belongs to this --data"
    if _is_any_omitted(expected, given):
        return _advise_data(f"{problem}: {remedy}", state_dir, expected.values())
    if any(map(has_partitions, given)):
        problem = f"{problem}, but the partitions here are of another disk: mount the right one, or {remedy}"
        condition = "If the right disk is permanently lost, and you have moved these files away"
        return advise_lost(f"{problem}, or an empty one if that is lost", expected.values(), condition)
    return advise_lost(f"{problem}: mount its disk, or {remedy}", expected.values())


def _is_any_omitted(known: Mapping[str, Path | None], given: Collection[Path]) -> bool:
    """Return whether a directory that is not *given* is intact at its last path, and so must not be declared lost."""
    found = {known_id: _probe(path).meta for known_id, path in known.items() if path is not None and path not in given}
    return any(meta is not None and str(meta.directory_id) == known_id for known_id, meta in found.items())


def _advise_data(problem: str, state_dir: Path, paths: Iterable[Path | None]) -> StartRefused:
    """The command names the state directory too, because its default follows from the first data directory."""
    words = [word for path in dict.fromkeys(filter(None, paths)) for word in ("--data", str(path))]
    return WrongStartOptions(
        f"{problem}. To start with all data directories of this state", [*words, "--state", str(state_dir)], ["--data"]
    )


def advise_lost(
    problem: str, paths: Collection[Path | None], condition: str = "If the data there is permanently lost"
) -> StartRefused:
    """Return an error with the command that declares *paths* lost. Older versions did not record a path."""
    if not paths or None in paths:
        return StartRefused(problem)
    words = [word for path in paths for word in ("--lost", str(path))]
    return WrongStartOptions(f"{problem}. {condition}", words, ["--recover"])


def has_partitions(path: Path) -> bool:
    return any(match_paths(path, f"*/*{Suffix.LOG}"))


@dataclass(slots=True)
class DataDirectories:
    """The data directories during startup. Call `lock`, `check` and `load` in this order."""

    paths: Sequence[Path]
    state_dir: Path
    lost: frozenset[Path] = frozenset()
    """Directories that the operator declared lost. Their partitions continue from the bucket, or start empty."""
    usable: list[LogDirectory] = field(default_factory=list)
    unusable: list[DataDir] = field(default_factory=list)
    _disk_full: bool = False
    """Whether a directory failed because its disk is full, in which case a restart may succeed."""
    _has_empty_path: bool = False
    """Whether a known path is now empty, so that a new directory could be created there."""
    _replaced: frozenset[Path] = frozenset()
    """The lost directories that get a new id. Partitions that are left in them belong to this state directory."""
    _known: dict[str, Path | None] = field(default_factory=dict)

    def lock(self, lock: Lock, registry: Registry | None) -> None:
        """Lock the usable directories. *registry* is None at the first startup. Raise StartRefused or DiskFull."""
        self._known = {} if registry is None else known_directories(registry)
        probes = {path: _probe(path) for path in self.paths}
        present_ids = {str(probe.meta.directory_id) for probe in probes.values() if probe.meta is not None}
        clusters = [probe.meta.cluster_id for probe in probes.values() if probe.meta is not None]
        cluster = next((known_id for known_id in clusters if known_id is not None), None)
        self._replaced = self.lost.intersection(path for path, probe in probes.items() if probe.meta is None)
        if self._replaced and not present_ids and self._select_undeclared(self._known):
            # A new cluster id would keep the other disks from joining once they are mounted.
            raise self._explain_unmounted("no data directory can be used: mount the other disks")
        for path, probe in probes.items():
            previous_id = self._id_at(path, present_ids)
            known_id = None if probe.meta is None or probe.meta.directory_id is None else str(probe.meta.directory_id)
            reason = probe.problem
            if reason is None and probe.meta is None and previous_id is not None and path not in self.lost:
                reason = f"data directory {previous_id} was here, but has no {META_PROPERTIES} (is its disk mounted?)"
                self._has_empty_path = True
            if reason is None:
                try:
                    opened = lock(path, cluster)
                except StartRefused as refusal:
                    # An unknown directory may be a Kafka broker's, which a retry would take when that broker restarts.
                    refusal.may_pass &= known_id in self._known
                    raise
                except (OSError, DiskFull) as error:
                    reason = str(error)
                    self._disk_full |= isinstance(error, DiskFull)
                else:
                    self.usable.append(opened)
                    cluster = opened.cluster_id
                    continue
            self._mark_unusable(path, known_id or previous_id, reason)
        self._require_usable()

    def _id_at(self, path: Path, present_ids: Iterable[str]) -> str | None:
        """Return the id of the directory that was last at *path*, unless that id is present at another path."""
        candidates = (known_id for known_id, last_path in self._known.items() if last_path == path)
        return next((known_id for known_id in candidates if known_id not in present_ids), None)

    def _mark_unusable(self, path: Path, directory_id: str | None, reason: str) -> None:
        log.error("data directory cannot be used", extra={"path": str(path), "why": reason})
        if path not in self.lost:
            self.unusable.append(unusable_data_dir(path, directory_id, reason))

    def _require_usable(self) -> None:
        if self.usable:
            return
        reasons = "; ".join(f"{directory.path}: {directory.reason}" for directory in self.unusable)
        message = f"no data directory can be used: {reasons or 'pass a writable --data in place of the lost one'}"
        if self._disk_full:
            raise DiskFull(message)
        if self._has_empty_path:
            raise self._explain_unmounted(message)
        raise StartRefused(f"{message}; repair or replace the disk" if reasons and self._known else message)

    def _select_undeclared(self, ids: Iterable[str]) -> dict[str, Path | None]:
        """Return the last paths of these directories, except those that the operator has declared lost."""
        return {known_id: self._known[known_id] for known_id in ids if self._known[known_id] not in self.lost}

    def _explain_missing(self, problem: str, ids: Iterable[str]) -> StartRefused:
        undeclared = self._select_undeclared(ids)
        if _is_any_omitted(undeclared, self.paths):
            return _advise_data(problem, self.state_dir, [*self.paths, *undeclared.values()])
        return advise_lost(problem, undeclared.values())

    def _explain_unmounted(self, problem: str) -> StartRefused:
        refusal = self._explain_missing(problem, self._known)
        refusal.may_pass = True
        return refusal

    def check(self, registry: Registry) -> None:
        """Raise StartRefused unless every data directory of this state directory is accounted for."""
        ids = {str(directory.directory_id) for directory in self.usable}
        if not self._known:
            registry.put(_DIRECTORIES, json.dumps(sorted(ids)))
            return
        has_survivor = bool(ids & self._known.keys())
        present = ids | {offline.id for offline in self.unusable}
        missing = [known_id for known_id in self._known if known_id not in present]
        if has_survivor:
            self._require_lost(registry, missing)
        else:
            self._require_all_lost()
        for known_id in missing:
            if self._known[known_id] in self.lost:
                self._forget(registry, known_id)
        if not has_survivor:  # once they have partitions, the new directories would look like another daemon's
            self.record(registry)

    def _require_all_lost(self) -> None:
        """New directories get a new cluster id, so none of the known ones could join them later."""
        paths = [directory.path for directory in self.usable]
        undeclared = self._select_undeclared(self._known)
        if undeclared or any(has_partitions(path) for path in paths if path not in self._replaced):
            raise _explain_unknown_data(self.state_dir, undeclared or self._known, paths)

    def _require_lost(self, registry: Registry, missing: Sequence[str]) -> None:
        """Raise StartRefused if one of the *missing* directories had partitions and is not declared lost."""
        if not missing or any(offline.id is None for offline in self.unusable):
            return  # an unusable directory without an id may be the missing one
        with_partitions = set(registry.placements().values())
        needed = [known_id for known_id in missing if known_id in with_partitions or self._known[known_id] is None]
        if self._select_undeclared(needed):
            problem = f"{self.state_dir} was last used with {self._describe(self._known)}"
            remedy = "pass every --data, and check which disks are mounted"
            raise self._explain_missing(f"{problem}: {self._describe(needed)} is missing; {remedy}", needed)

    def _forget(self, registry: Registry, lost_id: str) -> None:
        partitions = [partition for partition, directory_id in registry.placements().items() if directory_id == lost_id]
        log.warning("data directory is lost", extra={"path": str(self._known[lost_id]), "partitions": len(partitions)})
        registry.place(dict.fromkeys(partitions, NO_DIRECTORY))
        del self._known[lost_id]

    def _describe(self, ids: Iterable[str]) -> str:
        return ", ".join(f"{self._known.get(id_) or 'directory.id'} ({id_})" for id_ in sorted(ids))

    def load(self, load: Callable[[LogDirectory], None]) -> None:
        """Load and recover the directories in parallel.

        Raise StartRefused or DiskFull if none remains usable. Errors of *load* other than OSError are propagated.
        """
        with ThreadPoolExecutor(len(self.usable), thread_name_prefix="directory") as threads:
            loading = [(directory, threads.submit(load, directory)) for directory in self.usable]
        for directory, done in loading:
            error = done.exception()
            if isinstance(error, (OSError, DiskFull)):
                self._disk_full |= isinstance(error, DiskFull)
                self.usable.remove(directory)
                directory.close(clean=False)
                self._mark_unusable(directory.path, str(directory.directory_id), directory.health.reason or str(error))
            elif error is not None:
                raise error
        self._require_usable()

    def record(self, registry: Registry) -> None:
        """Store the ids and paths of the data directories in the registry.

        Call this after all their partitions are registered. An empty directory may be omitted at a later startup.
        """
        paths = {str(directory.directory_id): str(directory.path) for directory in self.usable}
        offline = {failed.id: str(failed.path) for failed in self.unusable if failed.id is not None}
        has_unidentified = any(failed.id is None for failed in self.unusable)
        unaccounted = {known: str(path) for known, path in self._known.items() if has_unidentified and path is not None}
        all_paths = {**unaccounted, **offline, **paths}
        registry.put(_DIRECTORIES, json.dumps(sorted(all_paths)))
        registry.put(_PATHS, json.dumps(all_paths))


def known_directories(registry: Registry) -> dict[str, Path | None]:
    """Return the id and last path of every registered data directory. Older versions did not record the path."""
    ids, paths = registry.get(_DIRECTORIES), json.loads(registry.get(_PATHS) or "{}")
    return {known: Path(paths[known]) if known in paths else None for known in json.loads(ids or "[]")}


# --- The empty file that marks a mirror's directories, so that another --state cannot change their mode. Blocking.
def check_markers(settings: Settings, paths: Iterable[Path]) -> None:
    """Raise StartRefused if one of the data directories *paths* has logs that the mode must not continue."""
    is_mirror = mode_of(settings).mirrors_cluster
    for path in filter(Path.is_dir, paths):
        is_marked = path_exists(path / MIRROR_MARKER)
        if is_marked and not is_mirror:
            raise WrongStartOptions(
                f"{path} is the data directory of a mirror: start it with its own --state, and with --mode mirror "
                "or --promote. If that state is lost, start it as a mirror first, even if the source is gone. With the "
                "source's address in --bootstrap or mirror.bootstrap",
                ["--mode", MIRROR],
                ["--promote", "--recover"],
            )
        if is_mirror and not is_marked and any(parse_partition_directory(entry.name) for entry in path.iterdir()):
            raise StartRefused(
                f"{path} has partitions that are not a mirror's: pass an empty directory as --data (to archive a "
                "Kafka broker's own directory, use --mode watch). If they are this mirror's, create the empty file "
                f"{path / MIRROR_MARKER} again"
            )


def write_markers(disk: Disk, paths: Iterable[Path]) -> None:
    for path in paths:
        if not path_exists(path / MIRROR_MARKER):
            write_atomically(disk, path / MIRROR_MARKER, b"")


def remove_markers(disk: Disk, paths: Iterable[Path]) -> None:
    for path in paths:
        if path_exists(path / MIRROR_MARKER):
            disk.unlink(path / MIRROR_MARKER)
            disk.fsync_dir(path)


# --- Finds the topic id of a partition directory whose `partition.metadata` is missing.
# The sources are tried in this order: the registry, the topic's other partitions, the catalog, the bucket. If two live
# topics have had the name, no id is chosen, because a wrong id would join the log to another topic's segments.
Source = Callable[[str], Iterable[Uuid]]
"""Returns the ids of the live topics with a name. Raises TierdError or OSError if the source is unavailable."""


class TopicIdLookup:
    """A thread-safe, caching lookup of the topic id for a partition directory without `partition.metadata`.

    It is the `topic_id_for` callback of `LogDirectory.load`.
    """

    def __init__(self, sources: Sequence[tuple[str, Source]]) -> None:
        """*sources* are (name, function) pairs, tried in order. The name is used in log lines."""
        self._sources = sources
        self._lock = threading.Lock()
        self._known: dict[str, Uuid | None] = {}

    def __call__(self, partition: TopicPartition) -> Uuid | None:
        with self._lock:
            if partition.topic not in self._known:
                self._known[partition.topic] = self._find(partition.topic)
            return self._known[partition.topic]

    def _find(self, topic: str) -> Uuid | None:
        for name, source in self._sources:
            try:
                ids = set(source(topic))
            except (TierdError, OSError) as error:
                log.warning("cannot look up the topic id", extra={"topic": topic, "asked": name, "why": str(error)})
                continue
            if len(ids) == 1:
                topic_id = ids.pop()
                log.info("topic id found", extra={"topic": topic, "topic_id": str(topic_id), "asked": name})
                return topic_id
            if ids:
                log.error("ambiguous topic id", extra={"topic": topic, "asked": name, "ids": sorted(map(str, ids))})
                return None
        return None


def find_sibling_ids(data_dirs: Iterable[Path], topic: str) -> Iterator[Uuid]:
    """Yield a topic's ids in the directories of its other partitions."""
    for directory in (entry for path in data_dirs for entry in sorted(path.iterdir()) if is_directory(entry)):
        partition = parse_partition_directory(directory.name)
        if partition is not None and partition.topic == topic and (topic_id := read_topic_id(directory)) is not None:
            yield topic_id


def find_catalog_ids(path: Path, topic: str) -> list[Uuid]:
    """Return the ids of the live topics named *topic* in the catalog.

    It finds none for an adopted topic, because only the bucket records whether tierd assigned that id.
    """
    if not path_exists(path):
        return []
    with closing(Catalog.open(path)) as catalog:
        live = [row for row in catalog.topics() if row.topic == topic and row.deleted_ms is None]
        return [] if any(row.adopted for row in live) else [row.topic_id for row in live]


def find_bucket_ids(remote: RemoteSettings, disk: Disk, clock: Clock, topic: str) -> list[Uuid]:
    """Return a topic's ids in the bucket. It blocks for up to the bucket's request timeouts."""
    if remote.url is None:
        return []
    with open_bucket(remote.url, remote, disk, clock) as bucket:
        return list(_live_topic_ids(bucket, topic))


def _live_topic_ids(bucket: Bucket, topic: str) -> Iterator[Uuid]:
    """Yield the ids of the live topics named *topic* in the bucket, or nothing if it has an id history for that name.

    An id that tierd assigned is never taken by name alone: `tierd assign-ids` compares the records first.
    """
    if read_topic_ids(bucket.store, bucket.keys, topic)[0].histories:
        return
    for info in bucket.store.list(f"{bucket.keys.topics_folder}{topic}-"):
        key = bucket.keys.parse(info.key)
        # Version 0.1.0 also wrote topic files for topics without an id.
        if isinstance(key, TopicFileKey) and key.topic == topic and key.topic_id != placeholder_topic_id(topic):
            file = read_topic(bucket.store, bucket.keys, topic, key.topic_id)
            if file is not None and file.deleted_ms is None:
                yield key.topic_id


def is_retired(open_remote: Callable[[], AbstractContextManager[Bucket]] | None, topic: str, topic_id: Uuid) -> bool:
    """Return whether the bucket says that a mirror has ended this history of a topic. Blocking."""
    file = _read_topic_file(open_remote, topic, topic_id)
    return file is not None and file.retired_ms is not None


def find_deletion(
    catalog_path: Path, open_remote: Callable[[], AbstractContextManager[Bucket]] | None, topic: str, topic_id: Uuid
) -> int | None:
    """Return when a topic was deleted according to the catalog or the bucket, or None if neither says so. Blocking."""
    try:
        if path_exists(catalog_path):
            with closing(Catalog.open(catalog_path)) as catalog:
                if (known := catalog.topic(topic_id)) is not None and known[0].deleted_ms is not None:
                    return known[0].deleted_ms
    except (TierdError, OSError) as error:
        log.warning(
            "cannot check in the catalog whether the topic was deleted", extra={"topic": topic, "why": str(error)}
        )
    file = _read_topic_file(open_remote, topic, topic_id)
    return None if file is None else file.deleted_ms


def _read_topic_file(
    open_remote: Callable[[], AbstractContextManager[Bucket]] | None, topic: str, topic_id: Uuid
) -> TopicFile | None:
    if open_remote is None:
        return None
    try:
        with open_remote() as bucket:
            return read_topic(bucket.store, bucket.keys, topic, topic_id)
    except (TierdError, OSError) as error:
        log.warning(
            "cannot check in the bucket whether the topic was deleted", extra={"topic": topic, "why": str(error)}
        )
        return None
