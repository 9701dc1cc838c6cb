"""Runs the simulation in a child process, because it replaces the interpreter's time and threads."""

import json
import os
import subprocess
import sys

import pytest

from kit.paths import REPOSITORY, TESTS
from simulation.__main__ import SCENARIOS

pytestmark = pytest.mark.run_first

NEEDED_RULES = {
    "overlap-unlisted": "manifest_of_discarded_records_arrives_late",
    "overlap-ranking": "late_manifest_overlaps_a_longer_segment",
    "head-if-match": "head_of_a_replaced_leader_arrives_late",
    "note-archive-end": "archive_ends_before_the_last_record",
    "own-fence": "owner_evicts_during_takeover",
    "own-divergence": "diverged_segment_ends_after_the_bucket",
    "own-lost-marker": "another_owner_records_a_marker_as_lost",
    "own-periodic": "idle_owner_is_replaced",
    "own-lower-end-offset": "interrupted_takeover_has_listed_a_late_manifest",
    "watch-before-manifest": "partition_is_released_during_an_upload",
    "watch-divergence": "archived_records_are_discarded_by_an_election",
    "watch-fill-plan,watch-divergent-gap": "deleted_topic_has_the_new_history",
    "mirror-truncation": "mirror_misses_an_unclean_election",
    "mirror-census": "mirror_follows_an_isolated_leader",
    "losses-first": "mirror_is_lost_after_uploading_a_marker_in_a_gap",
    "mirror-gap": "mirror_has_an_open_transaction_before_a_gap",
    "mirror-aborted-list": "mirror_misses_a_compacted_marker",
    "mirror-removed-markers": "mirror_misses_a_compacted_marker",
    "mirror-before-retiring": "mirror_has_records_of_a_deleted_topic",
    "mirror-high-watermark": "mirror_waits_for_a_transaction_that_hides_a_commit",
    "wal-claim-check": "wal_object_arrives_after_a_takeover",
    "wal-flush": "wal_host_loses_power_after_a_cut",
    "wal-coverage": "wal_has_the_only_copy_when_the_host_is_lost",
    "wal-recovery": "wal_has_the_only_copy_when_the_host_is_lost",
    "wal-void": "wal_object_with_a_transaction_arrives_after_a_takeover",
    "wal-unknown-end": "wal_ends_with_a_corrupt_object",
    "wal-commit": "wal_has_a_commit_when_it_is_acknowledged",
    "wal-before-segment": "wal_is_delayed_while_a_transaction_is_in_a_segment",
    "wal-erasure": "wal_object_has_erased_and_other_records",
}
"""Rules of `safety_rules.py`, each with a scripted case that fails without it. Those that cover each other
are listed together."""

RULES_FOUND_BY_SEEDS = (
    "compacted-retention",
    "mirror-empty-response",
    "mirror-first-offset",
    "mirror-listed-partitions",
    "note-proven-end",
)
"""Release 0.2.0 lacked these, and reported success."""

VERSIONING_RULES = {
    "as-of-erasures": "2: ",
    "as-of-completeness": "15: ",
    "advice-before-damage": ("15: ", "16: "),
    "purge-keeps-damage": ("15: ", "16: ", "17: "),
    "purge-own-rewrites": "17: ",
}
"""Each with the guarantees that may fail first without it."""

OPERATIONS = {
    *(f"cat --{option}" for option in ("since", "until", "from-offset", "to-offset", "key", "last", "limit", "order")),
    *(f"{command}: {outcome}" for command in ("export", "replay") for outcome in ("killed", "resumed")),
    *(f"{command} --{option}" for command in ("cat", "export", "replay") for option in ("where", "latest-per-key")),
    "state: resumed on a later archive",
    "state: partition with missing records is held back",
    *(f"{command}: group offset" for command in ("restore", "replay")),
    "archive with head pages",
    "deletion of head pages",
    "consistent recovery with the guarantee",
    "recovery with a transaction in several partitions",
    "replay --consistent",
    "restore --consistent",
    "restore --until",
    "restore: killed",
}
"""The fixed seeds must run each of these."""


def simulate(*words, options=("--keep-going", "--jobs", "1")):
    command = [sys.executable, "-m", "simulation", "--json", *options, *words]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(TESTS), str(REPOSITORY)])}
    done = subprocess.run(command, capture_output=True, text=True, env=environment, check=False)
    results = [json.loads(line) for line in done.stdout.splitlines()]
    assert results, done.stderr
    assert done.returncode == any(result["failure"] for result in results), done.stderr
    return results


def assert_passed(results):
    failed = ["\n".join([*one["trace"], f"{one['seed']}: {one['failure']}"]) for one in results if one["failure"]]
    assert not failed, "\n\n".join(failed)


@pytest.mark.full
def test_misspelled_case_is_an_error():
    with pytest.raises(AssertionError, match="case:nope names no seed"):
        simulate("case:nope")


@pytest.mark.slow
@pytest.mark.timeout(2400)
def test_scripted_cases():
    assert_passed(simulate("case:ci"))


@pytest.mark.full
@pytest.mark.timeout(1200)
def test_more_scripted_cases():
    assert_passed(simulate("case:full"))


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_fixed_seeds_pass_and_repeat_their_runs():
    results = simulate("own:3-4", "own:6", "own:8", "watch:3", "mirror:1-2", "recovery:1-4")
    assert_passed(results)
    assert OPERATIONS - {operation for result in results for operation in result["counts"]} == set()
    assert min(result["requests"] for result in results) > 100
    digests = {result["seed"]: result["digest"] for result in results}
    assert len(set(digests.values())) == len(digests)
    (repeated,) = simulate("mirror:2")
    assert repeated["digest"] == digests["mirror:2"]


