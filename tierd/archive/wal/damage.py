"""Names the missing and corrupt objects of the WAL. No I/O."""

from tierd.archive.wal.downloads import WalObject
from tierd.archive.wal.plan import WalPlan
from tierd.remote.errors import NotFound
from tierd.remote.object_keys import WAL_START, Keys
from tierd.remote.wal.preamble import Preamble


def describe_object_damage(keys: Keys, plan: WalPlan, found: WalObject) -> str | None:
    """Describe an unreadable preamble, or a missing object before *found*. Released objects do not count."""
    if not isinstance(found.preamble, Preamble):
        return str(found.preamble) if found.position >= plan.first else None
    previous = found.preamble.header.previous or WAL_START
    is_expected = previous != WAL_START and previous >= plan.first
    return str(NotFound(keys.wal_object(previous))) if is_expected and previous not in plan.tail.objects else None


def describe_tail_damage(keys: Keys, plan: WalPlan) -> list[str]:
    """Describe a corrupt record, and what is missing or corrupt at the end of the WAL."""
    last = plan.tail.last
    is_missing = last != WAL_START and last >= plan.first and last not in plan.tail.objects
    missing = [NotFound(keys.wal_object(last))] if is_missing else []
    return [str(error) for error in (*plan.tail.errors, *missing)]
