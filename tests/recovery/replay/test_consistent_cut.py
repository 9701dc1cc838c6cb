"""Runs with `--consistent` give what a restore gives, in order, whatever earlier runs did, or say that they do not."""

import json
from collections import Counter, defaultdict
from random import Random

import pytest

from kit.builders.watch_archive import START_MS, WatchArchive
from kit.harnesses.cli import tierd
from tierd.api import open_archive
from tierd.base.errors import StartRefused, UsageError
from tierd.query.records.selection import Selection
from tierd.recovery.replay.consistent_cut import ReplayCut, check_left_out
from tierd.recovery.replay.progress import Progress, ReplayedRange

NEVER = 2**62
NAMES = ("a", "b")


class Source:
    """Producers whose transactions overlap, and an archive that follows them."""

    def __init__(self, folder, rng, producers):
        self.archive, self.rng, self.now_ms = WatchArchive(folder), rng, START_MS
        self.logs = {name: self.archive.add_topic(name) for name in NAMES}
        self.open = {producer: defaultdict(list) for producer in range(producers)}
        self.epochs = Counter()
        self.visible_from = {name: {} for name in NAMES}
        """For each record, the offset of the batch that makes it visible: itself or its COMMIT marker."""

    def advance(self, steps, *, has_plain=True):
        for _ in range(steps):
            self.now_ms += 200
            producer, name, action = self.rng.choice(list(self.open)), self.rng.choice(NAMES), self.rng.random()
            if action < 0.1 and has_plain:
                offset = self.logs[name].data(self.now_ms)
                self.visible_from[name][offset] = offset
            elif action < 0.7:
                self.open[producer][name].append(
                    self.logs[name].data(self.now_ms, producer=(producer, self.epochs[producer]))
                )
            else:
                self.end(producer, abort=action > 0.92)
            if self.now_ms % 3000 == 0:
                self.archive.commit(self.now_ms + 100, ends={name: log.end for name, log in self.logs.items()})
        self.archive.upload()
        self.archive.report(1, **{name: self.now_ms - self.rng.randrange(1500) for name in NAMES})

    def end(self, producer, *, abort):
        self.epochs[producer] += 1
        for name, offsets in self.open.pop(producer).items():
            marker = self.logs[name].marker(self.now_ms, (producer, self.epochs[producer]), abort=abort)
            self.visible_from[name] |= dict.fromkeys(offsets, NEVER if abort else marker)
        self.open[producer] = defaultdict(list)

    def committed(self, ends):
        return {name: sorted(at for at, by in self.visible_from[name].items() if by < ends[name]) for name in NAMES}

    def restore(self, capsys, to):
        """Return the offsets that a read_committed consumer gets after a restore, and the document of its cut."""
        result = tierd(
            capsys, "restore", "--remote", self.archive.url, "--to", to, "--consistent", "--dry-run", "--json"
        )
        document = json.loads(result.out)
        return self.committed({row["topic"]: row["log_end"] for row in document["partitions"]}), document["consistent"]


class Target:
    """Commits each record with a checkpoint, as the writer does."""

    def __init__(self, source):
        self.url, self.offsets, self.progress = source.archive.url, {name: [] for name in NAMES}, defaultdict(Progress)

    def replay(self, mode, kill_after=NEVER):
        with open_archive(self.url) as archive:
            cut = None if mode == "plain" else ReplayCut(archive.reader, Selection(), standby=mode == "standby")
            reader = archive.reader if cut is None else cut.archive
            topics = [reader.topic(name) for name in NAMES]
            if cut:
                cut.apply(topics)
            left_out = [check_left_out(reader, topic, self.progress[topic.name], cut) for topic in topics]
            for name, transactions in zip(NAMES, left_out, strict=True):
                progress = self.progress[name]
                for block in list(reader.read(name, Selection(), dict(progress.positions)).events()):
                    for offset in block.records.offsets[:kill_after]:
                        self.offsets[name].append(offset)
                        self.commit(
                            progress, offset + 1, transactions, [ReplayedRange(0, offset, offset + 1, 0, 1, 1, 1)]
                        )
                    if (kill_after := kill_after - len(block.records)) < 0:
                        return None
                    self.commit(progress, block.next_offset, transactions, [])
            return cut and json.loads(json.dumps(cut.report().document()).replace("be replayed", "be restored"))

    def commit(self, progress, position, transactions, spans):
        step = Progress({0: position}, spans)
        step.left_out = {item for item in transactions if item[1] < position}
        progress.add(step)


