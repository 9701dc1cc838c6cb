"""tierd's safety rules, each wrapped so that a run records when it applies, and can disable it.

A rule applies when it changes a result. Disabling it changes nothing before that point, so only the seeds in which it
has applied can fail without it.
"""

import pkgutil
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest import mock

applied = set()
disabled = set()

_OWNERSHIP = "tierd.tiering.context.claim_ownership:BucketClaimOwnership"
_LEADER = "tierd.watch.leader.leader_takeover:LeaderOwnership"
_OVERLAPS = "tierd.reader.catalog.overlap_resolution"


def _enforce(rule):
    """Record that *rule* applies, and return whether it is enabled."""
    applied.add(rule)
    return rule not in disabled


def wrapping(owner, name, wrapper):
    """Return a function that replaces *name* of the module or class *owner* with `wrapper(rule, real, ...)`."""

    def install(rule):
        real = getattr(pkgutil.resolve_name(owner), name)
        setattr(pkgutil.resolve_name(owner), name, lambda *words, **options: wrapper(rule, real, *words, **options))

    return install


def decision(owner, name, *, otherwise):
    """A function without side effects. *otherwise* is its result without the rule, or a function that returns that."""

    def decide(rule, real, *words, **options):
        result = real(*words, **options)
        unsafe = otherwise(*words, **options) if callable(otherwise) else otherwise
        return result if result == unsafe or _enforce(rule) else unsafe

    return wrapping(owner, name, decide)


def refusal(owner, name, error):
    """A function that raises the exception class named *error* to stop its caller."""

    def refuse(rule, real, *words, **options):
        try:
            real(*words, **options)
        except pkgutil.resolve_name(error):
            if _enforce(rule):
                raise

    return wrapping(owner, name, refuse)


def correction(owner, name, read_state, *, otherwise=lambda *_: None):
    """A method that applies if it changes what *read_state* returns for its arguments."""

    def correct(rule, real, *words):
        if rule in disabled:
            return otherwise(*words)
        before, result = read_state(*words), real(*words)
        if read_state(*words) != before:
            applied.add(rule)
        return result

    return wrapping(owner, name, correct)


def overlap_rule(name, replacement=lambda *_: False):
    """A function that `_select_by_rules` calls. It applies if the selection differs with *replacement*."""
    module = pkgutil.resolve_name(_OVERLAPS)
    select = module._select_by_rules

    def decide(rule, real, *words):
        with mock.patch.object(module, name, replacement):
            unsafe = select(*words)
        return unsafe if unsafe != select(*words) and not _enforce(rule) else real(*words)

    return wrapping(_OVERLAPS, "_select_by_rules", decide)


def ownership_check(*modules):
    """The calls of `verify` in these modules. Without the rule, they ignore a newer claim."""

    def mark_claim_lost(rule, real, ownership, detail):
        frame = sys._getframe()
        while frame is not None and frame.f_code.co_name != "verify":
            frame = frame.f_back
        while frame is not None and frame.f_code.co_name in ("verify", "require_ownership"):
            frame = frame.f_back
        is_ours = frame is not None and Path(frame.f_code.co_filename).stem in modules and ownership.context.held
        if not is_ours or _enforce(rule):
            real(ownership, detail)

    return wrapping(_OWNERSHIP, "_mark_claim_lost", mark_claim_lost)


def _put_head_conditionally(rule, real, codec, *words, **conditions):
    try:
        return real(codec, *words, **conditions)
    except pkgutil.resolve_name("tierd.remote.errors:PreconditionFailed"):
        if codec is not pkgutil.resolve_name("tierd.remote.format.heads:HEAD") or _enforce(rule):
            raise
        return real(codec, *words)


def _fill_everything(head, archived, epochs, span, **_):
    return pkgutil.resolve_name("tierd.watch.repair.pin_destinations:FillPlan")(span[1])


def _trust_any_leader(replicas, reported):
    return {replica.id: reported[replica.name] for replica in replicas if replica.name in reported}


def _classify_by_aborted_list(rule, real, records, headers, positions, listed):
    result, unsafe = real(records, headers, positions, listed), real(records, headers, positions, ())
    return result if result == unsafe or _enforce(rule) else unsafe


async def _upload_before_retiring(rule, real, *words):
    return await real(*words) or not _enforce(rule)


async def _stop_after_truncation(rule, real, check):
    try:
        return await real(check)
    except pkgutil.resolve_name("tierd.mirror.continuity:Truncated"):
        if _enforce(rule):
            raise
        position = pkgutil.resolve_name("tierd.kafka_client.source_cluster:FetchPosition")
        return position(check.partition.local.log.log_end, check.partition.metadata.leader_epoch)


async def _doubt_empty_response(rule, real, leader_log, offset):
    return await real(leader_log, offset) or not _enforce(rule)


async def _confirm_brokers(rule, real, census, metadata):
    disagreement = await real(census, metadata)
    return disagreement if disagreement and _enforce(rule) else None


