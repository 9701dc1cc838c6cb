"""Runs seeds, each in a forked process. Stops at the first failure, and then exits with 1."""

import argparse
import hashlib
import importlib
import json
import os
import random
import re
import signal
import sys
import time
import traceback
from collections import Counter
from contextlib import closing
from functools import partial
from pathlib import Path

from simulation import runtime
from simulation.kernel import kernel
from simulation.schedule import Schedule, find_suite
from simulation.seed_pool import run_forked

_MODULES = [path.stem.removesuffix("_scenario") for path in sorted(Path(__file__).parent.glob("*_scenario.py"))]
_WITHOUT_WAL = ("own", "own_clients", "own_mishaps", "own_versions", "mirror", "mirror_apps", "mirror_mishaps")
_WITH_REWRITES = ("own", "own_mishaps", "mirror", "mirror_mishaps", "mirror_apps", "watch", "watch_apps")
_WITH_KEYS = (
    *(f"{mode}{kind}" for mode in ("own", "mirror") for kind in ("", "_mishaps", "_wal", "_versions")),
    "watch",
)
SCENARIOS = [
    *_MODULES,
    *(f"{name}-wal" for name in _WITHOUT_WAL),
    *(f"{name}+rewrites" for name in _WITH_REWRITES),
    *(f"{name}+keys" for name in _WITH_KEYS),
]
"""With "-wal", the write-ahead log is turned off. For "+rewrites" and "+keys", see `rewriting` and `key_erasing`."""
_SEED_LIMIT_S = 280
"""Real seconds. A seed takes a few."""
_TRACE_LINES = 40
_SURVEY_SEEDS = 20
"""The survey stops repeating seeds without a rule after this many have passed."""


def parse_arguments():
    parser = argparse.ArgumentParser("python -m simulation", description=__doc__)
    parser.add_argument(
        "seeds", nargs="*", help="such as own:17, mirror:1-50, case:NAME, or case:all|ci|full. Default: new"
    )
    parser.add_argument("--minutes", type=float, default=1, help="how long to run new seeds")
    parser.add_argument("--scenario", choices=SCENARIOS, help="run new seeds of this scenario only")
    parser.add_argument("--disable", metavar="RULE", action="append", default=[], help="a rule of safety_rules.py")
    parser.add_argument("--survey", action="store_true", help="repeat each seed without each rule that applied in it")
    parser.add_argument("--keep-going", action="store_true", help="continue after a failure")
    parser.add_argument("-j", "--jobs", type=int, default=len(os.sched_getaffinity(0)), help="default: one per core")
    parser.add_argument("--trace", action="store_true", help="print every step, request and log line")
    parser.add_argument("-q", "--quiet", action="store_true", help="do not print how often each operation ran")
    parser.add_argument("--json", action="store_true", help="print one result for each seed")
    return parser.parse_args()


def import_scenario(name):
    return importlib.import_module(f"simulation.{name.removesuffix('-wal').partition('+')[0]}_scenario")


def list_cases():
    modules = (f"simulation.{path.stem}" for path in sorted(Path(__file__).parent.glob("*_cases.py")))
    return {name: run for module in modules for name, run in importlib.import_module(module).CASES.items()}


def parse_seeds(word):
    """Return the scenario and seed of each run that *word* names, or exit if there is none."""
    seeds = [
        ("case", name) for name in list_cases() if word in (f"case:{name}", "case:all", f"case:{find_suite(name)}")
    ]
    if found := re.fullmatch(rf"({'|'.join(map(re.escape, SCENARIOS))}):(\d+)(?:-(\d+))?", word):
        seeds = [(found[1], seed) for seed in range(int(found[2]), int(found[3] or found[2]) + 1)]
    return seeds or sys.exit(f"{word} names no seed; use own:17, watch:1-50, case:all or a case of *_cases.py")


def choose_seeds(arguments, schedule):
    yield from [seed for word in arguments.seeds for seed in parse_seeds(word)]
    deadline_s = runtime.real_seconds() + 60 * arguments.minutes
    while not arguments.seeds and runtime.real_seconds() < deadline_s:
        yield schedule.choose_seed()


def format_trace(root, *, is_full):
    """The short trace has the last steps of the scenario and the last writes to the bucket."""
    from tierd.base.log_output import KeyValueFormatter

    lines = []
    for at_us, actor, text, kind in kernel.trace:
        if kind == "log" and (is_full or text.exc_info):
            text = "| " + KeyValueFormatter().format(text).partition(" ")[2]
        elif not is_full and (kind in ("log", "detail") or text.startswith(("get", "list", "head", "acknowledged"))):
            continue
        lines.append(f"{kernel.format_time(at_us):>12} {actor:<10} {text}".replace(str(root), ""))
    return lines if is_full else lines[-_TRACE_LINES:]


def simulate(scenario, seed, arguments, root):
    from simulation import key_erasing, rewriting, safety_rules, thresholds
    from simulation.cluster_hosts import ClusterHosts
    from simulation.wal.setup import disable_wal, vary_wal

    runtime.on_signal(signal.SIGALRM, fail_endless_seed)
    signal.alarm(_SEED_LIMIT_S)
    safety_rules.disabled.update(arguments.disable)
    runtime.start_seed(seed, root)
    run = list_cases()[seed] if scenario == "case" else import_scenario(scenario).run
    if scenario != "case":
        thresholds.lower(random.Random(f"thresholds {seed}"))
    if scenario.endswith("-wal"):
        disable_wal()
    elif scenario != "case" and not scenario.startswith("watch") and scenario != "mirror_routine":
        vary_wal(random.Random(f"wal {seed}"))

    def run_seed():
        name, _, variant = scenario.partition("+")
        ClusterHosts.has_rewrites = bool(variant) and name == "watch"
        if variant == "keys":
            key_erasing.install(random.Random(f"keys {seed}"))
        if variant == "rewrites" or (variant == "keys" and name in _WITH_REWRITES and seed % 2):
            rewriting.install(random.Random(f"rewrites {seed}"), scenario)
        run(random.Random(seed), root)

    kernel.run(run_seed)
    requests = [(at_us, actor, text) for at_us, actor, text, kind in kernel.trace if kind == "request"]
    return {
        "failure": kernel.failure,
        "requests": len(requests),
        "cpu_s": round(time.process_time(), 2),
        "counts": kernel.counts,
        "applied": sorted(safety_rules.applied),
        "digest": hashlib.sha256(repr(requests).encode()).hexdigest()[:16],
        "trace": format_trace(root, is_full=arguments.trace) if kernel.failure or arguments.trace else [],
    }


