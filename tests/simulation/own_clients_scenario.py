"""Own mode on one host, one step at a time. No step may lose a record, so every read has one correct result."""

import shutil
from collections import Counter
from itertools import count, pairwise

from simulation import kafka_client, power_cuts, readers
from simulation.bucket import Bucket
from simulation.checker import Checker
from simulation.clients.connection import Connection
from simulation.clients.consumers import Consumers
from simulation.clients.exact_ledger import ExactLedger
from simulation.clients.producers import Producer, TransactionalProducer
from simulation.data_disk import DataDisk
from simulation.hosts import SKIPPED_S
from simulation.kafka.formats import Record
from simulation.kernel import Violation, kernel
from simulation.ledger import Entry
from simulation.operations import Operations
from simulation.programs import Node
from simulation.progress import accept_gaps
from simulation.timestamps import Timestamps

_INTERNAL_TOPIC = """[topics."{name}"]
segment.index.bytes = 4096
internal.segment.bytes = 1500
min.cleanable.dirty.ratio = 0.01
"""
_OBJECT_SUFFIXES = (".log", ".indexes", ".rsm-manifest")
_DERIVED_FILES = ("*.index", "*.timeindex", "*.txnindex")
_HOUR_MS = 3_600_000


class Scenario:
    is_stopping = True
    """`Operations` need not wait for other actors."""

    def __init__(self, rng, root):
        self.rng = rng
        self.bucket = Bucket(rng, root)
        self.ledger = ExactLedger()
        self.ledger.delete_retention_ms = rng.choice([0, 3_000])
        self.checker = Checker(self.ledger, self.bucket)
        self._is_cached = rng.random() < 0.2
        """Whether the topics have `tierd.acks.durability=cache`, so that the power must not fail."""
        self._delete_delay_ms = rng.choice([0, _HOUR_MS])
        self.node = Node("a", root, self.bucket, self._choose_settings())
        self.nodes = [self.node]
        self.node.config_file = root / "tierd.toml"
        names = "__consumer_offsets", "__transaction_state"
        self.node.config_file.write_text("".join(_INTERNAL_TOPIC.format(name=name) for name in names))
        self._disk = DataDisk(self.node.data)
        self._operations = Operations(self)
        self._connection = Connection(self.node, self._supervise)
        self._consumers = Consumers(self._connection, self.ledger, rng)
        self._timestamps = Timestamps(rng)
        self._damaged_topics = set()
        self._serial = count()
        self._idempotent, self._transactional = [], []

    def _choose_settings(self):
        rng = self.rng
        return {
            "auto.create.topics.enable": "false",
            "log.retention.check.interval.ms": 2_000,
            "log.cleaner.backoff.ms": 1_000,
            "log.cleaner.dedupe.buffer.size": "1MiB",
            "tierd.disk.reserve.bytes": 0,
            "tierd.disk.evict.bytes": "1MiB",
            "remote.compression": rng.choice(["none", "none", "zstd"]),
            "remote.head.interval.ms": rng.choice([1_000, 60_000]),
            "defaults.segment.index.bytes": 4096,
            "defaults.index.interval.bytes": rng.choice([1, 150, 4096]),
            "defaults.file.delete.delay.ms": 1_000,
            **({"defaults.tierd.acks.durability": "cache"} if self._is_cached else {}),
            "defaults.tierd.delete.delay.ms": self._delete_delay_ms,
        }

    def run(self):
        rng = self.rng
        self._supervise()
        self._create_topic(rng.choice(["plain", "compacted", "compacted"]))
        self._create_topic(rng.choice(["plain", "timed", "timed", "sized", "sized"]))
        self._create_producers()
        for event in rng.choices(EVENTS, k=10):
            self._write_some()
            kernel.count(f"clients: {event.__name__}")
            kernel.record("", event.__name__)
            event(self)
            self._read_some()
        self._check_archive()
        rng.choice([self._check_after_sweep, self._check_after_loss])()

    def _create_topic(self, kind):
        rng, ledger, name = self.rng, self.ledger, f"{kind}{next(self._serial)}"
        settings = {
            "internal.segment.bytes": rng.choice([400, 900, 2_000]),
            "tierd.archive.max.age.ms": rng.choice([4_000, _HOUR_MS]),
            **rng.choice([{"local.retention.ms": 1}, {"local.retention.ms": 6_000}, {"local.retention.bytes": 1_000}]),
        }
        if kind == "timed":
            settings["retention.ms"] = ledger.retention_ms[name] = rng.choice([8_000, 20_000])
        elif kind == "sized":
            settings["retention.bytes"] = ledger.retention_bytes[name] = rng.choice([1_200, 2_500])
        elif kind == "compacted":
            ledger.compacted.add(name)
            settings["cleanup.policy"] = "compact"
            settings["min.cleanable.dirty.ratio"] = 0.01
            settings["delete.retention.ms"] = ledger.delete_retention_ms
            settings["tierd.copy.lag.ms"] = rng.choice(
                [3_000, 10_000]
            )  # so that segments are compacted before their upload
        ledger.topics[name] = rng.choice([1, 1, 2])
        words = [word for key, value in settings.items() for word in ("--set", f"{key}={value}")]
        self._command("topics", "create", name, "--partitions", ledger.topics[name], *words)

    def _create_producers(self):
        self._idempotent = [Producer(self._connection, self.ledger) for _ in range(2)]
        self._transactional = [
            TransactionalProducer(self._connection, self.ledger, f"app{number}", bumps_epoch=self.rng.random() < 0.5)
            for number in range(3)
        ]

    # --- the host ----------------------------------------------------------------------------------------------------
    def _supervise(self):
        """If acknowledgments wait for the disk, a crash is often a power failure."""
        if self.node.is_running:
            return
        self.node.crash()
        self._maybe_cut_power()
        while self.rng.random() < 0.4:
            power_cuts.interrupt_startup(self.node, self.rng)
            self._maybe_cut_power()
        self._start()
        power_cuts.require_no_report(self.node)

    def _maybe_cut_power(self):
        if not self._is_cached and self.rng.random() < 0.7:
            kernel.record(self.node.name, "loses power")
            self.node.reboot()
            self._disk.cut_power(self.rng)
            self._disk.lose_new_segments()

    def _start(self, *flags):
        self.node.start(*flags)
        if not self.node.wait_until_ready():
            raise Violation(f"3: the daemon does not start: {self.node.daemon.err}")

    def _command(self, *words):
        def run_command(node):
            code, document = node.command(*words)
            if code != 0:
                raise BlockingIOError(f"tierd {words} exits with {code}: {node.last_output}")
            return document

        return self._connection.call(run_command)

    def _upload_everything(self):
        self._end_transactions()
        self._command("copy", "--roll", "--wait", "--timeout", "30s")
        for place in self.ledger.places:
            start = self._consumers.find_start(place)
            kept = [entry for entry in self.ledger.of(*place) if entry.offset >= start]
            self.ledger.report_archived(kept, "`tierd copy`")
            for entry in kept:
                entry.is_stable = entry.may_be_committed

    # --- clients -----------------------------------------------------------------------------------------------------
    def _create_entries(self, age_ms=0):
        rng = self.rng
        topic, partition = rng.choice(self.ledger.places)
        entries = []
        for _ in range(rng.randint(1, 4)):
            is_tombstone = topic in self.ledger.compacted and rng.random() < 0.2
            key = b"k%d" % rng.randrange(rng.choice([4, 30]))
            value = None if is_tombstone else b"v%d" % next(self._serial)
            timestamp_ms = self._timestamps.choose(kernel.now_ms) - age_ms
            entries.append(Entry(topic, partition, key, value, timestamp_ms, appended_ms=kernel.now_ms))
        return entries

    def _write_some(self):
        rng = self.rng
        for _ in range(rng.randint(2, 14)):
            producer = rng.choice([*self._idempotent, *self._transactional])
            producer.send(self._create_entries())
            if producer.name and rng.random() < 0.3:
                place = rng.choice(self.ledger.places)
                producer.send_offset(place, rng.randint(0, self.ledger.logs[place].end))
            if rng.random() < 0.6:
                rng.choice(self._transactional).end(commit=rng.random() < 0.55)
            kernel.sleep(rng.choice([0.001, 0.02, 0.3]))

    def _end_transactions(self):
        for producer in self._transactional:
            producer.end(commit=self.rng.random() < 0.5)

    def _read_some(self):
        for producer in (*self._idempotent, *self._transactional):
            producer.repeat_last_batches()
        self._consumers.follow_in_session()
        self._consumers.check_groups()
        seek = self.rng.choice([self._consumers.seek_to_offsets, self._consumers.seek_to_times])
        seek(self.rng.choice(self.ledger.places))
        self._operations.commit()

    # --- events ------------------------------------------------------------------------------------------------------
    def wait(self):
        kernel.sleep(self.rng.uniform(2, 7))
        self._consumers.read_everything()

    def restart(self):
        self.node.stop() if self.rng.random() < 0.4 else self.node.crash()
        self._supervise()
        kernel.sleep(self.rng.choice([0, 3]))

    def crash_before_a_write(self):
        """The daemon or one of its children dies in the middle of whatever it does."""
        process = self.rng.choice([self.node.daemon, *self.node.processes])
        process.interrupt(self.rng.randrange(30), process.kill)
        self._write_some()
        kernel.sleep(3)
        process.kill()
        self._supervise()

    def evict(self):
        self._upload_everything()
        self._command("evict")

    def backfill(self):
        """Segments with old timestamps follow and precede those with current ones, in one retention check."""
        self._end_transactions()
        for age_ms in (_HOUR_MS, 0, _HOUR_MS):
            for _ in range(12):
                self._idempotent[0].send(self._create_entries(age_ms))
        self.wait()

    def replace_producer(self):
        self.rng.choice(self._transactional).restart()

    def time_out(self):
        self.rng.choice(self._transactional).commit_too_late(self._create_entries())

    def lose_bucket(self):
        self.bucket.unreachable.add(self.node.name)
        self._write_some()
        self.rng.choice([self.restart, lambda: kernel.sleep(5)])()
        self._write_some()
        self.bucket.unreachable.clear()
        self._upload_everything()

    def fill_disk(self):
        """Writes fail halfway, and segments are evicted early."""
        self._disk.free_bytes = self.rng.randrange(1_000)
        kernel.call_later(3, lambda: setattr(self._disk, "free_bytes", None))
        self._write_some()
        kernel.sleep(3)

    def lose_host(self):
        self._upload_everything()
        self.node.stop()  # uploads the group offsets
        shutil.rmtree(self.node.data.parent)
        self._start("--recover", "--take-over")
        if self.rng.random() < 0.5:
            self.restart()
        self._read_some()
        self._create_producers()

    def lose_derived_files(self):
        self.node.stop() if self.rng.random() < 0.5 else self.node.crash()
        indexes = sorted(self.node.data.glob(f"[a-z]*/{self.rng.choice(_DERIVED_FILES)}"))
        folders = sorted(self.node.data.glob("[a-z]*-[0-9]"))
        snapshots = [path for folder in folders for path in _list_later_snapshots(folder)]
        for path in self.rng.choice([indexes, snapshots, sorted(self.node.state.glob("catalog.sqlite*"))]):
            kernel.record(self.node.name, f"loses {path}")
            path.unlink()
        self._start()

    def damage_objects(self):
        """The segments are still on the disk, so their eviction must wait for another upload."""
        self._upload_everything()
        self.node.stop()
        for stem in [key.removesuffix(".log") for key in self.bucket.keys(".log") if self._is_local(key)]:
            key, store = stem + self.rng.choice(_OBJECT_SUFFIXES), self.bucket.store
            info, raw = store.get_with_info(key)
            kernel.record("", f"{key} is damaged")
            self._damaged_topics.add(_parse_key(key)[0][0])
            store.delete([key])
            if self.rng.random() < 0.7:
                store.keep(key, self.rng.choice([raw[:-1], raw[::-1], raw[::-1]]), info.metadata)
        self._start()
        kernel.sleep(self.rng.choice([0, 9]))
        self.node.command("evict")
        self.evict()

    def _is_local(self, key):
        (topic, partition), base = _parse_key(key)
        path = self.node.data / f"{topic}-{partition}" / f"{base:020}.log"
        is_complete = len([*self.bucket.store.list(key.removesuffix(".log"))]) == len(_OBJECT_SUFFIXES)
        return is_complete and path.exists() and path.stat().st_size > 0

    def delete_records(self):
        self._end_transactions()
        place = self.rng.choice(self.ledger.places)
        if place[0] not in self.ledger.compacted:
            offset = self.rng.randint(self._consumers.find_start(place), self.ledger.logs[place].end)
            self._connection.call(kafka_client.delete_records, *place, offset)
            self.ledger.deleted_below[place] = offset

    def erase_old_records(self):
        self._end_transactions()
        topic, _ = self.rng.choice(self.ledger.places)
        before_ms = kernel.now_ms - self.rng.randrange(1, 10_000)
        for row in self._command("erase", topic, "--before", before_ms, "--yes")["partitions"]:
            place = topic, row["partition"]
            for entry in (entry for entry in self.ledger.of(*place) if entry.offset < row["erased_to"]):
                if min(entry.timestamp_ms, entry.appended_ms) >= before_ms and not self.ledger.is_removable(entry):
                    raise Violation(f"1: {entry} is not from before {before_ms}, but was erased")
                entry.is_erased = True
            self.ledger.deleted_below[place] = max(self.ledger.deleted_below[place], row["erased_to"])

    # --- final checks ------------------------------------------------------------------------------------------------
    def _check_archive(self):
        self.evict()
        self._consumers.read_everything()
        contents = self.checker.check_contents()
        if contents.missing:
            raise Violation(f"1: the archive lacks {contents.missing}")
        for place in self.ledger.places:
            start = self._consumers.find_start(place)
            records = [record for record in _list_records(contents.committed, place) if record.offset >= start]
            self.ledger.check_records("the archive", place, records, start)
            self.ledger.check_final_values("the archive", place, records)
        self.checker.check(lambda: readers.restore(contents.snapshot))

    def _check_deleted_records(self):
        """Uploaded records stay recoverable for the delete delay, unless they expire before a repair."""
        topics = [topic for topic in self.ledger.topics if topic not in self.ledger.compacted | self._damaged_topics]
        found = set(readers.read(self.bucket.snapshot(), topics, include_deleted=True).records.values())
        for entry in self.ledger.entries.values():
            if entry.topic in topics and entry.is_stable and not entry.is_erased and entry.value not in found:
                raise Violation(f"1: --include-deleted lacks {entry}, although the delete delay has not passed")

    def _check_after_sweep(self):
        if self._delete_delay_ms:
            self._check_deleted_records()
        self.bucket.drain()
        kernel.skip(SKIPPED_S)
        kernel.sleep(3)
        self._command("sweep")
        self._check_archive()

    def _check_after_loss(self):
        """The only copies of some segments are lost, and the operator accepts that."""
        segments = [segment for segment in self._list_sole_segments() if self.rng.random() < 0.25]
        for segment in segments:
            self._lose_segment(*segment)
        contents = self.checker.check_contents()
        self.checker.check(lambda: readers.restore(contents.snapshot))
        self._operations.use_archive()
        self.node.command("verify", "--heal")
        self._accept_gaps()
        self.restart()
        for place in self.ledger.places:
            self._consumers.read_from(place, 0)
            self._consumers.seek_to_offsets(place)

    def _accept_gaps(self):
        """The daemon refuses those that it is rebuilding from the WAL, and then no longer lists them."""
        for _ in range(30):
            if not (gaps := [row for row in self.node.command("gaps", "list")[1] if not row["accepted"]]):
                return
            accept_gaps(self.node, gaps)
            kernel.sleep(1)
        raise Violation(f"28: these gaps can neither be accepted nor repaired: {gaps}")

    def _lose_segment(self, key, place, lost):
        """That may affect only its records, and the transactions that are open at its start."""
        kernel.record("", f"{key} is lost")
        self.ledger.damaged_objects.add(key)  # The WAL may still have its records.
        suffixes = self.rng.choice([[".log"], _OBJECT_SUFFIXES])
        self.bucket.store.delete([key.removesuffix(".log") + suffix for suffix in suffixes])
        for entry in self.ledger.logs[place].entries:
            markers = entry.transaction.markers[place] if entry.transaction else ()
            is_open_at_gap = any(entry.offset < lost.start <= marker for marker in markers)
            if entry.offset in lost or is_open_at_gap:
                entry.damaged_by = "the loss of its object"

    def _list_sole_segments(self):
        """Yield the key, the place and the offsets of the segments that have a successor, no copy and no expiry."""
        segments = [(key, *_parse_key(key)) for key in self.bucket.keys(".log")]
        copies = Counter((place, base) for _, place, base in segments)
        for (key, place, base), (_, next_place, stop) in pairwise(segments):
            has_limit = place[0] in self.ledger.retention_ms or place[0] in self.ledger.retention_bytes
            is_kept = not has_limit and base >= self.ledger.logs[place].start
            if is_kept and place == next_place and copies[place, base] == 1:
                yield key, place, range(base, stop)


def _list_later_snapshots(folder):
    """Return those that the local segments can replace."""
    first = min(path.stem for path in folder.glob("*.log"))
    return [path for path in sorted(folder.glob("*.snapshot")) if path.stem > first]


def _parse_key(key):
    """Return the topic and partition of a segment's object, and its base offset."""
    folder, partition, name = key.split("/")
    return (folder[:-23], int(partition)), int(name[:20])


def _list_records(reading, place):
    return [
        Record(at[2], timestamp_ms, key, reading.records.get(at))
        for at, (key, timestamp_ms) in reading.contents.items()
        if at[:2] == place
    ]


EVENTS = (
    *[Scenario.wait] * 4,
    *[Scenario.restart] * 3,
    *[Scenario.crash_before_a_write] * 2,
    Scenario.evict,
    Scenario.replace_producer,
    Scenario.time_out,
    Scenario.lose_bucket,
    Scenario.fill_disk,
    Scenario.lose_host,
    Scenario.lose_derived_files,
    Scenario.backfill,
    *[Scenario.damage_objects] * 2,
    Scenario.delete_records,
    Scenario.erase_old_records,
)


def run(rng, root):
    Scenario(rng, root).run()