@pytest.mark.full
@pytest.mark.parametrize("seed", ["own:4", "watch:3", "mirror_apps:3", "watch_apps:5", "own_wal:4"])
def test_other_scenarios_repeat_their_runs(seed):
    (first,), (second,) = simulate(seed), simulate(seed)
    assert first["digest"] == second["digest"]


@pytest.mark.full
def test_applications_get_exact_results():
    results = simulate("mirror_apps:4", "mirror_apps:20", "watch_apps:15")
    assert_passed(results)
    assert all("applications: exact results" in result["counts"] for result in results)


@pytest.mark.full
@pytest.mark.timeout(1200)
def test_more_seeds_with_applications_pass():
    assert_passed(simulate("mirror_apps:3-25", "mirror_apps:49", "watch_apps:5-14"))


@pytest.mark.full
@pytest.mark.parametrize("scenario", ["mirror_apps", "watch_apps"])
def test_checker_notices_offsets_from_a_snapshot(scenario):
    *_, last = simulate(f"{scenario}:1-10", "--disable", "exact-offsets", options=("--jobs", "1"))
    assert last["failure"].startswith("14: ")


@pytest.mark.slow
def test_routine_work_raises_no_alarm():
    assert_passed(simulate("mirror_routine:1", "watch_routine:1"))


@pytest.mark.chaos
@pytest.mark.parametrize("seed", ["mirror_routine:2", "watch_routine:2"])
def test_a_day_of_routine_work_raises_no_alarm(seed, monkeypatch):
    monkeypatch.setenv("ROUTINE_MINUTES", str(24 * 60))
    assert_passed(simulate(seed))


@pytest.mark.slow
def test_fixed_short_seeds_pass():
    versioned = "own_versions:15", "mirror_versions:2", "watch_versions:31"
    assert_passed(simulate(*versioned, "own_clients:1", "mirror_outages:1", "watch_outages:1"))


@pytest.mark.full
def test_more_short_seeds_pass():
    assert_passed(simulate("own_clients:2-3", "mirror_outages:2-5", "watch_outages:2-4"))


@pytest.mark.full
@pytest.mark.parametrize("rule", RULES_FOUND_BY_SEEDS)
def test_random_seeds_find_a_silent_omission(rule):
    *_, last = simulate("mirror_outages:1-100", "--disable", rule, options=("--jobs", "1"))
    assert last["failure"]
    assert_passed(simulate(last["seed"]))


@pytest.mark.full
@pytest.mark.timeout(3000)
@pytest.mark.parametrize(("rule", "guarantee"), VERSIONING_RULES.items())
def test_random_seeds_find_a_fault_with_old_versions(rule, guarantee):
    *_, last = simulate("mirror_versions:1-200", "--disable", rule, options=("--jobs", "1"))
    assert last["failure"].startswith(guarantee)
    assert_passed(simulate(last["seed"]))


@pytest.mark.slow
def test_fixed_seeds_with_a_wal_pass():
    results = simulate("own_wal:4", "own_wal:9", "mirror_versions:1", "mirror_apps:5")
    assert_passed(results)
    assert {"wal: checked restore", "wal: checked Fetch"} <= {name for result in results for name in result["counts"]}


@pytest.mark.full
@pytest.mark.timeout(1800)
def test_more_seeds_with_and_without_a_wal_pass():
    others = (f"{name}:1-2" for name in SCENARIOS if name.endswith("-wal"))
    assert_passed(simulate("own_wal:10-25", "mirror_wal:1-4", *others))


@pytest.mark.slow
def test_fixed_seeds_with_mishaps_pass():
    assert_passed(simulate("own_mishaps:1", "mirror_mishaps:2"))


@pytest.mark.full
def test_more_seeds_with_mishaps_pass():
    assert_passed(simulate("own_mishaps:2-12", "mirror_mishaps:3-8"))


@pytest.mark.full
@pytest.mark.timeout(1200)
def test_seeds_with_rewrites_pass():
    results = simulate(*(f"{name}:1-2" for name in SCENARIOS if name.endswith("+rewrites")))
    assert_passed(results)
    counted = {name for result in results for name in result["counts"]}
    assert {"rewrite checked: merge", "rewrite checked: compaction"} <= counted


@pytest.mark.full
@pytest.mark.timeout(1200)
def test_seeds_with_erasures_of_keys_pass():
    results = simulate(*(f"{name}:1-2" for name in SCENARIOS if name.endswith("+keys")))
    assert_passed(results)
    assert any("erasure of keys: succeeded" in result["counts"] for result in results)


@pytest.mark.slow
def test_checker_notices_the_loss_in_a_takeover_without_a_fence():
    (result,) = simulate("case:owner_evicts_during_takeover", "--disable", "own-fence")
    assert result["failure"].startswith("1: ")
    assert 0 < len(result["trace"]) <= 40


@pytest.mark.full
def test_run_stops_at_the_first_failure():
    seeds = "case:owner_evicts_during_takeover", "own:1-1000"
    results = simulate(*seeds, "--disable", "own-fence", options=("--jobs", "2"))
    assert [bool(result["failure"]) for result in results] == [False] * (len(results) - 1) + [True]
    assert len(results) < 1000


@pytest.mark.full
@pytest.mark.parametrize(("rule", "case"), NEEDED_RULES.items())
def test_a_case_fails_without_the_rule(rule, case):
    """`test_scripted_cases` shows that it passes with the rule."""
    (result,) = simulate(f"case:{case}", *(f"--disable={name}" for name in rule.split(",")))
    assert result["failure"]
