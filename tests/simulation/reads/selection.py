"""The filters of `cat`, `export` and `replay`."""

import math
import re
from dataclasses import dataclass, fields

from simulation.kernel import kernel
from simulation.reads.conditions import Condition, choose_condition


@dataclass
class Selection:
    """The fields are named after the options."""

    partition: int | None = None
    since: int | None = None
    until: int | None = None
    from_offset: int | None = None
    to_offset: int | None = None
    key: str | None = None
    grep: str | None = None
    isolation: str | None = None
    where: Condition | None = None
    latest_per_key: bool = False

    @classmethod
    def choose(cls, rng, topic):
        """Return one or two kinds of filter, with bounds at or next to the records of *topic*."""
        self = cls(isolation=rng.choice([None, None, None, "read_uncommitted"]))
        by_partition = topic.read(is_committed=self.is_committed).records
        records = [record for found in by_partition.values() for record in found]
        if len(by_partition) > 1 and rng.random() < 0.2:
            self.partition = rng.choice(list(by_partition))
        kinds = rng.choices(["time", "offset", "key", "grep"], [6, 3, 2, 0.5], k=rng.choice([1, 1, 2]))
        if "time" in kinds:
            self.since, self.until = _choose_range(rng, lambda: choose_time(rng, topic.archive, records))
        if "offset" in kinds:
            stop = max(offsets.stop for offsets in topic.offsets.values())
            self.from_offset, self.to_offset = _choose_range(rng, lambda: rng.randint(0, stop + 2))
        if "key" in kinds and records:
            self.key = rng.choice(records).key.decode()
        if "grep" in kinds:
            self.grep = "[0-3]$"
        return self

    @classmethod
    def choose_search(cls, rng, topic):
        """Return `--where`, `--latest-per-key` or both, often with other filters."""
        self = cls.choose(rng, topic) if rng.random() < 0.5 else cls()
        self.latest_per_key = rng.random() < 0.75
        if self.latest_per_key:
            self.isolation = None
        records = [record for found in topic.read().records.values() for record in found]
        if records and (not self.latest_per_key or rng.random() < 0.4):
            self.where = choose_condition(rng, records)
        return self

    @property
    def is_committed(self):
        return self.isolation is None

    @property
    def words(self):
        return [word for words in self._list_options() for word in words]

    def _list_options(self):
        for item in fields(self):
            option = f"--{item.name.replace('_', '-')}"
            value = getattr(self, item.name)
            if value is True:
                yield (option,)
            elif value is not None and value is not False:
                yield option, value

    def count(self, command):
        for option, *_ in self._list_options():
            kernel.count(f"{command} {option}")

    def depends_on(self, partition, record):
        """Whether the result may be wrong without *record*, which may also be an entry of the ledger."""
        return self._covers(partition, record) and (self.latest_per_key or self._matches(partition, record))

    def _covers(self, partition, record):
        return (
            self.partition in (None, partition)
            and _is_in_range(record.timestamp_ms, self.since, self.until)
            and _is_in_range(record.offset, self.from_offset, self.to_offset)
            and self.key in (None, record.key.decode())
        )

    def _matches(self, partition, record):
        text = (record.value or b"").partition(b"@")[0].decode()
        if self.grep is not None and not re.search(self.grep, text):
            return False
        return self.where is None or self.where.holds(partition, record, text)

    def apply(self, topic, end_offsets=None):
        """Return the selected records of the reference, by partition. A partition without an end offset has none."""
        covered = {}
        for partition, records in topic.read(is_committed=self.is_committed).records.items():
            end = math.inf if end_offsets is None else end_offsets.get(partition, 0)
            covered[partition] = [one for one in records if one.offset < end and self._covers(partition, one)]
        if self.latest_per_key:
            covered = _keep_latest(covered)
        return {number: [one for one in found if self._matches(number, one)] for number, found in covered.items()}


def _keep_latest(by_partition):
    """Among the last records of a key in each partition, all with the latest timestamp stay."""
    last = {(partition, record.key): record for partition, records in by_partition.items() for record in records}
    latest_ms = {}
    for (_, key), record in last.items():
        latest_ms[key] = max(record.timestamp_ms, latest_ms.get(key, -1))

    def is_in_state(partition, record):
        is_latest = record.timestamp_ms == latest_ms[record.key] or record.timestamp_ms < 0
        return last[partition, record.key] is record and is_latest and record.value is not None

    return {number: [one for one in found if is_in_state(number, one)] for number, found in by_partition.items()}


def choose_time(rng, archive, records):
    """Return a time at a record's timestamp, or shortly before the copy was made, where the archive ends."""
    if records and rng.random() < 0.8:
        times_ms = sorted({record.timestamp_ms for record in records})
        times_ms = rng.choice([times_ms, times_ms, times_ms[:8], times_ms[-8:]])  # outliers stretch the time bounds
        return rng.choice(times_ms) + rng.choice([0, 0, 0, 1, -1, rng.randint(-2_000, 2_000)])
    return archive.time_ms - rng.randint(0, rng.choice([5_000, 40_000]))


def _choose_range(rng, choose_bound):
    first, second = sorted([choose_bound(), choose_bound()])
    return rng.choice([(first, None), (second, None), (None, first), (None, second), (first, second + 1)])


def _is_in_range(value, start, stop):
    return (start is None or start <= value) and (stop is None or value < stop)
