"""Runs cases of the table, each in a process that is forked from the one that has prepared the installation."""

import argparse
import importlib
import json
import os
import shutil
import signal
import sys
import traceback
from fnmatch import fnmatchcase
from functools import cache

from mishaps import table
from simulation import __main__ as simulation
from simulation import runtime
from simulation.kernel import kernel
from simulation.seed_pool import create_root

_CASE_LIMIT_S = 200
"""Real seconds. A case takes about one."""
_PAGE_ENTRIES = 4


def parse_arguments():
    parser = argparse.ArgumentParser("python -m mishaps", description=__doc__)
    parser.add_argument("mode", choices=table.MODES)
    parser.add_argument("cases", nargs="*", help="such as 'segment.*/remove/*'. Default: read ids, and print JSON")
    parser.add_argument("--trace", action="store_true", help="print every step and log line")
    parser.add_argument("--verbose", action="store_true", help="print the reports of cases that pass")
    return parser.parse_args()


def install():
    """Use the simulation's time and processes, but a real `file:` bucket."""
    runtime.install()
    from simulation import programs
    from tierd.remote.format import head_pages
    from tierd.remote.stores import factory
    from tierd.remote.stores.file.store import FileStore

    head_pages.MAX_PAGE_ENTRIES = _PAGE_ENTRIES  # before other modules import it
    programs.install()
    programs.allows_fatal_exits = True
    factory.FileStore = FileStore
    _remember_rsa_results()


def _remember_rsa_results():
    """The private key operations would take most of a case's time. A damaged data key is still decrypted."""
    from tierd.remote.format.segment import ciphers, keyring

    wrap, unwrap, known = keyring.wrap, keyring.unwrap, {}

    def wrap_and_remember(public_key, data_key):
        wrapped = wrap(public_key, data_key)
        known[wrapped] = data_key
        return wrapped

    keyring.wrap = wrap_and_remember
    keyring.unwrap = lambda private_key, wrapped: known.get(wrapped) or unwrap(private_key, wrapped)
    ciphers.load_pem_private_key = cache(ciphers.load_pem_private_key)


def prepare(mode, root):
    from mishaps.procedure import list_unknown_files

    runtime.start_seed(0, root)
    module = importlib.import_module(f"mishaps.{mode}_installation")
    prepared = []

    def run():
        prepared.append(getattr(module, f"{mode.title()}Installation")(root))
        prepared[0].prepare()
        prepared[0].take_snapshot("final")

    kernel.run(run)
    if kernel.failure:
        sys.exit("\n".join([*simulation.format_trace(root, is_full=False), kernel.failure]))
    kernel.trace.clear()
    (installation,) = prepared
    return installation, list_unknown_files(name for one in installation.snapshots.values() for name in one.files)


def run_case(installation, case, *, has_trace):
    from mishaps.procedure import Procedure

    result = {"faults": []}
    installation.reset()
    kernel.run(lambda: result.update(Procedure(installation, case).run()))
    result["faults"] += [kernel.failure] if kernel.failure else []
    if has_trace or result["faults"]:
        result["trace"] = simulation.format_trace(installation.root, is_full=has_trace)
    return result


def run_forked(installation, case, *, has_trace):
    reader, writer = os.pipe()
    if (pid := os.fork()) == 0:
        try:
            runtime.on_signal(signal.SIGALRM, simulation.fail_endless_seed)
            signal.alarm(_CASE_LIMIT_S)
            with open(writer, "w") as pipe:
                json.dump(run_case(installation, case, has_trace=has_trace), pipe)
        except BaseException:  # noqa: BLE001 (the child must not return)
            traceback.print_exc()
        runtime.exit_now(0)
    os.close(writer)
    with open(reader) as pipe:
        text = pipe.read()
    status = os.waitpid(pid, 0)[1]
    return json.loads(text) if text else {"faults": [f"no result, wait status {status}"]}


def print_result(case_id, result, arguments):
    lines = [*(result["trace"] if arguments.trace else ()), f"{case_id}: {'FAILED' if result['faults'] else 'passed'}"]
    lines += [f"    {fault}" for fault in result["faults"]]
    if result["faults"] or arguments.verbose:
        lines += [f"    {key}: {result[key]}" for key in ("reports", "health") if key in result]
    lines += [f"    {key}: {result[key]}" for key in ("untraced", "remedies") if result.get(key)]
    print(*lines, sep="\n", flush=True)


def main(root):
    arguments = parse_arguments()
    cases = {case.id: case for case in table.list_cases(arguments.mode)}
    selected = dict.fromkeys(name for word in arguments.cases for name in cases if fnmatchcase(name, word))
    if arguments.cases and not selected:
        sys.exit("no case matches; see tests/mishaps/table.py")
    install()
    installation, unknown_files = prepare(arguments.mode, root)
    failures = 0
    for case_id in selected or map(str.strip, sys.stdin):
        case = cases[case_id]
        result = run_forked(installation, case, has_trace=arguments.trace)
        result["faults"] += unknown_files if case.damage is None else []
        failures += bool(result["faults"])
        if selected:
            print_result(case_id, result, arguments)
        else:
            print(json.dumps({"id": case_id, **result}), flush=True)
    return int(failures > 0)


if __name__ == "__main__":
    simulation.restart_in_fixed_environment("mishaps")
    directory = create_root()
    try:
        code = main(directory)
    finally:
        shutil.rmtree(directory)
    sys.stdout.flush()
    runtime.exit_now(code)
