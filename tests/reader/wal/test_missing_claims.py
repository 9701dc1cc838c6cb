"""A copy of a live bucket can have the WAL objects of a run, but not its claim."""

import pytest

from kit.builders.wal import WalBuilder
from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from tierd.reader.wal.view import build_documents, take_snapshot
from tierd.remote.object_keys import Keys
from tierd.remote.stores.factory import Bucket


@pytest.mark.parametrize("is_mirror", [True, False])
@pytest.mark.parametrize("lacks_last_object", [True, False])
def test_run_without_a_claim_has_the_mode_of_the_previous_run(is_mirror, lacks_last_object):
    bucket = Bucket(MemoryStore(FakeClock()), Keys("p/"), "memory:")
    wal = WalBuilder(bucket)
    (log,) = wal.create_topic()
    wal.claim(mirror=is_mirror)
    wal.claim(mirror=is_mirror)
    log.append(b"a")
    wal.write_object()
    last = wal.write_object()
    bucket.store.delete([bucket.keys.owner(wal.epoch)])
    if lacks_last_object:
        wal.write_record()
        bucket.store.delete([last])

    snapshot = take_snapshot(bucket, lambda *_: True)
    documents = build_documents(bucket, snapshot.plan, lambda *_: True)
    assert bool(documents.failures) is (lacks_last_object and not is_mirror)
    assert bool(documents.warnings) is (lacks_last_object and is_mirror)  # it recovers to an earlier point
    assert (bucket.keys.coverage in documents.reports) is not is_mirror  # a mirror's cut is not an instant of Kafka
