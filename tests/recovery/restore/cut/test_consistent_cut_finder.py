"""Consistent restores commit each transaction in all partitions or none, and drop little else."""

import heapq
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from random import Random

import pytest

from kit.builders.plugin_bucket import PartitionBuilder, bucket_of
from kit.harnesses.restore import RestoreHarness
from kit.harnesses.verify import flip, replaced
from tierd.recovery.restore.cut.consistent_offsets import ConsistentCutFinder
from tierd.recovery.restore.cut.recovery_point import ClusterEnds, EndOffsetHistory
from tierd.recovery.restore.cut.report import CutReport
from tierd.recovery.restore.cut.transaction_scan import CutPointUnreadable
from tierd.recovery.restore.journal import ConsistentTime, RestoreRequest
from tierd.recovery.restore.plan import PartitionRestorePlan
from tierd.recovery.restore.restorer import RestoreProgress
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.batch_header import parse_header

START_MS = 1_800_000_000_000
MINUTE_MS = 60_000


def time_at(time_ms: int) -> ConsistentTime:
    return ConsistentTime(time_ms=time_ms, partition=None, newest_ms=time_ms)


def find_cut(
    bucket: Bucket, root: Path, until_ms: int, seen: list[RestoreProgress] | None = None
) -> tuple[list[PartitionRestorePlan], ConsistentTime]:
    plans = RestoreHarness(bucket, root).plan().partitions
    return ConsistentCutFinder(bucket, time_at(until_ms), ([] if seen is None else seen).append, skew_ms=0).run(plans)


def ends_at(bucket: Bucket, root: Path, until_ms: int) -> list[int]:
    return [plan.log_end for plan in find_cut(bucket, root, until_ms)[0]]


@dataclass
class Cluster:
    """Simulates producers whose transactions overlap. Each generator yields the time of its next step."""

    rng: Random
    logs: list[PartitionBuilder]
    now_ms: int = START_MS
    appended_ms: dict[int, list[int]] = field(default_factory=lambda: defaultdict(list))
    """The append time of each offset, by partition."""
    stable: dict[int, list[int]] = field(default_factory=lambda: defaultdict(list))
    """The last stable offset after each append, by partition."""
    open: dict[int, dict[int, int]] = field(default_factory=lambda: defaultdict(dict))
    commits: list[dict[int, int | None]] = field(default_factory=list)
    """For each transaction that commits, the offset of its marker in each of its partitions."""

    def run(self, actors: list[Iterator[int]], stop_ms: int) -> None:
        queue = [(START_MS, number) for number in range(len(actors))]
        while queue[0][0] < stop_ms:
            self.now_ms, number = heapq.heappop(queue)
            heapq.heappush(queue, (self.now_ms + next(actors[number]), number))

    def plain_producer(self) -> Iterator[int]:
        while True:
            number = self.rng.randrange(len(self.logs))
            self.logs[number].data(self.now_ms)
            self._note_append(number)
            yield self.rng.randint(1, 40)

    def transactional_producer(self, producer_id: int, *, bumps: bool) -> Iterator[int]:
        rng, epoch = self.rng, 0
        skew_ms = rng.choice([0, 0, 0, -3_600_000, 3_600_000, 40])
        pause_ms, writes_all = rng.choice([1, 3, 30]), rng.random() < 0.4
        while True:
            chosen = rng.sample(range(len(self.logs)), len(self.logs) if writes_all else rng.randint(1, len(self.logs)))
            for number in chosen:
                self.open[number][producer_id] = self.logs[number].data(
                    self.now_ms + skew_ms, producer=(producer_id, epoch)
                )
                self._note_append(number)
                yield rng.randint(0, pause_ms)
            yield 1
            is_commit, markers = rng.random() < 0.9, dict.fromkeys(chosen)
            self.commits += [markers] if is_commit else []
            epoch += bumps
            for number in rng.sample(chosen, len(chosen)):
                yield rng.randint(20, 150) if rng.random() < 0.02 else rng.choice([0, 0, 0, 1])  # a slow broker
                markers[number] = self.logs[number].marker(self.now_ms, (producer_id, epoch), abort=not is_commit)
                del self.open[number][producer_id]
                self._note_append(number)
            yield 1

    def _note_append(self, number: int) -> None:
        self.appended_ms[number].append(self.now_ms)
        self.stable[number].append(min(self.open[number].values(), default=self.logs[number].end))

    def archive(self, number: int, point_ms: int) -> list[tuple[int, int]]:
        """Return segments that hold at least what was appended before *point_ms*, and end at a stable offset."""
        times = self.appended_ms[number]
        needed = sum(time_ms < point_ms for time_ms in times)
        end = next((stable for stable in self.stable[number] if stable >= needed), len(times))
        if self.rng.random() < 0.5:
            end = needed  # a closed segment may end inside any transaction
        stops = sorted({0, end, *self.rng.sample(range(end), min(end, 5))})
        self.logs[number].append_ms = {stop: times[stop - 1] + self.rng.choice([0, 0, 25]) for stop in stops[1:]}
        return list(pairwise(stops))


