"""The index files that an upload takes from the disk."""

from kit.builders.logs import T0, DataDirectory, batch
from kit.harnesses import compaction
from tierd.storage.format.file_names import txn_index_file
from tierd.storage.segment.sparse_index import IndexBuilder
from tierd.tiering.upload.batch_validator import BatchValidator
from tierd.tiering.upload.index_files import load_indexes


def test_transaction_index_that_has_changed_since_its_flush_is_rebuilt(tmp_path):
    data_dir = DataDirectory(tmp_path)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    log.append(batch(producer=(7, 0, 0), attributes=0x10), now_ms=T0, in_transaction=True)
    log.end_transaction(7, 0, 0, commit=False, now_ms=T0)
    log.roll()
    compaction.flush(log)
    path = log.directory / txn_index_file(0)
    intact = path.read_bytes()
    path.write_bytes(intact[:9] + b"\x06" + intact[10:])  # another producer id
    validator = BatchValidator(0, 2, "")
    validator.feed(memoryview(b"".join(raw for _, raw in log.batches())))
    view = log.view()
    assert load_indexes(view, view.closed[0], validator, IndexBuilder(0)).files.transaction == intact
    directory.close(clean=False)
