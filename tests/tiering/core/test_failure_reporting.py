"""The tierer reports every operation that keeps failing, with the server's error, until it succeeds."""

from dataclasses import replace

import pytest

from kit.harnesses.own_tierer import KEYS, SETTINGS, run_identity, run_with_tierer
from tierd.base.errors import RemoteUnavailable
from tierd.config.topic_settings import DAY_MS
from tierd.remote.errors import AccessRefused, NotFound, RequestRefused
from tierd.remote.object_keys import Series
from tierd.remote.status.failures import Failure, Operation, summarize
from tierd.remote.status.views import ClaimState
from tierd.remote.store import DeleteOutcome
from tierd.tiering.core.failure_tracker import FailureTracker
from tierd.tiering.model.command_results import Outcome
from tierd.tiering.model.options import TopicState

REFUSAL = RequestRefused("key", "XServerCode", "the server's reason")


def fail(bench, request, fragment, error=REFUSAL):
    def hook(operation, key):
        if operation == request and fragment in key:
            raise error

    bench.store.before = hook


def recover(bench):
    bench.store.before = lambda operation, key: None


def reported(bench):
    return [(failure.operation, failure.where, failure.error) for failure in bench.tierer.context.failures.current()]


async def opened(bench):
    view = bench.adopt("codec-none-0", replace(SETTINGS, tierd_delete_delay_ms=0))
    topic = TopicState(topic="codec-none", topic_id=view.id.topic_id, partitions=1, config={}, created_ms=1)
    await bench.open(run_identity(), topics=(topic,))
    return view


@pytest.mark.parametrize(
    ("fragment", "operation", "where"),
    [
        (".log", Operation.UPLOAD, "codec-none-0"),
        (".rsm-manifest", Operation.UPLOAD, "codec-none-0"),
        (KEYS.partitions_folder, Operation.HEAD, "codec-none-0"),
        ("tierd/topics/", Operation.TOPIC_FILE, "codec-none"),
    ],
)
@pytest.mark.parametrize(
    ("error", "outcome"),
    [
        (REFUSAL, Outcome.FAILED),
        (AccessRefused("AccessDenied"), Outcome.UNAVAILABLE),
        (RemoteUnavailable("InternalError"), Outcome.UNAVAILABLE),
    ],
)
def test_copy_fails_and_reports_a_failing_write(tmp_path, fragment, operation, where, error, outcome):
    async def work(bench):
        fail(bench, "put", fragment, error)
        await opened(bench)
        result = await bench.copy()
        assert result.outcome is outcome
        assert str(error) in result.detail
        assert reported(bench) == [(operation, where, str(error))]
        recover(bench)
        bench.clock.advance(DAY_MS)  # an upload with an unknown result is resolved only after a delay
        assert (await bench.copy()).outcome is Outcome.DONE
        assert reported(bench) == []

    run_with_tierer(tmp_path, work)


def test_failing_delete_is_reported_but_does_not_fail_copy(tmp_path):
    async def work(bench):
        view = await opened(bench)
        await bench.copy()
        bench.tierer.retention.record_log_start(view.id, view.closed[1].base)
        fail(bench, "delete", "")
        await bench.tierer.retention.deleter.tick()
        assert reported(bench) == [(Operation.DELETE, "codec-none-0", str(REFUSAL))]
        assert (await bench.copy()).outcome is Outcome.DONE
        recover(bench)
        await bench.tierer.retention.deleter.tick()
        assert reported(bench) == []

    run_with_tierer(tmp_path, work)


def test_locked_object_is_reported_but_does_not_fail_copy(tmp_path):
    async def work(bench):
        view = await opened(bench)
        await bench.copy()
        bench.tierer.retention.record_log_start(view.id, view.closed[1].base)
        bench.store.delete = lambda keys: tuple(DeleteOutcome(key, "WORM protected") for key in keys)
        await bench.tierer.retention.deleter.tick()
        assert reported(bench) == [(Operation.REFUSED_DELETE, "codec-none-0", "1 segment: WORM protected")]
        assert (await bench.copy()).outcome is Outcome.DONE

    run_with_tierer(tmp_path, work)


@pytest.mark.parametrize("error", [REFUSAL, NotFound("key")])
def test_sweep_survives_a_bucket_error(tmp_path, error):
    async def work(bench):
        await opened(bench)
        await bench.copy()
        fail(bench, "list_uploads", "", error)
        await bench.tierer.sweeper.tick()
        assert reported(bench) == [(Operation.SWEEP, "bucket", str(error))]
        recover(bench)
        await bench.tierer.sweeper.tick()
        assert reported(bench) == []

    run_with_tierer(tmp_path, work)


@pytest.mark.parametrize(
    ("series", "operation"), [(Series.GROUPS, Operation.GROUP_FILE), (Series.ACCESS, Operation.ACCESS_FILE)]
)
def test_group_and_access_files_recover_from_a_lost_response(tmp_path, series, operation):
    async def work(bench):
        await opened(bench)
        await bench.copy()

        def lose_response(request, key):
            raise REFUSAL

        bench.store.after = lose_response
        with pytest.raises(RequestRefused):
            await bench.tierer.write_backup(series, b"first")
        assert reported(bench) == [(operation, "bucket", str(REFUSAL))]
        bench.store.after = lambda request, key: None
        await bench.tierer.write_backup(series, b"second")
        assert reported(bench) == []

    run_with_tierer(tmp_path, work)


def test_failing_ownership_check_is_reported_and_keeps_the_claim(tmp_path):
    async def work(bench):
        await opened(bench)
        await bench.copy()
        fail(bench, "list", KEYS.owner_folder)
        assert not await bench.tierer.context.ownership.verify()
        assert reported(bench) == [(Operation.CLAIM, "bucket", str(REFUSAL))]
        assert bench.tierer.context.claim.state is ClaimState.HELD
        recover(bench)
        assert await bench.tierer.context.ownership.verify()
        assert reported(bench) == []

    run_with_tierer(tmp_path, work)


def test_deletes_suspended_by_a_clock_jump_are_reported(tmp_path):
    async def work(bench):
        await opened(bench)
        await bench.copy()
        bench.clock.step_wall(DAY_MS)
        ((operation, _, error),) = reported(bench)
        assert operation is Operation.RETENTION
        assert "jumped" in error
        bench.clock.step_wall(-DAY_MS)
        assert reported(bench) == []

    run_with_tierer(tmp_path, work)


def test_single_transient_error_is_not_reported():
    tracker = FailureTracker()
    tracker.failed(Operation.HEAD, RemoteUnavailable("first"))
    assert tracker.current() == []
    tracker.failed(Operation.HEAD, RemoteUnavailable("second"))
    assert [(failure.error, failure.attempts) for failure in tracker.current()] == [("second", 2)]
    tracker.retain(Operation.HEAD, ())
    assert tracker.current() == []


def test_summary_is_bounded_and_escaped():
    error = "\x1b[2J\n" + "x" * 100_000
    lines = summarize(Failure(operation=Operation.UPLOAD, error=error, topic="t", partition=n) for n in range(100))
    assert len(lines) == 6
    assert lines[-1] == "95 more: cannot upload a segment"
    assert all(line.isprintable() and len(line) < 1_100 for line in lines)
