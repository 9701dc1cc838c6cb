"""Guarantee 9: what `restore` and `replay` promise of a recovery to a point in time."""

from collections import defaultdict

from simulation.kernel import Violation, kernel

CLOCK_SKEW_MS = 500
"""The difference between clocks that tierd allows for."""


def require_whole_transactions(reader, topics, recovered, is_due=lambda topic, entry: True):
    """*recovered* has the committed records of each of *topics*, by partition. A transaction that has one of them must
    have all of its records in these topics, as far as they are due and the source has not removed them."""
    present = {}
    for topic in topics:
        entries = (topic.find_entry(record) for records in recovered[topic].values() for record in records)
        present |= dict.fromkeys(filter(None, entries))
    kept = {entry.transaction: entry for entry in present if entry.transaction is not None}
    places = defaultdict(set)
    for topic in topics:
        ledger = topic.archive.ledger
        for entry in ledger.list_written():
            if entry.topic != topic.ledger_name or entry.transaction not in kept:
                continue
            places[entry.transaction].add((entry.topic, entry.partition))
            is_removed = ledger.may_be_discarded(entry) or entry.is_deleted_in_kafka
            is_kept = entry in present or _is_kept_with_earlier_marker(ledger, entry, present)
            if not is_kept and not is_removed and is_due(topic, entry):
                raise Violation(f"9: {reader} has {kept[entry.transaction]}, but not {entry} of the same transaction")
    if any(len(found) > 1 for found in places.values()):
        kernel.count("recovery with a transaction in several partitions")


def _is_kept_with_earlier_marker(ledger, entry, present):
    """Two histories of a mirrored topic can have one record. If an election has discarded its marker, the transaction
    ends at another time in each of them, and a recovery to a time in between has the record once."""
    items = getattr(ledger, "items", {})
    if (item := items.get(entry)) is None:
        return False
    markers = item.transaction.markers.get(ledger.sources[entry.topic].partitions[entry.partition], ())
    return len(markers) > 1 and any(items.get(other) is item for other in present)


def is_in_doubt(cut):
    """Whether a limit of the guarantee other than a gap must fail the command. `--until` accepts record timestamps."""
    has_unreliable_end = cut["unreliable"] and (cut["partition"] or cut["moved_for"])
    doubts = (cut[name] for name in ("unarchived_topics", "is_estimate", "skewed_clocks", "long_transactions"))
    has_other_records = any("after the cut" in limit or "accept them with" in limit for limit in cut["limits"])
    return bool(any(doubts) or has_unreliable_end or has_other_records or not cut["is_ordered"])


def check_consistent(reader, topics, recovered, cut):
    """*cut* is the field `consistent` of the command's document. A gap limits the guarantee only in its partition,
    and doubts about the order of records do not allow a split transaction."""
    kernel.count(f"consistent recovery {'with' if cut['guaranteed'] else 'without'} the guarantee")
    narrow_limits = [bool(cut[name]) for name in ("with_gaps", "unreliable", "long_transactions")]
    narrow_limits.append(not cut["is_ordered"])
    if kernel.has_had_wrong_clock:
        return
    if cut["skewed_clocks"]:
        raise Violation(f"9: {reader} reports skewed clocks, but no clock has been wrong. Its cut: {cut}")
    topics = [topic for topic in topics if topic.name not in cut["deleted_topics"]]
    _require_known_partitions(reader, topics, cut["time_ms"] - CLOCK_SKEW_MS)
    if len(cut["limits"]) > sum(narrow_limits):
        return

    def is_intact(topic, entry):
        return f"{topic}-{entry.partition}" not in cut["with_gaps"]

    require_whole_transactions(reader, topics, recovered, is_intact)
    if not cut["guaranteed"]:
        return
    end_ms = min(cut["time_ms"], cut["end_ms"]) - CLOCK_SKEW_MS
    for topic in topics:
        found = {topic.find_entry(record) for records in recovered[topic].values() for record in records}
        postdated = _find_postdated_batches(topic, cut, end_ms)
        for entry in topic.list_written():
            is_due = entry.transaction is None and entry.acknowledged_ms < end_ms and not entry.is_deleted_in_kafka
            if is_due and entry not in found and (entry.partition, entry.acknowledged_ms) not in postdated:
                raise Violation(f"9: {reader} lacks {entry}, acknowledged at {entry.acknowledged_ms}. Its cut: {cut}")


def _find_postdated_batches(topic, cut, end_ms):
    """Return the partition and time of each batch that its producer has dated after the cut, where the cut says that it
    had no other evidence. The archive is the same as if that batch had been written at its timestamp."""
    late = (entry for entry in topic.list_written() if entry.timestamp_ms >= end_ms)
    return {(e.partition, e.acknowledged_ms) for e in late if f"{topic}-{e.partition}" in cut["by_timestamps"]}


def check_omitted(reader, topics, live, cut):
    """`--live-only` names each of *topics* that is not among the *live* ones, and none was in use around the cut."""
    named = {row["topic_id"] for row in cut["omitted_topics"]}
    end_ms = min(cut["time_ms"], cut["end_ms"])
    for topic in (topic for topic in topics if topic not in live):
        kernel.count("--live-only: omitted topic")
        if topic.id not in named:
            raise Violation(f"9: {reader} leaves out {topic} without naming it. Its cut: {cut}")
        if kernel.has_had_wrong_clock or any(other.ledger_name == topic.ledger_name for other in live):
            continue
        times_ms = [entry.acknowledged_ms for entry in topic.list_written()]
        if times_ms and min(times_ms) + CLOCK_SKEW_MS < end_ms < max(times_ms) - CLOCK_SKEW_MS:
            raise Violation(f"9: {reader} leaves out {topic}, which was written before and after its cut: {cut}")


def _require_known_partitions(reader, topics, time_ms):
    """The recovery claims that everything before *time_ms* is archived, even if it then ends earlier."""
    for topic in topics:
        for entry in topic.list_written():
            if entry.partition not in topic.offsets and entry.acknowledged_ms < time_ms and entry.is_committed:
                raise Violation(f"9: {reader} relies on a recovery point after {entry}, whose partition it lacks")
