"""Parses and checks where a restore ends: `--until TIME` and `--offsets FILE`."""

from pathlib import Path

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from tierd.base.bounded_input import check_json_limits, parse_json, read_file
from tierd.base.errors import CorruptFile, StartRefused, UsageError
from tierd.base.ids import PartitionId
from tierd.base.text import printable
from tierd.recovery.restore.cut.until import CutTarget
from tierd.recovery.restore.journal import EndOffset, RestoreJournal, RestoreRequest
from tierd.recovery.restore.plan import RestorePlan
from tierd.recovery.restore.target import CutFlags

_MAX_FILE_BYTES = 16 * 1024 * 1024
_END_OF_LOG = -1
"""In an offsets file, as in Kafka, this offset stands for the end of the partition."""


def check_request(request: RestoreRequest, flags: CutFlags) -> None:
    """Raise UsageError if the options contradict each other."""
    flags.check({"--assume-archived": request.assumed_archived})
    other_ends = {
        "--consistent": flags.consistent,
        "--live-only": flags.live_only,
        "--assume-archived": request.assumed_archived,
        "--until": request.until_ms is not None,
    }
    for option, value in other_ends.items():
        if value and request.ends:
            raise UsageError(f"{option} and --offsets cannot be combined")
    if request.kafka and request.zookeeper_broker is not None:
        raise UsageError("--kafka and --zookeeper-broker cannot be combined: --kafka is for KRaft clusters")
    if request.include_deleted and request.keep_ids:
        raise UsageError("--include-deleted and --keep-ids cannot be combined: the deletion applies to the old ids")
    if request.acls and not request.kafka:
        raise UsageError("--acls requires --kafka: the ACLs are added to the bootstrap.checkpoint of a KRaft cluster")


class _OffsetRow(BaseModel):
    model_config = ConfigDict(strict=True, extra="ignore")

    topic: str
    partition: int = Field(ge=0)
    offset: int = Field(ge=_END_OF_LOG)


class _OffsetsFile(BaseModel):
    """The JSON format of kafka-delete-records.sh."""

    model_config = ConfigDict(strict=True, extra="ignore")

    partitions: list[_OffsetRow] = Field(min_length=1, fail_fast=True)


def read_ends(path: Path) -> tuple[EndOffset, ...]:
    """Read the file of --offsets. Raise UsageError if it is unreadable or invalid."""
    try:
        raw = read_file(path, _MAX_FILE_BYTES)
        check_json_limits(raw, str(path), _MAX_FILE_BYTES)
        file = _OffsetsFile.model_validate(parse_json(raw, str(path)))
    except OSError as error:
        raise UsageError(f"--offsets {path}: {error.strerror}") from error
    except CorruptFile as error:
        raise UsageError(f"--offsets {path}: {error.reason}") from error
    except ValidationError as error:
        example = '{"partitions": [{"topic": "orders", "partition": 0, "offset": 1000}]}'
        raise UsageError(f"--offsets {path}: {_describe_invalid(error)}; expected JSON such as {example}") from error
    rows: dict[tuple[str, int], int] = {}
    for number, row in enumerate(file.partitions, 1):
        if (row.topic, row.partition) in rows:
            raise UsageError(
                f"--offsets {path}: entry {number}: {printable(row.topic)}-{row.partition} is listed twice"
            )
        rows[row.topic, row.partition] = row.offset
    return tuple(
        EndOffset(topic=topic, partition=part, offset=offset) for (topic, part), offset in sorted(rows.items())
    )


def _describe_invalid(error: ValidationError) -> str:
    """Name the entry, counted from 1, and the field of the first problem."""
    first = error.errors(include_input=False)[0]
    path = first["loc"][1:] or first["loc"]
    place = ": ".join(f"entry {part + 1}" if isinstance(part, int) else f'"{part}"' for part in path) or "the file"
    if first["type"] == "missing":
        return f"{place} is missing"
    if first["type"] == "model_type":
        return f"{place} is not a JSON object"
    if first["type"] == "too_short":
        return f"{place} is empty"
    return f"{place} {first['msg'].removeprefix('Input ')}"


def requested_bounds(plan: RestorePlan, journal: RestoreJournal) -> dict[PartitionId, CutTarget]:
    """Return the requested end of each partition, or the ends that an interrupted run already resolved.

    Raise UsageError if a requested partition or offset is not in the bucket.
    """
    names = {(planned.name.topic, planned.name.partition): planned for planned in plan.partitions}
    if journal.ends:
        saved = {(end.topic, end.partition): end.offset for end in journal.ends}
        bounded = names if journal.asked.cuts else names.keys() & saved.keys()
        return {names[name].source: CutTarget(offset=saved.get(name, 0)) for name in bounded}
    if journal.asked.until_ms is not None:
        return {planned.source: CutTarget(until_ms=journal.asked.until_ms) for planned in plan.partitions}
    bounds = {}
    for end in journal.asked.ends:
        planned = names.get((end.topic, end.partition))
        if planned is None:
            raise UsageError(f"--offsets: {printable(end.topic)}-{end.partition} is not among the restored partitions")
        offset = planned.log_end if end.offset == _END_OF_LOG else end.offset
        if not planned.log_start <= offset <= planned.log_end:
            available = f"the bucket has offsets {planned.log_start} to {planned.log_end - 1}"
            if planned.log_start >= planned.log_end:
                available = f"the bucket has no offsets (next: {planned.log_end})"
            raise UsageError(f"--offsets: {planned.name} cannot end before offset {end.offset}: {available}")
        bounds[planned.source] = CutTarget(offset=offset)
    return bounds


def check_ids(plan: RestorePlan, journal: RestoreJournal) -> None:
    """Raise StartRefused if --keep-ids is used for a log that ends before its source.

    One topic id would then have two histories, and the offsets of one would be mistaken for those of the other.
    """
    cut = next((planned for planned in plan.partitions if planned.is_cut), None)
    if journal.asked.keep_ids and cut is not None:
        reason = f"the bucket ends at offset {cut.source_end}, but the restore ends at {cut.log_end}"
        has_default_end = journal.asked.consistent and journal.asked.until_ms is None
        remedy = "restore it without --keep-ids" + (", or with --no-consistent" if has_default_end else "")
        raise StartRefused(f"{cut.name} cannot keep its topic id: {reason}; {remedy}")