def fail_endless_seed(_, frame):
    kernel.fail("the seed does not end:\n" + "".join(traceback.format_stack(frame, 8)))
    if kernel.task is not None:
        kernel.wait()


def run_seeds(seeds, arguments):
    """Yield the result of each seed as it ends."""
    runs = ((f"{scenario}:{seed}", partial(simulate, scenario, seed, arguments)) for scenario, seed in seeds)
    with closing(run_forked(runs, arguments.jobs)) as results:
        for name, result in results:
            yield {"seed": name, "requests": 0, "cpu_s": 0, "counts": {}, "trace": [], **result}


def survey(first, arguments, outcomes):
    """Repeat a seed without each rule that has applied in it, unless an earlier seed has failed without that rule."""
    for rule in first["applied"]:
        passed, failed = outcomes[rule]
        if not failed and len(passed) < _SURVEY_SEEDS and rule not in arguments.disable:
            without = argparse.Namespace(**{**vars(arguments), "disable": [*arguments.disable, rule]})
            (result,) = run_seeds(parse_seeds(first["seed"]), without)
            (failed if result["failure"] else passed).append(result["seed"])
            outcome = f"FAILS: {result['failure']}" if failed else "passes"
            print(f"{result['seed']} without {rule} {outcome}", file=sys.stderr, flush=True)


def print_result(result, arguments):
    if arguments.json:
        print(json.dumps(result), flush=True)
    elif result["trace"] or result["failure"]:
        print(*result["trace"], f"{result['seed']}: {result['failure'] or 'passed'}\n", sep="\n", flush=True)


def print_counts(counts):
    """Print a row for each operation. *counts* has a `Counter` for each scenario."""
    width = max(map(len, operations := sorted(set().union(*counts.values()))), default=0)
    print(" " * width, *(f"{scenario:>14}" for scenario in sorted(counts)), file=sys.stderr)
    for operation in operations:
        cells = (f"{counts[scenario][operation] or '-':>14}" for scenario in sorted(counts))
        print(operation.ljust(width), *cells, file=sys.stderr)


def print_survey(outcomes):
    for rule, (passed, failed) in outcomes.items():
        verdict = f"needed by {failed[0]}" if failed else f"not needed by {len(passed)} seeds in which it applied"
        print(f"{rule:<24} {verdict if passed or failed else 'never applied'}", file=sys.stderr)


def main():
    arguments = parse_arguments()
    runtime.install()
    from simulation import programs, safety_rules

    programs.install()
    for scenario in SCENARIOS:
        import_scenario(scenario)
    if unknown := set(arguments.disable) - set(safety_rules.RULES):
        sys.exit(f"unknown rule {unknown.pop()}; the rules are {', '.join(safety_rules.RULES)}")
    safety_rules.install()
    outcomes = {rule: ([], []) for rule in safety_rules.RULES}
    counts = {}
    failed = []
    seeds = requests = 0
    schedule = Schedule([arguments.scenario], []) if arguments.scenario else Schedule(SCENARIOS, list(list_cases()))
    with closing(run_seeds(choose_seeds(arguments, schedule), arguments)) as results:
        for result in results:
            seeds += 1
            requests += result["requests"]
            scenario = result["seed"].partition(":")[0]
            schedule.record_end(scenario, result["cpu_s"], has_failed=bool(result["failure"]))
            counts.setdefault(scenario, Counter()).update(result["counts"], seeds=1)
            print_result(result, arguments)
            if result["failure"]:
                failed.append(result["seed"])
            elif arguments.survey:
                survey(result, arguments, outcomes)
            if failed and not arguments.keep_going:
                break
            if seeds % 100 == 0:
                print(f"{seeds} seeds so far, {len(failed)} failed", file=sys.stderr, flush=True)
    print_survey(outcomes if arguments.survey else {})
    if not arguments.json and not arguments.quiet:
        print_counts(counts)
    print(*schedule.format_failure_rates(), sep="\n", file=sys.stderr)
    print(f"{seeds} seeds, {requests} bucket requests, {len(failed)} failed", *failed, file=sys.stderr)
    return int(bool(failed))


def restart_in_fixed_environment(package):
    """Replace this process unless it has the fixed hash seed, on which the order of sets and their tasks depends."""
    if os.environ.get("PYTHONHASHSEED") != "0":
        environment = {name: value for name, value in os.environ.items() if not name.upper().startswith("TIERD_")}
        fixed = {"AWS_ENDPOINT_URL": "http://127.0.0.1:1", "AWS_EC2_METADATA_DISABLED": "true", "TIERD_CONFIG": ""}
        command = [sys.executable, "-m", package, *sys.argv[1:]]
        os.execve(sys.executable, command, {**environment, **fixed, "PYTHONHASHSEED": "0"})


if __name__ == "__main__":
    restart_in_fixed_environment("simulation")
    code = main()
    sys.stdout.flush()
    runtime.exit_now(code)
