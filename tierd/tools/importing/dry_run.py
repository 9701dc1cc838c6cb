"""Plans an import without writing to the bucket or the state directory. Blocking."""

from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory

from tierd.archive.catalog.catalog import Catalog
from tierd.base.disk import Disk
from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, Uuid
from tierd.remote.store_factory import Bucket
from tierd.tools.importing.partition_plan import ArchivedLog, plan_partition, read_archived_log
from tierd.tools.importing.report import ImportReport
from tierd.tools.importing.source_logs import Notice, SourcePartition, Sources, group_by_topic, read_log
from tierd.tools.importing.staging import Workspace


def plan_import(
    sources: Sources, open_bucket: Callable[[], Bucket], catalog: Catalog | None, disk: Disk, now_ms: int
) -> ImportReport:
    """Read every segment that is not archived yet, so that the result predicts the import. The bucket is read only for
    topics that the *catalog* of an earlier import knows under an assigned id. Raises RemoteUnavailable."""
    report = ImportReport(warnings=list(sources.warnings))
    known: dict[str, set[Uuid]] = {}
    for row in catalog.partitions() if catalog is not None else ():
        known.setdefault(row.topic, set()).add(row.part.topic_id)
    for topic in group_by_topic(sources.partitions):
        topic_id = topic.kafka_topic_id
        if topic.name in known and topic_id not in known[topic.name]:
            resolution = topic.resolve_id(open_bucket(), now_ms, dry_run=True)
            topic_id = resolution.topic_id
            report.warnings += topic.new_history_warning(resolution)
        for partition in topic.partitions:
            archived = ArchivedLog()
            if catalog is not None and topic_id is not None:
                archived = read_archived_log(catalog, PartitionId(topic_id, partition.name.partition))
            try:
                try:
                    _plan(partition, archived, disk, report)
                except FileNotFoundError:  # a running broker has renamed or deleted a file
                    _plan(partition, archived, disk, report)
            except (CorruptFile, OSError) as error:
                report.errors.append(Notice(partition.name, str(error)))
    return report


def _plan(partition: SourcePartition, archived: ArchivedLog, disk: Disk, report: ImportReport) -> None:
    older = archived.log_start > (partition.log_start or 0)
    log = read_log(partition, deep_from=0 if older else archived.complete_to)
    with TemporaryDirectory(prefix="tierd-import-") as root:
        plan = plan_partition(partition, log, archived, Workspace(Path(root), disk, log))
    report.add_plan(partition.name, log, plan)
    uploads = report.planned[partition.name] = [upload for upload in plan.uploads if upload.is_certain]
    report.segments += len(uploads)
    report.size_bytes += sum(upload.size_bytes for upload in uploads)
    report.replaced += sum(upload.replaces is not None for upload in uploads)
    for upload in plan.uploads:
        if not upload.is_certain:
            offsets = f"offsets {upload.start} to {upload.stop - 1}"
            reason = f"{offsets} would be compared with the bucket, and may be replaced"
            report.warnings.append(Notice(partition.name, reason))
