"""Runs seeds, each in a forked process. Exits with 1 if one fails."""

import argparse
import hashlib
import importlib
import json
import os
import random
import re
import shutil
import signal
import sys
import tempfile
import traceback
from itertools import count
from pathlib import Path

from simulation import runtime
from simulation.kernel import kernel

SCENARIOS = [path.stem.removesuffix("_scenario") for path in sorted(Path(__file__).parent.glob("*_scenario.py"))]
_SEED_LIMIT_S = 280
"""Real seconds. A seed takes a few."""
_TRACE_LINES = 40
_SURVEY_SEEDS = 20
"""The survey stops repeating seeds without a rule after this many have passed."""


def parse_arguments():
    parser = argparse.ArgumentParser("python -m simulation", description=__doc__)
    parser.add_argument("seeds", nargs="*", help="such as own:17, mirror:1-50, case:NAME or case:all. Default: new")
    parser.add_argument("--minutes", type=float, default=1, help="how long to run new seeds")
    parser.add_argument("--scenario", choices=SCENARIOS, help="run new seeds of this scenario only")
    parser.add_argument("--disable", metavar="RULE", action="append", default=[], help="a rule of safety_rules.py")
    parser.add_argument("--survey", action="store_true", help="repeat each seed without each rule that applied in it")
    parser.add_argument("--first", action="store_true", help="stop at the first failure")
    parser.add_argument("--trace", action="store_true", help="print every step, request and log line")
    parser.add_argument("--json", action="store_true", help="print one result for each seed")
    return parser.parse_args()


def list_cases():
    modules = (f"simulation.{path.stem}" for path in sorted(Path(__file__).parent.glob("*_cases.py")))
    return {name: run for module in modules for name, run in importlib.import_module(module).CASES.items()}


def parse_seeds(word):
    """Return the scenario and seed of each run that *word* names, or exit if there is none."""
    seeds = [("case", name) for name in list_cases() if word in (f"case:{name}", "case:all")]
    if found := re.fullmatch(rf"({'|'.join(SCENARIOS)}):(\d+)(?:-(\d+))?", word):
        seeds = [(found[1], seed) for seed in range(int(found[2]), int(found[3] or found[2]) + 1)]
    return seeds or sys.exit(f"{word} names no seed; use own:17, watch:1-50, case:all or a case of *_cases.py")


def choose_seeds(arguments):
    yield from [seed for word in arguments.seeds for seed in parse_seeds(word)]
    deadline_s = runtime.real_seconds() + 60 * arguments.minutes
    scenarios = [arguments.scenario] if arguments.scenario else SCENARIOS
    for seed in () if arguments.seeds else count(random.Random().randrange(10**9)):
        if runtime.real_seconds() > deadline_s:
            return
        yield scenarios[seed % len(scenarios)], seed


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


def simulate(scenario, seed, root, arguments):
    from simulation import safety_rules

    safety_rules.disabled.update(arguments.disable)
    runtime.start_seed(seed, root)
    run = list_cases()[seed] if scenario == "case" else importlib.import_module(f"simulation.{scenario}_scenario").run
    kernel.run(lambda: run(random.Random(seed), root))
    requests = [(at_us, actor, text) for at_us, actor, text, kind in kernel.trace if kind == "request"]
    return {
        "failure": kernel.failure,
        "requests": len(requests),
        "applied": sorted(safety_rules.applied),
        "digest": hashlib.sha256(repr(requests).encode()).hexdigest()[:16],
        "trace": format_trace(root, is_full=arguments.trace) if kernel.failure or arguments.trace else [],
    }


def fail_endless_seed(_, frame):
    kernel.fail("the seed does not end:\n" + "".join(traceback.format_stack(frame, 8)))
    if kernel.task is not None:
        kernel.wait()


def create_root():
    return Path(tempfile.mkdtemp(prefix="tierd-sim-", dir="/dev/shm" if os.access("/dev/shm", os.W_OK) else None))


def run_forked(scenario, seed, arguments):
    root = create_root()
    reader, writer = os.pipe()
    if (pid := os.fork()) == 0:
        try:
            runtime.on_signal(signal.SIGALRM, fail_endless_seed)
            signal.alarm(_SEED_LIMIT_S)
            tempfile.tempdir = str(root)
            with open(writer, "w") as pipe:
                json.dump(simulate(scenario, seed, root, arguments), pipe)
        except BaseException:  # noqa: BLE001 (the child must not return)
            traceback.print_exc()
        runtime.exit_now(0)
    os.close(writer)
    with open(reader) as pipe:
        text = pipe.read()
    status = os.waitpid(pid, 0)[1]
    shutil.rmtree(root)
    result = json.loads(text) if text else {"failure": f"no result, wait status {status}", "requests": 0, "trace": []}
    return {"seed": f"{scenario}:{seed}", **result}


def survey(scenario, seed, applied, arguments, outcomes):
    """Repeat a seed without each rule that has applied in it, unless an earlier seed has failed without that rule."""
    for rule in applied:
        passed, failed = outcomes[rule]
        if not failed and len(passed) < _SURVEY_SEEDS and rule not in arguments.disable:
            without = argparse.Namespace(**{**vars(arguments), "disable": [*arguments.disable, rule]})
            result = run_forked(scenario, seed, without)
            (failed if result["failure"] else passed).append(result["seed"])
            outcome = f"FAILS: {result['failure']}" if failed else "passes"
            print(f"{result['seed']} without {rule} {outcome}", file=sys.stderr, flush=True)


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
        importlib.import_module(f"simulation.{scenario}_scenario")
    if unknown := set(arguments.disable) - set(safety_rules.RULES):
        sys.exit(f"unknown rule {unknown.pop()}; the rules are {', '.join(safety_rules.RULES)}")
    safety_rules.install()
    outcomes = {rule: ([], []) for rule in safety_rules.RULES}
    seeds = requests = failures = 0
    for scenario, seed in choose_seeds(arguments):
        result = run_forked(scenario, seed, arguments)
        seeds, requests, failures = seeds + 1, requests + result["requests"], failures + bool(result["failure"])
        if arguments.json:
            print(json.dumps(result), flush=True)
        elif result["trace"] or result["failure"]:
            print(*result["trace"], f"{result['seed']}: {result['failure'] or 'passed'}\n", sep="\n", flush=True)
        if arguments.survey and not result["failure"]:
            survey(scenario, seed, result["applied"], arguments, outcomes)
        if seeds % 100 == 0:
            print(f"{seeds} seeds so far, {failures} failed", file=sys.stderr, flush=True)
        if failures and arguments.first:
            break
    print_survey(outcomes if arguments.survey else {})
    print(f"{seeds} seeds, {requests} bucket requests, {failures} failed", file=sys.stderr)
    return int(failures > 0)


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
