"""A translated offset leaves a group exactly the records that it had not read."""

from random import Random

import pytest

from tierd.base.ids import PartitionId, Uuid
from tierd.recovery.replay.group_offsets import select_offsets, translate
from tierd.recovery.replay.progress import Progress, ReplayedRange
from tierd.recovery.replay.topic_writer import SpanJoiner, summarize_progress
from tierd.remote.format.group_offsets import GroupOffset
from tierd.remote.format.views import ArchivedPartition, ArchivedTopic, EpochStart, RemotePartition

MAX_BATCH = 9


def replay(random, offsets, cuts, foreign):
    """Return the spans, and the target offset of each source offset. *foreign* is the chance of a duplicate or of
    another producer's record."""
    spans, targets, end, remaining = [], {}, 7, list(offsets)
    while batch := remaining[: random.randint(1, MAX_BATCH)]:
        del remaining[: len(batch)]
        is_new_transaction = not spans or random.random() < 0.1
        if is_new_transaction:
            end += random.randint(1, 5)  # markers and aborted attempts
            joiner = SpanJoiner(spans, {0: cuts})
        for offset in batch:
            end += random.random() < foreign
            targets[offset], end = end, end + 1
        joiner.add(ReplayedRange(0, batch[0], batch[-1] + 1, targets[batch[0]], end, len(batch), 0))
    return spans, targets


@pytest.mark.parametrize("seed", range(30))
def test_translation_is_exact_or_flagged_and_never_skips(seed):
    random, foreign = Random(seed), seed % 2 * 0.2
    offsets = sorted(random.sample(range(5, 100), random.choice([1, 30, 80, 95])))
    cuts = sorted(random.sample(range(110), 3))
    spans, targets = replay(random, offsets, cuts, foreign)
    joined = [span for part in summarize_progress(Progress(spans=spans), {0: cuts}, 1, 2) for span in part.spans]
    assert len(joined) <= 2 * len(cuts) + 2
    reads = []

    def read_offsets(span):
        reads.append(span)
        return [offset for offset in offsets if span.source_start <= offset < span.source_stop]

    for offset in range(110):
        reads.clear()
        expected = next((targets[item] for item in offsets if item >= offset), targets[offsets[-1]] + 1)
        found = translate(offset, spans, read_offsets)
        assert found.offset == expected if found.is_exact else found.offset <= expected
        assert found.is_exact or foreign
        summarized = translate(offset, joined, lambda span: [n for n in offsets if n in range(*span[1:3])])
        assert summarized.offset == expected if summarized.is_exact else summarized.offset <= expected
        assert summarized == found or (offset not in cuts and offset < spans[-1].source_start)
        assert offset not in cuts or sum(span.records for span in reads) <= MAX_BATCH


def test_only_a_span_without_holes_grows_without_limit():
    large = ReplayedRange(0, 0, 10, 0, 10, 10, 8 << 20)
    for start, index in ((10, 0), (11, 1)):
        joiner = SpanJoiner([], {})
        assert (joiner.add(large), joiner.add(ReplayedRange(0, start, start + 1, 10, 11, 1, 1))) == (0, index)


def test_changed_archive_gives_the_start_of_the_span():
    assert translate(15, [ReplayedRange(0, 10, 20, 100, 105, 5, 0)], lambda _: [10, 11, 12, 19]) == (100, False)


def test_offsets_are_lowered_after_a_truncation_and_at_a_cut():
    topic_id = Uuid(b"\x01" * 16)
    remote = RemotePartition(
        id=PartitionId(topic_id, 0), start=0, copied_to=50, log_start=0, size_bytes=1, leader_epoch=2
    )
    epochs = (EpochStart(1, 0), EpochStart(2, 20))
    partition = ArchivedPartition(remote=remote, log_start=0, readable_to=50, log_end=50, epochs=epochs)
    topic = ArchivedTopic(name="t", topic_id=topic_id, created_ms=1, config={}, partitions=(partition,))
    commits = {
        "ahead": GroupOffset("t", None, 0, 70, None, "", 1),
        "diverged": GroupOffset("t", topic_id, 0, 30, 1, "", 1, log_epoch=1),
        "stale epoch": GroupOffset("t", topic_id, 0, 30, 1, "", 1, log_epoch=2),
        "late": GroupOffset("t", topic_id, 0, 30, 2, "", 2),
        "other partition": GroupOffset("t", topic_id, 1, 30, 2, "", 1),
    }

    def select(stops, cut_ms):
        found = select_offsets(commits.items(), topic, {0}, stops, cut_ms)
        return {item.group: (item.offset, item.lowered and item.lowered.reason) for item in found}

    plain = {"ahead": (70, None), "diverged": (20, "truncated"), "stale epoch": (30, None), "late": (30, None)}
    assert select({}, None) == plain
    assert select({0: 40}, 1) == plain | {"ahead": (40, "log_end"), "late": (0, "later_commit")}
