"""The tierer writes a cut only with exactly the partitions that were staged for it."""

import pytest

from tierd.base.errors import TierdError
from tierd.base.ids import NO_ID, PartitionId
from tierd.daemon.tierer.wal import _CutAssembler
from tierd.remote.format.wal.tables import Cut, PartitionUpdate

CUT = Cut(sequence=1, cut_ms=0)
FIRST, SECOND = (PartitionUpdate(PartitionId(NO_ID, number), 0, 1) for number in range(2))


def test_updates_of_an_abandoned_transfer_are_in_no_cut():
    assembler = _CutAssembler()
    assembler.stage(1, (FIRST,))
    assembler.stage(2, (SECOND,))
    with pytest.raises(TierdError):
        assembler.assemble(CUT, 1, 1)
    assert assembler.assemble(CUT, 2, 1).partitions == (SECOND,)
    assert assembler.assemble(CUT, 3, 0).partitions == ()


def test_cut_whose_first_updates_went_to_an_earlier_process_is_refused():
    assembler = _CutAssembler()
    assembler.stage(1, (SECOND,))
    with pytest.raises(TierdError):
        assembler.assemble(CUT, 1, 2)
