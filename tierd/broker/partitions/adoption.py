"""Startup checks of topics that tierd finds in a data directory but not in its topic database (the registry).

Adding such a topic to the registry is called adopting it.
"""

import logging
import struct
from collections.abc import Container, Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from pathlib import Path

from tierd.base.errors import CorruptFile, StartRefused, TierdError
from tierd.base.ids import PartitionId, TopicPartition
from tierd.broker.common.ports import partition_of
from tierd.broker.partitions.data_dirs import DataDirs
from tierd.broker.partitions.registry import Registry, TopicRow
from tierd.storage.format.batch_header import HEADER_BYTES
from tierd.storage.format.file_names import RECOVERY_POINT_CHECKPOINT, Mark, Suffix, parse_segment_file
from tierd.storage.format.metadata_files import read_checkpoint
from tierd.storage.format.records import iter_records
from tierd.storage.log.log import Log
from tierd.storage.logdir.log_directory import LogDirectory

log = logging.getLogger(__name__)


def log_nonzero_starts(topic: str, logs: Mapping[int, Log]) -> None:
    """Log adopted partitions that start above offset 0, because their older records may be in a bucket."""
    above = [f"{topic}-{number} from {part.local_start}" for number, part in sorted(logs.items()) if part.local_start]
    if above:
        log.error(
            "partitions begin above offset 0 and are not in the registry; if the older records are in a bucket, "
            "stop tierd and start with --remote and the --state that belongs to this --data",
            extra={"partitions": ", ".join(above)},
        )


def check_duplicate_topic_ids(rows: Mapping[str, TopicRow], found: Mapping[str, Mapping[int, Log]]) -> None:
    """Raise StartRefused if a directory has the topic id of a topic with another name.

    Such a directory was copied or renamed, and two logs must not be uploaded to the same keys in the bucket.
    """
    names = {row.id: name for name, row in rows.items()}
    for topic, logs in found.items():
        for local_log in logs.values():
            other = names.setdefault(local_log.topic_id, topic)
            if other != topic:
                raise StartRefused(
                    f"{local_log.directory} has the id of topic {other} ({local_log.topic_id}), so it was copied or "
                    "renamed; move it out of the data directory, or restore its original name"
                )


def checkpointed_partitions(directory: LogDirectory, file: str) -> frozenset[TopicPartition]:
    """Return the partitions that the directory's checkpoint *file* lists."""
    try:
        return frozenset(read_checkpoint(directory.path / file) or ())
    except CorruptFile:
        return frozenset()  # Already reported when the directory was opened.


def check_unregistered_partitions(
    registry: Registry, data_dirs: DataDirs, found: Mapping[str, Mapping[int, Log]]
) -> None:
    """Raise StartRefused if a partition directory was copied to another partition number of the same topic.

    Adopting the copy would permanently raise the partition count and change the partition of every key. The topic id
    cannot reveal a copy, so this examines unregistered directories: those without a placement in the registry or, for a
    topic that is being adopted, without an entry in `recovery-point-offset-checkpoint`. One is rejected if it has the
    same records as a registered partition, or if it leaves a hole in the partition numbers of a topic that tierd
    created. Others may come from another broker of a Kafka cluster, where holes are normal.
    """
    rows = {row.name: row for row in registry.topics()}
    placements = registry.placements()
    checkpointed = {
        data_dir.path: checkpointed_partitions(data_dir.directory, RECOVERY_POINT_CHECKPOINT)
        for data_dir in data_dirs
        if data_dir.directory
    }
    for topic, logs in found.items():
        row = rows.get(topic)
        known: dict[int, Log] = {}
        unregistered: dict[int, Log] = {}
        for number, part in logs.items():
            if row is None:
                registered = part.name in checkpointed[data_dirs.of(part).path]
            else:
                registered = PartitionId(row.id, number) in placements
            (known if registered else unregistered)[number] = part
        if not unregistered:
            continue
        originals = _CopyDetector(known.values())
        hole = _first_missing_number(row, logs) if row is not None and not data_dirs.offline else None
        for number, part in sorted(unregistered.items()):
            if (other := originals.find_original(part)) is not None:
                _refuse(data_dirs, part, f"the same records as {other.directory}")
            if hole is not None and number > hole:
                _refuse(data_dirs, part, f"a partition number that skips {topic}-{hole} and is not in the registry")


