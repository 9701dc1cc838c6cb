"""An export to a bucket has each record once, wherever a run is killed and whenever a second run starts."""

import copy
import json
import threading
from contextlib import suppress
from itertools import count

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from tierd.base.errors import RemoteUnavailable, StartRefused, TierdError
from tierd.query.export import bucket_target
from tierd.query.export.bucket_target import ExportBucket
from tierd.query.export.exporter import Exporter
from tierd.query.export.file_encoders import FileContents, FileFormat, load_encoder
from tierd.query.export.target import ExportJob
from tierd.query.records.events import RecordBlock
from tierd.remote.object_keys import Keys
from tierd.remote.store import DeleteOutcome
from tierd.remote.stores.factory import Bucket
from tierd.remote.transfer.scheduler import TransferScheduler
from tierd.storage.format.record_columns import RecordColumns

JOB = ExportJob(archive_id=None, topic="t", topic_id="id", options={}, since_ms=None, until_ms=None)
OFFSETS = range(6)
TRANSFERS = TransferScheduler(), TransferScheduler()


class Store(MemoryStore):
    def _copy(self, source, key):
        self.before("copy", key)
        self.keep(key, self.view().get(source), None)
        self.after("copy", key)

    def view(self, hook=lambda *_: None):
        """The same objects, for a client that calls *hook* before and after each request."""
        client = copy.copy(self)
        client.before = client.after = hook
        return client

    def files(self):
        return {info.key: self.get(info.key) for info in self.list("out/") if not info.key.startswith("out/.")}

    def offsets(self):
        return sorted(json.loads(line)["offset"] for data in self.files().values() for line in data.splitlines())

    def hidden(self):
        return [info.key for info in self.list("out/.")]


def load(store, client=0):
    target = ExportBucket(Bucket(store, Keys("out/"), "s3://b/out/", transfers=TRANSFERS[client]), JOB)
    target.load()
    return target


def run(target, file_bytes=9000):
    """Export one record per block, with alternating dates."""
    start = target.committed.positions[0].next_offset if target.committed.positions else 0
    blocks = (
        RecordBlock(0, RecordColumns([n], [n % 2 * 86_400_000], [None], [b"v" * 200], [()]), n + 1)
        for n in OFFSETS[start:]
    )
    encoder = load_encoder(FileFormat.JSONL, FileContents("t"))
    exporter = Exporter(
        target, FileFormat.JSONL, encoder, FakeClock(), file_bytes=file_bytes, skip_missing=False, by_date=True
    )
    with target._group:
        target.recover()
        exporter.run(blocks)


def assert_completes(store):
    seen = store.files()
    assert len(set(store.offsets())) == len(store.offsets())
    run(load(store), file_bytes=10**6)
    assert store.offsets() == list(OFFSETS)
    assert seen.items() <= store.files().items()
    assert store.hidden() == ["out/.tierd-export"]


def at_steps(actions):
    """Return a hook that runs an action at each of these steps, while the client's other requests wait."""
    steps, lock = count(), threading.Lock()

    def hook(*_):
        with lock:
            actions.pop(next(steps), lambda: None)()

    return hook


def dying_at(step):
    steps = count()

    def hook(*_):
        if next(steps) >= step:
            raise RemoteUnavailable("killed")

    return hook


def test_export_resumes_after_a_kill_at_every_request():
    for step in count():
        store = Store(FakeClock())
        with suppress(RemoteUnavailable):
            run(load(store.view(dying_at(step))))
            break
        with suppress(RemoteUnavailable):
            run(load(store.view(dying_at(step % 13))))
        assert_completes(store)
    assert len(store.files()) > 3


@pytest.mark.parametrize(("delay", "lifetime"), [(1, 1000), (4, 1000), (9, 1000), (1, 7), (1, 12), (3, 16)])
def test_concurrent_runs_export_each_record_once(delay, lifetime):
    """The second run reads the target at a step of the first, continues *delay* steps later, and may be killed."""
    refusals = []

    def attempt(action):
        try:
            action()
        except StartRefused as error:
            refusals.append(str(error))
        except RemoteUnavailable:
            pass

    def race(step):
        store, second = Store(FakeClock()), []
        actions = {
            step: lambda: attempt(lambda: second.append(load(store.view(dying_at(lifetime)), 1))),
            step + delay: lambda: attempt(lambda: second and run(second[0], file_bytes=10**6)),
        }
        attempt(lambda: run(load(store.view(at_steps(actions)))))
        if lifetime == 1000:
            assert (store.offsets(), store.hidden()) == (list(OFFSETS), ["out/.tierd-export"])
        assert_completes(store)
        return not actions

    assert next(step for step in count() if not race(step)) > 15
    assert set(refusals) == {"another export is writing to s3://b/out/; wait until it has finished"}


def test_foreign_and_damaged_prefixes_are_refused(monkeypatch):
    store = Store(FakeClock())
    for key in ("out/", "out/.probe-1", "out/notes"):
        store.keep(key, b"", None)
    with pytest.raises(StartRefused, match="has other files, such as notes; export to an empty prefix"):
        load(store)
    with pytest.raises(RemoteUnavailable, match="cannot export to s3://b/out/: killed"):
        load(store.view(dying_at(0)))
    store.delete(["out/notes"])
    run(load(store))
    store.delete([max(store.files())])
    with pytest.raises(TierdError, match=r"s3://b/out/date=1970-01-02/part-\S+ is missing"):
        load(store)
    monkeypatch.setattr(bucket_target, "MAX_DOCUMENT_BYTES", 100)
    with pytest.raises(TierdError, match="limit"):
        load(store)


def test_refused_delete_is_an_error():
    store = Store(FakeClock())
    client = store.view()
    client.delete = lambda keys: [DeleteOutcome(key, "AccessDenied") for key in keys]
    with pytest.raises(TierdError, match="AccessDenied; allow deletes"):
        run(load(client))
    assert_completes(store)
