"""The `tierd status` document of a stopped or starting daemon. Values that only a running daemon knows are None."""

import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from tierd import __version__
from tierd.base.clock import SystemClock
from tierd.base.errors import CorruptFile, UsageError
from tierd.base.files import is_directory
from tierd.base.ids import PartitionId, TopicPartition
from tierd.base.offset_ranges import Span, merge_spans
from tierd.broker.monitoring.source import describe_fetch_state
from tierd.broker.monitoring.status import build_waiting_row, list_remote_gaps, untiered
from tierd.broker.partitions.registry import Registry, TopicRow
from tierd.broker.partitions.repair_log import RepairLog
from tierd.config.model import Settings
from tierd.config.modes import Mode, find_stored_mode
from tierd.config.state_files import ARCHIVE_DATA, CATALOG, COPIES, PAUSED, REGISTRY, SET_ASIDE
from tierd.config.topic_precedence import TopicDefaults, is_internal
from tierd.daemon.offline.state_reader import STOPPED, StoredPartition, StoredState, open_catalog
from tierd.daemon.remote_binding import with_stored_remote
from tierd.daemon.startup.progress import is_starting
from tierd.mirror.saved_state import SavedState
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.lost_segments import LostSegments
from tierd.reader.catalog.status_queries import RefusedDeletes, list_accepted_gaps, list_deleted_topics
from tierd.reader.inventory.bucket_poller import load_served_topics
from tierd.reader.inventory.open_notices import OpenNotices, load_open_notices, load_pending_notices
from tierd.reader.verify.last_result import read_failure
from tierd.remote.format.heads import ALL_OFFSETS
from tierd.status.document import (
    DirectoryRow,
    PartitionRow,
    StatusDocument,
    create_document,
    create_partition_row,
)
from tierd.status.mirror_progress import FetchState
from tierd.status.problems import Problem, ProblemKind
from tierd.status.stored_problems import StoredOffsets, find_stored_problems
from tierd.storage.format.file_names import partition_directory
from tierd.storage.fs.disk_space import measure_disk_space
from tierd.storage.fs.node_and_topic_ids import read_identity
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.storage.logdir.log_directory import NO_TOPIC_ID
from tierd.storage.state.offset_gaps import GapFile, RecordedGaps
from tierd.tiering.context.bucket_usage import read_pause
from tierd.tiering.retention.deleted_records import list_from_catalog
from tierd.tiering.upload.policy import uncopied
from tierd.tiering.why import explain_retention, explain_upload, explanation_document

_NO_ID = f"{NO_TOPIC_ID}; if Kafka never assigned one, run `tierd assign-ids` (docs/setup/import.md)"


