"""Reading the outcomes of recent transactions from a local log."""

import asyncio

from kit.builders.logs import T0, TP, DataDirectory
from kit.builders.plugin_bucket import FENCE_LIKE_COMMIT, PartitionBuilder
from tierd.broker.transactions.recovery import list_committers
from tierd.storage.format.file_names import log_file


def test_only_commit_markers_make_a_producer_a_committer(tmp_path):
    source = PartitionBuilder("t")
    source.marker(T0, (1, 0))
    source.marker(T0, (2, 0), abort=True)
    source.redpanda_fence(T0, FENCE_LIKE_COMMIT)
    data_dir = DataDirectory(tmp_path)
    directory = data_dir.open()
    data_dir.new_log(directory)
    directory.close(clean=False)
    (data_dir.data / str(TP) / log_file(0)).write_bytes(source.log())

    directory = data_dir.open()
    try:
        assert directory.logs[TP].log_end == 3
        assert asyncio.run(list_committers(directory.logs[TP], 0, T0)) == {1}
    finally:
        directory.close(clean=True)
