"""Runs `tierd erase --key` among the faults of a scenario, and checks guarantee 31.

31. Once an erasure of keys has succeeded, no read, object, old version or file of the owner has their records, and no
    owner uploads them again. An interrupted one that the owner or the bucket knows of is completed. Guarantees 1, 2 and
    7 cover all other records, including later ones with those keys.
"""

import math
import re
from abc import ABC, abstractmethod
from collections import defaultdict

from simulation import key_erasure_ledger as stored
from simulation import readers
from simulation.kernel import Violation, kernel
from simulation.key_erasure_ledger import KeyErasure, MirrorKeyErasure, WatchKeyErasure
from simulation.progress import accept_gaps
from simulation.wal.clients import Clients
from simulation.watch_ledger import qualify

_COMMANDS = 6
_POLL_S = 5
_POLLS = 24
_ADVICE = re.compile(r"`tierd erase ([^ `]+\.[^ `]+)`")


def install(rng):
    KeyEraser.rng = rng
    Clients.keys = b"k0", b"k1", b"k2"


class KeyEraser(ABC):
    """Does nothing by itself unless the seed sets `rng`. A subclass knows the ledger of one kind of scenario."""

    rng = None
    requested = frozenset()
    """The topics and keys of all commands of the seed."""
    erasure_class = KeyErasure
    may_crash = True

    def __init__(self, scenario):
        self._scenario, self._ledger, self._bucket = scenario, scenario.ledger, scenario.bucket
        self._send, self._bucket.send = self._bucket.send, self._check_request

    def start(self):
        """Return the actors."""
        return [] if self.rng is None else [self._scenario.repeat(self.rng.choice([3, 10]), self.erase_any)]

    def erase_any(self):
        rng = self.rng
        if len(self._ledger.key_erasures) >= _COMMANDS or not (nodes := self._list_nodes()):
            return
        node = rng.choice(nodes) if rng.random() < 0.2 else max(nodes, key=lambda node: node.started_ms)
        if rng.random() < 0.25:
            kernel.spawn(lambda: self._interrupt(node, node.daemon))
        self._erase_some(node)

    def _erase_some(self, node):
        rng = self.rng
        if entries := self._list_served(node):
            topic = rng.choice(entries).topic
            keys = {entry.key for entry in rng.choices([one for one in entries if one.topic == topic], k=2)}
            self.erase(node, topic.partition(".")[0], sorted(keys)[: rng.choice([1, 1, 2])])

    def _interrupt(self, node, daemon):
        if self.rng.random() < 0.5:
            daemon.interrupt(self.rng.randrange(30), lambda: self._crash(node, daemon))
        else:
            kernel.sleep(self.rng.uniform(0, 1.5))
            self._crash(node, daemon)

    def _crash(self, node, daemon):
        is_erasing = any(erasure.ended_ms is None for erasure in self._ledger.key_erasures)
        if self.may_crash and node.daemon is daemon and is_erasing:
            kernel.record(node.name, "crashes during an erasure of keys")
            for process in node.processes:
                process.kill()

    def _list_nodes(self):
        return [node for node in self._scenario.nodes if node.is_ready]

    @abstractmethod
    def _list_served(self, node):
        """Return entries that the daemon or its bucket is known to have."""

    def _iter_files(self, node):
        return stored.iter_files(node.data.parent, node.runtime)

    def _read_stops(self, rows):
        return {(row["topic"], row["partition"]): row["erased_to"] for row in rows}

    def erase(self, node, topic, keys):
        """Return the exit code."""
        erasure = self.erasure_class(topic, keys, node.name, node.daemon)
        erasure.served = list(filter(erasure.names, self._list_served(node)))
        self._ledger.key_erasures.append(erasure)
        KeyEraser.requested |= {(topic, key) for key in keys}
        known = stored.read_journal(node)
        options = (f"--key={key.decode()}" for key in keys)
        code, result = node.command("erase", topic, *options, "--yes", timeout_s=None)  # a day may pass
        erasure.ended_ms = kernel.now_ms
        if result is not None:
            erasure.stops = self._read_stops(result["partitions"])
        if node.daemon is erasure.daemon:
            erasure.ids = stored.read_journal(node).keys() - known.keys()
        kernel.count(f"erasure of keys: {'succeeded' if code == 0 else 'failed'}")
        for row in (row for row in (result or {}).get("remaining", ()) if row["failed"]):
            kernel.record(node.name, f"not erased: {row['where']}: {row['detail']}")
        if code == 0:
            self._note_erased(erasure)
            self._require_absent(erasure, stored.iter_objects(self._bucket.store), "at its success")
            if node.daemon is erasure.daemon and node.is_running:
                self._require_absent(erasure, self._iter_files(node), "at its success")
                self._require_unread(erasure, node)
        return code

    def _note_erased(self, erasure):
        erasure.erased_ms = kernel.now_ms
        for entry in erasure.served:
            entry.is_erased = True

    def _require_absent(self, erasure, places, when):
        for name, raw in places:
            if entry := erasure.find_in(raw):
                raise Violation(f"31: {name} has {entry} despite {erasure}, {when}")

    def _require_unread(self, erasure, node):
        values = {entry.value.partition(b"@")[0] for entry in erasure.served}
        if values and node.is_ready:
            partitions = 1 + max(entry.partition for entry in erasure.served)
            if found := values.intersection(readers.fetch(node, {erasure.topic: partitions}).records.values()):
                raise Violation(f"31: {node.name} serves {min(found)} despite {erasure}")

    def _check_request(self, operation, key, effect):
        """A replaced owner may still write, until it notices the takeover. `finish` requires that this is removed."""
        if operation != "put" or not self._ledger.key_erasures:
            return self._send(operation, key, effect)
        process = kernel.task.process
        node = next((node for node in self._scenario.nodes if process in node.processes), None)
        complete = (one for one in self._ledger.key_erasures if node and one.erased_ms is not None)
        known = [one for one in complete if node.daemon is one.daemon or node.started_ms > one.erased_ms]

        def put():
            result = effect()
            for erasure in known:
                if entry := erasure.find_in(self._bucket.store.get(key)):
                    kernel.fail(f"31: {process.name} uploads {entry} in {key} despite {erasure}")
            return result

        return self._send(operation, key, put)

    def finish(self, owner):
        """The faults must have stopped, the losses must be accepted, and a day must have passed with a sweep."""
        if self.rng is not None:
            self._erase_some(owner)  # most commands among the faults fail
        if not self._ledger.key_erasures:
            return
        records = self._await_completion(owner)
        for erasure in self._ledger.key_erasures:
            if erasure.erased_ms is None and not erasure.ids.isdisjoint(records):
                kernel.count("erasure of keys: completed by a daemon")
                self._note_erased(erasure)
            if erasure.erased_ms is not None:
                self._require_absent(erasure, stored.iter_objects(self._bucket.store), "in the end")
                self._require_absent(erasure, self._iter_files(owner), "in the end")
                self._require_unread(erasure, owner)

    def _await_completion(self, owner):
        """Return the bucket's records. The operator erases ended histories and accepts gaps, if warnings ask."""
        for _ in range(_POLLS):
            journal, records = stored.read_journal(owner), stored.read_records(self._bucket.store)
            if journal == records and all(records.values()):
                return records
            kernel.sleep(_POLL_S)
            warnings = owner.command("status")[1]["warnings"] or ()
            for history in _ADVICE.findall(" ".join(warnings)):
                self._erase_history(owner, history)
            if any(text.startswith("the erasure") and text.endswith("`tierd gaps list`") for text in warnings):
                self._accept_gaps(owner)
        raise Violation(f"31: {owner.name} has the erasures {journal}, and the bucket {records}: {warnings}")

    def _accept_gaps(self, owner):
        if rows := [row for row in owner.command("gaps", "list")[1] if not row["accepted"]]:
            for row in rows:
                topics = (topic for topic in self._ledger.topics if topic.partition(".")[0] == row["topic"])
                self._ledger.accepted_losses.update(f"{topic}-{row['partition']}" for topic in topics)
            accept_gaps(owner, rows)
            self._scenario.pass_day()

    def _erase_history(self, owner, history):
        kernel.count("erasure of keys: followed advice")
        for partition in range(self._ledger.topics.get(history, 0)):
            self._ledger.deleted_below[history, partition] = math.inf
        owner.command("erase", history, "--yes")
        self._scenario.pass_day()