def offline_status(settings: Settings) -> StatusDocument:
    """Return the status document. Raise StartRefused if the registry or the catalog cannot be read."""
    document = create_document(__version__, running=False)
    document["starting"] = is_starting(settings.state_dir)  # first: the startup may end while the files are read
    state = StoredState(settings)
    mode = state.mode
    if state.errors and len(state.errors) == len(state.directories):
        raise next(iter(state.errors.values()))
    problems = list(map(Problem.of_refusal, settings.refusals))
    with open_catalog(settings) as catalog:
        if catalog is not None and is_directory(settings.state_dir / ARCHIVE_DATA):
            state.topics += _archive_topics(catalog)
        partitions = list(state.partitions(catalog))
        for stored in partitions:
            offsets = _read_stored_offsets(stored, settings.state_dir / SET_ASIDE, mode)
            accepted = () if catalog is None or stored.remote is None else list_accepted_gaps(catalog, stored.remote.id)
            document["partitions"].append(_partition_row(stored, offsets, accepted, state.defaults))
            problems += find_stored_problems(offsets)
        notices = load_open_notices(catalog) if catalog is not None and mode.writes_bucket else OpenNotices()
        problems += (Problem.of_notice(notice, with_stored_remote(settings).remote) for notice in notices.notices)
        deleted = list_deleted_topics(catalog) if catalog is not None and mode.owns_logs else ()
        if catalog is not None and mode.owns_logs:
            document["deleted_records"] = list(map(asdict, list_from_catalog(catalog)))
    problems += _list_stopped(settings, partitions) if mode.mirrors_cluster else ()
    problems += _list_unidentified(partitions)
    with Registry.open_read_only(settings.state_dir / REGISTRY) as registry:
        if registry is not None:
            repair_log = RepairLog(registry)
            problems += repair_log.list_problems({str(row.id) for row in registry.topics()})
            document["warnings"] = repair_log.list_notes(SystemClock().now_ms()) or None
    pause = read_pause(settings.state_dir / PAUSED)
    document["mode"] = mode.name
    document["conditions"] = _list_conditions(settings)
    document["pause"] = None if pause is None else pause.row()
    document["directories"] = [
        _directory_row(path, len(names), state.errors.get(path)) for path, names in state.directories.items()
    ]
    document["problems"] = [problem.row() for problem in problems]
    with open_catalog(settings, CATALOG if mode.owns_logs else COPIES) as uploads:
        refused = [] if uploads is None else RefusedDeletes(uploads).current()
        pending = () if uploads is None else load_pending_notices(uploads)
    document["bucket"] = {"notes": [], "delete_refused": list(map(asdict, refused))} if refused else None
    document["unverified"] = [item.row() for item in notices.with_pending(pending).unverified]
    document["deleted_topics"] = list(map(asdict, deleted))
    return document


def _read_stored_offsets(stored: StoredPartition, quarantine: Path, mode: Mode) -> StoredOffsets:
    gaps = RecordedGaps()
    if stored.topic_id is not None:
        directory = None if stored.local is None else stored.local.directory / partition_directory(stored.name)
        gaps = GapFile(quarantine, PosixDisk(), stored.name, stored.topic_id, directory).load()
    gaps = gaps.within(stored.log_start or 0, ALL_OFFSETS)
    return StoredOffsets(
        name=stored.name,
        remote=stored.remote,
        local_start=stored.local_start or 0,
        gaps=merge_spans((*gaps.found, *gaps.lost)),
        unresolved=gaps.found,
        undecided=gaps.undecided,
        accepted_locally=[(gap.start, gap.stop) for gap in gaps.accepted],
        is_mirrored=mode.mirrors_cluster,
        is_tiered=stored.settings.remote_storage_enable,
        is_bucket_only=not mode.owns_logs,
        is_upload_disabled=stored.settings.remote_log_copy_disable,
    )


def _list_unidentified(partitions: Sequence[StoredPartition]) -> Iterator[Problem]:
    identified = {stored.name.topic for stored in partitions if stored.topic_id is not None}
    for stored in partitions:
        if stored.local and stored.name.topic not in identified and not is_internal(stored.name.topic):
            path = str(stored.local.directory / str(stored.name))
            yield Problem.of_partition(ProblemKind.UNIDENTIFIED, stored.name, _NO_ID, path=path)


def _list_stopped(settings: Settings, partitions: Iterable[StoredPartition]) -> Iterator[Problem]:
    """Yield the partitions that a mirror will not fetch after a restart either."""
    with Registry.open_read_only(settings.state_dir / REGISTRY) as registry:
        stopped = {} if registry is None else SavedState(registry).stopped
    for stored in partitions:
        if stored.topic_id and (reason := stopped.get(str(PartitionId(stored.topic_id, stored.name.partition)))):
            yield Problem.of_partition(
                ProblemKind.STOPPED, stored.name, describe_fetch_state(FetchState.STOPPED, reason)
            )


def _list_conditions(settings: Settings) -> list[str] | None:
    """Return the only condition that is known without a daemon: a failed verification."""
    url = settings.remote.url or with_stored_remote(settings).remote.url
    failure = None if url is None else read_failure(settings.state_dir, url)
    return None if failure is None else [str(failure)]


