"""Own mode: up to three hosts own the bucket in turn, while clients write to each one that is running."""

import shutil
from contextlib import suppress
from itertools import count

from simulation import kafka_client, readers
from simulation.bucket import MAX_DELAY_S
from simulation.checker import Checker
from simulation.hosts import Hosts
from simulation.kafka.formats import Batch, Record
from simulation.kernel import Violation, kernel
from simulation.key_erasing import OwnKeyEraser
from simulation.ledger import Entry, Ledger
from simulation.operations import Operations
from simulation.programs import Node
from simulation.progress import require_progress
from simulation.promise_monitor import PromiseMonitor
from simulation.reports import copy_everything
from simulation.timestamps import Timestamps
from simulation.watch_ledger import read_values


def list_quarantined(node):
    logs = sorted((node.state / "set-aside").rglob("*.log"))
    return [value for log in logs for _, value in read_values(log.read_bytes())]


class Owner(Node):
    """A host, and the records that its running daemon has in its log."""

    def __init__(self, name, root, bucket, settings, ledger):
        super().__init__(name, root, bucket, settings)
        self.ledger = ledger
        self.was_rolled_back = False
        """Such a host may take writes before it reaches the bucket. It then quarantines them, and must report that."""
        self._held = None
        ledger.observers.append(self._note_quarantine)

    def start(self, *flags):
        """Only a takeover may discard records. After an ordinary restart, those that have gone count as evicted."""
        self.crash()
        if flags and "--lost" not in flags:
            self._held = None
            self.ledger.takeovers.append((kernel.now_ms, self.name))
            if any(self.data.glob("__consumer_offsets-*")):
                self.kept_offsets_ms = kernel.now_ms
        super().start(*flags)

    @property
    def held(self):
        """The entries by value. After a takeover, they are read from the disk once the daemon is ready."""
        if self._held is None and self.is_ready:
            self._held = self._read_disk()
        return {} if self._held is None else self._held

    def _read_disk(self):
        found = {}
        for topic, partitions in self.ledger.topics.items():
            for partition in range(partitions):
                for batch in self._read_log(f"{topic}-{partition}"):
                    for record in () if batch.is_control else batch.records:
                        entry = found[record.value] = self.ledger.entries[record.value]
                        entry.offset = record.offset if entry.offset is None else entry.offset
        return found

    def _read_log(self, name):
        return [batch for path in self.data_dirs for batch in readers.read_log(self.unmounted.get(path, path) / name)]

    def forget_held(self):
        self._held = None

    def note_evictions(self):
        if self._held:
            self._note_quarantine()
            on_disk = self._read_disk()
            evicted = [entry for value, entry in self._held.items() if value not in on_disk]
            self.ledger.report_archived(evicted, f"an eviction on {self.name}")

    def _note_quarantine(self):
        for value in list_quarantined(self) if self.was_rolled_back else ():
            entry = self.ledger.entries.get(value)
            if entry is not None and entry.archived_by is None:
                entry.damaged_by = "its quarantine"
                (self._held or {}).pop(value, None)

    def crash(self):
        super().crash()
        self.note_evictions()

    def wipe(self):
        self.crash()
        self._held = None
        shutil.rmtree(self.data.parent, ignore_errors=True)

    def observe(self):
        """Record what `tierd status` and the data directory show to be archived."""
        self.note_evictions()
        daemon, held = self.daemon, list(self.held.values())
        _, status = self.command("status")
        if status and status["claim"] == "held" and self.daemon is daemon:
            copied_to = {(row["topic"], row["partition"]): row["copied_to"] or 0 for row in status["partitions"]}
            copied = [entry for entry in held if entry.offset < copied_to.get((entry.topic, entry.partition), 0)]
            self.ledger.report_archived(copied, f"`tierd status` on {self.name}")
        return status

    def copy(self, committed=()):
        """Run `copy --roll --wait`. *committed* has the entries whose commit this daemon has acknowledged."""
        daemon, held, committed = self.daemon, list(self.held.values()), list(committed)
        code, result = copy_everything(self, "30s")
        if code == 0 and self.daemon is daemon:
            self.ledger.report_archived(held, f"`tierd copy` on {self.name}")
            for entry in [*committed, *(entry for entry in held if not entry.is_transactional)]:
                entry.is_stable = True
        return code, result


