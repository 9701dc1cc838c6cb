"""What startups have repaired or found lost, for `tierd status` and `tierd gaps`. It is stored in the registry."""

import json
from collections.abc import Container, Iterable, Sequence
from dataclasses import asdict, dataclass, replace

from tierd.base.clock import format_utc
from tierd.base.ids import TopicPartition
from tierd.base.text import format_topic_command
from tierd.broker.partitions.registry import Registry
from tierd.config.topic_names import OFFSETS_TOPIC
from tierd.config.topic_settings import DAY_MS
from tierd.status.problems import Problem, ProblemKind

_KEY = "repair_log"
_NOTE_MS = 7 * DAY_MS
_MAX_NOTES = 20
DELETED_TOPIC = ""
"""The topic id of a loss that is reported although its topic no longer exists."""


@dataclass(frozen=True, slots=True)
class RepairNote:
    time_ms: int
    message: str


@dataclass(frozen=True, slots=True)
class ReportedLoss:
    """A loss in the offsets [start, stop) that leaves no gap in the log, such as offsets that were assigned twice."""

    topic: str
    topic_id: str
    partition: int
    start: int
    stop: int
    why: str
    """What happened, or the reason that was given for accepting it."""
    who: str = ""
    accepted_ms: int | None = None

    @property
    def is_reuse(self) -> bool:
        """Whether the offsets have other records now. There is then nothing to give up, only a report to end."""
        return self.topic_id != DELETED_TOPIC and self.topic != OFFSETS_TOPIC


class RepairLog:
    """Reads come from memory. A write blocks and raises DiskFull or OSError; only one may run at a time."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        stored = json.loads(registry.get(_KEY) or "{}")
        self._notes = [RepairNote(**note) for note in stored.get("notes", ())]
        self._losses = [ReportedLoss(**loss) for loss in stored.get("losses", ())]

    def add(self, notes: Sequence[RepairNote], losses: Iterable[ReportedLoss] = ()) -> None:
        """Add what is not recorded yet. An interrupted startup finds the same again."""
        messages = {note.message for note in notes}
        earlier = [note for note in self._notes if note.message not in messages]
        known = set(map(_identify, self._losses))
        new_losses = [loss for loss in losses if _identify(loss) not in known]
        if notes or new_losses:
            self._save([*earlier, *notes][-_MAX_NOTES:], [*self._losses, *new_losses])

    def accept(self, accepted: Iterable[ReportedLoss]) -> None:
        """Replace losses with their accepted versions."""
        by_identity = {_identify(loss): loss for loss in accepted}
        self._save(self._notes, [by_identity.get(_identify(loss), loss) for loss in self._losses])

    def remove(self, losses: Container[ReportedLoss]) -> None:
        self._save(self._notes, [loss for loss in self._losses if loss not in losses])

    def _save(self, notes: list[RepairNote], losses: list[ReportedLoss]) -> None:
        self._registry.put(_KEY, json.dumps({"notes": list(map(asdict, notes)), "losses": list(map(asdict, losses))}))
        self._notes = notes
        self._losses = losses

    def list_notes(self, now_ms: int) -> list[str]:
        """Return the repairs of the last week, oldest first."""
        recent = (note for note in self._notes if now_ms - note.time_ms < _NOTE_MS)
        return [f"{note.message} (at {format_utc(note.time_ms)})" for note in recent]

    def list_losses(self, live_topic_ids: Container[str]) -> list[ReportedLoss]:
        return [loss for loss in self._losses if loss.topic_id == DELETED_TOPIC or loss.topic_id in live_topic_ids]

    def list_problems(self, live_topic_ids: Container[str]) -> list[Problem]:
        return [_to_problem(loss) for loss in self.list_losses(live_topic_ids) if loss.accepted_ms is None]

    @property
    def has_losses(self) -> bool:
        return bool(self._losses)


def _identify(loss: ReportedLoss) -> ReportedLoss:
    return replace(loss, why="", who="", accepted_ms=None)


def _to_problem(loss: ReportedLoss) -> Problem:
    acknowledge = format_topic_command("gaps acknowledge", loss.topic, {"--why": "TEXT"})
    detail = f"{loss.why}; to end this report, run {acknowledge if loss.is_reuse else '`tierd gaps accept`'}"
    name = TopicPartition(loss.topic, loss.partition)
    return Problem.of_partition(ProblemKind.LOST, name, detail, (loss.start, loss.stop))
