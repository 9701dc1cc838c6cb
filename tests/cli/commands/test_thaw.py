"""`--thaw` requests exactly the objects that the same command reads, on an in-memory store with slow retrievals."""

import json
import shlex
from itertools import pairwise
from random import Random

import pytest

from kit.builders.plugin_bucket import EPOCH, PartitionBuilder
from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.cli import tierd
from kit.harnesses.key_index import keyed_log
from kit.harnesses.own_tierer import KEYS, REMOTE
from kit.harnesses.records import T0_MS, fill_randomly, upload_with_tierer
from kit.harnesses.wal_recovery import WalArchive
from tierd.base.ids import Uuid
from tierd.query.records.downloads import ReadAhead
from tierd.remote.errors import ObjectArchived
from tierd.remote.features.versioning import ColdObject, GlacierState, GlacierStatus
from tierd.remote.format.topic_files import TopicFile, put_topic
from tierd.remote.stores import factory
from tierd.remote.stores.factory import Bucket

REMOTE_OPTION = "--remote=s3://cold/"


class ColdStore:
    """Gives a MemoryStore an archive storage class. A retrieval lasts until the test moves the key to `restored`."""

    def __init__(self, plain):
        self._plain = plain
        plain.before = self._check
        self.freeze(())

    def freeze(self, suffixes):
        self.cold = {info.key for info in self._plain.list("") if info.key.endswith(suffixes)}
        self.requested, self.restored, self.read = set(), set(), set()

    def list_cold(self, prefix):
        found = (info for info in self._plain.list(prefix) if info.key in self.cold)
        return (ColdObject(key=info.key, size=info.size, storage_class="GLACIER") for info in found)

    def thawing(self, key):
        state = GlacierState.UNDER_WAY if key in self.requested else GlacierState.FROZEN
        return GlacierStatus(GlacierState.READABLE if key in self.restored else state, "GLACIER")

    def thaw(self, key, storage_class, days, tier):
        assert key not in self.requested
        self.requested.add(key)

    def close(self):
        pass

    def __getattr__(self, name):
        return getattr(self._plain, name)

    def _check(self, operation, key):
        if operation.startswith("get"):
            self.read.add(key)
            if key in self.cold - self.restored:
                raise ObjectArchived(key, "InvalidObjectState", "frozen")


class Commands:
    def __init__(self, capsys):
        self._capsys, self.store = capsys, ColdStore(MemoryStore(FakeClock()))

    def run(self, *words):
        return tierd(self._capsys, *words, REMOTE_OPTION)

    def request(self, *words):
        result = self.run(*words, "--thaw", "--json")
        assert result.code == 0, result
        return json.loads(result.out)

    def thaw(self, *words):
        """Return the number of rounds until the report is ready. Each further one must have been announced."""
        may_need_more = True
        for rounds in range(20):
            report = self.request(*words)
            if report["ready"]:
                return rounds
            assert may_need_more, words
            may_need_more = report["may_need_more"]
            self.store.restored |= self.store.requested
        raise AssertionError(words)

    def upload(self, root, log, ranges, **options):
        """Archive the partition with tierd's own metadata."""
        segments = {base: log.log(base, stop) for base, stop in ranges} | {log.end: b""}
        self.store = ColdStore(upload_with_tierer(root, log.topic_id, segments, **options).store)

    @property
    def bases(self):
        return sorted(KEYS.parse(key).name.base for key in logs_of(self.store.requested))


@pytest.fixture
def commands(capsys, monkeypatch):
    found = Commands(capsys)
    monkeypatch.setattr(factory, "open_store", lambda url, *_, **__: Bucket(found.store, KEYS, url))
    return found


@pytest.fixture
def five_segments(commands, tmp_path):
    """Topic t has 10 records in each, one per millisecond."""
    commands.upload(tmp_path, *keyed_log(50, 10))
    commands.store.freeze(".log")


def logs_of(keys):
    return {key for key in keys if key.endswith(".log")}


