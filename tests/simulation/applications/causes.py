"""The events of a scenario for which a recovery may name a group as inexact."""

import json
import math
from typing import NamedTuple

import zstandard

from simulation.reads.cuts import CLOCK_SKEW_MS
from tierd.remote.format.group_offsets import parse_kafka_groups

COMMITS_FOLDER = "tierd/kafka/commits/"


class _Point(NamedTuple):
    """A file of the commit history states that a partition ended at *offset* at *time_ms*."""

    time_ms: int
    offset: int
    stored_ms: int


class Causes:
    def __init__(self, brokers):
        self._brokers = brokers
        self.denied_ms = math.inf
        """Since when tierd may not read `__consumer_offsets`."""
        self.damaged_ms = math.inf
        """When a file of the commit history was first lost."""
        self.hanging_ms = {}
        """By group, when a transaction with its offsets began to hang."""

    @property
    def has_broken_history(self):
        return min(self.denied_ms, self.damaged_ms) < math.inf

    def find(self, archive, recovery, row):
        """Return the cause for a *row* of `inexact_groups`, or None."""
        group, cut = row["group"], recovery.cut
        match row["reason"]:
            case "hanging_transaction" if self.hanging_ms.get(group, math.inf) < cut["time_ms"]:
                return "hanging transaction"
            case "translation" if recovery.has_earlier_run:
                return "earlier replay"
            case "no_history" if self.denied_ms < archive.time_ms:
                return "denied"
            case "no_history" if self.damaged_ms <= archive.time_ms:
                return "damaged history"
            case "no_history" if self._was_compacted_unread(archive, group, cut):
                return "compaction"
            case "no_history" if cut["groups_ms"] < _find_first_snapshot_ms(archive.bucket.store):
                return "cut before the first snapshot"
        return None

    def _was_compacted_unread(self, archive, group, cut):
        """Whether Kafka has compacted commits from the time of the cut before they were in the bucket."""
        partition = self._brokers.offsets.find_partition(group)
        points = list(_read_points(archive.bucket.store, partition.number))
        for cleaned_ms, stop in self._brokers.cleanings[partition]:
            last = max((point for point in points if point.stored_ms < cleaned_ms), default=_Point(0, 0, 0))
            resumed_ms = min((point.stored_ms for point in points if point.offset >= stop), default=math.inf)
            has_cut = last.time_ms < cut["time_ms"] and cut["groups_ms"] - CLOCK_SKEW_MS < resumed_ms
            if last.offset < stop and has_cut:
                return True
        return False


def _read_points(store, number):
    for info in store.list(COMMITS_FOLDER):
        lines = zstandard.ZstdDecompressor().stream_reader(store.get(info.key)).read().splitlines()
        for partition, (offset, _), time_ms in json.loads(lines[0])["points"]:
            if partition == number:
                yield _Point(time_ms, offset, info.modified_ms)


def _find_first_snapshot_ms(store):
    keys = (info.key for info in store.list("tierd/kafka/groups/"))
    return min((parse_kafka_groups(store.get(key), key).offsets.taken_ms for key in keys), default=-math.inf)
