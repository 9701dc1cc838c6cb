"""Logs that are written as text, such as `p x / X+ p`, and what a reader must return after some offsets are lost.

Each word is a batch with one offset. `p` is a plain record, and another letter is a record in a transaction of that
producer. `X+` commits the transaction of producer `x`, and `X-` aborts it. `/` starts a segment.
"""

import time
from collections import Counter
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from itertools import accumulate, pairwise

from kit.builders.plugin_bucket import EPOCH
from tierd.storage.format.batch import ControlType, encode_batch, encode_control_batch
from tierd.storage.format.batch_header import TRANSACTIONAL
from tierd.storage.format.records import Record
from tierd.storage.log.log import Log


@dataclass(frozen=True)
class ScriptedLog:
    text: str

    @property
    def words(self) -> list[str]:
        return self.text.replace("/", " ").split()

    @property
    def segments(self) -> list[tuple[int, int]]:
        return list(pairwise(accumulate((len(part.split()) for part in self.text.split("/")), initial=0)))

    def encode(self) -> Iterator[bytes]:
        """Yield the batches. The value of each record is its offset."""
        now_ms = int(time.time() * 1000)
        sequences = Counter[str]()
        for offset, word in enumerate(self.words):
            records = [Record(offset, now_ms, None, b"%d" % offset)]
            producer = {"producer_id": ord(word[0].lower()), "producer_epoch": 0, "leader_epoch": EPOCH}
            if word == "p":
                yield encode_batch(records, leader_epoch=EPOCH)
            elif word.islower():
                yield encode_batch(records, base_sequence=sequences[word], attributes=TRANSACTIONAL, **producer)
                sequences[word] += 1
            else:
                kind = ControlType.COMMIT if word.endswith("+") else ControlType.ABORT
                yield encode_control_batch(offset, kind, timestamp_ms=now_ms, coordinator_epoch=0, **producer)

    def append_to(self, log: Log) -> None:
        """Write the batches, and close every segment."""
        ends = {stop for _, stop in self.segments}
        for batch in self.encode():
            log.append(memoryview(bytearray(batch)), now_ms=int(time.time() * 1000), internal=True, in_transaction=True)
            if log.log_end in ends:
                log.roll()

    def list_cut(self, lost: Collection[int]) -> list[int]:
        """Return the remaining records whose transaction is still open at a later offset that is *lost*."""
        return [
            offset
            for offset, marker in self._pair_with_markers()
            if offset not in lost and any(offset < missing <= marker for missing in lost)
        ]

    def list_committed(self, without: Collection[int] = ()) -> list[int]:
        words = [*self.words, "open"]
        plain = [offset for offset, word in enumerate(words) if word == "p"]
        committed = [offset for offset, marker in self._pair_with_markers() if words[marker].endswith("+")]
        return sorted({*plain, *committed}.difference(without))

    def _pair_with_markers(self) -> Iterator[tuple[int, int]]:
        """Yield the offset of each transactional record, with that of its marker or else of the log end."""
        words = self.words
        for offset, word in enumerate(words):
            if word.islower() and word != "p":
                markers = (at for at in range(offset, len(words)) if words[at][0] == word.upper())
                yield offset, next(markers, len(words))
