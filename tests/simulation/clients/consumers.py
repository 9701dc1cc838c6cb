"""`read_committed` consumers, which compare every response with the ledger."""

from simulation import kafka_client
from simulation.kernel import Violation, kernel

_MAX_BYTES = (1, 200, 700, 1 << 16)
_NEW_SESSION = 0, 0
_EMPTY_RESPONSES = 5


class Consumers:
    """Nothing may be produced during a call. Retention, compaction and eviction continue."""

    def __init__(self, connection, ledger, rng):
        self._connection, self._ledger, self._rng = connection, ledger, rng
        self._session = _NEW_SESSION
        self._positions = {}
        self._sent_positions = {}

    def find_start(self, place):
        return self._connection.call(self._find_start, place)

    def _find_start(self, node, place):
        self._ledger.check_log_start(place, start := kafka_client.earliest_offset(node, *place))
        return start

    def read_everything(self):
        for place in self._ledger.places:
            self._ledger.check_final_values("a consumer", place, self.read_from(place, 0))
        self.check_groups()

    def read_from(self, place, offset):
        return self._connection.call(self._read_from, place, offset)

    def _read_from(self, node, place, offset):
        offset = max(offset, self._find_start(node, place))
        max_bytes, records, empty_responses = self._rng.choice(_MAX_BYTES[1:]), [], 0
        while offset < self._ledger.logs[place].last_stable and empty_responses < _EMPTY_RESPONSES:
            fetched = self._fetch(node, place, offset, max_bytes)
            empty_responses += fetched.next_offset == offset
            records += fetched.records
            offset = fetched.next_offset
        self._require_end(place, offset)
        return records

    def _require_end(self, place, offset):
        """Responses are empty if compaction has removed the last batches, but also while the bucket is slow."""
        try:
            self._ledger.check_records("Fetch", place, [], offset)
        except Violation as violation:
            raise BlockingIOError(str(violation)) from None

    def _fetch(self, node, place, offset, max_bytes):
        fetched = kafka_client.fetch_committed(node, *place, offset, max_bytes)
        self._check_response(node, place, offset, fetched)
        return fetched

    def _check_response(self, node, place, offset, fetched):
        kernel.count("checked Fetch response")
        kernel.record("consumer", f"{place} [{offset}, {fetched.next_offset}) of {fetched.last_stable}", "detail")
        log = self._ledger.logs[place]
        if fetched.last_stable > log.last_stable:  # retention may have passed an open transaction
            self._find_start(node, place)
        if log.last_stable < min(fetched.last_stable, log.end):
            raise Violation(f"13: the last stable offset of {place} is {fetched.last_stable}, not {log.last_stable}")
        self._ledger.check_records("Fetch", place, fetched.records, offset, fetched.next_offset)

    def seek_to_offsets(self, place):
        self._connection.call(self._seek_to_offsets, place)

    def _seek_to_offsets(self, node, place):
        offsets = range(self._find_start(node, place), self._ledger.logs[place].last_stable)
        for offset in self._rng.sample(offsets, min(len(offsets), 6)):
            self._fetch(node, place, offset, self._rng.choice(_MAX_BYTES))

    def seek_to_times(self, place):
        """No record of that time or later may precede the offset. Those that are read afterwards existed before."""
        entries = self._ledger.logs[place].entries
        chosen = self._rng.sample(entries, min(len(entries), 8))
        times_ms = [entry.timestamp_ms + self._rng.choice([0, 0, 0, 1, -1]) for entry in chosen]
        offsets = {time_ms: self._connection.call(kafka_client.list_offset, *place, time_ms) for time_ms in times_ms}
        for record in self.read_from(place, 0):
            for time_ms, offset in offsets.items():
                if record.timestamp_ms >= time_ms and not 0 <= offset <= record.offset:
                    raise Violation(f"13: ListOffsets returns {offset} for time {time_ms}, and skips {record}")

    def follow_in_session(self):
        """Continue where the last call has ended, in all partitions."""
        self._connection.call(self._follow_in_session)

    def _follow_in_session(self, node):
        positions = self._positions
        for place in self._ledger.places:
            positions[place] = max(positions.get(place, 0), self._find_start(node, place))
        empty_responses = 0
        while empty_responses < _EMPTY_RESPONSES:
            session, self._session = self._session, _NEW_SESSION
            sent = {} if session == _NEW_SESSION else self._sent_positions
            changed = [place for place, offset in positions.items() if sent.get(place) != offset]
            max_bytes = self._rng.choice(_MAX_BYTES)
            self._session, responses = kafka_client.fetch_in_session(node, session, positions, changed, max_bytes)
            self._sent_positions = dict(positions)
            for place, fetched in responses.items():
                self._check_response(node, place, positions[place], fetched)
                positions[place] = fetched.next_offset
            empty_responses += positions == self._sent_positions
            if all(offset >= self._ledger.logs[place].last_stable for place, offset in positions.items()):
                return
        for place, offset in positions.items():
            self._require_end(place, offset)

    def check_groups(self):
        self._connection.call(self._check_groups)

    def _check_groups(self, node):
        """The offsets of a transaction take effect with its marker, which follows the response."""
        for key, expected in self._ledger.group_offsets.items():
            if (offset := kafka_client.committed_offset(node, *key)) != expected:
                raise BlockingIOError(f"{key} has offset {offset}, but has committed {expected}")
