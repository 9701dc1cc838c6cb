"""Finds the objects that a restore would download, for `--thaw`. Blocking."""

from tierd.archive.inventory.bucket_inventory import BucketInventory
from tierd.base.errors import Archived
from tierd.tools.restore.cut.until.cut_finder import list_up_to_target
from tierd.tools.restore.cut.until.target_scan import CutTarget
from tierd.tools.restore.dry_run import predict_losses
from tierd.tools.restore.end_offsets import requested_bounds
from tierd.tools.restore.journal import RestoreJournal
from tierd.tools.restore.listener import RestoreListener
from tierd.tools.restore.plan import make_plan
from tierd.tools.restore.planner import plan_restore
from tierd.tools.restore.restorer import (
    list_remaining_segments,
)
from tierd.tools.restore.target import RestoreTarget
from tierd.tools.thaw.needed_objects import NeededObjects


def add_needed_objects(
    inventory: BucketInventory,
    job: RestoreJournal,
    target: RestoreTarget | None,
    listener: RestoreListener,
    needed: NeededObjects,
) -> None:
    """Add the segments that *target* lacks, or all without one. Raises Archived if planning needs frozen objects."""
    request = job.asked
    try:
        result = plan_restore(inventory, job, None, listener, dry_run=True)
    except Archived:
        if request.cuts and not (request.consistent or job.ends):
            _add_segments_before_cut(inventory, job, needed)
        raise
    data_dir = None if target is None else target.data_dir
    needed.add_segments(list_remaining_segments(data_dir, result.plan, result.job))
    needed.problems += [*result.predicted_failures, *predict_losses(result)]


def _add_segments_before_cut(inventory: BucketInventory, job: RestoreJournal, needed: NeededObjects) -> None:
    """Most segments need not wait for the round that thaws those which decide the cut."""
    plan = make_plan(inventory, job.asked, job.planned)
    bounds = requested_bounds(plan, job)
    for partition in plan.partitions:
        prefixes = list_up_to_target(partition, bounds.get(partition.source, CutTarget()))
        needed.add_segments(prefix.segment for prefix in prefixes)
