"""Watch mode in short seeds: each round combines an outage of tierd with an episode in each of Kafka's topics.

Kafka stands still while the nodes poll it, so it is known what they must have pinned.
"""

import json
import shutil
from collections import defaultdict
from functools import partial
from itertools import zip_longest

from crc32c import crc32c

from simulation import readers
from simulation.hosts import SKIPPED_S
from simulation.kafka.episodes import Episodes
from simulation.kernel import Violation, kernel
from simulation.watch_ledger import qualify
from simulation.watch_pins import PinAudit, list_stable
from simulation.watch_scenario import Scenario

_INTERVAL_MS = 2_000
_POLL_S = _INTERVAL_MS / 1000 + 0.3
_DAY_MS = 1000 * SKIPPED_S
_RETENTION_LIMITS = {"ms": 3 * _DAY_MS // 2, "bytes": 300}
_PAST_AGES_MS = ((), *[(2 * _DAY_MS, _DAY_MS)] * 4)
"""Under tierd's retention by time, the first segment expires at once, and the second after a day."""
_MAGIC_POSITION = 16
_RECHECK_S = 60
"""How long a node reports a damaged object before it checks again."""


class OutageScenario(Scenario):
    def __init__(self, rng, root):
        self._episodes = []
        super().__init__(rng, root, brokers=rng.choice([1, 2, 2]))
        self._slow_kafka_rate = 0
        self.bucket.latency_s = 0.002
        self._pins = PinAudit(self.ledger)
        self._expired = defaultdict(dict)
        """By node, the stable records that Kafka may have marked for deletion since the last poll."""

    def choose_settings(self):
        return super().choose_settings() | {
            "remote.compression": "none",  # `_alter_magic_byte` needs plain batches
            "watch.rescan.interval.ms": _INTERVAL_MS,
            "watch.deleted.topics.retention": self.rng.choice(["true"] * 7 + ["false"]),
            "log.retention.check.interval.ms": _INTERVAL_MS,
            "remote.head.interval.ms": 1_000,
            "remote.refresh.interval.ms": _INTERVAL_MS,
            "watch.pin.max.bytes": self.rng.choice([0, 2**20]),  # the pins never reach it
            "remote.retry.max.ms": 1_000,
            "defaults.tierd.archive.max.age.ms": self.rng.choice([1_000, 1_000, 3_600_000]),
        }

    def create_topics(self, settings, general_table):
        rng = self.rng
        for name in ("events", rng.choice(["table", "table", "extra"])):
            is_tiered = name == "extra" and rng.random() < 0.4
            topic = self.cluster.create_topic(name, 1, is_compacted=name == "table", is_tiered=is_tiered)
            episodes = Episodes(self.cluster, rng, topic, partial(kernel.record, "kafka"))
            episodes.past_ages_ms = rng.choice(_PAST_AGES_MS)
            episodes.before_expiry = self._note_expiry
            episodes.find_archived_end = self._find_archived_end
            self._episodes.append(episodes)
        if unit := rng.choice(["ms", "ms", "ms", "bytes", None]):
            settings[f"{general_table}.retention.{unit}"] = _RETENTION_LIMITS[unit]
            self.ledger.retain("*", unit, _RETENTION_LIMITS[unit])
            if rng.random() < 0.5:
                settings[f"topics.table.retention.{unit}"] = _RETENTION_LIMITS[unit]
                self.ledger.retain("table", unit, _RETENTION_LIMITS[unit])

    def run(self):
        rng = self.rng
        for episodes in self._episodes:
            episodes.write_past()
        self.ledger.follow_cluster()
        if rng.random() < 0.15:
            self.import_logs(rng.choice(self.nodes))
            self.workload.settle()
        self._end_outages()
        self.ledger.begin()
        for _ in range(3):
            self._run_round()
            if rng.random() < 0.6:
                self._end_outages()
                interlude = rng.choice(_INTERLUDES)
                kernel.count(f"watch: {interlude.__name__}")
                interlude(self, rng.choice(self.nodes))
        self._end_outages()
        self._check_end()
        self.check_progress()

    def _run_round(self):
        """The outage begins before the episodes, or after their first step."""
        rng = self.rng
        chosen = [episodes.choose() for episodes in self._episodes]
        outage = rng.choice(_OUTAGES)
        for action in (*chosen, outage):
            kernel.count(f"watch: {action.__name__}")
        steps = zip_longest(*(episode() for episode in chosen))
        if rng.random() < 0.4:
            next(steps)
            self._poll()
        for node in rng.choice([self.nodes, [rng.choice(self.nodes)]]):
            kernel.record(node.name, outage.__name__)
            outage(self, node)
        for _ in steps:
            self._poll()
            if any(partition.leader.last_stable < partition.leader.end for partition in self.cluster.partitions):
                self._check_read()
            if rng.random() < 0.25:
                self._check_no_skips(rng.choice(self.nodes))
        self.ledger.follow_cluster()
        self._expired.clear()

    def _poll(self):
        """Let the running nodes complete a round."""
        self.ledger.follow_cluster()
        ready = [node for node in self.nodes if node.is_ready]
        self._checkpoint()
        kernel.sleep(_POLL_S)
        for node in ready:
            if node.is_ready:
                self._pins.record_poll(node, self._expired[node])
        self._expired.clear()
        self.ledger.follow_heads()

    def _checkpoint(self):
        for broker in self.cluster.brokers.values():
            self.cluster.checkpoint(broker)

    def _delete_renamed_files(self):
        for broker in self.cluster.brokers.values():
            broker.files.delete_renamed()

    def _note_expiry(self, partition):
        for node in self.nodes:
            self._expired[node] |= list_stable(partition, node.broker)

    def _find_archived_end(self, partition):
        keys = self.bucket.keys(f"{partition.topic.id}/{partition.number}.json")
        return max((json.loads(self.bucket.store.get(key)).get("copied_to") or 0 for key in keys), default=0)

    # --- outages -----------------------------------------------------------------------------------------------------
    def keep_running(self, node):
        pass

    def cut_off(self, node):
        self.bucket.unreachable.add(node.name)

    def shut_down(self, node):
        node.stop() if self.rng.random() < 0.3 else node.crash()
        self._note_exit(node)

    def restart_cut_off(self, node):
        self.cut_off(node)
        self.shut_down(node)
        node.start()
        node.wait_until_ready(_POLL_S)

    def crash_in_upload(self, node):
        def crash():
            self._note_exit(node)
            kernel.call_later(1e-4, node.crash)

        self.before(node, "put", self.rng.choice([".log", ".rsm-manifest", "partitions/"]), crash)

    def lose_catalogs(self, node):
        self.shut_down(node)
        shutil.rmtree(node.state, ignore_errors=True)

    def lose_pins(self, node):
        self.shut_down(node)
        shutil.rmtree(node.pins, ignore_errors=True)
        self._pins.forget(node)

    def _note_exit(self, node):
        if node.settings["watch.pin"] == "descriptors":
            self._pins.forget(node)

    def _end_outages(self):
        """The nodes return together or one by one. Mostly, `file.delete.delay.ms` has passed by then."""
        rng = self.rng
        self.suspend_faults()
        if rng.random() < 0.7:
            self._delete_renamed_files()
        affected = [node for node in self.nodes if node.name in self.bucket.unreachable or not node.is_running]
        rng.shuffle(affected)
        for node in affected:
            kernel.record(node.name, "its outage ends")
            self.bucket.unreachable.discard(node.name)
            self.require_ready(node)
            if node is not affected[-1] and rng.random() < 0.5:
                self._poll()
        self._poll()

    # --- between the rounds ------------------------------------------------------------------------------------------
    def copy_and_read(self, node):
        self.copy(node)
        self._check_read()

    def upload_open_transactions(self, _):
        """Several uploads in a row end while the same transaction is open."""
        for _ in zip_longest(*(episodes.overlap_transactions() for episodes in self._episodes)):
            self.ledger.follow_cluster()
            for node in self.nodes:
                node.command("copy", "--roll")
            self._poll()
            self._check_read()

    def erase_old(self, node):
        """An erasure by time must stop before the first later record."""
        name = self.rng.choice(self.cluster.topics).name
        topics = [topic for topic in self.cluster.topics if topic.name == name]
        if self.ledger.erasing or any(partition.is_rewound for topic in topics for partition in topic.partitions):
            return
        before_ms = self.rng.choice([kernel.now_ms, *(entry.timestamp_ms for entry in self.ledger.items)])
        self.copy(node)
        readable = set(self._check_read().records.values())
        for row in self.erase_once(node, name, "--before", before_ms) or ():
            for entry in self.ledger.of(qualify(name, row["topic_id"]), row["partition"]):
                is_later = entry.timestamp_ms >= before_ms and entry.offset < row["erased_to"]
                if is_later and entry.value in readable:
                    raise Violation(f"1: an erasure of the records before {before_ms} has covered {entry}")

    def stop_kafka(self, _):
        """Without a cluster, the nodes upload what the brokers' own files confirm. Some records are not replicated."""
        for episodes in self._episodes:
            episodes.write(1, 2)
            for _ in range(2):
                self.cluster.produce(episodes.partition, [b"a"], roll_bytes=1)
        kernel.record("kafka", "all brokers stop")
        for broker in self.cluster.brokers.values():
            self.cluster.stop(broker, is_clean=self.rng.random() < 0.5)
        self._poll()
        self.copy_and_read(self.rng.choice(self.nodes))
        self.ledger.follow_heads()
        self.workload.settle()

    def isolate_broker(self, node):
        """It still reports the leaders and end offsets that it knew, while the other broker takes writes."""
        if len(self.nodes) == 1:
            return
        self.workload.disconnect(node.broker, "isolated")
        for episodes in self._episodes:
            episodes.write(1, 2)
        self._poll()
        self.copy_and_read(node)
        self.workload.settle()

    def damage_upload(self, _):
        """Alter an object right after its upload from a pin that is the last copy. The leader must upload it again."""
        episodes = self._episodes[0]
        partition = episodes.partition
        self.workload.settle()
        (leader,) = (node for node in self.nodes if node.broker.id == partition.state.leader)
        self.copy(leader)
        stem = f"{partition.topic.id}/{partition.number}/{partition.leader.end:020}"

        def damage(_process, operation, key, _weight):
            if operation == "put" and stem in key and key.endswith(".rsm-manifest"):
                self.suspend_faults()
                kernel.record("", f"the log of {key} is damaged")
                kernel.count("damaged upload of a last copy")
                _alter_magic_byte(self.bucket.store, key.replace(".rsm-manifest", ".log"))

        self.cut_off(leader)
        episodes.write(1, 1)
        episodes.remove_everywhere()
        self._poll()
        self._delete_renamed_files()
        self.bucket.before_send = damage
        self.bucket.unreachable.clear()
        self.copy(leader)
        for _ in range(2):
            self._poll()
        self.suspend_faults()
        for _ in range(2):  # another node's write of the head can void the first repair
            self.bucket.drain()
            kernel.skip(_RECHECK_S)
            self._poll()
            self._poll()

    # --- checks ------------------------------------------------------------------------------------------------------
    def _check_read(self):
        return self.checker.check(lambda: readers.read(self.bucket.snapshot(), list(self.ledger.topics)))

    def _check_no_skips(self, node):
        """A node's consumer may have to wait, but never gets a record without the committed ones before it."""
        if not node.is_ready:
            return
        reading = self.consume_live(node)
        for partition in self.cluster.partitions:
            place = qualify(partition.topic.name, partition.topic.id), partition.number
            offsets = {offset for *other, offset in reading.records if tuple(other) == place}
            if not offsets or partition.topic.is_compacted or partition.is_rewound:
                continue
            for entry in self.ledger.of(*place):
                is_visible = entry.is_committed and partition.is_current(self.ledger.items[entry])
                is_skipped = min(offsets) < entry.offset < max(offsets) and entry.offset not in offsets
                has_expired = reading.resets.covers(partition.topic.name, partition.number, entry.offset)
                if is_visible and is_skipped and not has_expired:
                    raise Violation(f"5: a consumer of {node.name} skips {entry}")

    def _check_end(self):
        contents, stranded_values = self.audit_archive()
        self._pins.check(contents.uncommitted, stranded_values)
        self.pass_day()
        for _ in range(3):  # retention needs two checks to believe in a deletion
            self._poll()
        node = self.rng.choice(self.nodes)
        node.command("sweep")
        contents = self.checker.check_contents()
        self._check_consumer(node, contents.missing)
        if any(partition.is_rewound for topic in self.cluster.topics for partition in topic.partitions):
            self.check_displaced()


def _alter_magic_byte(store, key):
    """The size stays the same, and the ledger can still read the records."""
    raw = bytearray(store.get(key))
    raw[_MAGIC_POSITION] ^= 1
    store.put(key, bytes(raw), crc32c=crc32c(bytes(raw)))


_OUTAGES = (
    *[OutageScenario.keep_running] * 2,
    *[OutageScenario.cut_off] * 4,
    *[OutageScenario.shut_down] * 3,
    OutageScenario.restart_cut_off,
    OutageScenario.crash_in_upload,
    OutageScenario.lose_catalogs,
    OutageScenario.lose_pins,
)
_INTERLUDES = (
    OutageScenario.copy_and_read,
    *[OutageScenario.upload_open_transactions] * 2,
    *[OutageScenario.damage_upload] * 2,
    OutageScenario.stop_kafka,
    OutageScenario.isolate_broker,
    OutageScenario.erase_old,
    OutageScenario.erase,
    OutageScenario.pass_day,
)


def run(rng, root):
    OutageScenario(rng, root).run()