async def _publish_losses(rule, real, committer, upload):
    if upload.view.lost and _enforce(rule):
        await real(committer, upload)


def _append_from_start(rule, real, appender, *words, **options):
    """Without the rule, a new log starts wherever the source's does."""
    is_skipping = not appender._log.log_end and options.get("first_offset") not in (None, options["fetch_offset"])
    if is_skipping and not _enforce(rule):
        options["first_offset"] = None
    return real(appender, *words, **options)


def _describe_unlisted(rule, real, topic_id, partitions, listed_ms):
    result, unsafe = real(topic_id, partitions, listed_ms), real(topic_id, partitions, 2**63)
    return result if result == unsafe or _enforce(rule) else unsafe


def _sample_position(item):
    return None if item.complete_through_ms is None else (item.name.partition, item.position, item.complete_through_ms)


def _trust_last_timestamp(inventory, topic, number):
    """Release 0.2.0 took an archive to be complete up to the time of its last segment."""
    part = pkgutil.resolve_name("tierd.base.ids:PartitionId")(topic.topic_id, number)
    end_ms = pkgutil.resolve_name("tierd.reader.inventory.archive_end:find_end_ms")(inventory, topic, number)
    last = inventory.catalog.last(part)
    return end_ms if last is None else max(end_ms, last.remote.view.age_anchor_ms)


def _suggest_time_before_damage(rule, real, settings, time_ms, **options):
    """Without the rule, the printed command has the time of the first change itself."""
    return real(settings, time_ms if _enforce(rule) else time_ms + 1, **options)


async def _run_step(rule, real, *words, **options):
    if _enforce(rule):
        await real(*words, **options)


def _check_claim_after_upload(rule, real, writer, cut):
    return real(writer, replace(cut, needs_claim_check=cut.needs_claim_check and _enforce(rule)))


def _ignore_wal(catalog, request, tail, *_, **__):
    return pkgutil.resolve_name("tierd.tiering.startup.wal_comparison:WalComparison")(tail=tail)


def _list_wal_holds(rule, real, *words):
    holds = list(real(*words))
    return iter(holds if holds and _enforce(rule) else ())


def _find_unknown_end(rule, real, *words):
    """Without the rule, the WAL ends with its last readable object."""
    tail = real(*words)
    return tail if not tail.has_unknown_end or _enforce(rule) else replace(tail, last=tail.state_position)


fencing_check = partial(refusal, error="tierd.remote.errors:ClaimLost")

