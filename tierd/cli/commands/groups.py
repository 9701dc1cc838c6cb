"""`tierd groups`: lists the archived groups and their offsets. The bucket is only read."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from difflib import get_close_matches
from typing import Any

import click

from tierd.api import Archive
from tierd.base.clock import SystemClock, format_timestamp
from tierd.base.errors import (
    ArchiveIncomplete,
    ArchiveNotFound,
    CorruptFile,
    Exit,
    UsageError,
)
from tierd.base.text import counted, printable
from tierd.cli.common.damage_advice import print_damage_advice
from tierd.cli.common.options import json_option
from tierd.cli.common.output import plain_table, print_document
from tierd.cli.common.record_options import archive_options
from tierd.cli.common.thaw_options import Thaw, thaw_and_dry_run_options
from tierd.reader.listing.folders import has_objects, list_topics
from tierd.reader.wal.view_scope import add_logged_offsets
from tierd.recovery.restore.archived_metadata import add_deleted_offsets, read_archived_groups, read_metadata
from tierd.remote.errors import NotFound
from tierd.remote.format.claims import read_archive
from tierd.remote.format.group_offsets import GroupFile, GroupOffset, parse_groups, parse_kafka_groups
from tierd.remote.format.kafka_snapshots import list_snapshots
from tierd.remote.format.topic_files import TopicFile, list_topic_keys, read_topic
from tierd.remote.object_keys import KafkaSeries, Series
from tierd.remote.stores.factory import Bucket, advise_on_empty_location
from tierd.status.text import age
from tierd.tiering.snapshots.backups import list_files

_COLUMNS = ("group", "topic", "partition", "offset", "since (UTC)")
_MAX_NAME_CHARS = 1000


class GroupNotArchived(ArchiveIncomplete, UsageError):
    """The bucket has no offsets of the requested group."""


@click.command("groups", epilog="Example: tierd groups billing --remote s3://my-bucket/logs/")
@click.argument("group", required=False)
@json_option
@thaw_and_dry_run_options
@archive_options
def groups(archive: Archive, group: str | None, as_json: bool, thaw: Thaw | None) -> int:
    """List the archived offsets of all groups, or of GROUP, and the age of their snapshot.

    These are the offsets with which `tierd restore` and `tierd replay` start, including those in the write-ahead log.
    OFFSET is the next offset that the group reads. SINCE is the time of the commit or, because Kafka does not report
    that, when tierd first saw the offset. A recovery in own mode commits the offsets again. A snapshot is written only
    when offsets change, and that of an import has the time of its latest commit.

    For a share group, OFFSET is the start offset, below which every record is finished. Warnings name the groups that
    could not be archived.

    Exits with 1 if the newest offsets are corrupt, lost or unreadable. The newest intact ones are then listed.
    """
    bucket = archive.reader.inventory.bucket

    def rehearse(_: object) -> None:
        view = add_logged_offsets(bucket).bucket
        _read_offsets(view, include_deleted=archive.reader.include_deleted)
        list(_corrupt(bucket))
        read_archived_groups(view, None)

    if thaw is not None:
        return thaw.run(bucket, rehearse)
    logged = add_logged_offsets(bucket)
    view = logged.bucket
    file = _read_offsets(view, include_deleted=archive.reader.include_deleted)
    corrupt = [f"{key} is corrupt, so offsets may be old or missing; run `tierd verify`" for key in _corrupt(bucket)]
    problems = [*corrupt, *logged.failures]
    offsets: dict[str, list[GroupOffset]] = defaultdict(list)
    for part in file.groups if file else ():
        offsets[part.group] += part.offsets
    inventory = read_archived_groups(view, None).inventory
    types = dict.fromkeys(inventory.streams_groups, "streams")
    rows = [_group_row(name, types.get(name, "consumer"), offsets[name]) for name in sorted(offsets)]
    share_rows = [_group_row(share.group, "share", share.offsets) for share in inventory.share_groups]
    names = {row["group"] for row in (*rows, *share_rows)}
    if group is not None and group not in names and not problems:
        close = get_close_matches(group, names, n=1)
        hint = f"did you mean {_escape(close[0])}?" if close else "`tierd groups` lists its groups"
        hint = "; ".join([*logged.warnings, hint])
        if group in inventory.unarchived:
            hint = inventory.unarchived[group].explanation
        raise GroupNotArchived(f"{bucket.url} has no offsets of group '{_escape(group)}'; {hint}")
    warnings = [*logged.warnings, *inventory.describe_unarchived()]
    document = {
        "url": bucket.url,
        "taken_ms": None if file is None else file.taken_ms,
        "age_ms": None if file is None else max(0, SystemClock().now_ms() - file.taken_ms),
        "groups": [row for row in rows if group in (None, row["group"])],
        "share_groups": [row for row in share_rows if group in (None, row["group"])],
        "unarchived_groups": [{"group": name, "reason": reason} for name, reason in inventory.unarchived.items()],
        "warnings": warnings,
        "problems": problems,
    }
    print_document(document, as_json, _print_table)
    for warning in warnings:
        click.echo(f"warning: {warning}", err=True)
    for problem in problems:
        click.echo(problem, err=True)
    if corrupt:
        print_damage_advice(archive.settings, is_certain=True)
    return Exit.FAILED if problems else Exit.DONE


def _read_offsets(bucket: Bucket, *, include_deleted: bool) -> GroupFile | None:
    """Return None if the archive has no snapshot. Raise TierdError if none is intact, or if there is no archive."""
    metadata = read_metadata(bucket, None)
    if metadata.offsets is None:
        if metadata.are_offsets_unreadable:
            raise ArchiveIncomplete(f"the group offsets in {bucket.url} are corrupt; run `tierd verify`")
        if read_archive(bucket.store, bucket.keys) is None and not _has_topics(bucket):
            raise ArchiveNotFound(f"{bucket.url} contains no archive; {advise_on_empty_location(bucket.url)}")
    elif include_deleted:
        metadata = add_deleted_offsets(bucket, metadata, _read_tombstones(bucket), None)
    return metadata.offsets


def _has_topics(bucket: Bucket) -> bool:
    folders = (bucket.keys.topic_folder(*topic) for topic in list_topics(bucket))
    return any(has_objects(bucket, folder) for folder in (bucket.keys.topics_folder, *folders))


def _read_tombstones(bucket: Bucket) -> list[TopicFile]:
    store, keys = bucket.store, bucket.keys
    with bucket.transfers.group() as tasks:
        files = tasks.imap(lambda key: read_topic(store, keys, key.topic, key.topic_id), list_topic_keys(store, keys))
        return [file for file in files if file is not None and file.deleted_ms is not None]


def _corrupt(bucket: Bucket) -> Iterator[str]:
    """Yield the key of the newest file of each series if it is corrupt. `read_metadata` skips such a file."""
    store, keys = bucket.store, bucket.keys
    own = [keys.numbered(Series.GROUPS, file.epoch, file.sequence) for file in list_files(bucket, Series.GROUPS)]
    kafka = [file.key for file in list_snapshots(store, keys, KafkaSeries.GROUPS)]
    for series, parse in ((own, parse_groups), (kafka, parse_kafka_groups)):
        for key in series[-1:]:
            try:
                with suppress(NotFound):  # pruned since the listing
                    parse(store.get(key), key)
            except CorruptFile:
                yield key


def _group_row(name: str, group_type: str, offsets: Sequence[GroupOffset]) -> dict[str, Any]:
    rows = [
        {
            "topic": entry.topic,
            "topic_id": None if entry.topic_id is None else str(entry.topic_id),
            "partition": entry.partition,
            "offset": entry.offset,
            "leader_epoch": entry.leader_epoch,
            "metadata": entry.metadata,
            "commit_ms": entry.commit_ms,
        }
        for entry in sorted(offsets, key=lambda entry: (entry.topic, entry.partition, entry.commit_ms))
    ]
    return {"group": name, "type": group_type, "offsets": rows}


def _print_table(document: Mapping[str, Any]) -> None:
    listed = [*document["groups"], *document["share_groups"]]
    entries = [(_label(group), entry) for group in listed for entry in group["offsets"]]
    if not entries:
        if not document["problems"]:
            click.echo("no archived consumer group offsets")
        return
    ids: dict[str, set[str]] = defaultdict(set)
    for _, entry in entries:
        ids[entry["topic"]].update(filter(None, [entry["topic_id"]]))
    rows = []
    for group, entry in entries:
        is_name_reused = entry["topic_id"] is not None and len(ids[entry["topic"]]) > 1
        topic = f"{entry['topic']}.{entry['topic_id']}" if is_name_reused else entry["topic"]
        committed = format_timestamp(entry["commit_ms"]).removesuffix(" UTC")
        rows.append([group, _escape(topic), str(entry["partition"]), str(entry["offset"]), committed])
    click.echo("\n".join(plain_table(_COLUMNS, rows, (2, 3))))
    taken = f"{format_timestamp(document['taken_ms'])}, {age(document['age_ms'])} ago"
    click.echo(f"{counted(len(listed), 'group')} in the snapshot of {taken}")


def _label(group: Mapping[str, Any]) -> str:
    return _escape(group["group"]) + ("" if group["type"] == "consumer" else f" ({group['type']})")


def _escape(name: str) -> str:
    return printable(name, _MAX_NAME_CHARS)