def run_history(capsys, folder, seed, modes, producers, *, has_plain=True):
    """Replay a growing archive in random *modes*, and at last with --consistent. Return what became of each run."""
    rng = Random(seed)
    source = Source(folder / str(seed), rng, producers)
    target, outcomes = Target(source), []
    for mode in [*rng.choices(modes, k=3), "consistent"]:
        if not outcomes or rng.random() < 0.7:
            source.advance(rng.randint(6, 25), has_plain=has_plain)
        try:
            target.replay(mode, kill_after=rng.randrange(12))
        except StartRefused:
            outcomes.append("refused")
            continue
        cut = target.replay(mode)  # a repeat with the same cut is never refused
        assert all(offsets == sorted(set(offsets)) for offsets in target.offsets.values()), seed
        if cut is None:  # nothing that is committed has been passed over
            ends = {name: target.progress[name].positions[0] for name in NAMES}
            everything = source.committed(dict.fromkeys(NAMES, NEVER))
            assert target.offsets == {name: [at for at in everything[name] if at < ends[name]] for name in NAMES}, seed
            outcomes.append("plain")
            continue
        expected, restored = source.restore(capsys, folder / "unused")
        is_claimed = cut["limits"] == restored["limits"]
        if is_claimed:
            assert (target.offsets, cut) == (expected, restored), seed
        elif mode == "consistent":
            assert target.offsets != expected, seed
        outcomes.append("consistent" if is_claimed else "warned")
    return outcomes


SEEDS = pytest.mark.parametrize(
    "seeds", [range(4), pytest.param(range(4, 30), marks=pytest.mark.full)], ids=["some", "many"]
)


@pytest.mark.slow
@SEEDS
def test_any_sequence_of_runs_is_exact_or_says_that_it_is_not(capsys, tmp_path, seeds):
    modes = ["plain", "standby", "consistent"]
    outcomes = {outcome for seed in seeds for outcome in run_history(capsys, tmp_path, seed, modes, 3)}
    assert outcomes - {"refused"} == {"plain", "consistent", "warned"}


@pytest.mark.slow
@SEEDS
def test_standby_runs_always_continue_and_the_last_run_equals_a_restore(capsys, tmp_path, seeds):
    for seed in seeds:
        outcomes = run_history(capsys, tmp_path, seed, ["standby"], 3)
        assert ("refused" in outcomes, outcomes[-1]) == (False, "consistent"), seed


@pytest.mark.slow
@SEEDS
def test_transactions_that_do_not_overlap_need_no_standby(capsys, tmp_path, seeds):
    for seed in seeds[::2]:
        assert run_history(capsys, tmp_path, seed, ["consistent"], 1, has_plain=False) == ["consistent"] * 4, seed


@pytest.mark.parametrize("abort", [False, True])
def test_later_run_is_refused_only_if_the_transaction_was_committed(tmp_path, abort):
    source = Source(tmp_path / "bucket", Random(0), 1)
    log, target = source.logs["a"], Target(source)
    log.data(START_MS, producer=(7, 0))
    log.data(START_MS + 1)
    source.now_ms += 10_000
    source.advance(0)
    target.replay("consistent")
    log.marker(source.now_ms, (7, 1), abort=abort)
    log.data(source.now_ms)
    source.advance(0)
    if abort:
        target.replay("plain")
    else:
        with pytest.raises(StartRefused, match=r"an earlier run .* left out the transaction at offset 0 of a-0,"):
            target.replay("plain")
    assert target.offsets["a"] == ([1, 3] if abort else [1])


@pytest.mark.parametrize("selection", [Selection(limit=5), Selection(partitions=(0,)), Selection(read_committed=False)])
def test_filters_are_refused(tmp_path, selection):
    with open_archive(WatchArchive(tmp_path / "bucket").url) as archive, pytest.raises(UsageError, match="any filter"):
        ReplayCut(archive.reader, selection)


def test_partition_does_not_continue_inside_a_transaction_that_is_open_at_the_cut(tmp_path):
    source = Source(tmp_path / "bucket", Random(0), 1)
    log, target = source.logs["a"], Target(source)
    for producer in ((7, 0), (7, 0), None):
        log.data(START_MS, producer=producer)
    log.marker(START_MS + 20_000, (7, 1))
    source.now_ms += 10_000
    source.advance(0)
    target.replay("plain", kill_after=1)
    for _ in range(2):
        assert "an earlier run has replayed records after the cut in a-0" in target.replay("consistent")["limits"]
    target.replay("plain")
    assert target.offsets["a"] == [0, 1, 2]


def test_reports_are_read_before_the_listing_that_finds_the_topics(tmp_path):
    """A later report could vouch for a transaction that has written to a topic which that listing lacks."""
    source = Source(tmp_path / "bucket", Random(0), 1)
    source.advance(0)
    with open_archive(source.archive.url) as archive:
        archive.reader.topic("a")  # a scan from before the reports must not be reused
        source.logs["a"].data(START_MS)
        source.now_ms += 10_000
        source.advance(0)
        reported_ms = source.now_ms

        cut = ReplayCut(archive.reader, Selection())
        topics = [cut.archive.topic(name) for name in NAMES]
        source.logs["a"].data(source.now_ms)
        source.now_ms += 10_000
        source.advance(0)
        cut.apply(topics)
        assert START_MS < cut.time.time_ms <= reported_ms
        assert cut.stops(topics[0]) == {0: 1}