def choose_command(random, to):
    since, until = sorted(T0_MS + 1000 * random.randrange(110) for _ in range(2))
    start, stop = sorted(random.randrange(110) for _ in range(2))
    filters = [f"--since={since}", f"--until={until}", f"--from-offset={start}", f"--to-offset={stop}", "--key=k1"]
    filters += ["--partition=0", "--isolation=read_uncommitted", f"--until={until} --max-lateness=5s"]
    selection = " ".join(option for option in filters if random.random() < 0.2)
    count = random.choice([1, 5, 40])
    choices = (
        f"cat t {selection}",
        f"cat t {selection} --limit={count}",
        f"cat t {selection} --last={count}",
        f"cat t {selection} --limit={count} --order=time",
        f"export --all {selection} --format=jsonl --to={to}",
        f"restore --to={to} --topic=t",
        f"restore --to={to} --until={until}",
        f"verify --deep --sample={random.randrange(1, 90)}",
        f"verify --deep --budget-bytes={random.randrange(60_000)}",
    )
    return random.choice(choices).split()


@pytest.mark.parametrize(
    "seed",
    [pytest.param(0, marks=pytest.mark.slow), *(pytest.param(n, marks=pytest.mark.full) for n in range(1, 24))],
)
def test_thawed_segments_are_those_that_the_command_reads(commands, tmp_path, monkeypatch, seed):
    monkeypatch.setattr(ReadAhead, "_fill_window", lambda _: None)  # a read does not need what it downloads ahead
    random = Random(seed)
    for topic, partition in [("t", 0)] if seed % 2 else [("t", 0), ("t", 1), ("t", 2), ("u", 0)]:
        log = PartitionBuilder(topic, partition, Uuid(topic.encode() * 16))
        ranges = list(pairwise([0, *fill_randomly(log, random, 36)[2][6::6], log.end]))
        if seed % 2:
            commands.upload(tmp_path, log, ranges, remote=REMOTE.model_copy(update={"compression": "zstd"}))
        else:
            log.upload(commands.store, *ranges)
    store = commands.store
    for number in range(8):
        to = tmp_path / f"to{number}"
        words = choose_command(random, to)
        store.freeze(random.choice([".log", ".log", ""]))
        share = random.choice([0.5, 1])
        store.cold = {key for key in sorted(store.cold) if random.random() < share}
        commands.thaw(*words)
        assert not list(tmp_path.glob(f"{to.name}*"))
        store.read.clear()
        result = commands.run(*words)
        code = 3 if "the budget ran out" in result.err else 0
        assert (result.code, store.read & store.cold - store.requested) == (code, set()), (words, result.err)
        compares_partitions = not seed % 2 and any(word.startswith(("--last", "--order")) for word in words)
        if not compares_partitions:
            assert logs_of(store.requested) == logs_of(store.read & store.cold), words


@pytest.mark.slow
@pytest.mark.usefixtures("five_segments")
@pytest.mark.parametrize(
    ("command", "bases"),
    [
        (f"cat t --since {T0_MS + 15} --until {T0_MS + 25}", [10, 20]),
        ("cat t --last 11", [30, 40]),
        ("cat t --limit 20", [0, 10]),
        ("cat t --limit 1 --latest-per-key", [0, 10, 20, 30, 40]),
        (f"restore --until {T0_MS + 15} --to restored", [0, 10]),
        ("export t --from-offset 40 --format jsonl --to exported", [40]),
        ("verify --deep", [0, 10, 20, 30, 40]),
        ("index t", [0, 10, 20, 30, 40]),
    ],
)
def test_suggested_command_needs_one_round(commands, capsys, tmp_path, monkeypatch, command, bases):
    monkeypatch.chdir(tmp_path)
    suggested = shlex.split(commands.run(*command.split()).err.rpartition("run: tierd ")[2])
    assert f"{len(bases)} would be requested" in tierd(capsys, *suggested, "--dry-run").out
    assert commands.bases == []
    assert "takes 3 to 5 hours" in tierd(capsys, *suggested).out
    assert f"{len(bases)} being retrieved, 0 requested now" in tierd(capsys, *suggested).out
    assert commands.bases == bases
    commands.store.restored |= commands.store.requested
    assert "run it without --thaw" in tierd(capsys, *suggested).out
    result = commands.run(*command.split())
    assert (result.code, "--thaw" in result.err) == (0, False)