class Scenario(Hosts):
    compacted_share = 0.2
    """Of the topics without a retention limit."""

    def __init__(self, rng, root, hosts):
        super().__init__(rng, root)
        self.ledger = Ledger()
        self.checker = Checker(self.ledger, self.bucket)
        PromiseMonitor(self.ledger, self.bucket)
        self.key_eraser = OwnKeyEraser(self)
        settings = {
            "auto.create.topics.enable": "false",
            "log.retention.check.interval.ms": rng.choice([2_000, 10_000]),
            "defaults.segment.index.bytes": 4096,
            "log.cleaner.backoff.ms": 3_000,
            "log.cleaner.dedupe.buffer.size": "1MiB",
            "remote.head.interval.ms": rng.choice([1_000, 10_000, 60_000]),
            **self.choose_index_settings(),
        }
        self.nodes = [Owner(name, root, self.bucket, settings, self.ledger) for name in hosts]
        self.committed = {}
        """By daemon: the entries whose commit it has acknowledged."""
        self._serial = count()
        self.timestamps = None
        """If set, it chooses the timestamps of records, which are otherwise the current time."""

    def run(self):
        rng, first = self.rng, self.nodes[0]
        operations = self.create_operations()
        first.start()
        first.wait_until_ready()
        for _ in range(rng.randint(1, 2)):
            self.create_topic(first)
        self.start_faults()
        events = [*TAKEOVERS, *(event for event in EVENTS if rng.random() < 0.5)]
        actors = [self.repeat(rng.choice([0.3, 0.6, 6]), self.produce, node) for node in self.nodes]
        actors += [self.repeat(rng.choice([0.5, 2, 8]), self.operate, node) for node in self.nodes]
        actors += [self.repeat(2, self.transact, node) for node in self.nodes if rng.random() < 0.4]
        actors += [self.repeat(25, self.read), *operations.start(self.repeat), *self.key_eraser.start()]
        for _ in range(rng.randint(4, 14)):
            kernel.sleep(rng.choice([0.1, 3, 6, 12]) * rng.random())
            event = rng.choice(events)
            event(self, self._choose_host(for_takeover=event in TAKEOVERS))
            if rng.random() < 0.15:
                self.checker.check_snapshot()
        kernel.sleep(rng.uniform(0, 10))
        self._settle(actors)
        owner = self.converge(is_expected=self._is_given_up)
        operations.finish(owner)
        self._lose_object(owner, operations)
        self.check_progress(owner)

    def create_operations(self):
        """Also vary what windowed reads depend on. Scripted cases keep the defaults."""
        self.timestamps = Timestamps(self.rng)
        for node in self.nodes:
            node.settings["defaults.index.interval.bytes"] = self.rng.choice([1, 150, 4096])
        return Operations(self)

    def _choose_host(self, *, for_takeover):
        """Most takeovers are by another host than the one that started last, and most other events concern that one."""
        if self.rng.random() < 0.25:
            return self.rng.choice(self.nodes)
        newest = max(self.nodes, key=lambda node: node.started_ms)
        return self.rng.choice([node for node in self.nodes if (node is newest) != for_takeover])

    # --- clients -----------------------------------------------------------------------------------------------------
    def list_shared_topics(self):
        """Return the topics that any client or event may change."""
        return list(self.ledger.topics)

    def _choose_partition(self):
        topic = self.rng.choice(self.list_shared_topics())
        return topic, self.rng.randrange(self.ledger.topics[topic])

    def produce(self, node, place=None, transaction=None, records=None):
        topic, partition = place or self._choose_partition()
        daemon, held, entries = node.daemon, node.held, []
        for _ in range(records or self.rng.randint(1, 3)):
            key, value = b"k%d" % self.rng.randrange(6), f"{node.name}{next(self._serial)}".encode()
            time_ms = self.timestamps.choose(kernel.now_ms) if self.timestamps else kernel.now_ms
            entry = Entry(topic, partition, key, value, time_ms, None, bool(transaction), not transaction)
            entry.transaction = transaction
            entry.appended_ms = kernel.now_ms
            entry.run_started_ms, entry.node = node.started_ms, node.name
            entries.append(self.ledger.add(entry))
        records = tuple(Record(at, entry.timestamp_ms, entry.key, entry.value) for at, entry in enumerate(entries))
        name, fields = transaction.begin_batch(topic, partition, entries) if transaction else (None, {})
        max_ms = max(record.timestamp_ms for record in records)
        batch = Batch(base=0, stop=len(records), leader_epoch=0, records=records, max_timestamp_ms=max_ms, **fields)
        base = kafka_client.produce(node, topic, partition, batch, name)
        kernel.record(node.name, f"acknowledged {topic}-{partition} [{base}, {base + len(entries)}) {entries[0].value}")
        for offset, entry in enumerate(entries, base):
            if entry.offset not in (None, offset):
                raise Violation(f"2: {entry} was acknowledged at offset {offset}")
            entry.offset, entry.acknowledged_ms = offset, kernel.now_ms
            if node.daemon is daemon:
                held[entry.value] = entry

    def transact(self, node):
        daemon, transaction = node.daemon, Transaction(node)
        for _ in range(self.rng.randint(1, 3)):
            self.produce(node, transaction=transaction)
            kernel.sleep(self.rng.uniform(0, 1.5))
        if transaction.end(commit=self.rng.random() < 0.5) and node.daemon is daemon:
            kernel.sleep(1)  # the markers follow the response
            self.committed.setdefault(daemon, []).extend(transaction.entries)

    def read(self):
        node = self.rng.choice(self.nodes)
        if node.is_ready and self.rng.random() < 0.4:
            self.checker.check(lambda: readers.fetch(node, dict(self.ledger.topics)), is_current=False)
        else:
            self.checker.check_reader(self.rng)

    def operate(self, node):
        if self.rng.random() < 0.7:
            node.copy(self.committed.get(node.daemon, ()))
        if self.rng.random() < 0.5:
            node.command("evict")
        if self.rng.random() < 0.05:
            node.command("sweep")
        node.observe()

    # --- events ------------------------------------------------------------------------------------------------------
    def create_topic(self, node):
        rng, name = self.rng, f"t{next(self._serial)}"
        settings = {
            "internal.segment.bytes": rng.choice([300, 1000]),
            "tierd.archive.max.age.ms": rng.choice([2_000, 3_600_000]),
            "tierd.delete.delay.ms": rng.choice([0, 5_000, 3_600_000]),
            "local.retention.ms": rng.choice([1, 10_000]),
            "file.delete.delay.ms": 1_000,
        }
        if rng.random() < 0.35:
            settings["retention.ms"] = self.ledger.retention_ms[name] = rng.choice([15_000, 60_000])
        elif rng.random() < self.compacted_share:
            settings |= {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": 0.01, "delete.retention.ms": 2_000}
            self.ledger.compacted.add(name)
        partitions = rng.randint(1, 2)
        words = [word for key, value in settings.items() for word in ("--set", f"{key}={value}")]
        if node.is_ready and node.command("topics", "create", name, "--partitions", partitions, *words)[0] == 0:
            self.ledger.topics[name] = partitions

    def add_partition(self, node):
        """The count is relative to what this host knows, so two owners may add the same partition."""
        topic, _ = self._choose_partition()
        described = node.command("topics", "describe", topic)[1] if node.is_ready else None
        if described and (count := described["partitions"] + 1) <= 3:
            self.ledger.topics[topic] = max(self.ledger.topics[topic], count)
            node.command("topics", "alter", topic, "--partitions", count, "--yes")

    def take_over(self, node):
        """Start on the host's own data, or from the bucket if it has none."""
        has_data = any(node.data.glob("t*")) and self.rng.random() < 0.9
        node.start("--take-over", *([] if has_data else ["--recover"]))

    def fail_over(self, node):
        """The operator keeps using the old owner until it reports that it is fenced."""
        self.take_over(self.rng.choice([other for other in self.nodes if other is not node]))
        chores = self.rng.choice([(), (), ("evict",), ("sweep",)])
        for _ in range(30):
            kernel.sleep(self.rng.uniform(0, 0.8))
            if self.is_stopping or not node.is_ready or (node.observe() or {}).get("claim") != "held":
                return
            if chores and self.rng.random() < 0.3:
                node.command(*chores)

    def recover(self, node):
        node.wipe()
        node.start("--recover", "--take-over")

    def restore_copy(self, node):
        """Start on a copy of another host's disk, which is a backup by the time it is used."""
        source = self.rng.choice([other for other in self.nodes if other is not node])
        if source.data.exists():
            self.copy_disk(source, node)
            kernel.sleep(self.rng.uniform(0, 5))
            node.start("--take-over")

    def copy_disk(self, source, node):
        node.wipe()
        shutil.copytree(source.data.parent, node.data.parent, ignore=shutil.ignore_patterns("*.sock", "*-shm"))
        kernel.record(node.name, f"has a copy of the disk of {source.name}")

    def restart(self, node):
        node.stop() if self.rng.random() < 0.4 else node.crash()
        kernel.sleep(self.rng.choice([0, 3]))
        if node.data.exists():
            node.start()

    def lose_state(self, node):
        node.crash()
        pattern = self.rng.choice(["*", "catalog.sqlite*"])
        kernel.record(node.name, f"loses state/{pattern}")
        for path in node.state.glob(pattern):
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        self.restart(node)

    def restart_disconnected(self, node):
        self.disconnect(node)
        self.restart(node)

    def keep_forever(self, node):
        """Remove a retention limit. From then on, not even a replaced owner may apply it."""
        ledger = self.ledger
        if node.is_ready and (topic := next(iter(ledger.retention_ms), None)) is not None:
            daemon = node.daemon
            is_changed = node.command("topics", "alter", topic, "--retention=-1", "--yes")[0] == 0
            if is_changed and node.command("copy", "--wait", "--timeout", "30s")[0] == 0 and node.daemon is daemon:
                for entry in ledger.entries.values():
                    if entry.topic == topic and ledger.has_expired(entry):
                        entry.removed_by = "retention"
                del ledger.retention_ms[topic]

    def delete_records(self, node):
        topic, partition = self._choose_partition()
        offsets = [entry.offset for entry in node.held.values() if (entry.topic, entry.partition) == (topic, partition)]
        if offsets:
            offset = self.rng.choice(offsets)
            kernel.record(node.name, f"DeleteRecords {topic}-{partition} below {offset}")
            self.ledger.deletions[topic, partition].append((offset, node.started_ms))
            with suppress(OSError):
                kafka_client.delete_records(node, topic, partition, offset)

    def delete_topic(self, node):
        topic, _ = self._choose_partition()
        if node.is_ready and len(self.list_shared_topics()) - len(self.ledger.deleted_topics) > 1:
            self.ledger.deleted_topics.add(topic)
            node.command("topics", "delete", topic, "--yes")

    def erase(self, node):
        if not node.is_ready:
            return
        ledger, (topic, _), held = self.ledger, self._choose_partition(), list(node.held.values())
        places = [(topic, partition) for partition in range(ledger.topics[topic])]
        before = {place: ledger.deleted_below[place] for place in places}
        ledger.deleted_below.update(dict.fromkeys(places, 2**63))
        indexes = self.bucket.keys(".keys")
        code, result = node.command("erase", topic, "--yes", timeout_s=30)
        if code != 0:  # the daemon may complete it later, up to offsets that it has not reported
            before = dict.fromkeys(places, 2**63 if code is None or code < 0 else 0) | {
                place: max([before[place], *((entry.offset or 0) + 10 for entry in ledger.of(*place))])
                for place in places
            }
        ledger.deleted_below.update(before)
        for row in result["partitions"] if code == 0 else ():
            self.checker.check_index_erased(indexes, row)
            place = topic, row["partition"]
            ledger.deleted_below[place] = max(before[place], row["erased_to"])
            for entry in held:
                entry.is_erased |= (entry.topic, entry.partition) == place and entry.offset < row["erased_to"]

    # --- after the faults --------------------------------------------------------------------------------------------
    def _settle(self, actors):
        self.stop_faults(actors)
        kernel.sleep(MAX_DELAY_S)
        self.checker.check_snapshot()

    def find_owner(self):
        """Return a host whose daemon holds the claim. If there is none, one takes the bucket over."""
        for node in self.nodes:
            if node.wait_until_ready() and node.observe()["claim"] == "held":
                return node
        node = self.rng.choice(self.nodes)
        for start in (self.take_over, self.recover):
            start(node)
            if node.wait_until_ready():
                return node
        raise Violation(f"3: {node.name} cannot recover from the bucket: {node.daemon.err}")

    def _upload_everything(self, owner):
        for _ in range(10):
            code, result = owner.copy(self.committed.get(owner.daemon, ()))
            if code == 0:
                return
            kernel.sleep(5)
        raise Violation(f"3: {owner.name} does not upload its records: {result}")

    def _write_everywhere(self, owner):
        """Return the partition count of each topic."""
        topics = {}
        for row in owner.observe()["partitions"]:
            if row["topic"] in self.ledger.topics:
                topics[row["topic"]] = row["partition"] + 1
                try:
                    self.produce(owner, (row["topic"], row["partition"]))
                except OSError as error:
                    raise Violation(f"3: {owner.name} rejects writes to {row['topic']}: {error}") from error
        return topics

    def check_progress(self, owner):
        self._write_everywhere(owner)
        require_progress(self, owner)

    def converge(self, is_expected=lambda error: False):
        """Check that the final owner archives everything, and that the archive outlasts the cleanup of leftovers."""
        owner = self.find_owner()
        topics = self._write_everywhere(owner)
        self._upload_everything(owner)
        self.checker.check_snapshot()
        self.pass_day()
        kernel.sleep(12)
        for node in self.nodes:
            if node.is_ready:
                node.command("sweep")
        self._upload_everything(owner)
        self.key_eraser.finish(owner)
        owner.command("evict")

        def rebuild_and_fetch():
            owner.stop()
            if (code := owner.command("rebuild")[0]) != 0:
                raise Violation(f"3: rebuild exited with {code}")
            owner.start()
            if not owner.wait_until_ready():
                raise Violation(f"3: {owner.name} does not start after a rebuild: {owner.daemon.err}")
            return readers.fetch(owner, topics)

        self.checker.check_agreement(lambda: readers.fetch(owner, topics), rebuild_and_fetch, is_expected=is_expected)
        return owner

    def _is_given_up(self, missing):
        """A host that takes over may report as lost what only it had, instead of assigning those offsets again."""
        entries = self.ledger.of(missing.topic, missing.partition)
        lost = [entry for entry in entries if entry.offset is not None and missing.start <= entry.offset < missing.stop]
        may_be_markers = any(entry.is_transactional for entry in entries)
        return bool(self.ledger.takeovers and (lost or may_be_markers)) and not any(entry.archived_by for entry in lost)

    def _lose_object(self, owner, operations):
        """Delete or corrupt a segment's data. `verify` must fail until that loss is accepted, and not afterwards."""
        if keys := self.bucket.keys(".log"):
            key, store = self.rng.choice(keys), self.bucket.store
            raw, info = store.get(key), store.head(key)
            for batch in readers.decode_batches(self.bucket.read_log(key)):
                for record in () if batch.is_control else batch.records:
                    self.ledger.entries[record.value].removed_by = "the loss of its object"
            kernel.record("", f"{key} is damaged")
            self.ledger.damaged_objects.add(key)
            store.delete([key])
            if self.rng.random() < 0.5:
                store.keep(key, raw[:-1] + bytes([raw[-1] ^ 1]), info.metadata)
            topic, partition = key.split("/")[0][:-23], key.split("/")[1]
            for entry in self.ledger.of(topic, int(partition)):
                entry.is_stable = False  # the marker may be in that segment
            self.checker.check_snapshot()
            operations.use_archive()
            owner.command("verify", "--deep", "--heal")
            kernel.sleep(10)  # the daemon reads the segment again, in many small ranges
            for name in sorted({f"{row['topic']}-{row['partition']}" for row in owner.command("gaps", "list")[1]}):
                owner.command("gaps", "accept", name, "--why", "simulated")
                self.ledger.accepted_losses.add(name)
                owner.command("copy", "--wait")
            self.ledger.damaged_objects.discard(key)
            _, report = self.checker.check_snapshot()
            if report["verdict"] == "FAILURE":
                raise Violation(f"4: verify still fails after the loss was accepted: {report}")
            operations.use_archive()


class Transaction:
    """One transaction of a new producer epoch."""

    def __init__(self, node):
        self._node, self._name = node, f"transaction-{node.name}"
        self._producer = kafka_client.init_producer(node, self._name)
        self._sequences = {}
        self.entries = []

    def begin_batch(self, topic, partition, entries):
        """Return the transactional id, and the producer's fields of a batch with *entries*."""
        if (topic, partition) not in self._sequences:
            kafka_client.add_partition(self._node, self._name, self._producer, topic, partition)
        sequence = self._sequences.get((topic, partition), 0)
        self._sequences[topic, partition] = sequence + len(entries)
        self.entries += entries
        fields = dict(zip(("producer_id", "producer_epoch"), self._producer, strict=True))
        return self._name, {**fields, "sequence": sequence, "is_transactional": True}

    def end(self, *, commit):
        for entry in self.entries:
            entry.may_be_committed = commit
        kafka_client.end_transaction(self._node, self._name, self._producer, commit=commit)
        for entry in self.entries:
            entry.is_committed = commit
        kernel.record(self._node.name, f"{'committed' if commit else 'aborted'} {[one.value for one in self.entries]}")
        return commit


TAKEOVERS = (*[Scenario.take_over] * 3, Scenario.recover, Scenario.restore_copy)
EVENTS = (
    *[Scenario.restart] * 2,
    Scenario.restart_disconnected,
    Scenario.keep_forever,
    Scenario.lose_state,
    Scenario.kill_tierer,
    Scenario.freeze,
    Scenario.disconnect,
    Scenario.pass_day,
    Scenario.create_topic,
    Scenario.add_partition,
    Scenario.delete_records,
    Scenario.delete_topic,
    Scenario.erase,
)
"""Each seed uses a random part of these."""


def run(rng, root):
    Scenario(rng, root, rng.choice(["ab", "ab", "abc"])).run()
