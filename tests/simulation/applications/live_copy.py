"""A copy of a live prefix, which has taken each object at another time."""

from simulation.kernel import kernel


def copy_in_any_order(rng, snapshots):
    """Return a complete copy of the first of *snapshots*, which a second run has updated from the others.

    That run takes either each folder at one time, or each object. It deletes nothing. As in the manual's
    procedure, a head is copied only with its pages.
    """
    copy, times = snapshots[0].snapshot(), {}
    by_folder = rng.random() < 0.5
    has_late_reports = rng.random() < 0.7
    kernel.count(f"applications: live copy by {'folder' if by_folder else 'object'}")
    for key in sorted({key for snapshot in snapshots for key in snapshot.keys()}):  # noqa: SIM118
        taken = times.setdefault(key.rpartition("/")[0] if by_folder else key, rng.choice(snapshots))
        if has_late_reports and key.startswith("tierd/nodes/"):
            taken = snapshots[-1]
        if key.startswith("tierd/partitions/") and key.endswith(".zst"):
            taken = next(snapshot for snapshot in snapshots if key in snapshot.store._objects)
        if key in taken.store._objects:
            copy.store._objects[key] = taken.store._objects[key]
    return copy
