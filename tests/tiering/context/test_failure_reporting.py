"""The tierer reports every operation that keeps failing, with the server's error, until it succeeds."""

from dataclasses import replace

import pytest

from kit.harnesses.own_tierer import KEYS, SETTINGS, run_identity, run_with_tierer
from tierd.base.errors import RemoteUnavailable
from tierd.config.topic_settings import DAY_MS
from tierd.reader.catalog.remote_segment import TopicState
from tierd.remote.errors import AccessRefused, NotFound, RequestRefused
from tierd.remote.format.failures import Failure, Operation, summarize
from tierd.remote.format.group_offsets import encode_groups
from tierd.remote.format.views import ClaimState
from tierd.remote.object_keys import Series
from tierd.remote.store import DeleteOutcome
from tierd.tiering.failures import FailureTracker
from tierd.tiering.interface.command_results import CommandOutcome

REFUSAL = RequestRefused("key", "XServerCode", "the server's reason")


def fail(harness, request, fragment, error=REFUSAL):
    def hook(operation, key):
        if operation == request and fragment in key:
            raise error

    harness.store.before = hook


def recover(harness):
    harness.store.before = lambda operation, key: None


def reported(harness):
    return [(failure.operation, failure.where, failure.error) for failure in harness.tierer.context.failures.current()]


async def opened(harness):
    view = harness.adopt("codec-none-0", replace(SETTINGS, tierd_delete_delay_ms=0))
    topic = TopicState(topic="codec-none", topic_id=view.id.topic_id, partitions=1, config={}, created_ms=1)
    await harness.open(run_identity(), topics=(topic,))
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
        (REFUSAL, CommandOutcome.FAILED),
        (AccessRefused("AccessDenied"), CommandOutcome.UNAVAILABLE),
        (RemoteUnavailable("InternalError"), CommandOutcome.UNAVAILABLE),
    ],
)
def test_copy_fails_and_reports_a_failing_write(tmp_path, fragment, operation, where, error, outcome):
    async def work(harness):
        fail(harness, "put", fragment, error)
        await opened(harness)
        result = await harness.copy()
        assert result.outcome is outcome
        assert str(error) in result.detail
        is_upload_waiting = operation is Operation.TOPIC_FILE and type(error) is RemoteUnavailable
        waiting = [(Operation.UPLOAD, "codec-none-0", str(error))] if is_upload_waiting else []
        assert reported(harness) == [*waiting, (operation, where, str(error))]
        has_failed_upload = operation is Operation.UPLOAD or is_upload_waiting
        assert (harness.tierer.context.failures.failed_uploads > 0) == has_failed_upload
        recover(harness)
        harness.clock.advance(DAY_MS)  # an upload with an unknown result is resolved only after a delay
        assert (await harness.copy()).outcome is CommandOutcome.DONE
        assert reported(harness) == []

    run_with_tierer(tmp_path, work)


def test_failing_delete_is_reported_but_does_not_fail_copy(tmp_path):
    async def work(harness):
        view = await opened(harness)
        await harness.copy()
        harness.tierer.retention.record_log_start(view.id, view.closed[1].base)
        fail(harness, "delete", "")
        await harness.tierer.retention.deleter.tick()
        assert reported(harness) == [(Operation.DELETE, "codec-none-0", str(REFUSAL))]
        assert (await harness.copy()).outcome is CommandOutcome.DONE
        recover(harness)
        await harness.tierer.retention.deleter.tick()
        assert reported(harness) == []

    run_with_tierer(tmp_path, work)


def test_locked_object_is_reported_but_does_not_fail_copy(tmp_path):
    async def work(harness):
        view = await opened(harness)
        await harness.copy()
        harness.tierer.retention.record_log_start(view.id, view.closed[1].base)
        harness.store.delete = lambda keys: tuple(DeleteOutcome(key, "WORM protected") for key in keys)
        await harness.tierer.retention.deleter.tick()
        assert reported(harness) == [(Operation.REFUSED_DELETE, "codec-none-0", "1 segment: WORM protected")]
        assert (await harness.copy()).outcome is CommandOutcome.DONE

    run_with_tierer(tmp_path, work)


@pytest.mark.parametrize("error", [REFUSAL, NotFound("key")])
def test_sweep_survives_a_bucket_error(tmp_path, error):
    async def work(harness):
        await opened(harness)
        await harness.copy()
        fail(harness, "list_uploads", "", error)
        await harness.tierer.sweeper.tick()
        assert reported(harness) == [(Operation.SWEEP, "bucket", str(error))]
        recover(harness)
        await harness.tierer.sweeper.tick()
        assert reported(harness) == []

    run_with_tierer(tmp_path, work)


@pytest.mark.parametrize(
    ("series", "operation"), [(Series.GROUPS, Operation.GROUP_FILE), (Series.ACCESS, Operation.ACCESS_FILE)]
)
def test_group_and_access_files_recover_from_a_lost_response(tmp_path, series, operation):
    async def work(harness):
        await opened(harness)
        await harness.copy()

        def lose_response(request, key):
            raise REFUSAL

        harness.store.after = lose_response
        with pytest.raises(RequestRefused):
            await harness.tierer.backups.write(series, b"first")
        assert reported(harness) == [(operation, "bucket", str(REFUSAL))]
        harness.store.after = lambda request, key: None
        await harness.tierer.backups.write(series, encode_groups(0, ()))
        assert reported(harness) == []

    run_with_tierer(tmp_path, work)


def test_failing_ownership_check_is_reported_and_keeps_the_claim(tmp_path):
    async def work(harness):
        await opened(harness)
        await harness.copy()
        fail(harness, "list", KEYS.owner_folder)
        assert not await harness.tierer.context.ownership.verify()
        assert reported(harness) == [(Operation.CLAIM, "bucket", str(REFUSAL))]
        assert harness.tierer.context.claim.state is ClaimState.HELD
        recover(harness)
        assert await harness.tierer.context.ownership.verify()
        assert reported(harness) == []

    run_with_tierer(tmp_path, work)


def test_deletes_suspended_by_a_clock_jump_are_reported(tmp_path):
    async def work(harness):
        await opened(harness)
        await harness.copy()
        harness.clock.step_wall(30 * DAY_MS)
        ((operation, _, error),) = reported(harness)
        assert operation is Operation.RETENTION
        assert "jumped" in error
        harness.clock.step_wall(-30 * DAY_MS)
        assert reported(harness) == []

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