class OwnKeyEraser(KeyEraser):
    def _list_served(self, node):
        topics = self._scenario.list_shared_topics()
        entries = self._ledger.entries.values()
        return [one for one in entries if one.topic in topics and (one.archived_by or one.value in node.held)]

    def _crash(self, node, daemon):
        """Only some scenarios have a supervisor."""
        super()._crash(node, daemon)
        kernel.call_later(2, lambda: kernel.spawn(lambda: self._restart(node, daemon), self._scenario._process))

    def _restart(self, node, daemon):
        if node.daemon is daemon and not (node.is_running or node.is_down) and node.data.exists():
            node.start()


class WalKeyEraser(KeyEraser):
    def _list_nodes(self):
        return [node for node in super()._list_nodes() if node is self._scenario.owner]

    def _list_served(self, node):
        return [entry for topic in self._ledger.topics for entry in self._scenario.list_served(node, topic)]

    def _note_erased(self, erasure):
        super()._note_erased(erasure)
        self._ledger.removed |= dict.fromkeys(erasure.served, str(erasure))


class MirrorKeyEraser(KeyEraser):
    erasure_class = MirrorKeyErasure

    def _list_nodes(self):
        return [node for node in super()._list_nodes() if node is self._scenario.mirror]

    def _list_served(self, node):
        return [entry for entry in self._ledger.entries.values() if entry.archived_by or entry in node.held]

    def _read_stops(self, rows):
        ledger, stops = self._ledger, defaultdict(int)
        for row in rows:
            source = ledger.sources[ledger.add_history(row["topic"], row["topic_id"])]
            for place in ((history, row["partition"]) for history in ledger.list_possible_histories(source)):
                stops[place] = max(stops[place], row["erased_to"])
        return stops

    def erase(self, node, topic, keys):
        """Without a report, the source's offsets limit what the daemon may have erased."""
        code, ledger = super().erase(node, topic, keys), self._ledger
        if (erasure := ledger.key_erasures[-1]).stops is None:
            erasure.stops = {
                (history, partition.number): max((batch.stop for batch in partition.appended), default=0)
                for source in ledger.cluster.topics
                for history in ledger.list_possible_histories(source)
                for partition in source.partitions
            }
        return code