def _first_missing_number(row: TopicRow, logs: Mapping[int, Log]) -> int | None:
    """Return the first number from the registered partition count onward that has no directory; None if adopted."""
    return None if row.adopted else next((n for n in range(row.partitions, max(logs) + 2) if n not in logs), None)


def _refuse(data_dirs: DataDirs, candidate: Log, reason: str) -> None:
    directory = data_dirs.of(candidate).directory
    assert directory is not None
    directory.logs.pop(candidate.name).close()  # Keep it out of the checkpoints written at shutdown.
    raise StartRefused(
        f"{candidate.directory} has {reason}; if it is a copy, move it out of the data directory, otherwise start with "
        "the --state that belongs to it"
    )


class _CopyDetector:
    """Finds the log that a directory was copied from: the logs share at least one segment, and every shared segment
    starts with the same batch header, whose CRC, timestamps and producer sequence do not repeat by chance."""

    def __init__(self, logs: Iterable[Log]) -> None:
        self._logs = [(entry, _first_headers(entry.directory)) for entry in logs]
        self._by_header = {head: entry for entry in self._logs for head in entry[1].items()}

    def find_original(self, candidate: Log) -> Log | None:
        headers = _first_headers(candidate.directory)
        for header in headers.items():
            if header in self._by_header:
                other, other_headers = self._by_header[header]
                if all(headers[base] == other_headers[base] for base in headers.keys() & other_headers.keys()):
                    return other
        return None


def _first_headers(directory: Path) -> dict[int, bytes]:
    """Return the first batch header of each non-empty segment, by base offset."""
    headers = {}
    for path in directory.iterdir():
        name = parse_segment_file(path.name)
        if name is not None and (name.suffix, name.mark) == (Suffix.LOG, Mark.NONE):
            with path.open("rb") as file:
                headers[name.offset] = file.read(HEADER_BYTES)
    return {base: header for base, header in headers.items() if header}


def topics_without_id(
    directories: Iterable[LogDirectory], known: Container[str], now_ms: int
) -> Iterator[tuple[TopicRow, dict[int, Log]]]:
    """Yield a registry row and the logs of each topic that has no topic id.

    Topics whose name is *known*, and partitions that exist in two data directories, are skipped.
    """
    found: dict[str, dict[int, list[Log]]] = {}
    for directory in directories:
        for name, local_log in directory.read_only.items():
            found.setdefault(name.topic, {}).setdefault(name.partition, []).append(local_log)
    for topic, numbers in sorted(found.items()):
        logs = {number: copies[0] for number, copies in sorted(numbers.items()) if len(copies) == 1}
        if logs and topic not in known:
            placeholder_id = next(iter(logs.values())).topic_id
            row = TopicRow(id=placeholder_id, name=topic, partitions=max(numbers) + 1, created_ms=now_ms, adopted=True)
            yield row, logs


# --- Finds the partition count of an internal topic that the registry does not have.
# Its last partitions may be lost, or on another Kafka broker. With a wrong count, the coordinators would look for each
# group and transactional id in the wrong partition.
_SAMPLED_BATCHES = 100
_KEY_PREFIX = struct.Struct(">hH")
"""Every key begins with its type, and the length of the group id or transactional id that follows."""


def infer_partition_count(logs: Mapping[int, Log], configured: int, *, has_empty_disk: bool) -> int:
    """Return the most likely count with which the ids in *logs* hash to their partitions. Blocking."""
    least = max(logs) + 1
    may_be_incomplete = len(logs) < least or has_empty_disk
    ids = {(name, number) for number, local_log in logs.items() for name in _sample_ids(local_log)}
    preferred = max(configured, least) if may_be_incomplete else least
    candidates = (preferred, *range(least, least + configured))
    fitting = (count for count in candidates if all(partition_of(name, count) == number for name, number in ids))
    return next(fitting, least)


def _sample_ids(local_log: Log) -> Iterator[str]:
    with suppress(TierdError, OSError, struct.error, UnicodeDecodeError):  # the coordinator reports a corrupt log
        for header, batch in islice(local_log.batches(local_log.local_start), _SAMPLED_BATCHES):
            record = None if header.control else next(iter_records(batch, header, str(local_log.name)), None)
            if record is not None and record.key is not None:
                _, length = _KEY_PREFIX.unpack_from(record.key)
                yield bytes(record.key[_KEY_PREFIX.size :][:length]).decode()
