"""Runs the table in a child process for each mode, because the simulation replaces the time and the threads."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import PurePath

import pytest

from kit.paths import REPOSITORY, TESTS
from mishaps import table
from tierd.config import state_files

_IN_CI = {
    table.OWN: (
        "control/*",
        "segment.waiting/remove/stopped",
        "segment.waiting/alter/running",
        "segment.active/remove/running",
        "segment.active/alter-offset/running",
        "segment.transactions/truncate/stopped",
        "segment.abort-marker/tear/running",
        "segment.abort-marker/tear-without-index/stopped",
        "segment.first-untiered/remove/stopped",
        "segment.groups/roll-back/stopped",
        "segment.groups/alter/stopped",
        "transaction-index.waiting/alter-id/running",
        "leader-epochs/roll-back/stopped",
        "log-starts/raise-start/stopped",
        "registry/roll-back/stopped",
        "catalog/truncate/running",
        "segment-object.evicted/remove/running",
        "indexes-object.local/alter/stopped",
        "manifest.local/alter-key/running",
        "manifest.evicted/alter-key/stopped",
        "wal-object/remove/running",
        "archive-id/remove/stopped",
        "topic-file.raised/roll-back/stopped",
        "topic-file.tombstone/roll-back/stopped",
        "head.orders/raise-start/stopped",
        "head.erased/roll-back/running",
        "partition.orders/remove/*",
        "partition.groups/remove/stopped",
        "partition.dropped/*/stopped",
        "data-directory.first/roll-back-to-running/stopped",
        "data-directory.second/remove/stopped",
        "data-directory.second/unmount/running",
        "state-directory/roll-back-to-running/stopped",
        "host/roll-back-to-stopped/stopped",
        "host/roll-back-to-running/running",
        "bucket.all/roll-back-to-running/stopped",
    ),
    table.MIRROR: (
        "control/none/running",
        "segment.waiting/remove/stopped",
        "segment.waiting/alter/running",
        "catalog/roll-back/running",
        "partition.payments/remove/stopped",
        "host/roll-back-to-running/stopped",
    ),
}
"""Patterns of case ids. The other cases are marked `full`."""
_OF_OTHER_MODES = {
    *("copies.sqlite", "deleted-topics.sqlite", "local", "cuts", "erased-uploads"),
    *("restore.json", "import-staging"),
}
"""Names in the state directories of watch and archive mode, and of `restore` and `import`."""
_REMOVED_AT_STARTUP = {"wal-staging", "rewrites"}


def _list_parameters():
    return [
        pytest.param(
            mode, case.id, id=f"{mode}:{case.id}", marks=() if case.matches(_IN_CI[mode]) else pytest.mark.full
        )
        for mode in table.MODES
        for case in table.list_cases(mode)
    ]


@pytest.fixture(scope="module")
def run_case():
    """Return a function that runs a case. Each mode's installation is prepared on first use."""
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(TESTS), str(REPOSITORY)])}
    runners = {}

    def run(mode, case_id):
        if mode not in runners:
            command = [sys.executable, "-m", "mishaps", mode]
            runner = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment
            )
            runners[mode] = stack.enter_context(runner)
        print(case_id, file=runners[mode].stdin, flush=True)
        line = runners[mode].stdout.readline()
        assert line, "the installation could not be prepared; see the standard error"
        result = json.loads(line)
        assert result["id"] == case_id
        return result

    with ExitStack() as stack:
        yield run


@pytest.mark.slow
@pytest.mark.run_first
@pytest.mark.parametrize(("mode", "case_id"), _list_parameters())
def test_nothing_is_lost_or_revived_without_a_report(run_case, mode, case_id):
    result = run_case(mode, case_id)
    assert not result["faults"], "\n".join([*result.get("trace", ()), *result["faults"]])


def test_every_pattern_of_the_table_and_the_short_form_selects_a_case():
    cases = {mode: table.list_cases(mode) for mode in table.MODES}
    for mode, patterns in _IN_CI.items():
        for pattern in patterns:
            assert any(case.matches([pattern]) for case in cases[mode]), pattern
    for pattern in [*table.REMEDIES, *(pattern for row in table.NO_TRACE for pattern in row.cases)]:
        assert any(case.matches([pattern]) for found in cases.values() for case in found), pattern


def test_every_name_in_the_state_directory_has_a_row():
    """The control cases check the files that exist. This also covers those that exist only at times."""
    names = {value for name, value in vars(state_files).items() if name.isupper()}
    for name in names - _OF_OTHER_MODES - _REMOVED_AT_STARTUP:
        path = PurePath("host/state", name)
        assert table.has_row(path) or table.has_row(path / "file"), name


def test_an_unknown_file_has_no_row():
    for directory in ("host/state", "host/data1", "host/data1/orders-0", "bucket/tierd"):
        assert not table.has_row(PurePath(directory, "unknown.json"))
