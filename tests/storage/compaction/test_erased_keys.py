"""The cleaner removes the records of erased keys from a local log."""

from dataclasses import replace
from random import Random

import pytest

from kit.builders.logs import DataDirectory, slice_bytes
from kit.harnesses.compaction import COMPACTED, markers, records, run_job, shapes
from kit.workloads.keyed_records import KeyedWorkload
from tierd.storage.compaction.erased_keys import ErasedKeys, hash_erased_key
from tierd.storage.format.batch import iter_batches

SALT = bytes(16)


@pytest.mark.parametrize("seed", range(3))
def test_only_the_erased_records_change_and_reads_skip_the_emptied_batches(tmp_path, seed):
    data_dir = DataDirectory(tmp_path, replace(COMPACTED, internal_segment_bytes=2000))
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    history = KeyedWorkload(Random(seed), keys=3)
    history.write(log, 80)
    history.finish(log)
    before, outline = records(log.directory), (markers(log.directory), log.aborted(0, log.log_end))
    erased, stop = sorted({record.key for record in before})[:2], log.log_end - 10
    keys = ErasedKeys.of([(SALT, [hash_erased_key(key, SALT) for key in erased], stop)])

    _, groups = run_job(log.compaction.erase_job(keys, reserve_bytes=0))
    assert all(map(log.compaction.swap_in, groups))
    log.compaction.erased_keys_to = stop

    after = records(log.directory)
    assert after == [record for record in before if record.key not in erased or record.offset >= stop]
    assert sum(group.erased_records for group in groups) == len(before) - len(after) > 0
    assert (markers(log.directory), log.aborted(0, log.log_end)) == outline
    offset, served = 0, []
    while offset < log.log_end:
        headers = [header for _, header, *_ in iter_batches(slice_bytes(log, offset, 900))]
        assert len(headers) == 1 or all(header.count for header in headers)
        served += (header.base_offset for header in headers if header.count)
        offset = headers[-1].next_offset
    stored = shapes(log.directory)
    assert served == [header.base_offset for header in stored if header.count]
    assert len(served) < len(stored)
    directory.close(clean=True)