@pytest.mark.usefixtures("five_segments")
@pytest.mark.parametrize("command", ["export t --format=jsonl", "restore"])
def test_resumed_run_needs_only_the_rest(commands, tmp_path, command):
    words = (*command.split(), "--to", tmp_path / "to")
    commands.store.restored |= set(sorted(commands.store.cold)[:3])
    assert commands.run(*words).code == 1
    commands.store.freeze(".log")
    assert (commands.thaw(*words), commands.bases, commands.run(*words).code) == (1, [30, 40], 0)


@pytest.mark.usefixtures("five_segments")
def test_frozen_metadata_and_key_index_are_thawed_before_the_segments(commands):
    commands.store.freeze(())
    assert commands.run("index", "t").code == 0
    commands.store.freeze("")
    assert "run: tierd ls --remote s3://cold/ --thaw" in commands.run("ls").err
    assert (commands.thaw("cat", "t", "--key=k25"), commands.bases) == (3, [20])
    assert "k25" in commands.run("cat", "t", "--key=k25").out
    for command in ("ls", "groups", "verify"):
        commands.store.freeze("")
        commands.thaw(command)
        assert (commands.run(command).code, commands.bases) == (0, [])


@pytest.mark.usefixtures("five_segments")
def test_decoding_needs_the_schemas(commands):
    log = PartitionBuilder("_schemas")
    log.batches += keyed_log(1, 1, key_of=lambda _: b'{"keytype": "NOOP"}')[0].batches
    log.upload(commands.store, (0, 1))
    commands.store.freeze(".log")
    assert (commands.thaw("cat", "t", "--from-offset=40", "--decode"), commands.bases) == (1, [0, 40])


@pytest.mark.full
def test_rounds_of_a_cut_do_not_grow_with_the_partitions(commands):
    for partition in range(70):
        log = PartitionBuilder("t", partition, Uuid(b"t" * 16))
        for epoch in range(2):
            log.data(T0_MS + 1000 * epoch, producer=(1, epoch))
            log.marker(T0_MS + 1000 * epoch + 10, (1, epoch + 1))
        log.upload(commands.store, (0, 2), (2, 3), (3, 4))
    commands.store.freeze(".log")
    assert commands.thaw("restore", f"--until={T0_MS + 500}") == 2


def test_deleted_topic_needs_include_deleted(commands, tmp_path):
    log, ranges = keyed_log(2, 1)
    commands.upload(tmp_path, log, ranges)
    fields = {"partitions": 1, "created_ms": 1, "epoch": EPOCH, "deleted_ms": commands.store.now_ms()}
    put_topic(commands.store, KEYS, TopicFile(topic="t", topic_id=log.topic_id, config={}, **fields))
    commands.store.freeze(".log")
    assert commands.run("cat", "t", "--thaw").code == 2
    assert (commands.thaw("cat", "t", "--include-deleted"), commands.bases) == (1, [0, 1])


@pytest.mark.usefixtures("five_segments")
def test_report_names_what_thawing_cannot_fix(commands, tmp_path):
    export = ("export", "t", "--format=jsonl", "--skip-missing", "--to", tmp_path / "to")
    assert "frozen records are not lost" in commands.run(*export).err
    assert "it will fail" in commands.run(*export, "--thaw").out
    commands.store.delete(sorted(commands.store.cold)[1:2])
    for words in (("cat", "t"), ("restore",), ("verify", "--deep")):
        commands.thaw(*words)
        assert "it will fail" in commands.run(*words, "--thaw").out


@pytest.mark.usefixtures("five_segments")
@pytest.mark.parametrize(
    "command",
    ["restore --thaw --topic typo", "cat typo --thaw", "verify --deep --heal --thaw", "cat t --dry-run", "restore"],
)
def test_usage_error_requests_nothing(commands, command):
    assert (commands.run(*command.split()).code, commands.bases) == (2, [])


def test_restore_requests_a_frozen_wal(commands, tmp_path):
    wal = WalArchive(Bucket(commands.store, KEYS, "s3://cold/"))
    wal.create_topic("wide", 30)
    for _ in range(3):
        for log in wal.partitions.values():
            log.append(b"x")
        wal.write_object()
        if wal.last.sequence == 1:
            wal.roll()
    commands.store.freeze((".wal", ".log", ".indexes"))
    assert commands.thaw("restore") == 1
    assert "adds 64 offsets" in commands.run("restore", "--to", tmp_path / "restored").out
