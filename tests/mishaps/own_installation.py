"""An installation in own mode, with a topic for each way to keep or delete records."""

from contextlib import suppress
from itertools import count

from mishaps.installation import Installation
from mishaps.ledger import Commit, Record
from simulation import kafka_client
from simulation.kafka import formats
from simulation.kernel import kernel

_HOUR_MS = 3_600_000
_BATCH_RECORDS = 2
_SEGMENT = {"internal.segment.bytes": 350}
"""Three batches."""
_TOPICS = {
    "orders": {"retention.ms": 24 * _HOUR_MS},
    "expiring": {"retention.ms": 30_000, "tierd.delete.delay.ms": 0},
    "payments": {},
    "profiles": {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": 0.01},
    "raised": {"retention.ms": _HOUR_MS, "tierd.delete.delay.ms": 0},
    "untiered": {"retention.ms": _HOUR_MS, "remote.storage.enable": "false"},
    "trimmed": {},
    "erased": {},
    "dropped": {},
}
_RAISED_TOPICS = ("raised", "untiered")


class OwnInstallation(Installation):
    """All deletions and changes follow the snapshots `stopped` and `running`, without a restart after the latter.

    Only the last batches follow `recent`. Uploads are paused in the end, so that closed segments wait for theirs. The
    pause also stops the WAL and the backup of group offsets, so the idle group's last commit precedes it.
    """

    def __init__(self, root):
        super().__init__(root)
        self._serial = count()
        self._has_raised_retention = False

    def prepare(self):
        self.require_start()
        for name, settings in _TOPICS.items():
            self._create_topic(name, 2 if name == "orders" else 1, settings)
        self._write_everywhere()
        self._commit("dropped-group", "orders")
        self._commit("idle-group", "orders")
        self.upload()
        self._write_everywhere()
        self.node.stop()
        self.take_snapshot("stopped")

        self.require_start()
        self._write_everywhere()
        self.upload()
        self.wait_for_maintenance()
        self.take_snapshot("running")

        self._change_and_delete()
        self._write_everywhere()
        self.upload()
        self.require("evict")
        self._write_everywhere()
        self.upload()
        self.fill_cache()
        self.require("index", "orders")
        self.require("verify")
        self._commit("idle-group", "orders")
        self.wait_for_maintenance()
        self.require("pause")
        self._write_everywhere(batches=7)
        self.wait_for_maintenance()
        self.take_snapshot("recent")
        self._write_everywhere(batches=1)
        self.wait_for_maintenance()
        self.note_copies()
        self.node.stop()

    def write(self):
        refused = []
        for place in self.ledger.places:
            try:
                self._produce(*place)
            except OSError:
                refused.append(place)
        with suppress(OSError):
            self._commit("moving-group", "orders")
        return refused

    def create_topic(self, name):
        if self.node.command("topics", "create", name, "--partitions", 2)[0] == 0:
            self.ledger.topics[name] = 2

    def _change_and_delete(self):
        ledger = self.ledger
        for name in _RAISED_TOPICS:
            self.require("topics", "alter", name, "--retention=-1", "--yes")
        self._has_raised_retention = True
        kafka_client.set_quota(self.node, "other", "consumer_byte_rate", 1e9)
        self._create_topic("later", 1, {})
        self._commit("later-group", "orders")

        for name, record in ("trimmed", ledger.of("trimmed", 0)[-3]), ("untiered", ledger.of("untiered", 0)[2]):
            kafka_client.delete_records(self.node, name, 0, record.offset)
            ledger.delete_records(name, "DeleteRecords", record.offset)
        self.require("erase", "erased", "--yes")
        ledger.delete_records("erased", "an erasure")
        self.require("topics", "delete", "dropped", "--yes")
        ledger.delete_records("dropped", "the deletion of its topic")
        ledger.deleted_topics.add("dropped")
        del ledger.topics["dropped"]
        kafka_client.delete_group(self.node, "dropped-group")
        ledger.groups["dropped-group"] = Commit("orders", None, self._find_last_commit())

    def _create_topic(self, name, partitions, settings):
        words = [word for key, value in (_SEGMENT | settings).items() for word in ("--set", f"{key}={value}")]
        self.require("topics", "create", name, "--partitions", partitions, *words)
        self.ledger.topics[name] = partitions

    def _write_everywhere(self, batches=3):
        for topic, partition in self.ledger.places:
            for number in range(batches):
                if topic == "payments":
                    self._transact(commit=number % 2 == 1)
                else:
                    self._produce(topic, partition)
        self._commit("moving-group", "orders")

    def _transact(self, *, commit):
        node, name = self.node, "payer"
        producer = kafka_client.init_producer(node, name)
        kafka_client.add_partition(node, name, producer, "payments", 0)
        fields = {"producer_id": producer[0], "producer_epoch": producer[1], "sequence": 0, "is_transactional": True}
        records = self._produce("payments", 0, name, **fields)
        for record in records:
            record.is_aborted = not commit
            record.marker_offset = records[-1].offset + 1
        kafka_client.end_transaction(node, name, producer, commit=commit)

    def _produce(self, topic, partition, transactional_id=None, **fields):
        """Once a topic's retention limit is raised, its new records are older than the former limit."""
        is_old = self._has_raised_retention and topic in _RAISED_TOPICS
        timestamp_ms = kernel.now_ms - (2 * _HOUR_MS if is_old else 0)
        rows = []
        for at in range(_BATCH_RECORDS):
            number = next(self._serial)
            key = b"repeated" if at == 0 else b"k%04d" % number
            rows.append(formats.Record(at, timestamp_ms, key, b"v%04d" % number))
        batch = formats.Batch(
            base=0, stop=len(rows), leader_epoch=0, records=tuple(rows), max_timestamp_ms=timestamp_ms, **fields
        )
        for earlier in self.ledger.of(topic, partition) if topic == "profiles" else ():
            earlier.may_be_removed |= earlier.key == b"repeated"
        base = kafka_client.produce(self.node, topic, partition, batch, transactional_id)
        kernel.record("client", f"acknowledged {topic}-{partition} [{base}, {base + len(rows)})", "detail")
        records = [Record(topic, partition, base + row.offset, row.key, row.value, kernel.now_us) for row in rows]
        for record in records:
            record.may_be_removed = topic == "expiring"
        self.ledger.records += records
        return records

    def _commit(self, group, topic):
        offset = len(self.ledger.of(topic, 0)) - 1
        kafka_client.commit_offset(self.node, group, topic, 0, offset)
        self.ledger.groups[group] = Commit(topic, offset, self._find_last_commit())

    def _find_last_commit(self):
        return kafka_client.latest_offset(self.node, "__consumer_offsets", 0) - 1
