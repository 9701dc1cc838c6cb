"""Makes any scenario merge and compact all the time, and checks guarantee 30 at each replacement.

30. A replacement changes no record and no outcome of a transaction, and keeps the committed state of every key. Unless
    the archive is compacted, it keeps every batch. Guarantee 31 covers the keys that are erased.
"""

import struct
from contextlib import suppress

import zstandard

from simulation import own_scenario, programs, thresholds
from simulation.kafka.formats import decode_batches
from simulation.kernel import kernel
from simulation.key_erasing import KeyEraser
from simulation.watch_ledger import ClusterLedger
from tierd.base.errors import TierdError
from tierd.reader.catalog.unloaded_pages import NotLoaded
from tierd.tiering.rewrite.replacement import SegmentReplacer

_COMMANDS = 12
"""There is an end to them, because the last checks need an archive that is at rest."""


def install(rng, scenario):
    """Call this before the first `Node` of a seed is created."""
    thresholds.lower_for_rewrites(rng)
    own_scenario.Scenario.compacted_share = 0.8
    settings = programs.common_settings
    settings["log.cleaner.backoff.ms"] = 3_000
    settings["log.cleaner.dedupe.buffer.size"] = "1MiB"
    if not scenario.startswith("own") and rng.random() < 0.6:
        ClusterLedger.compacts_archive = True
        settings["defaults.tierd.archive.compact"] = "true"
        settings["defaults.min.cleanable.dirty.ratio"] = 0.01
        settings["defaults.delete.retention.ms"] = 2_000
    # A mirror may be promoted.
    _observe_replacements(may_compact=scenario.startswith(("own", "mirror")) or ClusterLedger.compacts_archive)
    kernel.spawn(lambda: _compact_now_and_then(rng))


def _compact_now_and_then(rng):
    for _ in range(rng.choice([0, _COMMANDS, _COMMANDS])):
        kernel.sleep(rng.uniform(1, 10))
        if nodes := [node for node in programs.list_nodes() if node.is_ready]:
            where = rng.choice(nodes).location
            programs.command("operator/compact", "compact", *where, timeout_s=30, usage_errors=True)


def _observe_replacements(*, may_compact):
    commit = SegmentReplacer.commit

    async def check_and_commit(replacer, old, new, **options):
        context, part = replacer._context, old[0].remote.part
        with suppress(NotLoaded, TierdError):
            live = [row for row in context.catalog.committed(part, 0, 2**62) if row.released_ms is None]
            if not context.losses.ids(part):  # otherwise, it is a repair
                _check(live, old, new, may_compact=may_compact)
        await commit(replacer, old, new, **options)

    SegmentReplacer.commit = check_and_commit


def _check(live, old, new, *, may_compact):
    replaced = {row.remote.segment_id for row in old}
    others = [row for row in live if row.remote.segment_id not in replaced]
    try:
        rest, before, after = map(_read_batches, (others, old, new))
    except AssertionError, struct.error, zstandard.ZstdError:
        return  # a mishap has damaged an object
    if len(others) + len(old) != len(live):
        return  # the commit will fail
    where = f"30: the rewrite {new[0].remote.log_key}"
    is_merge = [batch.raw for batch in before] == [batch.raw for batch in after]
    kernel.count("rewrite checked: merge" if is_merge else "rewrite checked: compaction")
    topic = new[0].remote.log_key.partition("/")[0][:-23]
    erased = {key for name, key in KeyEraser.requested if name == topic}
    if not (is_merge or may_compact or erased):
        kernel.fail(f"{where} has other batches than its sources")
    before, after = _read_outcomes([*rest, *before]), _read_outcomes([*rest, *after])
    if changed := after.items() - before.items():
        kernel.fail(f"{where} adds or changes {min(changed)}")
    if changed := _read_state(before, erased).items() ^ _read_state(after, erased).items():
        kernel.fail(f"{where} changes the state of {changed}")


def _read_batches(rows):
    bucket = programs.list_nodes()[0].bucket
    return [
        batch for row in rows if row.remote.size_bytes for batch in decode_batches(bucket.read_log(row.remote.log_key))
    ]


def _read_outcomes(batches):
    """Return whether each data record is committed, or None if its transaction has no marker."""
    outcomes, next_marker = {}, {}
    for batch in sorted(batches, key=lambda batch: -batch.base):
        if not batch.is_control:
            is_committed = next_marker.get(batch.producer_id) if batch.is_transactional else True
            outcomes |= dict.fromkeys(batch.records, is_committed)
        elif batch.records:
            next_marker[batch.producer_id] = batch.records[0].key[-1] == 1
    return outcomes


def _read_state(outcomes, erased):
    finals = {record.key: record for record in sorted(outcomes, key=lambda one: one.offset) if outcomes[record]}
    return {key: record for key, record in finals.items() if record.value is not None and key not in erased}
