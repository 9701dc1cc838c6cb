"""Routine work on Kafka raises no alarm, and the manual's recovery then works unchanged for each archive."""

import os
import time
from random import Random

import pytest

from drill import debezium, recoveries
from drill.alarms import MARGIN_S, find_oldest_point_s, list_alarms
from drill.applications import compile_applications
from drill.checker import check_recovery
from drill.disaster import Scenario, running_site
from drill.installations import WATCH_AGE_S, install_daemons
from drill.routine_events import Administrator, choose_events
from kit.servers import prometheus

pytestmark = [pytest.mark.e2e, pytest.mark.kafka, pytest.mark.run_first]

SEED = int(os.environ.get("DRILL_SEED", "1"))


@pytest.fixture
def run_routine(tmp_path, report_figure):
    (tmp_path / "classes").mkdir()
    class_path = compile_applications(tmp_path / "classes")

    def administer_and_destroy(scenario, events, max_pause_s, mysql_port):
        rng = Random(scenario.seed)
        with (
            running_site(tmp_path, class_path, scenario, install_daemons) as site,
            debezium.running_connector(tmp_path / "debezium", site.endpoint, mysql_port) as connector_pid,
            prometheus.running(tmp_path / "prometheus", [daemon.http_address for daemon in site.daemons]) as server,
        ):
            administrator = Administrator(site, rng)
            for event in choose_events(rng, scenario.brokers, events):
                print(time.strftime("%T"), event.__name__, flush=True)
                event(administrator)
                time.sleep(rng.uniform(0, max_pause_s))
            rows = site.applications.wait_until("Debezium has sent rows", lambda: debezium.read_row_ids(site.endpoint))
            required_payments = site.wait_until_archived()
            alarms = list_alarms(server, site.daemons)
            ages = [f"{daemon.data.name} {find_oldest_point_s(server, daemon):.0f} s" for daemon in site.daemons]
            report_figure(f"routine {scenario.seed}: the oldest recovery points were {', '.join(ages)}")
            return site.destroy(rng, required_payments, [connector_pid]), administrator, max(rows), alarms

    def run(scenario, events, max_pause_s):
        with debezium.running_mysql(tmp_path / "mysql") as mysql_port:
            disaster, administrator, row, alarms = administer_and_destroy(scenario, events, max_pause_s, mysql_port)
            print(*alarms, sep="\n")  # in case that a recovery fails too
            for mode in ("mirror", "watch"):
                home = tmp_path / f"{mode}-replay"
                home.mkdir()
                with (
                    recoveries.replay(disaster, mode, home, debezium.check_retention) as target,
                    debezium.continuing_connector(home / "debezium", target.endpoint, mysql_port, row),
                ):
                    _, lost_ms = check_recovery(disaster, target, home, class_path)
                    administrator.check_recovery(target.endpoint)
                assert lost_ms <= (disaster.max_wal_loss_ms if mode == "mirror" else 1000 * (WATCH_AGE_S + MARGIN_S))
                report_figure(f"routine {scenario.seed}, {home.name}: passed with {lost_ms / 1000:.1f} s lost")
        assert not alarms

    return run


@pytest.mark.timeout(1800)
def test_short_routine_on_one_broker(run_routine):
    run_routine(Scenario(SEED, payment_interval_s=0.05), events=11, max_pause_s=2)


@pytest.mark.chaos
@pytest.mark.timeout(0)
def test_long_routine_on_three_brokers(run_routine):
    run_routine(Scenario(SEED, brokers=3, payment_interval_s=0.1), events=100, max_pause_s=8)
