"""After a disaster and a recovery, applications continue with the right results, without local state or a reset."""

import os

import pytest

from drill.applications import compile_applications
from drill.checker import check_recovery
from drill.disaster import Scenario, run_disaster
from drill.recoveries import promote, promote_without_disk, replay, restore, restore_for_tierd

pytestmark = [pytest.mark.e2e, pytest.mark.kafka, pytest.mark.run_first, pytest.mark.timeout(1800)]

FIRST_SEED = int(os.environ.get("DRILL_SEED", "1"))
ROTATION = [
    [("mirror", restore), ("watch", replay)],
    [("mirror", replay), ("watch", restore)],
    [("mirror", restore_for_tierd), ("watch", restore), ("mirror", promote)],
    [("mirror", restore), ("watch", restore_for_tierd), ("mirror", promote_without_disk)],
    [("mirror", replay), ("watch", restore_for_tierd)],
]
"""Its length is odd, so ten seeds run each row with and without a restart of the mirror."""


@pytest.fixture(scope="module")
def class_path(tmp_path_factory):
    return compile_applications(tmp_path_factory.mktemp("classes"))


@pytest.fixture
def run_drill(tmp_path_factory, class_path, report_figure):
    """A disaster cannot be repeated exactly, so the remaining recoveries also run after one has failed."""

    def run(scenario, recoveries):
        disaster = run_disaster(tmp_path_factory.mktemp("drill"), class_path, scenario)
        sent = len(disaster.ledger["payments"])
        failures = []
        for mode, recover in recoveries:
            home = disaster.home / f"{mode}-{recover.__name__}"
            home.mkdir()
            try:
                with recover(disaster, mode, home) as target:
                    recovered, lost_ms = check_recovery(disaster, target, home, class_path)
                if mode == "mirror" and scenario.has_wal:
                    assert lost_ms <= disaster.max_wal_loss_ms
            except AssertionError as error:
                error.add_note(f"The logs are in {home}")
                failures.append(error)
            else:
                result = f"{recovered} of {sent} payments, {lost_ms / 1000:.1f} s lost"
                report_figure(f"drill {scenario.seed}, {home.name}: passed with {result}")
        if failures:
            raise ExceptionGroup(f"recoveries failed after {scenario}", failures)

    return run


@pytest.mark.full
def test_one_broker(run_drill):
    run_drill(Scenario(FIRST_SEED), [("watch", restore), ("mirror", restore_for_tierd)])


@pytest.mark.full
def test_mirror_without_wal(run_drill):
    run_drill(Scenario(FIRST_SEED, has_wal=False), [("mirror", replay), ("mirror", restore_for_tierd)])


@pytest.mark.full
def test_restarted_mirror(run_drill):
    run_drill(Scenario(FIRST_SEED, restarts_mirror=True), [("mirror", restore), ("mirror", promote_without_disk)])


@pytest.mark.chaos
@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + 10))
def test_three_brokers(run_drill, seed):
    scenario = Scenario(seed, brokers=3, restarts_mirror=seed % 2 == 0)
    run_drill(scenario, ROTATION[seed % len(ROTATION)])


@pytest.mark.chaos
def test_transaction_version_1(run_drill):
    """Before Kafka 4.0, a producer keeps its epoch from one transaction to the next."""
    recoveries = [(mode, recover) for mode in ("mirror", "watch") for recover in (restore, replay)]
    run_drill(Scenario(FIRST_SEED, version="3.9.1"), recoveries)
