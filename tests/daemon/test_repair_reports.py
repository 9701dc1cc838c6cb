"""What a startup says about its repairs."""

from contextlib import closing

from tierd.base.ids import NO_ID
from tierd.broker.partitions.registry import Registry
from tierd.broker.partitions.repair_log import RepairLog
from tierd.daemon.startup.repair_reports import report_repairs
from tierd.tiering.interface.repairs import Repair, RepairKind


def test_discarded_log_names_the_offset_from_which_groups_may_skip_records(tmp_path, caplog):
    with closing(Registry.open(tmp_path / "registry")) as registry:
        report_repairs(RepairLog(registry), [Repair(RepairKind.DISCARD_LOG, "t", NO_ID, 0, start=2, stop=12)], 0)
        (note,) = RepairLog(registry).list_notes(0)
    assert "may skip records" in note
    assert [(item.partition, item.offset) for item in caplog.records if hasattr(item, "offset")] == [("t-0", 2)]
