"""Runs the simulation in a child process, because it replaces the interpreter's time and threads."""

import json
import os
import subprocess
import sys

import pytest

from kit.paths import REPOSITORY, TESTS

NEEDED_RULES = {
    "overlap-unlisted": "watch:58",
    "overlap-ranking": "watch:12",
    "head-if-match": "watch:49",
    "note-archive-end": "own:3",
    "own-fence": "own:11",
    "own-divergence": "own:8",
    "own-periodic": "own:48",
    "own-pending-claim": "case:pending_claim_that_skips_epochs_is_delayed",
    "own-lower-end-offset": "case:interrupted_takeover_has_listed_a_late_manifest",
    "watch-before-manifest": "watch:31",
    "watch-divergence": "watch:58",
    "mirror-truncation": "case:mirror_misses_an_unclean_election",
    "mirror-gap": "mirror:44",
    "mirror-aborted-list": "mirror:33",
    "mirror-removed-markers": "case:mirror_misses_a_compacted_marker",
    "mirror-before-retiring": "mirror:11",
    "mirror-high-watermark": "mirror:30",
}
"""Rules of `safety_rules.py`, each with a run that fails without it. If a seed passes, later ones are tried."""


def simulate(*words):
    command = [sys.executable, "-m", "simulation", "--json", *words]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(TESTS), str(REPOSITORY)])}
    done = subprocess.run(command, capture_output=True, text=True, env=environment, check=False)
    results = [json.loads(line) for line in done.stdout.splitlines()]
    assert results, done.stderr
    assert done.returncode == any(result["failure"] for result in results), done.stderr
    return results


def assert_passed(results):
    failed = ["\n".join([*one["trace"], f"{one['seed']}: {one['failure']}"]) for one in results if one["failure"]]
    assert not failed, "\n\n".join(failed)


def test_misspelled_case_is_an_error():
    with pytest.raises(AssertionError, match="case:nope names no seed"):
        simulate("case:nope")


@pytest.mark.slow
def test_scripted_cases():
    assert_passed(simulate("case:all"))


@pytest.mark.slow
def test_fixed_seeds_pass_and_repeat_their_runs():
    results = simulate("own:1-4", "watch:1-3", "mirror:1-2")
    assert_passed(results)
    assert min(result["requests"] for result in results) > 100
    digests = {result["seed"]: result["digest"] for result in results}
    assert len(set(digests.values())) == len(digests)
    assert all(result["digest"] == digests[result["seed"]] for result in simulate("watch:3", "own:4", "mirror:2"))


@pytest.mark.slow
def test_checker_notices_the_loss_in_a_takeover_without_a_fence():
    (result,) = simulate("case:owner_evicts_during_takeover", "--disable", "own-fence")
    assert result["failure"].startswith("1: ")
    assert 0 < len(result["trace"]) <= 40


@pytest.mark.full
@pytest.mark.parametrize(("rule", "seed"), NEEDED_RULES.items())
def test_a_seed_fails_without_the_rule(rule, seed):
    scenario, _, first = seed.partition(":")
    seeds = seed if scenario == "case" else f"{seed}-{int(first) + 500}"
    last = simulate(seeds, "--disable", rule, "--first")[-1]
    assert last["failure"]
    assert_passed(simulate(last["seed"]))