class WatchKeyEraser(KeyEraser):
    """Kafka's files and the pins keep the records, and a node may serve them from there."""

    erasure_class = WatchKeyErasure

    def _list_served(self, node):
        self._ledger.follow_cluster()
        return list(self._ledger.entries.values())

    def _iter_files(self, node):
        return stored.iter_files(node.state, node.runtime)

    def _read_stops(self, rows):
        return {(qualify(row["topic"], row["topic_id"]), row["partition"]): row["erased_to"] for row in rows}

    def _require_unread(self, erasure, node):
        """The checker reads the archive."""

    def finish(self, _):
        """The operator repeats each command, and erases the topics that no leader can rewrite."""
        if self.rng is None:
            return
        nodes = self._scenario.nodes
        self._erase_some(nodes[0])
        self._scenario.pass_day()
        for topic in sorted({erasure.topic for erasure in self._ledger.key_erasures}):
            keys = sorted(key for name, key in self.requested if name == topic)
            if self.erase(node := self.rng.choice(nodes), topic, keys) != 0:
                for history in sorted(set(_ADVICE.findall(node.last_output))):
                    self._erase_history(node, history)
                if self.erase(node, topic, keys) != 0:
                    raise Violation(f"31: without faults, {self._ledger.key_erasures[-1]} fails: {node.last_output}")
        self._scenario.pass_day()
        for _ in range(_POLLS):
            kernel.sleep(_POLL_S)
            if all((records := stored.read_records(self._bucket.store)).values()):
                break
        else:
            raise Violation(f"31: the erasures do not complete: {records}")
        for erasure in (one for one in self._ledger.key_erasures if one.erased_ms is not None):
            self._require_absent(erasure, stored.iter_objects(self._bucket.store), "in the end")
            for node in nodes:
                self._require_absent(erasure, self._iter_files(node), "in the end")


class VersionsKeyEraser(KeyEraser):
    def _list_served(self, node):
        return self._ledger.list_archived(kernel.now_ms)

    def erase_in(self, node, topic, *, is_intact):
        """The topic must not expire. `--as-of` may then lack its other records too, if it reports them."""
        if not node.is_ready:
            return
        key, before = self.rng.choice(Clients.keys), readers.read(self._bucket.snapshot(), [topic]).records
        code = self.erase(node, topic, [key])
        for entry in (entry for entry in self._ledger.entries.values() if entry.topic == topic):
            entry.damaged_by = "the erasure of a key"
            if self._ledger.may_have_erased_key(entry):
                entry.removed_by = "the erasure of its key"
        after = readers.read(self._bucket.snapshot(), [topic]).records
        lost = [value for _, value in before.items() - after.items() if self._ledger.entries[value].removed_by is None]
        if lost and is_intact:
            raise Violation(f"1: {self._ledger.key_erasures[-1]} has removed {min(lost)}")
        if code != 0 and is_intact and not self._bucket.store.is_locked:
            raise Violation(f"31: without faults, {self._ledger.key_erasures[-1]} fails: {node.last_output}")
