"""Decides when an instance polls Kafka for group offsets and topic settings, and which settings it reads. Pure.

The instances of a cluster share the work without a lease, which would cost a write per interval even when idle.
"""

import math
from collections.abc import Collection
from dataclasses import dataclass, field

MAX_SKIPPED_INTERVALS = 10
"""Every instance polls this often, because the one that writes may be unable to read some groups."""
IDLE_INTERVALS = 3
_MIN_CONFIGS_PER_POLL = 250
_POLLS_PER_CONFIG_CYCLE = 5


@dataclass(slots=True)
class PollSchedule:
    """An instance skips each interval in which another one has written. So one of them follows a busy cluster.

    While nothing changes, the instance of the lowest broker id polls in every interval, and the others less often.
    """

    _skipped: int = MAX_SKIPPED_INTERVALS
    _is_standby: bool = False

    def is_due(self, *, other_has_written: bool) -> bool:
        """Call this once per interval. It stays true until `record_poll`."""
        self._skipped += 1
        if other_has_written:
            self._is_standby = False  # take over in the first interval without a write
            return self._skipped >= MAX_SKIPPED_INTERVALS
        return not self._is_standby or self._skipped >= IDLE_INTERVALS

    def record_poll(self, *, has_written: bool, is_lowest_broker: bool) -> None:
        self._skipped, self._is_standby = 0, not has_written and not is_lowest_broker


@dataclass(slots=True)
class ConfigRotation:
    """Spreads the reading of many topics' settings over several polls, because each topic costs CPU time."""

    _last_turn: dict[str, int] = field(default_factory=dict)
    _turn: int = 0

    def select(self, topics: Collection[str]) -> list[str]:
        """Return the topics whose turn it is."""
        self._turn += 1
        self._last_turn = {name: self._last_turn.get(name, 0) for name in topics}
        count = max(_MIN_CONFIGS_PER_POLL, math.ceil(len(topics) / _POLLS_PER_CONFIG_CYCLE))
        selected = sorted(topics, key=lambda name: (self._last_turn[name], name))[:count]
        self._last_turn.update(dict.fromkeys(selected, self._turn))
        return selected
