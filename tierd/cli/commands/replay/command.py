"""`tierd replay`: produces archived records into a running cluster."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from tierd.api import Archive
from tierd.archive.inventory.scan_options import ScanOptions
from tierd.archive.records.archive_reader import ArchiveReader
from tierd.archive.records.selection import Selection
from tierd.archive.records.topic_patterns import match_topics
from tierd.archive.segments.stoppable_group import stoppable_group
from tierd.archive.wal.view.report import WalReport
from tierd.base.clock import SystemClock
from tierd.base.errors import UsageError
from tierd.cli.commands.replay.progress_display import progress_display
from tierd.cli.commands.replay.report import Report, print_refusal
from tierd.cli.common.damage_advice import may_be_damage, print_damage_advice
from tierd.cli.common.decode_options import Decoding, decode_options
from tierd.cli.common.options import PATH, dry_run_option, json_option
from tierd.cli.common.parameter_types import (
    BrokerListType,
    ByteRateType,
    DurationType,
    GivenTime,
    IntegerType,
    ListType,
    RateType,
    flatten,
)
from tierd.cli.common.read_notes import print_message
from tierd.cli.common.record_options import archive_options, selection_options
from tierd.cli.common.thaw_options import Thaw, thaw_options
from tierd.cli.common.topic_arguments import TopicArguments, topic_arguments
from tierd.cli.common.wal_inventory import open_for_preview, open_wal_inventory
from tierd.config.times import parse_time_ms
from tierd.config.topic_names import find_name_error, is_pattern
from tierd.config.topic_precedence import is_internal
from tierd.kafka_client.replay_properties import load_properties
from tierd.tools.replay.replayer import Replayer
from tierd.tools.replay.request import ReplayRequest, ReplayResult
from tierd.tools.replay.source_policy import check_name, default_target
from tierd.tools.replay.target_cluster import TargetCluster
from tierd.tools.replay.topic_replay import ReplayContext
from tierd.tools.restore.archived_access import read_archived_access
from tierd.tools.restore.archived_metadata import read_metadata
from tierd.tools.thaw.needed_objects import NeededObjects

if TYPE_CHECKING:
    from tierd.tools.replay.consistent_cut import ReplayCut

_MAX_TIMEOUT_MS = 1_800_000
_MAX_REPLICAS = 32_767
_PROGRESS_TOPIC = "tierd-replay-progress"


@click.command(epilog="Example: tierd replay orders -c tierd.toml --bootstrap kafka:9092")
@topic_arguments
@click.option("--bootstrap", "servers", metavar="HOST:PORT", type=BrokerListType(), required=True,
              help="Brokers of the target, with commas.")  # fmt: skip
@click.option(
    "--to-topic", metavar="NAME", help="Target of one topic; created if needed. Default: TOPIC without an id."
)
@click.option("--topic-prefix", metavar="TEXT", default="", help="Put this before the name of each target.")
@click.option("--replication-factor", "replicas", metavar="N", type=IntegerType(1, _MAX_REPLICAS),
              help="Replicas of new topics. Default: as archived, but at least the cluster's default.")  # fmt: skip
@selection_options
@decode_options
@click.option("--consistent", is_flag=True, help="End all partitions at the latest time that is archived in each.")
@click.option("--assume-archived", metavar="TOPIC", type=ListType(), multiple=True, callback=flatten,
              help="With --consistent, ignore this topic's recovery point; may be repeated.")  # fmt: skip
@click.option("--standby", is_flag=True, help="With --consistent, stop before open transactions, to continue later.")
@click.option("--append", is_flag=True, help="Add to a target that has other records.")
@click.option("--restart", is_flag=True, help="Begin again in a target whose records were all deleted.")
@click.option("--at-least-once", is_flag=True, help="Use no transactions; a failure may then duplicate records.")
@click.option("--skip-missing", is_flag=True, help="Continue after records that cannot be read; still exits with 1.")
@click.option("--groups", "all_groups", is_flag=True, help="Translate and set the archived offsets of all groups.")
@click.option("--group", "groups", metavar="NAME", multiple=True, help="Like --groups, for one group; may be repeated.")
@click.option("--overwrite-offsets", is_flag=True, help="Also replace offsets that consumers have set in the target.")
@click.option("--acls", is_flag=True, help="Apply the archived ACLs and quotas, and list users that need a password.")
@click.option("--rate", metavar="N", type=RateType(), help="Maximum records per second.")
@click.option("--bandwidth", metavar="BYTES", type=ByteRateType(1), help="Maximum bytes per second, such as 10MiB.")
@click.option(
    "--client-config",
    "properties_file",
    metavar="FILE",
    type=PATH,
    help="Client properties (librdkafka or Java): TLS, SASL.",
)
@click.option("-X", "properties", metavar="NAME=VALUE", multiple=True, help="Set a client property; may be repeated.")
@click.option(
    "--progress-topic",
    metavar="NAME",
    default=_PROGRESS_TOPIC,
    help=f"Topic in the target that stores the progress. Default: {_PROGRESS_TOPIC}.",
)
@click.option(
    "--timeout",
    "timeout_ms",
    metavar="DURATION",
    type=DurationType(1, _MAX_TIMEOUT_MS),
    default="15s",
    help="How long to wait for a response from the target. Default: 15s.",
)
@dry_run_option
@json_option
@thaw_options
@archive_options
def replay(
    archive: Archive,
    /,
    *,
    topics: TopicArguments,
    selection: Selection,
    decoding: Decoding | None,
    as_json: bool,
    thaw: Thaw | None,
    **values: Any,
) -> int:
    """Produce archived records into a running Kafka cluster or tierd. TOPIC is a name or a pattern such as 'app.*'.

    Records keep their partition, order, key, headers and timestamp. Every target is checked before anything is written.
    Repeating the command resumes it, without duplicates for read_committed consumers.
    """
    values["as_of_ms"] = click.get_current_context().params["as_of_ms"]  # as given, so it may be relative
    values["dry_run"] |= thaw is not None
    _check_options(topics, selection, values)
    _check_flags(values)
    _check_filters(selection, decoding, values)
    request, clock, unscanned = _build_request(selection, values), SystemClock(), archive.reader.inventory
    notes: dict[str, None] = {}

    def warn(text: str) -> None:
        if text not in notes:
            notes[text] = None
            print_message("note", text)

    servers = [f"{server.scheme}://{server}" if server.scheme else str(server) for server in values["servers"]]
    properties = load_properties(values["properties_file"], values["properties"], warn)
    timeout_s = values["timeout_ms"] / 1000
    cluster = TargetCluster(",".join(servers), properties, timeout_s, clock, warn)  # connects meanwhile

    @contextmanager
    def open_context() -> Iterator[tuple[ReplayContext, WalReport | None]]:
        open_wal = open_wal_inventory if thaw is None else partial(open_for_preview, is_rehearsal=True)
        with (
            open_wal(unscanned, _list_read_topics(topics, decoding), topics.excluded) as (inventory, wal),
            stoppable_group(inventory.bucket) as (bucket, group),
        ):
            options = ScanOptions(reads_wal=inventory is unscanned)  # only then are the WAL's records left out
            reader = ArchiveReader(inventory, include_deleted=archive.reader.include_deleted, scan_options=options)
            new_decoder = decoding.load(reader) if decoding else None
            cut = _create_cut(reader, topics, selection, values) if values["consistent"] else None
            reader = reader if cut is None else cut.archive
            metadata = None if cut else group.submit(read_metadata, bucket, selection.until_ms)  # during the scan
            access = group.submit(read_archived_access, bucket)
            yield ReplayContext(reader, cluster, request, cut, metadata, access, clock, warn, new_decoder), wal

    def rehearse(needed: NeededObjects) -> None:
        with open_context() as (context, wal):
            needed.problems += () if wal is None else wal.failures
            Replayer(context, lambda _: None).rehearse(_choose_topics(context.archive, topics, values, warn), needed)

    if thaw is not None:
        return thaw.run(unscanned.bucket, rehearse)
    with open_context() as (context, wal), progress_display(request, clock) as show:
        results = _choose_topics(context.archive, topics, values, warn)
        replayer = Replayer(context, show)
        try:
            is_started = replayer.run(results)
        except KeyboardInterrupt:
            if not request.dry_run:
                warn("the same command resumes after the records that are committed")
            raise
    if topics.single and (error := results[0].error) is not None:
        raise error
    if not is_started:
        code = print_refusal(results, as_json=as_json)
        _advise_on_damage(archive, results, has_produced=False)
        return code
    incomplete = [item.topic for item in results if item.error or item.unaccepted]
    accepted = {f"{gap.topic}-{gap.partition}" for item in results for gap in item.missing if gap.is_accepted}
    cut = context.cut
    cut_report = cut.report(incomplete, accepted, has_groups=request.groups is not None) if cut else None
    report = Report(
        request,
        results,
        cut_report,
        list(notes),
        is_single=bool(topics.single),
        inventory=replayer.inventory,
        archived_access=context.access.result(),
        access=replayer.access,
        wal=wal,
    )
    code = report.print(as_json=as_json)
    has_produced = any(
        item.earlier_records or ((item.created or item.records) and not request.dry_run) for item in results
    )
    _advise_on_damage(archive, results, has_produced=has_produced)
    return code


def _list_read_topics(topics: TopicArguments, decoding: Decoding | None) -> tuple[str, ...]:
    """Return the patterns, or none for all topics. A record in the write-ahead log may have its schema there too."""
    if topics.wanted and decoding is not None and decoding.schemas_topic is not None:
        return *topics.wanted, decoding.schemas_topic
    return topics.wanted


def _advise_on_damage(archive: Archive, results: list[ReplayResult], *, has_produced: bool) -> None:
    if any(may_be_damage(item.error) or any(gap.may_be_damage for gap in item.missing) for item in results):
        print_damage_advice(archive._settings, has_produced=has_produced)


def _check_options(topics: TopicArguments, selection: Selection, values: dict[str, Any]) -> None:
    check_name(values["progress_topic"], "--progress-topic")
    if values["to_topic"] is not None:
        check_name(values["to_topic"], "--to-topic", values["progress_topic"])
    if find_name_error(f"{values['topic_prefix']}x"):
        raise UsageError("--topic-prefix must be shorter than a topic name, and have only letters, digits and . _ -")
    if values["to_topic"] is not None and (values["topic_prefix"] or not topics.single):
        raise UsageError("--to-topic names the target of one topic; use only --topic-prefix to rename several")
    for_one_topic = {
        "--partition": selection.partitions,
        "--from-offset": selection.from_offset,
        "--to-offset": selection.to_offset,
        "--limit": selection.limit,
    }
    for option, value in for_one_topic.items():
        if value is not None and not topics.single:
            raise UsageError(f"{option} applies to one topic; name exactly one, or select with --since and --until")


def _check_flags(values: dict[str, Any]) -> None:
    if values["overwrite_offsets"] and not (values["groups"] or values["all_groups"]):
        raise UsageError("--overwrite-offsets requires --groups or --group")
    if (values["standby"] or values["assume_archived"]) and not values["consistent"]:
        raise UsageError(f"{'--standby' if values['standby'] else '--assume-archived'} requires --consistent")
    if values["acls"] and values["standby"]:
        raise UsageError(
            "--acls and --standby cannot be combined: the standby would keep ACLs that the source revokes later; "
            "add --acls to the last run"
        )
    if values["standby"] and values["as_of_ms"] is not None:
        raise UsageError("--standby and --as-of cannot be combined: a later run would find no new records")
    if values["restart"] and values["append"]:
        raise UsageError("--restart and --append cannot be combined: --restart needs an empty target")


def _check_filters(selection: Selection, decoding: Decoding | None, values: dict[str, Any]) -> None:
    if decoding is not None and not selection.decoding:
        raise UsageError(
            f"a replay sends the original bytes, so {decoding.flags[0]} has an effect only with --where or "
            "--latest-per-key; omit it"
        )
    if selection.latest_per_key and (values["groups"] or values["all_groups"]):
        raise UsageError(
            "--latest-per-key cannot be combined with --groups or --group: a group's offset is a place in the "
            "history of a topic, which the state does not have"
        )
    if selection.latest_per_key and values["append"]:
        print_message("note", "--latest-per-key sends no tombstones, so the target keeps any other keys that it has")


def _build_request(selection: Selection, values: dict[str, Any]) -> ReplayRequest:
    if values["consistent"]:  # --until is the time of the cut, so that a later run continues the same replay
        selection = replace(selection, until_ms=None, max_lateness_ms=None)
    return ReplayRequest(
        selection=selection,
        has_relative_time=any(map(_is_relative, (selection.since_ms, selection.until_ms, values["as_of_ms"]))),
        progress_topic=values["progress_topic"],
        append=values["append"],
        restart=values["restart"],
        at_least_once=values["at_least_once"],
        skip_missing=values["skip_missing"],
        dry_run=values["dry_run"],
        records_per_s=values["rate"],
        bytes_per_s=values["bandwidth"],
        groups=values["groups"] if values["groups"] or values["all_groups"] else None,
        overwrite_offsets=values["overwrite_offsets"],
        replicas=values["replicas"],
        acls=values["acls"],
    )


def _is_relative(time_ms: int | None) -> bool:
    return isinstance(time_ms, GivenTime) and parse_time_ms(time_ms.text, now_ms=0) != time_ms


def _create_cut(
    reader: ArchiveReader, topics: TopicArguments, selection: Selection, values: dict[str, Any]
) -> "ReplayCut":
    from tierd.tools.replay.consistent_cut import ReplayCut  # slow to import

    assumed, standby, at_least_once = values["assume_archived"], values["standby"], values["at_least_once"]
    return ReplayCut(
        reader,
        selection,
        assumed,
        wanted=topics.wanted,
        excluded=topics.excluded,
        standby=standby,
        at_least_once=at_least_once,
        skip_missing=values["skip_missing"],
    )


def _choose_topics(
    reader: ArchiveReader, topics: TopicArguments, values: dict[str, Any], warn: Callable[[str], None]
) -> list[ReplayResult]:
    """An earlier topic `orders.ID` gets its original name only if it is named exactly."""
    progress_topics = (_PROGRESS_TOPIC, values["progress_topic"])
    sources = match_topics(
        reader, topics.wanted, topics.excluded, warn, lambda name: is_internal(name) or name in progress_topics
    )
    given = {reader.topic(name).name: name for name in topics.wanted if not is_pattern(name)}
    results = []
    for source in sources:
        name = default_target(source) if source.name in given else source.name
        results.append(ReplayResult(given.get(source.name, name), values["to_topic"] or values["topic_prefix"] + name))
        if source.name not in given and name != source.original_name:
            warn(f"topic {name} was replaced by a newer one of its name, but is replayed; --exclude-topic omits it")
    return results
