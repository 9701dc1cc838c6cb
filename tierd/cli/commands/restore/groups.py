"""Describes the groups that a restore recovers, and those that the archive or the target lacks."""

from collections.abc import Iterator
from dataclasses import asdict
from typing import Any

from tierd.base.clock import format_utc
from tierd.base.text import counted, printable
from tierd.remote.metadata.kafka_group_inventory import GroupInventory
from tierd.tiering.metadata.resume_point import describe_unsupported_groups
from tierd.tools.restore.cut.consistent.recovery_point import list_names
from tierd.tools.restore.group_offsets import RestoredOffsets
from tierd.tools.restore.other_groups import OtherGroups


def groups_document(clamped: RestoredOffsets | None) -> dict[str, Any] | None:
    """Return the `groups` entry of the --json document."""
    if clamped is None:
        return None
    return {
        "taken_ms": clamped.taken_ms,
        "groups": len({group.group for group in clamped.groups}),
        "offsets": clamped.offsets,
        "set_back": len(clamped.lowered),
        "lowered": list(map(asdict, clamped.lowered)),
        "unverified": list(map(asdict, clamped.unverified)),
        "dropped": clamped.dropped,
        "reset_to_log_start": [
            {"group": group, **asdict(name)} for group, names in clamped.reset.items() for name in names
        ],
    }


def format_groups(clamped: RestoredOffsets) -> str:
    count = len({group.group for group in clamped.groups})
    lowered = f", {len(clamped.lowered)} lowered" if clamped.lowered else ""
    return f"{counted(clamped.offsets, 'offset')} of {counted(count, 'group')}{lowered}"


def other_groups_document(others: OtherGroups) -> dict[str, Any]:
    shares = groups_document(others.shares)
    names = {"restored": [group.group for group in others.restored], "not_restored": others.not_restored}
    return {
        "share_groups": shares and shares | names,
        "unarchived_groups": dict(others.archived.inventory.unarchived),
    }


def describe_other_groups(others: OtherGroups) -> Iterator[str]:
    if others.shares is not None and others.restored:
        names = list_names([printable(group.group) for group in others.restored])
        subject = counted(len(others.restored), "share group continues", "share groups continue")
        yield f"{subject} at the start offsets of {format_utc(others.shares.taken_ms)}: {names}"
    yield from (f"WARNING: {line}" for line in _list_warnings(others))


def _list_warnings(others: OtherGroups) -> Iterator[str]:
    yield from others.archived.inventory.describe_unarchived()
    if not others.is_for_kafka:
        shares = () if others.shares is None else others.shares.groups
        streams = others.archived.inventory.streams_groups & others.consumer_groups
        yield from describe_unsupported_groups(GroupInventory(share_groups=shares, streams_groups=streams))
    elif others.not_restored:
        reason = "the directory is not formatted for them (Kafka 4.2 or later, or share.version=1)"
        if others.supports_shares:
            reason = "consumer groups have their names"
        names = list_names(list(map(printable, others.not_restored)))
        yield f"share groups are not recovered, because {reason}: {names}"