def close_under_order(cluster: Cluster, ends: list[int]) -> list[int]:
    """Lower *ends* until no transaction is split, and no commit is kept that is not before all removed ones."""
    while True:
        removed = [one for one in cluster.commits if any(at is None or at >= ends[n] for n, at in one.items())]
        times = (cluster.appended_ms[n][at] for one in removed for n, at in one.items() if at is not None)
        first_ms = min(times, default=2 * START_MS)
        lowered = [min(end, bisect_left(cluster.appended_ms[n], first_ms)) for n, end in enumerate(ends)]
        if lowered == ends:
            return ends
        ends = lowered


@pytest.mark.slow
@pytest.mark.parametrize(
    "seeds", [range(30), pytest.param(range(30, 600), marks=pytest.mark.full)], ids=["some", "many"]
)
def test_no_transaction_is_split_and_little_is_dropped(tmp_path: Path, seeds: range) -> None:
    lost_ms = []
    for seed in seeds:
        rng = Random(seed)
        cluster = Cluster(rng, [PartitionBuilder(f"t{number}") for number in range(rng.randint(2, 5))])
        bumps = [seed % 3 == 0 or (seed % 3 == 1 and rng.random() < 0.5) for _ in range(rng.randint(1, 4))]
        producers = [cluster.transactional_producer(number, bumps=flag) for number, flag in enumerate(bumps)]
        cluster.run([cluster.plain_producer(), *producers], START_MS + 900)
        points = [START_MS + rng.randint(600, 800) for _ in cluster.logs]
        bucket = bucket_of([(log, cluster.archive(number, points[number])) for number, log in enumerate(cluster.logs)])
        plans, cut = find_cut(bucket, tmp_path, min(points))
        ends = [plan.log_end for plan in plans]
        assert not cut.is_estimate, seed
        for markers in cluster.commits:
            assert len({at is not None and at < ends[number] for number, at in markers.items()}) == 1, (seed, markers)
        ordered = close_under_order(cluster, ends)  # without end offsets, other records follow their timestamps
        assert not any(ordered[n] <= (at or -1) < ends[n] for one in cluster.commits for n, at in one.items()), seed
        exact = [sum(time_ms < min(points) for time_ms in cluster.appended_ms[number]) for number in range(len(ends))]
        exact = close_under_order(cluster, exact)
        needless = [
            cluster.appended_ms[number][at]
            for markers in cluster.commits
            for number, at in markers.items()
            if at is not None and ends[number] <= at < exact[number]
        ]
        assert not (needless and all(bumps)), f"seed {seed}: with epoch bumps, the cut is exact"
        lost_ms.append(min(points) - min(needless, default=min(points)))
    lost_ms.sort()
    assert lost_ms[len(lost_ms) * 8 // 10] < 100


@pytest.mark.parametrize("seeds", [range(6), pytest.param(range(6, 150), marks=pytest.mark.full)], ids=["some", "many"])
def test_archived_end_offsets_split_no_transaction_and_bound_the_group_offsets(tmp_path: Path, seeds: range) -> None:
    exact = 0
    for seed in seeds:
        rng = Random(seed)
        cluster = Cluster(rng, [PartitionBuilder(f"t{number}") for number in range(3)])
        producers = [cluster.transactional_producer(number, bumps=seed % 2 == 0) for number in range(seed % 3)]
        cluster.run([cluster.plain_producer(), *producers], START_MS + 900)
        times = [cluster.appended_ms[number] for number in range(3)]
        history = EndOffsetHistory(
            ClusterEnds(
                at_ms, at_ms, {log.topic_id: [bisect_left(times[n], at_ms)] for n, log in enumerate(cluster.logs)}
            )
            for at_ms in range(START_MS + 900, START_MS - 1, -60)
        )
        until_ms = START_MS + rng.randint(600, 800)
        bucket = bucket_of([(log, cluster.archive(number, until_ms)) for number, log in enumerate(cluster.logs)])
        whole = RestoreHarness(bucket, tmp_path).plan().partitions
        plans, cut = ConsistentCutFinder(bucket, time_at(until_ms), skew_ms=20, history=history).run(whole)
        ends, exact = [plan.log_end for plan in plans], exact + any(cut.end_ms == item.time_ms for item in history)
        assert close_under_order(cluster, ends) == ends, seed
        assert cut.groups_ms is not None
        assert cut.end_ms is not None
        assert cut.groups_ms <= cut.end_ms
        for log, plan, appended_ms in zip(cluster.logs, plans, times, strict=True):
            assert sum(prefix.size_bytes for prefix in plan.prefixes) == len(log.log(0, plan.log_end)), seed
            plain = [at for at, raw in enumerate(log.batches) if not parse_header(raw).transactional]
            assert all((at < plan.log_end) == (appended_ms[at] < cut.end_ms) for at in plain), seed
    assert exact


@pytest.mark.parametrize(("until_ms", "end", "end_ms"), [(450, 2, 250), (350, 3, 350)])
def test_cut_allows_for_records_written_while_the_end_offsets_were_queried(tmp_path, until_ms, end, end_ms):
    part = PartitionBuilder("t", append_ms={4: 500})
    for timestamp_ms in (100, 200, 300, 500):
        part.data(timestamp_ms)
    bucket = bucket_of([(part, [(0, 4)])])
    history = EndOffsetHistory([ClusterEnds(250, 400, {part.topic_id: [2]})])
    whole = RestoreHarness(bucket, tmp_path).plan().partitions
    (plan,), cut = ConsistentCutFinder(bucket, time_at(until_ms), history=history).run(whole)
    assert (plan.log_end, cut.end_ms) == (end, end_ms)


@pytest.mark.parametrize(("appended_ms", "end"), [(3_000, 4), (9_000, 2)], ids=["stale", "before the election"])
def test_high_watermark_of_a_replaced_leader_does_not_end_the_log(tmp_path, appended_ms, end):
    part = PartitionBuilder("t", append_ms={2: 1_000, 4: appended_ms})
    for timestamp_ms in (500, 1_000):
        part.data(timestamp_ms)
    part.elect(2)
    for timestamp_ms in (2_000, 3_000):
        part.data(timestamp_ms)
    bucket = bucket_of([(part, [(0, 2), (2, 4)])])
    history = EndOffsetHistory([ClusterEnds(6_000, 6_010, {part.topic_id: [2]})])
    whole = RestoreHarness(bucket, tmp_path).plan().partitions
    (plan,), _ = ConsistentCutFinder(bucket, time_at(5_000), history=history).run(whole)
    assert plan.log_end == end


def test_commit_whose_other_marker_was_not_archived_is_removed(tmp_path: Path) -> None:
    """The first log goes on with a later transaction of the same epoch, after the time of the cut."""
    one, two, producer = PartitionBuilder("one"), PartitionBuilder("two"), (7, 0)
    for time_ms in (1_000, 2_000, 3_000):
        one.data(time_ms, producer=producer)
        one.marker(time_ms + 10, producer)
    two.data(1_000, producer=producer)
    two.marker(1_010, producer)
    two.data(2_000, producer=producer)
    one.append_ms, two.append_ms = {6: 3_010}, {3: 2_000}
    assert ends_at(bucket_of([(one, [(0, 6)]), (two, [(0, 3)])]), tmp_path, 2_011) == [2, 2]


def test_marker_that_is_delayed_by_minutes_is_found(tmp_path: Path) -> None:
    one, two, producer = PartitionBuilder("one"), PartitionBuilder("two"), (7, 0)
    for part in (one, two):
        part.data(START_MS)
        part.data(START_MS, producer=producer)
    one.marker(START_MS + 10, producer)
    for minute in range(1, 11):
        one.data(START_MS + minute * MINUTE_MS)
    bucket = bucket_of([(one, list(pairwise(range(14)))), (two, [(0, 2)])])
    assert ends_at(bucket, tmp_path, START_MS + 11 * MINUTE_MS) == [1, 1]


def test_records_after_an_open_transaction_are_kept(tmp_path: Path) -> None:
    part = PartitionBuilder("t")
    part.data(100, producer=(5, 0))
    part.data(200)
    part.data(300, producer=(5, 0))
    assert ends_at(bucket_of([(part, [(0, 3)])]), tmp_path, 1_000) == [2]


@pytest.mark.parametrize(
    ("timestamps", "append_ms", "end"),
    [
        ([100, 200, 300, 400, 500, 600], (300, 600), 4),
        ([100, 9_999, 300, 400, 500, 600], (300, 600), 4),
        ([100, 200, 300, 550, 400, 600], (300, 600), 5),
        ([100, 200, 300, 9_999, 500, 600], (300, 600), 4),
        ([9_100, 9_200, 9_300, 9_400, 9_500, 9_600], (300, 600), 6),
        ([9_100, 9_200, 9_300, 9_400, 9_500, 9_600], (460, 600), 6),
        ([START_MS] * 6, (20 * MINUTE_MS, 21 * MINUTE_MS), 3),
        ([1, 2, 3, 4, 5, 6], (300, 600), 6),
    ],
)
def test_client_timestamps_do_not_discard_earlier_records(
    tmp_path: Path, timestamps: list[int], append_ms: tuple[int, int], end: int
) -> None:
    part = PartitionBuilder("t", append_ms={3: append_ms[0], 6: append_ms[1]})
    for timestamp_ms in timestamps:
        part.data(timestamp_ms)
    assert ends_at(bucket_of([(part, [(0, 3), (3, 6)])]), tmp_path, 450) == [end]


def test_marker_before_the_time_overrules_client_timestamps(tmp_path: Path) -> None:
    part = PartitionBuilder("t", append_ms={1: 500, 3: 500})
    part.data(460, producer=(7, 0))
    part.marker(440, (7, 0))
    part.data(500)
    assert ends_at(bucket_of([(part, [(0, 1), (1, 3)])]), tmp_path, 450) == [2]


@pytest.mark.parametrize(("until_ms", "with_gaps"), [(150, ()), (250, ("t-0",)), (900, ("t-0",))])
def test_gap_counts_unless_it_is_known_to_be_later(tmp_path: Path, until_ms: int, with_gaps: tuple[str, ...]) -> None:
    part = PartitionBuilder("t", append_ms={2: 200, 4: 400})
    for timestamp_ms in (100, 200, 300, 400):
        part.data(timestamp_ms)
    assert find_cut(bucket_of([(part, [(0, 2), (3, 4)])]), tmp_path, until_ms)[1].with_gaps == with_gaps


def test_ambiguous_markers_are_matched_by_time_and_reported(tmp_path: Path) -> None:
    """Evenly spaced markers that alternate between two partitions can be paired in either way."""
    logs, producer = [PartitionBuilder("one"), PartitionBuilder("two")], (7, 0)
    for step in range(40):
        logs[step % 2].data(1, producer=producer)
        logs[step % 2].marker(START_MS + step * 2_000, producer)
    logs[0].data(1, producer=producer)
    plans, cut = find_cut(bucket_of([(log, [(0, log.end)]) for log in logs]), tmp_path, START_MS + 80_000)
    assert ([plan.log_end for plan in plans], cut.is_estimate) == ([40, 38], True)


def minutely_logs(minutes: int) -> Bucket:
    logs = [PartitionBuilder("one"), PartitionBuilder("two")]
    for minute in range(minutes):
        for log in logs:
            log.data(START_MS + minute * MINUTE_MS, producer=(7, 0))
            log.marker(START_MS + minute * MINUTE_MS + 10, (7, 0))
            log.append_ms[log.end] = START_MS + minute * MINUTE_MS + 10
    return bucket_of([(log, list(pairwise(range(0, log.end + 1, 2)))) for log in logs])


def test_only_segments_near_the_time_are_read(tmp_path: Path) -> None:
    seen: list[RestoreProgress] = []
    plans, _ = find_cut(minutely_logs(100), tmp_path, START_MS + 50 * MINUTE_MS + 5, seen)
    assert [plan.log_end for plan in plans] == [100, 100]
    assert len(seen) <= 10


def test_corrupt_segment_near_the_time_is_refused(tmp_path: Path) -> None:
    bucket = minutely_logs(3)
    (plan, _) = RestoreHarness(bucket, tmp_path).plan().partitions
    replaced(bucket.store, plan.prefixes[1].segment.log_key, flip)
    with pytest.raises(CutPointUnreadable, match="cannot find a consistent end of one-0"):
        find_cut(bucket, tmp_path, START_MS + 2 * MINUTE_MS)


def test_late_file_time_of_a_slice_does_not_split_a_transaction(tmp_path: Path) -> None:
    """The first slice of `two` ended at an open transaction, and was cut when the file was five minutes newer."""
    one, two, producer = PartitionBuilder("one"), PartitionBuilder("two"), (7, 0)
    two.data(START_MS)
    for log in (one, two):
        log.data(START_MS + 1, producer=producer)
    one.marker(START_MS + 10, producer)
    two.marker(START_MS + 12, producer)
    two.data(START_MS + 5 * MINUTE_MS)
    one.append_ms, two.append_ms = {2: START_MS + 10}, dict.fromkeys((1, 4), START_MS + 5 * MINUTE_MS)
    assert ends_at(bucket_of([(one, [(0, 2)]), (two, [(0, 1), (1, 4)])]), tmp_path, START_MS + 11) == [0, 1]


def test_future_timestamp_at_the_end_of_a_slice_does_not_discard_the_next(tmp_path: Path) -> None:
    part = PartitionBuilder("t", append_ms=dict.fromkeys((1, 5), START_MS + 5 * MINUTE_MS))
    part.data(START_MS + 2 * MINUTE_MS)
    part.data(START_MS + 1, producer=(7, 0))
    part.data(START_MS + 2)
    part.data(START_MS + 4 * MINUTE_MS)
    part.marker(START_MS + 5 * MINUTE_MS, (7, 0))
    assert ends_at(bucket_of([(part, [(0, 1), (1, 5)])]), tmp_path, START_MS + MINUTE_MS) == [3]


def test_marker_in_an_earlier_slice_separates_transactions(tmp_path: Path) -> None:
    """The records have event times, so only the other producer's marker shows that the open transaction is later."""
    one, two = PartitionBuilder("one"), PartitionBuilder("two")
    one.data(1, producer=(7, 0))
    one.marker(START_MS, (7, 0))
    two.data(1, producer=(8, 0))
    two.marker(START_MS + 100, (8, 0))
    two.data(1, producer=(7, 0))
    assert ends_at(bucket_of([(one, [(0, 2)]), (two, [(0, 2), (2, 3)])]), tmp_path, START_MS + 200) == [2, 2]


@pytest.mark.parametrize("is_archived", [False, True])
def test_clock_skew_within_the_margin_does_not_split_a_transaction(tmp_path: Path, is_archived: bool) -> None:
    """The clock of `one` is behind, so its marker is dated before the transaction's record in `two`."""
    one, two = PartitionBuilder("one"), PartitionBuilder("two")
    one.data(START_MS - 400, producer=(7, 0))
    one.marker(START_MS - 300, (7, 1))
    two.data(START_MS - 400, producer=(8, 0))
    two.marker(START_MS + 1, (8, 1), abort=True)
    two.data(START_MS + 2, producer=(7, 0))
    two.append_ms = {2: START_MS + 1, 3: START_MS + 2}
    whole = RestoreHarness(bucket := bucket_of([(one, [(0, 2)]), (two, [(0, 2 + is_archived)])]), tmp_path).plan()
    plans, cut = ConsistentCutFinder(bucket, time_at(START_MS), skew_ms=500).run(whole.partitions)
    assert ([plan.log_end for plan in plans], cut.complete_ms) == ([0, 0], START_MS - 300)


def test_history_with_future_timestamps_is_not_read(tmp_path: Path) -> None:
    part, seen = PartitionBuilder("t"), list[RestoreProgress]()
    for hour in range(50):
        part.data(2 * START_MS, producer=(7, 0))
        part.marker(time_ms := START_MS + hour * 60 * MINUTE_MS, (7, 0))
        part.append_ms[part.end] = time_ms
    plans, _ = find_cut(bucket_of([(part, list(pairwise(range(0, 101, 2))))]), tmp_path, time_ms + 1, seen)
    assert (plans[0].log_end, len(seen)) == (100, 1)


def list_limits(cut: ConsistentTime) -> list[str]:
    return CutReport(cut, RestoreRequest(url="memory:")).document()["limits"]


@pytest.mark.parametrize("topics", [("a", "b"), ("a", "a")], ids=["by epoch", "by offset"])
@pytest.mark.parametrize(("behind_ms", "is_reported"), [(500, False), (501, True)])
def test_commits_that_are_dated_out_of_order_limit_the_guarantee(
    tmp_path: Path, topics: tuple[str, str], behind_ms: int, is_reported: bool
) -> None:
    logs = {name: PartitionBuilder(name) for name in topics}
    for number, time_ms in enumerate([START_MS, START_MS - behind_ms]):
        producer_id, epoch = (7, number) if len(logs) > 1 else (number, 0)
        logs[topics[number]].data(time_ms - 1, producer=(producer_id, epoch))
        logs[topics[number]].marker(time_ms, (producer_id, epoch + 1))
    _, cut = find_cut(bucket_of((log, [(0, log.end)]) for log in logs.values()), tmp_path, START_MS + 1000)
    assert cut.skewed_clocks == (tuple(f"{name}-0" for name in logs) if is_reported else ())
    assert any("clocks" in limit for limit in list_limits(cut)) == is_reported


def test_marker_that_a_mirror_has_dated_by_its_own_clock_shows_no_skew(tmp_path: Path) -> None:
    log = PartitionBuilder("a")
    log.data(START_MS + 501, producer=(1, 0))
    log.marker(START_MS, (1, 0))
    log.data(START_MS - 2000, producer=(2, 0))
    log.marker(START_MS - 1000, (2, 0))
    _, cut = find_cut(bucket_of([(log, [(0, log.end)])]), tmp_path, START_MS + 1000)
    assert cut.skewed_clocks == ()


def test_markers_that_a_mirror_has_dated_by_their_records_show_no_skew(tmp_path: Path) -> None:
    log = PartitionBuilder("a")
    log.data(START_MS - 2000, producer=(1, 0))
    log.data(START_MS - 1000, producer=(1, 0))
    log.data(START_MS - 5, producer=(2, 0))
    log.marker(START_MS, (2, 0))
    log.marker(START_MS - 1000, (1, 0))
    _, cut = find_cut(bucket_of([(log, [(0, log.end)])]), tmp_path, START_MS + 1000)
    assert cut.skewed_clocks == ()


@pytest.mark.parametrize(("open_ms", "is_reported"), [(10 * MINUTE_MS, False), (30 * MINUTE_MS, True)])
def test_transaction_that_is_open_for_too_long_limits_the_guarantee(
    tmp_path: Path, open_ms: int, is_reported: bool
) -> None:
    committed, delayed = PartitionBuilder("a"), PartitionBuilder("b")
    for log, marker_ms in ((committed, START_MS + 1), (delayed, START_MS + 60 * MINUTE_MS)):
        log.data(START_MS, producer=(7, 0))
        log.marker(marker_ms, (7, 1))
        log.append_ms = {1: START_MS, 2: marker_ms}
    bucket = bucket_of([(committed, [(0, 2)]), (delayed, [(0, 1), (1, 2)])])
    plans, cut = find_cut(bucket, tmp_path, START_MS + open_ms)
    is_split = [plan.log_end == 2 for plan in plans] == [True, False]
    assert any("open for over 15 minutes" in limit for limit in list_limits(cut)) == is_split == is_reported