def _directory_row(path: Path, partitions: int, error: OSError | None) -> DirectoryRow:
    try:
        meta, reported = read_identity(path), measure_disk_space(path).reported_bytes
        directory_id = None if meta is None or meta.directory_id is None else str(meta.directory_id)
        total_bytes, free_bytes = (None, None) if meta is None or reported is None else reported
    except OSError, CorruptFile:
        directory_id, free_bytes, total_bytes = None, None, None
    return {
        "path": str(path),
        "id": directory_id,
        "state": "offline" if error else "online",
        "reason": str(error) if error else None,
        "free_bytes": free_bytes,
        "total_bytes": total_bytes,
        "partitions": partitions,
    }


def _archive_topics(catalog: Catalog) -> list[TopicRow]:
    """Return the topics of watch or archive mode, which are only in the catalog."""
    return [
        TopicRow(id=topic.topic_id, name=topic.name, partitions=topic.partitions, created_ms=0, adopted=True)
        for topic in load_served_topics(catalog)
    ]


def _partition_row(
    stored: StoredPartition, offsets: StoredOffsets, accepted: Iterable[Span], defaults: TopicDefaults
) -> PartitionRow:
    name = stored.name
    local = stored.local
    remote = stored.remote
    is_lagging = defaults.mirrored or (stored.log_end or 0) > (stored.copied_to or 0)
    waiting = STOPPED if is_lagging else None
    if not stored.settings.remote_storage_enable:
        waiting = untiered(name.topic, has_tier=defaults.tiering)
    gaps = remote.lost if offsets.is_bucket_only and remote is not None else offsets.gaps
    age_ms = stored.find_unarchived_age_ms(time.time_ns() // 1_000_000)
    return create_partition_row(name.topic, str(stored.topic_id) if stored.topic_id else None, name.partition) | {
        "directory": str(local.directory) if local else None,
        "log_start": stored.log_start,
        "local_start": stored.local_start,
        "copied_to": stored.copied_to,
        "log_end": stored.log_end,
        "gaps": [list(gap) for gap in offsets.without_purged(gaps)],
        "remote_gaps": list_remote_gaps(remote, accepted),
        "local_bytes": sum(segment.size_bytes for segment in local.segments) if local else 0,
        "remote_bytes": remote.size_bytes if remote else None if defaults.tiering else 0,
        "oldest_uncopied_ms": age_ms,
        "oldest_unarchived_ms": age_ms,
        "waiting": build_waiting_row(waiting),
    }


# --- The `tierd why` answers for a stopped daemon: that it is stopped, and what else would block each step.
def explain_offline(settings: Settings, name: TopicPartition) -> dict[str, Any]:
    """Explain from a stopped daemon's files what blocks a partition's next upload, eviction and remote delete.

    The document has the same format as a running daemon's. Raise UsageError if neither tier has the partition.
    """
    now_ms, state = time.time_ns() // 1_000_000, StoredState(settings)
    with open_catalog(settings) as catalog:
        stored = next((stored for stored in state.partitions(catalog) if stored.name == name), None)
        if stored is None or (view := stored.view()) is None:
            if not find_stored_mode(settings).owns_logs:
                raise UsageError(
                    f"cannot explain {name}: in watch mode and archive mode, `tierd why` needs the running daemon; "
                    "start it, or run `tierd status` for the last known offsets"
                )
            raise UsageError(f"there is no partition {name}; `tierd status` lists the partitions")
        waiting = STOPPED if view.settings.remote_storage_enable else untiered(name.topic, has_tier=True)
        lost = set() if catalog is None else LostSegments(catalog).ids(view.id)
        local, remote = explain_retention(
            catalog, view.id, view, lost, now_ms=now_ms, bucket_ms=now_ms, blocker=STOPPED, waiting=waiting
        )
    segments = uncopied(view, stored.copied_to)
    is_lagging = state.defaults.mirrored or bool(segments) or view.log_end > (stored.copied_to or 0)
    copy = explain_upload(view, waiting if is_lagging else None, segments)
    answers = {"copy": copy, "local": local, "remote": remote}
    documents = {question: explanation_document(why) for question, why in answers.items()}
    return {**documents, "oldest_unarchived_ms": stored.find_unarchived_age_ms(now_ms)}
