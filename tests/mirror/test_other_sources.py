"""The fetcher with a source that rewrites its batches, or gains topic ids."""

from functools import partial

import pytest

from kit.fault_injection.service_imitations import compact_like_redpanda, decode, encode, regroup
from mirror.fake_source import FakeSource
from mirror.running_mirror import RunningMirror
from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import NO_ID, Uuid
from tierd.remote.format.topic_files import next_history_id
from tierd.status.mirror_progress import FetchState
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record

GAINED_ID = Uuid(b"\7" * 16)
REWRITES = {
    "merged": partial(regroup, size=100),
    "split": partial(regroup, size=3),
    "shifted": partial(compact_like_redpanda, removed=range(10, 15)),
    "placeholder": partial(compact_like_redpanda, removed=range(10, 20)),
}


class Source(FakeSource):
    def _find(self, broker_id, key, *arguments):
        """A request without an id is served by name."""
        if key.topic_id == NO_ID and key.topic in self.topics:
            key = key._replace(topic_id=self.topics[key.topic][0])
        return super()._find(broker_id, key, *arguments)

    def set_id(self, topic_id):
        self.topics["t"] = topic_id, self.topics["t"][1]


def produce(log, batches=1, value=b"old", time_ms=1_700_000_000_000):
    for _ in range(batches):
        records = [Record(offset, time_ms + offset, b"k", value) for offset in range(log.end, log.end + 10)]
        log.batches.append(encode_batch(records, leader_epoch=log.epoch, producer_id=1, base_sequence=log.end))
        log.end += 10
    return log


def rewrite(log, name):
    log.batches = [encode([batch]) for batch in REWRITES[name](decode(b"".join(log.batches)))]


def restart(mirror):
    mirror.stop_fetcher()
    mirror.start_fetcher()
    mirror.advance(20)


@pytest.fixture
def source():
    return Source(has_ids=False)


@pytest.fixture
def log(source):
    return produce(source.create("t")[0], 2)


@pytest.fixture
def mirror(tmp_path, source, log):
    """It has fetched offsets 0 to 19."""
    running = RunningMirror(tmp_path, source)
    running.advance()
    yield running
    running.stop_fetcher()
    running.stop()


@pytest.mark.parametrize("name", REWRITES)
def test_rewritten_batches_continue_the_log(mirror, log, name):
    rewrite(produce(log), name)
    restart(mirror)
    assert mirror.values() == dict.fromkeys(range(30), b"old")
    assert sum(header.count for header, _ in mirror.log("t", 0).batches()) == 30
    assert not mirror.archive.unverified


@pytest.mark.parametrize("name", ["merged", "split", "shifted"])
@pytest.mark.parametrize("change", [{"value": b"new"}, {"time_ms": 1_700_000_001_000}], ids=["value", "time"])
def test_truncation_is_found_in_rewritten_batches(mirror, log, name, change):
    log.batches, log.end = log.batches[:1], 10
    rewrite(produce(log, 2, **change), name)
    restart(mirror)
    assert "truncated offsets 10 to 19" in mirror.row().reason


def test_overlapping_batch_with_other_records_is_refused_in_a_session(mirror, log):
    log.batches, log.end = [], 0
    rewrite(produce(log, 3, b"new"), "merged")
    mirror.advance()
    assert (mirror.row().state, mirror.row().position) == (FetchState.STOPPED, 20)


def test_placeholder_is_no_evidence_after_an_election(mirror, log):
    log.elect(2)
    rewrite(produce(log), "placeholder")
    restart(mirror)
    assert mirror.archive.unverified == [("t", 10, 20, "continuity")]


@pytest.mark.parametrize("is_truncated", [False, True])
def test_rewritten_batch_without_the_stored_records(mirror, log, is_truncated):
    mirror.upload(evict=True)
    mirror.tier.error = RemoteUnavailable
    if is_truncated:
        log.batches, log.end = log.batches[:1], 10
    rewrite(produce(log, 2, time_ms=1_700_000_001_000), "merged")
    restart(mirror)
    if is_truncated:
        assert (mirror.row().state, mirror.row().position) == (FetchState.STOPPED, 20)
    else:
        assert (mirror.row().position, mirror.archive.unverified) == (40, [("t", 0, 20, "continuity")])


@pytest.mark.parametrize("has_state", [True, False])
def test_history_adopts_the_id_through_a_rolling_upgrade(mirror, source, log, has_state):
    local_id = mirror.partitions.topic("t").id
    mirror.stop_fetcher()
    if not has_state:
        mirror.forget_state()
        mirror.archive.source_id = NO_ID
    mirror.start_fetcher()
    for topic_id in (GAINED_ID, NO_ID, GAINED_ID):
        source.set_id(topic_id)
        produce(log)
        mirror.advance()
        assert (mirror.row().position, mirror.row().source_topic_id) == (log.end, topic_id)
    assert (mirror.partitions.topic("t").id, mirror.archive.unverified) == (local_id, [])

    source.set_id(Uuid(b"\1" * 16))  # re-created with the same records
    restart(mirror)
    assert mirror.row().state is FetchState.RETIRING


@pytest.mark.parametrize("batches", [0, 1, 3])
def test_topic_that_is_recreated_during_the_upgrade_is_retired(mirror, source, batches):
    mirror.stop_fetcher()
    produce(source.create("t")[0], batches, b"new")
    source.set_id(GAINED_ID)
    restart(mirror)
    assert (mirror.row().state, mirror.row().position) == (FetchState.RETIRING, 20)
    mirror.upload()
    mirror.advance()
    assert (mirror.partitions.topic("t").id, len(mirror.values())) == (GAINED_ID, 10 * batches)


def test_adoption_without_a_common_record_is_unverified(mirror, source, log):
    mirror.stop_fetcher()
    produce(log).start = 20
    source.set_id(GAINED_ID)
    restart(mirror)
    assert (mirror.row().position, mirror.archive.unverified) == (30, [("t", 0, 20, "continuity")])


@pytest.mark.parametrize("is_running", [True, False])
def test_restarted_cluster_that_briefly_lists_no_topics(mirror, source, log, is_running):
    if is_running:
        source.down = {1, 2, 3}
        mirror.advance()
    else:
        mirror.stop_fetcher()
    source.down, source.stale = set(), {1: {}, 2: {}, 3: {}}
    if not is_running:
        mirror.start_fetcher()
    while mirror.mirror.progress().error:
        mirror.advance(0.5)
    mirror.advance(1)
    source.stale = {}
    source.set_id(GAINED_ID)
    produce(log)
    mirror.advance(30)
    assert (mirror.row().state, mirror.row().position) == (FetchState.FETCHING, 30)


def test_refetch_follows_the_assigned_id(mirror, source):
    local_id = mirror.partitions.topic("t").id
    source.set_id(GAINED_ID)
    mirror.advance()
    mirror.run(mirror.mirror.refetch("t", dry_run=False))
    mirror.upload()
    mirror.advance()
    restart(mirror)
    assert (mirror.partitions.topic("t").id, mirror.row().state) == (next_history_id(local_id), FetchState.FETCHING)
