"""Own mode with the WAL: two hosts replace each other, and are lost without warning. See `wal`."""

import shutil
from contextlib import contextmanager, suppress
from functools import partial

from simulation import kafka_client, power_cuts, readers
from simulation.bucket import MAX_DELAY_S
from simulation.data_disk import DataDisk
from simulation.hosts import Hosts
from simulation.kernel import Violation, kernel
from simulation.key_erasing import WalKeyEraser
from simulation.programs import Node
from simulation.progress import accept_gaps, require_progress
from simulation.promise_monitor import PromiseMonitor
from simulation.target import clients as target_clients
from simulation.wal import checks, objects, recoveries
from simulation.wal.clients import INPUT, TRANSACTION_TIMEOUT_S, TRANSACTIONS_PER_GROUP, Clients
from simulation.wal.ledger import WalLedger
from simulation.wal.setup import INTERVAL

_NOT_ARCHIVED = "local"
_DELETE_RECORDS = "DeleteRecords"
_HEAD_DELAY_S = 8
_HOUR_MS = 3_600_000
_WAL_REQUESTS = ("put", objects.FOLDER), ("put", objects.RECORD), ("list", objects.FOLDER)


class Scenario(Hosts):
    """Events run one at a time and concern the `owner`. The other host keeps running after it is replaced."""

    def __init__(self, rng, root):
        super().__init__(rng, root)
        self._failovers = 0
        self.ledger = WalLedger()
        self.clients = Clients(rng, self.ledger)
        settings = {
            "auto.create.topics.enable": "false",
            "log.retention.check.interval.ms": 3_000,
            "defaults.segment.index.bytes": 4096,
            "remote.compression": rng.choice(["none", "zstd"]),
            "remote.head.interval.ms": rng.choice([1_000, 60_000]),
            "remote.groups.interval.ms": rng.choice([5_000, 60_000]),
        }
        self.nodes = [Node(name, root, self.bucket, settings) for name in "ab"]
        self.owner = self.nodes[0]
        self.disks = {node: DataDisk(node.data) for node in self.nodes}
        self._durable_share = rng.choice([0, 0.5, 1])
        self._cached_share = rng.choice([0, 0, 0.5])
        self._is_paused = False
        self._deletions = []
        """The daemon and the entries of each acknowledged deletion."""
        PromiseMonitor(self.ledger, self.bucket)
        self.key_eraser = WalKeyEraser(self)
        self.bucket.observers.append(self._note_object)
        target_clients.connect()

    @property
    def other(self):
        return next(node for node in self.nodes if node is not self.owner)

    def run(self):
        rng = self.rng
        self.begin()
        self.add_topic(_NOT_ARCHIVED, 1, {"remote.storage.enable": "false"})
        for _ in range(2):
            self.create_topic(self.owner)
        for disk in self.disks.values():
            disk.segment_sync_s = rng.choice([0, 0.1])
        self.start_faults()
        actors = self._start_clients()
        for event in rng.choices(EVENTS, k=rng.randint(4, 8)):
            kernel.sleep(rng.choice([0.5, 3, 8]) * rng.random())
            kernel.count(f"wal: {event.__name__}")
            kernel.record("", event.__name__)
            event(self, self.owner)
            self._supervise()
            if rng.random() < 0.5:
                self.check_copy()
        self.stay_healthy(self.owner)
        self.stop_faults(actors)
        self.stay_healthy(self.owner)
        self.write_last_record(self.owner, self.clients.choose_place())
        for _ in range(2):
            self._check_damaged_copy()
        self.finish()
        require_progress(self, self.owner)

    def begin(self):
        self.owner.start()
        self.owner.wait_until_ready()
        self.add_topic(INPUT[0], 1, {})
        for _ in range(TRANSACTIONS_PER_GROUP):
            self.clients.produce(self.owner, INPUT)
        self.owner.command("copy", "--roll", "--wait")

    def start_faults(self):
        super().start_faults()
        self.bucket.faults.targets[0] = self.rng.choice(_WAL_REQUESTS)

    def _start_clients(self):
        def act(action, node):
            if not self._is_paused:
                action(node)

        intervals_s = {
            self.clients.produce: self.rng.choice([0.5, 2]),
            self.clients.run_application: self.rng.choice([1, 5]),
            self.clients.consume: 1,
            partial(self.clients.produce, place=(_NOT_ARCHIVED, 0)): 10,
        }
        pairs = intervals_s.items()
        actors = [self.repeat(each_s, partial(act, action), node) for action, each_s in pairs for node in self.nodes]
        return [*actors, self.repeat(25, self._check_live_bucket), *self.key_eraser.start()]

    # --- the operator ------------------------------------------------------------------------------------------------
    def _supervise(self):
        """Start the owner until it serves. If it refuses its own data, recover it from the bucket."""
        node = self.owner
        if not node.is_running:
            node.start()
        if node.wait_until_ready(20):
            return
        with self._without_faults():
            for start in (Node.start, self.take_over, self.lose_host):
                if not node.wait_until_ready():
                    start(node)
            if not node.wait_until_ready():
                raise Violation(f"3: {node.name} cannot recover from the bucket: {node.daemon.err}")

    def take_over(self, node):
        self.owner = node
        node.start("--take-over", *([] if any(node.data.glob("t*")) else ["--recover"]))

    @contextmanager
    def _without_faults(self):
        bucket = self.bucket
        faults = bucket.faults, bucket.before_send
        self.suspend_faults()
        bucket.unreachable.clear()
        self.owner.thaw()
        self.key_eraser.may_crash = False
        yield
        self.key_eraser.may_crash = True
        bucket.faults, bucket.before_send = faults

    def _await_claim(self):
        """Faults must be suspended. A late claim of the other host can have fenced the owner."""
        for _ in range(MAX_DELAY_S):
            self.bucket.drain()
            self._supervise()
            claim = (self.owner.command("status")[1] or {}).get("claim")
            if claim == "held":
                return
            if claim == "lost":
                self.take_over(self.owner)
            kernel.sleep(2)
        raise Violation(f"3: the claim of {self.owner.name} is {claim} after the faults have stopped")

    def add_topic(self, name, partitions, settings):
        words = [word for key, value in settings.items() for word in ("--set", f"{key}={value}")]
        if settings.get("tierd.acks.durability") == "cache":  # A failed command may have created it.
            self.ledger.cached_topics.add(name)
        if self.owner.command("topics", "create", name, "--partitions", partitions, *words)[0] != 0:
            return
        if name not in (INPUT[0], _NOT_ARCHIVED):
            self.ledger.topics[name] = partitions
        if settings.get("tierd.acks.durability") == "bucket":
            self.ledger.durable_topics.add(name)

    # --- events: hosts -----------------------------------------------------------------------------------------------
    def stay_healthy(self, node):
        """Let the daemon recover from all faults. What it has acknowledged by then is soon in the bucket."""
        with self._without_faults():
            self._await_claim()
            kernel.sleep(self.rng.uniform(6, 8))  # slow responses and backoffs end
            self.await_cut(node)
        checks.require_same_as_disk(node)

    def write_last_record(self, node, place):
        """The WAL must get a single record of a quiet daemon, although no later one brings its partition into a cut."""
        with suppress(OSError):
            self.clients.produce(node, place, count=1)
            kernel.count("wal: last record")
        self.await_cut(node)

    def await_cut(self, node):
        on_disk = {record.value for record in checks.read_disk(node)}
        entries = [
            entry
            for entry, daemon in self.clients.acknowledged.items()
            if daemon is node.daemon or (entry.value in on_disk and not entry.is_transactional)
        ]
        kernel.sleep(node.settings[INTERVAL] / 1000 + checks.ALLOWANCE_S)
        archived = (entry for entry in entries if entry.topic != _NOT_ARCHIVED)
        self.ledger.promise(archived, f"which the healthy host {node.name} had had for long enough")
        for daemon, deleted in self._deletions:
            self.ledger.removed |= dict.fromkeys(deleted if daemon is node.daemon else (), "its deletion")

    def lose_host(self, node):
        node.crash()
        shutil.rmtree(node.data.parent, ignore_errors=True)
        self.take_over(node)

    def lose_healthy_host(self, node):
        self.stay_healthy(node)
        self.lose_host(node)

    def interrupt_recovery(self, node):
        self.lose_host(node)
        self._await_request(node, "put", self.rng.choice([".rsm-manifest", "partitions/"]), node.crash)
        self.rng.choice([self.lose_host, self.take_over])(node)

    def _await_request(self, node, operation, part, action):
        """Call *action* just before the next such request of *node*, unless there is none for a while."""
        interrupt, wake = self.bucket.before_send, kernel.waker()
        self.before(node, operation, part, lambda: wake() and action())
        kernel.wait(6)
        self.bucket.before_send = interrupt

    def fail_over(self, _):
        """The other host takes over, with the data of its last run or without."""
        self.rng.choice([self.take_over, self.lose_host])(self.other)

    def replace_frozen_owner(self, node):
        """It holds back a request, sometimes until its successor has deleted the objects around it."""
        request = self.rng.choice([("put", objects.FOLDER)] * 3 + [("put", objects.RECORD), ("list", "owner/")])
        self._await_request(node, *request, lambda: node.freeze(600))
        self.fail_over(node)
        self._supervise()
        if self.rng.random() < 0.5:
            self.upload_segments(self.owner)
            kernel.sleep(10)
        node.thaw()

    def clone(self, node):
        """The other host starts on a copy of the owner's disk, which is outdated by then."""
        other = self.other
        other.crash()
        shutil.rmtree(other.data.parent, ignore_errors=True)
        shutil.copytree(node.data.parent, other.data.parent, ignore=shutil.ignore_patterns("*.sock", "*-shm"))
        self.disks[other].sync_all()
        kernel.sleep(self.rng.uniform(0, 6))
        self.take_over(other)

    def restart(self, node):
        node.stop() if self.rng.random() < 0.4 else node.crash()
        if self.rng.random() < 0.3:
            self.disconnect(node)

    def crash_before_a_write(self, node):
        process = self.rng.choice([node.daemon, *node.processes])
        process.interrupt(self.rng.randrange(20), process.kill)
        process.wait(5)
        process.kill()

    def cut_power(self, node):
        """It may fail in the middle of a write, and again during the next startup."""
        ledger, rng = self.ledger, self.rng
        if rng.random() < 0.7:
            node.daemon.interrupt(rng.randrange(20), node.crash)
            node.daemon.wait(5)
        node.crash()
        durable = (entry for entry in self.clients.acknowledged if entry.topic not in ledger.cached_topics)
        values = {entry.value for entry in durable if not ledger.is_removable(entry)}
        acknowledged = {record: path for record, path in checks.read_disk(node).items() if record.value in values}
        self.lose_unflushed(node)
        if rng.random() < 0.3:
            power_cuts.interrupt_startup(node, rng)
            self.lose_unflushed(node)
        if rng.random() < 0.3:
            self.disconnect(node)
        node.start()
        if node.wait_until_ready(20):
            checks.require_replayed(node, acknowledged)
            power_cuts.require_no_report(node, ledger.cached_topics)

    def lose_unflushed(self, node):
        kernel.record(node.name, "loses power")
        node.reboot()
        self.ledger.waive_atomicity()
        checks.require_flushed(node, lambda: self.disks[node].cut_power(self.rng))

    def stop_writing_in_an_outage(self, node):
        """The last records of a partition are in a cut that fails, and no later append brings it into another."""
        self.bucket.unreachable.add(node.name)
        kernel.sleep(self.rng.uniform(1, 8))
        self._is_paused = True
        kernel.sleep(self.rng.uniform(1, 20))
        self.stay_healthy(node)
        self._is_paused = False

    def turn_wal_off_and_on(self, node):
        """A daemon without the setting still recovers from the WAL, and cleans it up."""
        if self.ledger.durable_topics:
            return
        self._is_paused = True
        self.stay_healthy(node)
        interval_ms, node.settings[INTERVAL] = node.settings[INTERVAL], 0
        self.rng.choice([self.restart, self.lose_host])(node)
        self._supervise()
        with suppress(OSError):
            self.clients.produce(node)
        kernel.sleep(self.rng.choice([1, 12]))
        self.check_copy()
        node.settings[INTERVAL] = interval_ms
        self.rng.choice([self.restart, self.lose_host])(node)
        self._is_paused = False

    # --- events: topics ----------------------------------------------------------------------------------------------
    def create_topic(self, _):
        rng, name = self.rng, f"t{next(kernel.ids)}"
        settings = {
            "internal.segment.bytes": rng.choice([600, 2_000, 100_000]),
            "tierd.archive.max.age.ms": rng.choice([8_000, _HOUR_MS, _HOUR_MS]),
            "tierd.delete.delay.ms": rng.choice([0, 5_000]),
            "local.retention.ms": rng.choice([1, 10_000]),
        }
        if rng.random() < self._durable_share:
            settings["tierd.acks.durability"] = "bucket"
        elif rng.random() < self._cached_share:
            settings["tierd.acks.durability"] = "cache"
        if rng.random() < 0.2:
            settings["retention.ms"] = self.ledger.retention_ms[name] = 20_000
        self.add_topic(name, rng.randint(1, 2), settings)

    def upload_segments(self, node):
        node.command("copy", "--roll", "--wait", "--timeout", "10s")

    def list_served(self, node, topic):
        """Return the committed entries that the daemon is known to have."""
        own = (entry for entry, daemon in self.clients.acknowledged.items() if daemon is node.daemon)
        return [entry for entry in (*own, *self.ledger.promised) if entry.topic == topic]

    def delete_records(self, node):
        place = self.clients.choose_place()
        served = [entry for entry in self.list_served(node, place[0]) if entry.partition == place[1]]
        if not served:
            return
        offset = self.rng.choice(served).offset + 1
        kernel.record(node.name, f"DeleteRecords {place} below {offset}")
        for entry in (entry for entry in self.ledger.of(*place) if (entry.offset or 0) < offset):
            entry.removed_by = _DELETE_RECORDS
        with suppress(OSError):
            kafka_client.delete_records(node, *place, offset)
            self._deletions.append((node.daemon, [entry for entry in served if entry.offset < offset]))

    def delete_records_before_a_head(self, node):
        """Only the WAL has the deletion, and the host may be lost then."""
        interrupt = self.bucket.before_send

        def delay_heads(process, operation, key, weight):
            if operation == "put" and key.startswith("tierd/partitions/"):
                kernel.sleep(_HEAD_DELAY_S)
            interrupt(process, operation, key, weight)

        self.bucket.before_send = delay_heads
        self.delete_records(node)
        kernel.sleep(node.settings[INTERVAL] / 1000 + 1)
        self.bucket.before_send = interrupt
        if self.rng.random() < 0.5:
            self.lose_host(node)

    def delete_topic(self, node):
        topic, _ = self.clients.choose_place()
        if len(self.ledger.topics) - len(self.ledger.deleted_topics) > 1:
            self.ledger.deleted_topics.add(topic)
            if node.command("topics", "delete", topic, "--yes")[0] == 0:
                self._deletions.append((node.daemon, self.list_served(node, topic)))

    def erase(self, node, topic=None):
        """If the command fails, the daemon may complete the erasure later."""
        ledger, topic = self.ledger, topic or self.clients.choose_place()[0]
        served = self.list_served(node, topic)
        ledger.erasing = topic
        code, result = node.command("erase", topic, "--yes", timeout_s=60)
        ledger.erasing = None
        stops = {row["partition"]: row["erased_to"] for row in result["partitions"]} if code == 0 else {}
        for entry in (entry for entry in ledger.entries.values() if entry.topic == topic):
            if code != 0 or (entry.offset or 0) < stops.get(entry.partition, 0):
                entry.removed_by = "an erasure"
        if code == 0:
            kernel.count("wal: completed erasure")
            ledger.removed |= dict.fromkeys(served, "its erasure")
            values = {entry.value for entry in served}
            checks.require_absent(self.bucket, lambda record: record.value in values, "it was erased")
            checks.require_absent_from_parts(self.bucket, values)

    # --- checks ------------------------------------------------------------------------------------------------------
    def _note_object(self, operation, key):
        """An object that every successor will find is a promise too: of its records, and of its deletions."""
        is_stored = operation == "put" and key.startswith(objects.FOLDER) and key in objects.list_keys(self.bucket)
        if not (is_stored and objects.is_of_newest_claim(self.bucket, key)):
            return
        ledger = self.ledger
        entries = (ledger.entries[record.value] for record in objects.read_records(self.bucket, [key]))
        ledger.monitor.require(entries, f"which was in {key}", may_be_in_wal=True)
        starts = objects.read_log_starts(self.bucket, key)
        acknowledged = (entry for entry in ledger.entries.values() if entry.offset is not None)
        requested = (entry for entry in acknowledged if entry.removed_by == _DELETE_RECORDS)
        deleted = [one for one in requested if one.offset < starts.get((one.topic, one.partition), 0)]
        if not ledger.logged_deletions.keys() >= set(deleted):
            ledger.logged_deletions |= dict.fromkeys(deleted, f"its deletion, which {key} has")
            recover = self._choose_recovery(self.bucket.snapshot())
            kernel.spawn(partial(ledger.check, recover), self._process)

    def _choose_recovery(self, bucket):
        return partial(self.rng.choice([recoveries.restore, recoveries.restore, recoveries.replay]), bucket)

    def check_copy(self):
        """Recover as if both hosts were lost now."""
        local = {entry.value for entry in self.ledger.of(_NOT_ARCHIVED, 0)}
        checks.require_absent(self.bucket, lambda record: record.value in local, "its topic is not archived")
        self.ledger.check(self._choose_recovery(self.bucket.snapshot()))

    def _check_live_bucket(self):
        self.ledger.check(self._choose_recovery(self.bucket), may_fail=True)

    def _check_damaged_copy(self):
        copy = self.bucket.snapshot()
        if objects.damage_some(self.rng, copy):
            self.ledger.check(self._choose_recovery(copy), is_damaged=True)

    def note_wal_damage(self):
        self.bucket.observers.remove(self._note_object)
        self.ledger.monitor.note_wal_damage()

    def note_lost_commits(self, commits, damaged_keys):
        """The owner has recovered from damaged objects. It reports no gap if segments have all their records."""
        if checks.reports_lost_commits(self.owner):
            self.ledger.lost_commits |= {(group, offset) for key, group, offset in commits if key in damaged_keys}

    def finish(self):
        """The clients and the faults must have stopped."""
        node, ledger = self.owner, self.ledger
        self.other.crash()
        commits = objects.read_commits(self.bucket)
        if damaged := objects.damage_some(self.rng, self.bucket) if self.rng.random() < 0.3 else []:
            self.note_wal_damage()
        if is_lost := self.rng.random() < 0.6:
            self.lose_host(node)
        self._await_claim()
        if damaged and is_lost:
            self.note_lost_commits(commits, damaged)
        kernel.sleep(TRANSACTION_TIMEOUT_S + 2)
        gaps = node.command("gaps", "list")[1]
        accept_gaps(node, gaps)
        ledger.gaps.add_gaps(gaps)
        for place in sorted({(row["topic"], row["partition"]) for row in gaps}):
            self.clients.produce(node, place)  # a consumer in a gap at the end of a log waits for the next record
        check = partial(ledger.check, is_damaged=bool(damaged) and is_lost)
        check(partial(recoveries.consume, node, list(ledger.transactions), INPUT))
        checks.require_cleanup(node)
        self.key_eraser.finish(node)
        check(partial(recoveries.restore, self.bucket.snapshot()))
        if (report := readers.verify(self.bucket.snapshot()))["verdict"] == "FAILURE":
            raise Violation(f"4: verify fails, although all losses are accepted: {report}")


EVENTS = (
    *[Scenario.lose_host, Scenario.replace_frozen_owner, Scenario.fail_over, Scenario.cut_power, Scenario.erase] * 2,
    Scenario.lose_healthy_host,
    Scenario.stay_healthy,
    Scenario.interrupt_recovery,
    Scenario.clone,
    Scenario.restart,
    Scenario.crash_before_a_write,
    Scenario.kill_tierer,
    Scenario.freeze,
    Scenario.disconnect,
    *[Scenario.stop_writing_in_an_outage] * 2,
    Scenario.turn_wal_off_and_on,
    Scenario.create_topic,
    Scenario.upload_segments,
    Scenario.delete_records,
    *[Scenario.delete_records_before_a_head] * 2,
    Scenario.delete_topic,
)


def run(rng, root):
    Scenario(rng, root).run()
