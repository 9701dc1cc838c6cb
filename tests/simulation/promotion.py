"""Promotes a mirror whose source is lost, and writes to it. The scenario then compares all readers with the ledger.

The ledger has one record for each offset, so this promotion keeps them all. `applications/promotion.py` has the cut.
"""

from simulation import kafka_client
from simulation.kafka.formats import Batch, Record
from simulation.kernel import Violation, kernel
from simulation.ledger import Entry
from simulation.own_scenario import Transaction
from simulation.reports import copy_everything
from simulation.watch_ledger import qualify

_EXIT_REFUSED = 4
_MAX_OPEN_TRANSACTIONS = 3
_MAX_APPENDED_BYTES = 700
"""Three batches, their two markers, and those of the open transactions."""


class Promotion:
    def __init__(self, rng, node, ledger):
        self._rng, self._node, self._ledger = rng, node, ledger
        self._loses_disk = rng.random() < 0.25

    def run(self):
        node, ledger = self._node, self._ledger
        kernel.count("promotion from the bucket" if self._loses_disk else "promotion")
        before = {(row["topic_id"], row["partition"]): row for row in self._list_partitions()}
        ledger.own_bytes = _MAX_APPENDED_BYTES
        ledger.allow_compaction()
        self._start()
        ledger.abandoned.update(ledger.sources)
        kernel.sleep(2)
        rows = self._list_partitions()
        ends = {}
        for row in rows:
            ends[row["topic_id"], row["partition"]] = self._check_end(
                row, before.get((row["topic_id"], row["partition"]))
            )
        written = [self._write(row) for row in rows]
        for row in self._rng.sample(rows, min(len(rows), 1)):
            written += [self._write_transaction(row, commit=commit) for commit in (False, True)]
        kernel.sleep(1)
        code, result = copy_everything(node, "60s")
        if code != 0:
            raise Violation(f"3: the promoted mirror does not archive everything: {result}")
        ledger.report_archived(written, "`tierd copy` after the promotion")
        ledger.report_held(node.held, "the promoted mirror's disk")
        for row in rows:
            history = qualify(row["topic"], row["topic_id"])
            partition = ledger.sources[history].partitions[row["partition"]]
            ledger.report_stable(history, partition, ends[row["topic_id"], row["partition"]])

    def _list_partitions(self):
        return [row for row in self._node.observe()["partitions"] if not row["topic"].startswith("__")]

    def _start(self):
        """Own mode must refuse the directory without the flag. An interrupted promotion is repeated."""
        rng, node = self._rng, self._node
        node.stop() if rng.random() < 0.4 else node.crash()
        if self._loses_disk:
            node.wipe()
        else:
            node.start()
            if node.wait_until_ready() or node.daemon.exit_code != _EXIT_REFUSED:
                raise Violation(f"6: own mode does not refuse a mirror's directory: {node.daemon.err}")
        flags = ["--promote", "--no-consistent", *(["--recover", "--take-over"] if self._loses_disk else [])]
        if not self._loses_disk and rng.random() < 0.4:
            node.start(*flags)
            node.wait_until_ready(rng.uniform(0, 0.6))
        node.start(*flags)
        if not node.wait_until_ready():
            raise Violation(f"3: the mirror cannot be promoted: {node.daemon.err}")

    def _find_fetched_end(self, row, before):
        """A mirror whose disk has lost its newest records may not have fetched them again. They are then a gap."""
        end = before["log_end"]
        if not self._ledger.has_lost_files:
            return end
        partition = self._ledger.sources[qualify(row["topic"], row["topic_id"])].partitions[row["partition"]]
        source_end = max((batch.stop for batch in partition.appended), default=0)
        return next((stop for start, stop in row["gaps"] if start <= end < stop <= source_end), end)

    def _check_end(self, row, before):
        """Only the markers of open transactions may follow the mirrored records. Return the least end of those."""
        if before is None:
            return 0
        end = (before["copied_to"] or 0) if self._loses_disk else before["log_end"]
        if not end <= row["log_end"] <= self._find_fetched_end(row, before) + _MAX_OPEN_TRANSACTIONS:
            raise Violation(f"2: after the promotion, {row} does not continue the mirror's log: {before}")
        if row["last_stable"] != row["log_end"]:
            raise Violation(f"2: after the promotion, a transaction is still open: {row}")
        return end

    def _create_entry(self, row, name):
        history, value = qualify(row["topic"], row["topic_id"]), b"%s%d" % (name, row["partition"])
        entry = Entry(history, row["partition"], value, self._ledger.identify(history, value), kernel.now_ms)
        entry.run_started_ms = kernel.now_ms
        return self._ledger.add(entry)

    def _produce(self, row, entry, transactional_id=None, **fields):
        record = Record(0, entry.timestamp_ms, entry.key, entry.key)
        batch = Batch(base=0, stop=1, leader_epoch=0, records=(record,), max_timestamp_ms=entry.timestamp_ms, **fields)
        try:
            entry.offset = kafka_client.produce(self._node, row["topic"], row["partition"], batch, transactional_id)
        except OSError as error:
            raise Violation(f"3: the promoted mirror rejects {entry}: {error}") from error

    def _write(self, row):
        self._produce(row, entry := self._create_entry(row, b"promoted"))
        entry.is_stable = True
        if entry.offset != row["log_end"]:
            raise Violation(f"2: {entry} does not continue the log, which ended at {row['log_end']}")
        return entry

    def _write_transaction(self, row, *, commit):
        """Its producer id must be none of the source's."""
        transaction = Transaction(self._node)
        entry = self._create_entry(row, b"committed" if commit else b"aborted")
        entry.transaction, entry.is_transactional = transaction, True
        name, fields = transaction.begin_batch(row["topic"], row["partition"], [entry])
        self._produce(row, entry, name, **fields)
        entry.is_stable = entry.is_committed = transaction.end(commit=commit)
        kernel.sleep(1)  # the marker follows the response
        return entry
