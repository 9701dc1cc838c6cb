"""Names the missing and corrupt objects of the write-ahead log. No I/O.

A hole in the sequence numbers may be a failed upload. An object is therefore missing only if it is named: as `previous`
in a later header, or as the end of the log. Released objects are not reported. These messages only explain a loss;
which offsets are lost follows from the plan (`plan.py`).
"""

from tierd.archive.wal.downloads import WalObject
from tierd.archive.wal.plan import WalPlan
from tierd.remote.errors import NotFound
from tierd.remote.object_keys import WAL_START, Keys, WalPosition
from tierd.remote.wal.preamble import Preamble

ObjectDamage = tuple[WalPosition, str]
"""An object, and a message with its key."""


def find_object_damage(keys: Keys, plan: WalPlan, found: WalObject) -> list[ObjectDamage]:
    """Report an unreadable preamble, or a missing object directly before *found*."""
    if isinstance(found.preamble, Preamble):
        return _find_missing(keys, plan, found.preamble.header.previous or WAL_START)
    return [(found.position, str(found.preamble))] if found.position >= plan.first else []


def find_missing_last(keys: Keys, plan: WalPlan) -> list[ObjectDamage]:
    return _find_missing(keys, plan, plan.tail.last)


def _find_missing(keys: Keys, plan: WalPlan, position: WalPosition) -> list[ObjectDamage]:
    is_missing = position != WAL_START and position >= plan.first and position not in plan.tail.objects
    return [(position, str(NotFound(keys.wal_object(position))))] if is_missing else []
