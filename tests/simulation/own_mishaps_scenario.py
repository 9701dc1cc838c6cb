"""Own mode on one host with two data directories, which has the mishaps of `mishap_events`.

A mishap happens only if another place knows what it destroys, so every loss must be reported: guarantee 7.
In most seeds, the applications of `survivors` keep running through all of them.
"""

import json
from contextlib import contextmanager, nullcontext, suppress

import zstandard

from simulation import kafka_client, own_scenario, readers, snapshots
from simulation.kernel import Violation, kernel
from simulation.mishap_events import RETENTION_MS, MishapEvents
from simulation.reports import Reports
from simulation.survivors.application import RESULTS
from simulation.survivors.checks import OutcomeCheck
from simulation.survivors.mishap_log import MishapLog
from simulation.survivors.workload import Workload

_START_ATTEMPTS = 20
_LONGEST_CLAIM_BACKOFF_MS = 30_000
_OFFSETS_TOPIC = "__consumer_offsets"
_CONSUMED_TOPIC = "consumed"
"""The groups commit offsets for this topic, which is never deleted."""


class Scenario(MishapEvents, own_scenario.Scenario):
    workload_share = 0.7

    def __init__(self, rng, root):
        super().__init__(rng, root, "a")
        (self.owner,) = self.nodes
        self.owner.further_data_dirs.append(self.owner.data.with_name("data2"))
        self.owner.settings |= {
            "defaults.retention.ms": RETENTION_MS,
            "offsets.retention.check.interval.ms": 5_000,
            "remote.groups.interval.ms": 5_000,
        }
        self.owner.config_file = root / "tierd.toml"
        self.owner.config_file.write_text("".join(_SMALL_INDEX.format(name) for name in _INTERNAL_TOPICS))
        self._failovers = 0
        self._damaged = set()
        """The partitions, as `topic-0`, that may have lost records."""
        self._groups = {}
        """For each group, the offset of its only commit in `__consumer_offsets`."""
        self._deleted = []
        """Predicates that select the entries of the deletions which the bucket has recorded."""
        self._writers = 0
        self._is_quiet = False
        self._awaits_comparison = False
        self._has_restored_snapshot = False
        self._flags = ()
        """Those of the next start."""
        self.mishaps = MishapLog(self.owner)
        self.workload = Workload(self) if rng.random() < self.workload_share else None

    def set_up(self):
        rng, node = self.rng, self.owner
        node.start()
        node.wait_until_ready()
        node.command("topics", "create", _CONSUMED_TOPIC)
        for _ in range(rng.randint(1, 2)):
            self.create_topic(node)
        if self.workload:
            self.workload.create_topics()
        node.copy()
        self.take_snapshot(node)

    def run(self):
        rng, node = self.rng, self.owner
        node.keeps_runtime_files = rng.random() < 0.6
        operations = self.create_operations()
        self.set_up()
        self.start_faults()
        actors = [self.repeat(rng.choice([0.3, 0.6]), self._write_with(self.produce), node)]
        actors += [self.repeat(2, self._write_with(self.transact), node)] if rng.random() < 0.4 else []
        actors += [self.repeat(10, self._write_with(self.commit), node), self.repeat(1, self.supervise)]
        actors += [self.repeat(rng.choice([2, 8, 20]), self.operate, node), self.repeat(25, self.read)]
        actors += [self.repeat(15, operations.use_archive), *self.key_eraser.start()]
        for action in self.workload.list_actions() if self.workload else ():
            actors.append(self.repeat(rng.choice([1, 4]), self._write_with(action), node))
        for event in self.choose_events():
            kernel.sleep(rng.choice([3, 6, 12]) * rng.random())
            event(self, node)
            if rng.random() < 0.15:
                self.checker.check_snapshot()
        kernel.sleep(rng.uniform(0, 10))
        self._settle(actors)
        self.finish()
        operations.finish(node)
        self.check_progress(node)

    def finish(self):
        if self.workload:
            self.workload.commit_everywhere()
        self.converge(is_expected=self._is_damaged)
        self._check_ledger()

    def list_shared_topics(self):
        return [topic for topic in self.ledger.topics if topic != RESULTS]

    def _is_damaged(self, missing):
        is_quarantined = any(entry.damaged_by for entry in self.ledger.of(missing.topic, missing.partition))
        return is_quarantined or f"{missing.topic}-{missing.partition}" in self._damaged

    def choose_events(self):
        events = [event for event in EVENTS if self.rng.random() < 0.5] or EVENTS
        return self.rng.choices(events, k=self.rng.randint(4, 10))

    def supervise(self):
        if self._is_fenced_by_forgotten_start() and not self.owner.is_down:
            self.owner.stop()
        if not self.owner.is_running and not self.owner.is_down:
            self.owner.start(*self._flags)

    def _is_fenced_by_forgotten_start(self):
        """A rollback forgets the epoch of a killed start, whose claim may still arrive. A live clone looks the same."""
        if not self._has_restored_snapshot or (self.owner.observe() or {}).get("claim") != "lost":
            return False
        newest = max((info.key for info in self.bucket.store.list("tierd/owner/")), default=None)
        return newest in self.bucket.orphaned_writes

    def find_owner(self):
        """No mishap needs more than a restart."""
        self.supervise()
        if not self.owner.wait_until_ready():
            raise Violation(f"3: the daemon does not start: {self.owner.daemon.err}")
        deadline_ms = kernel.now_ms + _LONGEST_CLAIM_BACKOFF_MS
        while kernel.now_ms < deadline_ms and (self.owner.observe() or {}).get("claim") != "held":
            kernel.sleep(2)
        return self.owner

    def _upload_everything(self, owner):
        """`tierd copy` fails while there is a gap that the operator has not accepted."""
        for _ in range(2):
            for name in sorted({f"{row['topic']}-{row['partition']}" for row in owner.command("gaps", "list")[1]}):
                owner.command("gaps", "accept", name, "--why", "simulated")
                self.ledger.accepted_losses.add(name)
            owner.command("copy", "--roll", "--wait", "--timeout", "30s")
        super()._upload_everything(owner)

    # --- clients -----------------------------------------------------------------------------------------------------
    def _write_with(self, action):
        def write(node):
            if not self._is_quiet:
                self._writers += 1
                try:
                    action(node)
                finally:
                    self._writers -= 1

        return write

    def commit(self, node):
        daemon, group = node.daemon, f"group{next(self._serial)}."
        kafka_client.commit_offset(node, group, _CONSUMED_TOPIC, 0, 0)
        stored_at = kafka_client.latest_offset(node, _OFFSETS_TOPIC, 0) - 1
        if node.daemon is daemon:
            self._groups[group] = stored_at

    # --- events ------------------------------------------------------------------------------------------------------
    def note_local_loss(self, node, paths):
        self.mishaps.add_loss()
        lost = [log for path in paths for log in (sorted(path.glob("*.log")) if path.is_dir() else [path])]
        for log in (path for path in lost if path.suffix == ".log"):
            for entry in self._find_entries(log.read_bytes()):
                node.held.pop(entry.value, None)
                if entry.archived_by is None:
                    entry.damaged_by = "the loss of its file"
            self._damaged.add(log.parent.name)
        if any(path.name.startswith(_OFFSETS_TOPIC) for path in paths):
            # tierd warns that only the offsets in the backup return, but cannot name the others.
            backup = self._read_group_backup()
            self._groups = {group: offset for group, offset in self._groups.items() if group.encode() in backup}

    def note_damaged_segment(self, key):
        topic, partition = key.split("/")[0][:-23], int(key.split("/")[1])
        self._damaged.add(f"{topic}-{partition}")
        return self._find_entries(self.bucket.read_log(key))

    def _find_entries(self, raw):
        values = (record.value for batch in readers.decode_batches(raw) for record in batch.records)
        return [self.ledger.entries[value] for value in values if value in self.ledger.entries]

    def use_while_unmounted(self, node):
        self.create_topic(node)
        super().use_while_unmounted(node)

    def roll_back_host(self, node):
        """The bucket has all but the open transactions. Of anything else, only the host would have known."""
        with self._quiet():
            if node.is_ready and node.copy()[0] == 0 and self._has_uploaded_groups():
                in_transactions = self.workload.in_transactions() if self.workload else nullcontext()
                with in_transactions, self.stopped(node, is_clean=False):
                    self._damaged |= {f"{RESULTS}-{number}" for number in range(self.ledger.topics.get(RESULTS, 0))}
                    node.forget_held()
                    node.was_rolled_back = self._awaits_comparison = True
                    self.restore_snapshot(node)

    def roll_back_state(self, node):
        """Until an outdated host is compared with the bucket, only its state directory knows of its runs."""
        if self._is_compared(node):
            super().roll_back_state(node)

    def put_back_topic_file(self, node):
        """Until an outdated host is compared with the bucket, only the file knows of a later change."""
        if self._is_compared(node):
            super().put_back_topic_file(node)

    def _is_compared(self, node):
        if self._awaits_comparison and (status := node.observe()) and status["claim"] == "held":
            self._awaits_comparison = False
        return not self._awaits_comparison

    def roll_back_last_seconds(self, node):
        """Only the runtime directory may know what was written after the snapshot."""
        if not node.keeps_runtime_files:
            return
        with self._quiet():
            daemon, was_ready = node.daemon, node.is_ready
            snapshot = snapshots.Snapshot(node.data.parent)
            with self.workload.in_transactions(duration_s=0.3) if self.workload else nullcontext():
                self._is_quiet = False
                kernel.sleep(0.5)
                if was_ready and node.daemon is daemon:
                    self._return_to(node, snapshot)

    def _return_to(self, node, snapshot):
        with self.stopped(node, is_clean=False):
            kernel.record(node.name, "returns to the snapshot that was just taken")
            logs = sorted(snapshot.root.glob("data*/*/*.log"))
            grown = [log for log in logs if log.read_bytes() != snapshot.files.get(log.relative_to(snapshot.root))]
            self.note_local_loss(node, [log.parent for log in grown])
            node.was_rolled_back = True
            snapshot.restore()

    def restore_snapshot(self, *arguments):
        self.mishaps.add()
        self._has_restored_snapshot = True
        super().restore_snapshot(*arguments)

    def jump_clock(self, *arguments):
        """Open transactions time out."""
        with self.mishaps.lasting():
            super().jump_clock(*arguments)

    def lose_disk(self, node, directory=None, *, is_clean=None):
        """The operator replaces it, passes `--lost` until a start succeeds, and discards the older snapshots."""
        directory = directory or self.rng.choice(node.data_dirs)
        with self.stopped(node, is_clean=is_clean):
            self.note_local_loss(node, sorted(directory.glob("*-[0-9]")))
            kernel.record(node.name, f"the disk {directory} is lost")
            snapshots.remove(directory)
            directory.mkdir()
            self._flags = "--lost", directory
        for _ in range(_START_ATTEMPTS):
            self.supervise()
            if node.wait_until_ready():
                break
            kernel.sleep(3)
        else:
            raise Violation(f"3: the daemon does not start with --lost: {node.daemon.err}")
        self._flags = ()
        self.discard_snapshots()
        self.take_snapshot(node)

    @contextmanager
    def _quiet(self):
        self._is_quiet = True
        while self._writers:
            kernel.sleep(0.5)
        if self.workload:
            self.workload.wait_until_idle()
        kernel.sleep(6)  # for the markers and the group offsets
        yield
        self._is_quiet = False

    def _has_uploaded_groups(self):
        return all(group.encode() in self._read_group_backup() for group in list(self._groups)[-1:])

    def _read_group_backup(self):
        keys = [key for key in self.bucket.keys(".zst") if key.startswith("tierd/groups/")]
        return zstandard.ZstdDecompressor().decompressobj().decompress(self.bucket.store.get(keys[-1])) if keys else b""

    def delete_records_for_good(self, node):
        held = [entry for entry in node.held.values() if entry.topic != RESULTS]
        if not held:
            return
        last = self.rng.choice(held)
        place, daemon = (last.topic, last.partition), node.daemon
        kernel.record(node.name, f"DeleteRecords {last.topic}-{last.partition} below {last.offset}")
        self.ledger.deletions[place].append((last.offset, node.started_ms))
        with suppress(OSError):
            kafka_client.delete_records(node, *place, last.offset)
            if node.copy()[0] == 0 and node.daemon is daemon:
                self._deleted.append(
                    lambda topic, partition, offset: (topic, partition) == place and offset < last.offset
                )

    def delete_topic_for_good(self, node):
        daemon, before = node.daemon, set(self.ledger.deleted_topics)
        self.delete_topic(node)
        for name in self.ledger.deleted_topics - before:
            code, status = node.command("status")
            is_gone = code == 0 and any(row["topic"] == name for row in status["deleted_topics"] or ())
            if is_gone and node.copy()[0] == 0 and node.daemon is daemon:
                self._deleted.append(lambda topic, partition, offset, name=name: topic == name)

    # --- after the faults --------------------------------------------------------------------------------------------
    def _add_notices(self, reports):
        """That of a lost directory reports the offsets from its start on that were assigned before it."""
        keys = (key for key in self.bucket.keys(".json") if key.startswith("tierd/notices/"))
        for notice in (json.loads(self.bucket.store.get(key)) for key in keys):
            place = notice["topic"], notice["partition"]
            if notice["unverified"]["reason"] == "reused":
                reports.add(*place, notice["start"], notice["stop"], "reused")
            elif notice["unverified"]["reason"] == "lost directory":
                acknowledged = (entry for entry in self.ledger.of(*place) if entry.acknowledged_ms is not None)
                noticed_ms = kernel.to_true_ms(notice["noticed_ms"])
                earlier = [entry.offset for entry in acknowledged if entry.acknowledged_ms <= noticed_ms]
                reports.add(*place, notice["start"], max(earlier, default=-1) + 1, "lost directory")

    def _check_ledger(self):
        node, reports = self.owner, Reports()
        reports.add_verification(node.command("verify", "--deep")[1])
        reports.add_gaps(node.command("gaps", "list")[1])
        reports.add_status(node.command("status")[1])
        self._add_notices(reports)
        reading = readers.cat(self.bucket, self.ledger.topics, "--isolation", "read_uncommitted")
        self.checker.check_losses_reported(reading, reports)
        for place in reading.records:
            if any(is_deleted(*place) for is_deleted in self._deleted):
                raise Violation(f"7: {place} was deleted, but cat returns it")
        for group, stored_at in self._groups.items():
            is_kept = kafka_client.committed_offset(node, group, _CONSUMED_TOPIC, 0) == 0
            if not is_kept and not reports.covers(_OFFSETS_TOPIC, 0, stored_at):
                raise Violation(f"7: {group} has lost its offset, stored at {stored_at}. tierd reports {reports}")
        if self.workload:
            OutcomeCheck(self, reports).run()


_INTERNAL_TOPICS = (_OFFSETS_TOPIC, "__transaction_state")
_SMALL_INDEX = '[topics."{}"]\nsegment.index.bytes = 4096\n'
"""Snapshots would otherwise copy the preallocated index files."""

EVENTS = (
    *[Scenario.take_snapshot] * 2,
    Scenario.remove_partition,
    Scenario.remove_segment,
    Scenario.lose_disk,
    Scenario.unmount,
    *[Scenario.roll_back_host] * 2,
    Scenario.roll_back_last_seconds,
    Scenario.roll_back_state,
    Scenario.damage_manifest,
    Scenario.put_back_topic_file,
    *[Scenario.jump_clock] * 2,
    *[Scenario.keep_forever] * 2,
    Scenario.delete_records_for_good,
    Scenario.delete_topic_for_good,
    Scenario.erase,
    Scenario.create_topic,
    Scenario.add_partition,
    Scenario.restart,
    Scenario.disconnect,
    Scenario.kill_tierer,
)
"""Each seed uses a random part of these."""


def run(rng, root):
    Scenario(rng, root).run()