RULES = {
    "overlap-later-run": overlap_rule("extends_into_later_run"),
    "overlap-unlisted": overlap_rule("is_unlisted_and_older_than_head"),
    "overlap-accepted-gap": decision(_OVERLAPS, "is_in_accepted_gap", otherwise=False),
    "overlap-erased": overlap_rule("is_erased"),
    "overlap-ranking": overlap_rule("rank_segment", lambda segment, _: segment.remote.segment_id),
    "head-epoch": decision("tierd.remote.format.heads", "_fences", otherwise=False),
    "head-if-match": wrapping("tierd.remote.format.documents:DocumentCodec", "put", _put_head_conditionally),
    "own-fence": decision("tierd.tiering.fencing.claim_acquirer", "needs_fence", otherwise=False),
    "own-fence-wait": wrapping("tierd.tiering.fencing.claim_acquirer:ClaimAcquirer", "_wait_after_fence", _run_step),
    "own-foreign-claim": refusal(
        "tierd.tiering.startup.bucket_reconciler", "check_owner", "tierd.base.errors:StartRefused"
    ),
    "own-pending-claim": decision("tierd.tiering.fencing.claim_acquirer", "find_claim_conflict", otherwise=None),
    "own-divergence": decision("tierd.tiering.startup.bucket_reconciler", "find_diverged", otherwise={}),
    "own-lost-marker": decision("tierd.tiering.startup.bucket_reconciler", "find_lost_markers", otherwise={}),
    "own-lower-end-offset": correction(
        "tierd.tiering.startup.bucket_reconciler:BucketReconciler",
        "_lower_end_offsets",
        lambda reconciler, _: reconciler.catalog.partitions(),
    ),
    "own-before-manifest": fencing_check(_OWNERSHIP, "require_can_commit"),
    "own-after-manifest": fencing_check(_OWNERSHIP, "confirm_commit"),
    "own-periodic": ownership_check("presence_check"),
    "own-before-head": ownership_check("publisher", "own_tierer", "own_backups", "gap_manager"),
    "own-before-eviction": ownership_check("evictor", "evict_command", "manager"),
    "own-before-delete": ownership_check("remote_deleter"),
    "own-before-report": ownership_check("backlog_reports"),
    "own-before-sweep": ownership_check("sweeper"),
    "own-before-erase": ownership_check("own_eraser"),
    "note-archive-end": decision("tierd.query.records.not_covered", "find_end_ms", otherwise=2**42),
    "note-proven-end": decision("tierd.query.records.not_covered", "find_end_ms", otherwise=_trust_last_timestamp),
    "watch-head-incarnation": decision(_LEADER, "_is_foreign", otherwise=False),
    "watch-before-manifest": fencing_check(_LEADER, "require_can_commit"),
    "watch-topic-file": decision(_LEADER, "is_current_leader", otherwise=True),
    "watch-second-listing": correction(
        "tierd.watch.leader.leader_takeover:LeaderTakeover",
        "reload",
        lambda takeover, _, part, *rest: takeover.catalog.segments(part),
        otherwise=lambda *words: words[3],
    ),
    "watch-divergence": decision("tierd.watch.leader.leader_takeover", "first_divergent_offset", otherwise=None),
    "watch-divergent-pins": decision("tierd.watch.pins.pin_manager", "divergence_start", otherwise=None),
    "watch-divergent-gap": decision("tierd.watch.repair.gap_filler:GapFiller", "_is_divergent", otherwise=False),
    "watch-fill-plan": decision("tierd.watch.repair.gap_filler", "plan_fill", otherwise=_fill_everything),
    "watch-replica-epoch": decision(
        "tierd.watch.cluster.cluster_poller", "applicable_ends", otherwise=_trust_any_leader
    ),
    "mirror-truncation": wrapping("tierd.mirror.continuity:ContinuityCheck", "find_position", _stop_after_truncation),
    "mirror-gap": correction("tierd.storage.state.offset_gaps:GapTracker", "_lose", lambda gaps, _: gaps._current),
    "mirror-aborted-list": wrapping("tierd.storage.log.mirror_appender", "_classify", _classify_by_aborted_list),
    "mirror-removed-markers": decision("tierd.storage.log.mirror_appender", "_find_doubtful", otherwise=lambda *_: []),
    "mirror-before-retiring": wrapping(
        "tierd.broker.topics.mirror_mode:MirroredLogs", "_close_for_upload", _upload_before_retiring
    ),
    "mirror-empty-response": wrapping(
        "tierd.mirror.compared_logs:LeaderLog", "_is_empty_response_final", _doubt_empty_response
    ),
    "mirror-census": wrapping("tierd.mirror.source:BrokerCensus", "find_disagreement", _confirm_brokers),
    "losses-first": wrapping("tierd.tiering.upload.scheduler:UploadCommitter", "_publish_losses", _publish_losses),
    "mirror-first-offset": wrapping("tierd.storage.log.mirror_appender:MirrorAppender", "append", _append_from_start),
    "mirror-listed-partitions": wrapping("tierd.daemon.mirroring", "_describe_topic", _describe_unlisted),
    "compacted-retention": decision("tierd.config.topic_precedence:TopicDefaults", "list_general_limits", otherwise=[]),
    "exact-offsets": decision(
        "tierd.recovery.restore.cut.consistent",
        "find_exact_offsets",
        otherwise=lambda polled, *_: (polled, ()),
    ),
    "mirror-high-watermark": decision("tierd.daemon.mirroring", "_sample", otherwise=_sample_position),
    "as-of-erasures": decision("tierd.remote.stores.as_of.head_view:HeadView", "build", otherwise=None),
    "as-of-completeness": refusal(
        "tierd.remote.stores.as_of.completeness:CompletenessCheck", "check", "tierd.remote.errors:HistoryUnavailable"
    ),
    "advice-before-damage": wrapping("tierd.cli.common.damage_report", "suggest_command", _suggest_time_before_damage),
    "purge-keeps-damage": decision("tierd.tiering.sweep.old_versions", "_find_overlap", otherwise=None),
    "purge-own-rewrites": decision("tierd.tiering.sweep.old_versions", "_classify_replaced", otherwise=(False, "")),
    "wal-claim-check": wrapping("tierd.tiering.wal.writer:WalWriter", "write", _check_claim_after_upload),
    "wal-flush": wrapping("tierd.broker.wal.cutter:WalCutter", "_flush", _run_step),
    "wal-coverage": wrapping("tierd.tiering.wal.release_policy:ReleasePolicy", "iter_holds", _list_wal_holds),
    "wal-void": decision("tierd.reader.wal.tail", "is_void", otherwise=False),
    "wal-unknown-end": wrapping("tierd.reader.wal.plan", "read_wal_tail", _find_unknown_end),
    "wal-recovery": decision("tierd.tiering.startup.bucket_reconciler", "compare_wal", otherwise=_ignore_wal),
    "wal-commit": wrapping("tierd.broker.transactions.markers:BucketTransactions", "confirm", _run_step),
    "wal-before-segment": decision("tierd.tiering.upload.policy", "_wait_for_cut", otherwise=None),
    "wal-erasure": decision("tierd.tiering.erase.wal_eraser:WalObjects", "find_current", otherwise=[]),
}


def install():
    for rule, wrap in RULES.items():
        wrap(rule)
