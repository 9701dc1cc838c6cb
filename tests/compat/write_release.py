"""Writes the compatibility fixtures of one release: `PYTHONPATH=tests python -m compat.write_release COMMIT`.

The release is taken from git and runs with the current environment's libraries. Watch mode needs Java and Maven,
and `old-versions` needs MinIO.

A complete fixture is never replaced, so the command can be repeated after a failure. To add fixtures to an earlier
release, name scenarios after the commit. Never regenerate a fixture to make a test pass.
"""

import json
import lzma
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from compat.installation import OBSERVERS, RELEASES, WRITTEN_AT, Installation, check_out, unpack
from compat.writers import (
    compacted_history,
    consistent,
    deleted_topics,
    displaced_pins,
    erasure,
    gaps,
    kafka_events,
    local_state,
    mirror,
    old_versions,
    own,
    promotion,
    recoveries,
    restored_gaps,
    resumed_reads,
    selections,
    source_ids,
    tools,
    unproven_end,
    wal,
    watch,
)

MODES = {"own": own.write_own, "watch": watch.write_watch, "mirror": mirror.write_mirror, "tools": tools.write_tools}
"""Broad installations. `expected.json.xz` has what their writers return, their output and the release's interface."""
SCENARIOS = {
    "erasure-journaled": erasure.write_journaled,
    "erasure-halfway": erasure.write_halfway,
    "deleted-topics": deleted_topics.write_deleted_topics,
    "consistent-replay": consistent.write_replay,
    "consistent-restore": consistent.write_restore,
    "own-wal": wal.write_own_wal,
    "mirror-wal": wal.write_mirror_wal,
    "retention": local_state.write_retention,
    "local-files": local_state.write_local_files,
    "selections": selections.write_selections,
    "kafka-events": kafka_events.write_kafka_events,
    "gaps": gaps.write_gaps,
    "restored-gaps": restored_gaps.write_restored_gaps,
    "source-ids": source_ids.write_source_ids,
    "displaced-pins": displaced_pins.write_displaced_pins,
    "old-versions": old_versions.write_old_versions,
    "finished-recovery": recoveries.write_finished,
    "interrupted-recovery": recoveries.write_interrupted,
    "recovery-without-bucket": recoveries.write_without_bucket,
    "offline-coordinator": recoveries.write_offline_coordinator,
    "power-failure": recoveries.write_power_failure,
    "unconfirmed-claim": recoveries.write_unconfirmed_claim,
    "reused-offsets": recoveries.write_reused_offsets,
    "no-bucket": recoveries.write_no_bucket,
    "live-only": resumed_reads.write_live_only,
    "keys-and-history": resumed_reads.write_keys_and_history,
    "unproven-end": unproven_end.write_unproven_end,
    "promotion": promotion.write_promotion,
    "compacted-history": compacted_history.write_compacted_history,
}
"""Small installations in one particular state. Each has what its writer returns in its `ledger.json`."""
LOWERED_LIMITS = {
    "remote": {"MAX_PAGE_ENTRIES": 2},
    "tierd": {"_HEADER_ENTRIES": 0, "_MAX_STORED_ENTRIES": 1, "_MIN_PARTITION_ENTRIES": 1},
}
"""Constants that are changed for `MODES`, so that small fixtures have head pages and a summary of a replay."""


def _lower_limits(checkout):
    for package, limits in LOWERED_LIMITS.items():
        for constant, value in limits.items():
            definition = re.compile(rf"(?m)^{constant} = .*")
            paths = [path for path in (checkout / package).rglob("*.py") if definition.search(path.read_text())]
            assert len(paths) == 1, f"{package} must define {constant} once"
            paths[0].write_text(definition.sub(f"{constant} = {value}", paths[0].read_text()))


def _pack(root, file):
    def anonymize(member):
        member.uid = member.gid = 0
        member.uname = member.gname = ""
        return None if member.name.endswith((".daemon.log", "/broker.log")) else member

    with tarfile.open(file, "w:xz") as archive:
        archive.add(root, ".", filter=anonymize)


def _write_modes(commit, scratch):
    """The interface is recorded last, and marks `expected.json.xz` as complete."""
    target, checkout = RELEASES / commit, scratch / "lowered"
    file = target / "expected.json.xz"
    expected = json.loads(lzma.decompress(file.read_bytes())) if file.exists() else {}
    if "interface" in expected:
        return

    def save():
        file.write_bytes(lzma.compress(json.dumps(expected, indent=1).encode()))

    env = os.environ | check_out(commit, checkout)
    _lower_limits(checkout)
    for mode, write in MODES.items():
        if mode not in expected:
            print(f"writing {mode}", flush=True)
            expected[mode] = write(checkout)
            _pack(WRITTEN_AT / mode, target / f"{mode}.tar.xz")
            expected[mode]["output"] = OBSERVERS[mode](unpack(commit, mode, scratch / mode, checkout=checkout))
            save()
    version = json.loads(Installation(checkout, checkout).run("version", "--json").out)["version"]
    (target / "VERSION").write_text(f"{version}\n")
    describe = [sys.executable, Path(__file__).with_name("interface.py")]
    expected["interface"] = json.loads(subprocess.check_output(describe, env=env))
    save()


def _write_scenarios(commit, scratch, names):
    checkout = scratch / "unchanged"
    check_out(commit, checkout)
    for name in names:
        file = RELEASES / commit / f"{name}.tar.xz"
        if not file.exists():
            print(f"writing {name}", flush=True)
            ledger = SCENARIOS[name](name, checkout)
            (WRITTEN_AT / name / "ledger.json").write_text(json.dumps(ledger))
            _pack(WRITTEN_AT / name, file)


def main(commit, *scenarios):
    os.environ.update(AWS_ENDPOINT_URL="http://127.0.0.1:1", AWS_EC2_METADATA_DISABLED="true")
    (RELEASES / commit).mkdir(exist_ok=True)
    WRITTEN_AT.mkdir()
    try:
        with tempfile.TemporaryDirectory() as scratch:
            os.environ["RUNTIME_DIRECTORY"] = tempfile.mkdtemp(dir=scratch)
            if not scenarios:
                _write_modes(commit, Path(scratch))
            _write_scenarios(commit, Path(scratch), scenarios or SCENARIOS)
    finally:
        shutil.rmtree(WRITTEN_AT)


if __name__ == "__main__":
    main(*sys.argv[1:])
