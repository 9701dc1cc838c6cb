"""Every reader returns the same records of an archive with losses, and reports the same ranges."""

import json
import shutil
from contextlib import ExitStack
from dataclasses import replace
from functools import cached_property

import pytest

from kit.builders.lossy_archive import (
    ALL_CASES,
    LOGS,
    Case,
    append_and_consume,
    by_partition,
    consume,
    rewrite_heads,
    upload_and_damage,
    write_logs,
)
from kit.checkers.restored_log import read_committed_offsets
from kit.clients import transactions
from kit.harnesses.cli import tierd
from kit.servers.archive_daemon import ArchiveDaemon
from kit.servers.daemon import run_tierd, running
from tierd.remote.format.heads import HEAD

pytestmark = pytest.mark.e2e

STATES = ("unaccepted", "partly", "accepted", "purged", "expired")
EXIT_CODES = {
    "cat": (1, 1, 1, 1, 1),
    "export": (1, 1, 1, 1, 1),
    "export --dry-run": (1, 1, 1, 1, 1),
    "ls": (1, 1, 1, 0, 1),
    "replay": (1, 1, 0, 0, 0),
    "replay --dry-run": (1, 1, 0, 0, 0),
    "restore": (1, 1, 0, 0, 0),
    "restore --dry-run": (1, 1, 0, 0, 0),
    "verify": (1, 1, 0, 0, 0),
    "verify --deep": (1, 1, 0, 0, 0),
}
CI_CASES = [
    Case("first", "purged"),
    Case("middle", "accepted"),
    Case("last", "accepted"),
    Case("part", "unaccepted"),
    Case("indexes", "partly"),
]


def for_cases(is_wanted=lambda case: True):
    cases = [pytest.param(case, marks=() if case in CI_CASES else pytest.mark.full) for case in ALL_CASES]
    return pytest.mark.parametrize("case", [item for item in cases if is_wanted(*item.values)], ids=str)


def is_skipped_by_consumers(case):
    return case.state == "accepted" or case.place == "part"


def offsets_in(rows):
    return sorted(offset for row in rows for offset in range(row["start"], row["stop"]))


class Archive:
    """The bucket, what its daemon has reported, and the daemons that serve what is recovered from it."""

    def __init__(self, root, cases, stack):
        self.root, self.url, self._stack = root, f"file:{root / 'bucket'}", stack
        write_logs(root, cases)
        with running(root / "data", self.url, "--set=remote.wal.interval.ms=0") as daemon:  # it would repair the gaps
            upload_and_damage(daemon, root / "bucket", cases)
            self.fetched = {case: consume(daemon, case) for case in filter(is_skipped_by_consumers, cases)}
            self.gaps = json.loads(daemon.run_command("gaps", "list", "--json", expect=None).stdout)
            self.status = daemon.status()
            assert daemon.stop() == 0
        rewrite_heads(root / "bucket", cases)

    @cached_property
    def target(self):
        return self._stack.enter_context(running(self.root / "target", None, *transactions.SMALL))

    @cached_property
    def read_only(self):
        daemon = ArchiveDaemon(self.root / "archive", self.url, self.root / "archive.state")
        self._stack.callback(daemon.kill)
        return daemon.start()

    @cached_property
    def for_tierd(self):
        return self._serve_restored("for_tierd")

    @cached_property
    def for_kafka(self):
        return self._serve_restored("for_kafka", "--zookeeper-broker", "1")

    def _serve_restored(self, name, *options):
        data = self.root / name
        words = "restore", "--remote", self.url, "--include-deleted", "--to", str(data), "--json", *options
        assert json.loads(run_tierd(*words, env={}, timeout_s=300).stdout)["partitions"]
        if not options:  # tierd itself aborts the transactions that are open at the end
            with running(data, None, *transactions.SMALL) as daemon:
                assert daemon.stop() == 0
        in_files = {folder.name: read_committed_offsets(folder) for folder in data.glob("*.*-[0-9]")}
        return self._stack.enter_context(running(data, None, *transactions.SMALL)), in_files


@pytest.fixture(scope="module")
def archive(request, tmp_path_factory):
    """It has only the topics of the selected tests."""
    cases = {item.callspec.params["case"] for item in request.session.items if item.path == request.path}
    with ExitStack() as stack:
        yield Archive(tmp_path_factory.mktemp("readers"), sorted({*cases, Case("part", "unaccepted")}), stack)


@pytest.fixture
def run(archive, case, capsys):
    """Run a command on the topic of the case, check its exit code, and return its output."""

    def run_command(command, *options):
        topic = ("--topic", str(case)) if command.startswith(("restore", "verify")) else (str(case),)
        deleted = ("--include-deleted",) if case.state == "expired" and not command.startswith("verify") else ()
        result = tierd(capsys, *command.split(), *topic, *deleted, "--remote", archive.url, "--json", *options)
        assert result.code == EXIT_CODES[command][STATES.index(case.state)], result
        return result.out

    return run_command


def check_records(case, found):
    assert found == [case.list_readable(log) for log in LOGS]


def check_json_lines(case, text):
    check_records(case, by_partition((row["partition"], row["offset"]) for row in map(json.loads, text.splitlines())))


def check_missing(case, missing):
    """A transaction is accepted together with the offset at which it is cut."""
    for log, rows in zip(LOGS, by_partition((row["partition"], row) for row in missing), strict=True):
        cut = case.list_cut(log)
        assert offsets_in(row for row in rows if row["cause"] == "gap") == case.lost
        assert offsets_in(row for row in rows if row["cause"] == "transaction_unknown") == cut
        unaccepted = [*cut, *case.lost] if case.state == "unaccepted" else case.unaccepted
        assert offsets_in(row for row in rows if not row["is_accepted"]) == unaccepted


def check_losses(case, rows, accepted_key):
    assert offsets_in(rows) == ([] if case.state == "purged" else case.lost)
    assert offsets_in(row for row in rows if not row[accepted_key]) == case.unaccepted


@for_cases(is_skipped_by_consumers)
def test_fetch(archive, case):
    check_records(case, archive.fetched[case])


@for_cases(is_skipped_by_consumers)
def test_fetch_in_archive_mode(archive, case):
    check_records(case, consume(archive.read_only, case))


@for_cases()
def test_cat(run, case):
    check_json_lines(case, run("cat"))


@for_cases()
def test_export(run, case, tmp_path):
    options = "--to", tmp_path, "--format", "jsonl", *(["--skip-missing"] if case.unaccepted else [])
    predicted, reported, repeated = (
        json.loads(run(command, *options))["missing"] for command in ("export --dry-run", "export", "export")
    )
    check_missing(case, reported)
    assert predicted == reported == repeated
    check_json_lines(case, "".join(path.read_text() for path in sorted(tmp_path.rglob("[!_.]*.jsonl"))))


@for_cases(lambda case: case == Case("middle", "accepted"))
def test_repeated_export_notices_an_acceptance(archive, case, tmp_path, capsys):
    others = shutil.ignore_patterns(*(f"{other}-*" for other in ALL_CASES if other != case))
    bucket = shutil.copytree(archive.root / "bucket", tmp_path / "bucket", ignore=others)
    options = "--to", tmp_path / "out", "--format", "jsonl", "--skip-missing", "--json"
    words = "export", str(case), "--remote", f"file:{bucket}", *options
    heads = {path: path.read_bytes() for path in bucket.glob("tierd/partitions/*/*.json")}
    for path, raw in heads.items():
        path.write_bytes(HEAD.encode(replace(HEAD.parse(raw, str(path)), gaps=())))
    check_missing(case._replace(state="unaccepted"), json.loads(tierd(capsys, *words).out)["missing"])
    for path, raw in heads.items():
        path.write_bytes(raw)
    check_missing(case, json.loads(tierd(capsys, *words).out)["missing"])


@for_cases()
def test_replay(archive, run, case):
    options = "--bootstrap", archive.target.address, *(["--skip-missing"] if case.unaccepted else [])
    for command in ("replay --dry-run", "replay", "replay"):  # the last one reports from its checkpoints
        missing = json.loads(run(command, *options))["missing"]
        if case.state == "purged":
            assert missing == []
        else:
            check_missing(case, missing)
    check_records(case, consume(archive.target, case))


@for_cases()
@pytest.mark.parametrize("command", ["restore", "restore --dry-run"])
def test_restore_report(run, case, command, tmp_path):
    report = json.loads(run(command, "--to", tmp_path / "data"))
    assert report["ok"] == (not case.unaccepted)
    dropped = by_partition((row["partition"], row["first_offset"]) for row in report["dropped_transactions"])
    assert dropped == [case.list_cut(log) for log in LOGS]
    assert {row["gap_start"] for row in report["dropped_transactions"]} <= set(case.lost)
    for row in report["partitions"]:
        check_losses(case, row["lost"], "accepted")


@for_cases()
@pytest.mark.parametrize("target", ["for_tierd", "for_kafka"])
def test_restored_records(archive, case, target):
    daemon, in_files = getattr(archive, target)
    check_records(case, [in_files[f"{case}-{number}"] for number in range(len(LOGS))])
    check_records(case, (consume if target == "for_tierd" else append_and_consume)(daemon, case))


@for_cases(lambda case: case == Case("middle", "accepted"))
def test_restored_log_continues_its_bucket(archive, run, case, tmp_path):
    run("restore", "--to", tmp_path / "data", "--keep-ids")
    others = shutil.ignore_patterns(*(f"{other}-*" for other in ALL_CASES if other != case))
    url = f"file:{shutil.copytree(archive.root / 'bucket', tmp_path / 'bucket', ignore=others)}"
    with running(tmp_path / "data", url, "--take-over", *transactions.SMALL) as daemon:
        check_records(case, consume(daemon, case))
        daemon.run_command("copy", "--wait", "--roll")
        daemon.run_command("evict")
        check_records(case, consume(daemon, case))
        daemon.run_command("verify", "--deep")


@for_cases(lambda case: case.state in ("accepted", "partly") and case.place != "first")
def test_restored_log_takes_its_losses_to_a_new_bucket(run, case, tmp_path, capsys):
    """If the first segments are lost, the restored log starts after them, and has no gap."""
    run("restore", "--to", tmp_path / "data")
    url = f"file:{tmp_path / 'bucket'}"
    with running(tmp_path / "data", url, *transactions.SMALL) as daemon:
        daemon.run_command("copy", "--wait", "--roll", expect=3 if case.unaccepted else 0)
        rows = [row for row in daemon.status()["problems"] if row["offsets"]]
    assert {offset for row in rows for offset in range(*row["offsets"])} == set(case.unaccepted)
    assert tierd(capsys, "verify", "--deep", "--remote", url).code == bool(case.unaccepted)


@for_cases()
def test_ls(run, case):
    (topic,) = json.loads(run("ls"))["topics"]
    for row in topic["partitions"]:
        check_losses(case, row["gaps"], "is_accepted")


@for_cases()
@pytest.mark.parametrize("command", ["verify", "verify --deep"])
def test_verify(run, case, command):
    for log, row in zip(LOGS, json.loads(run(command))["partitions"], strict=True):
        failed = offsets_in(found for found in row["ranges"] if found["verdict"] == "FAILURE")
        reported = offsets_in(found for found in row["ranges"] if found["verdict"] != "OK")
        # While the head still lists a missing segment, only that segment fails.
        is_listed = case.state == "unaccepted" and case.place != "head"
        cut = [] if is_listed else case.list_cut(log)
        assert [offset for offset in failed if offset in case.lost] == case.unaccepted
        assert set(failed) <= {*case.unaccepted, *log.list_cut(case.unaccepted)}
        if case.state in ("purged", "expired"):
            assert reported == []
        elif command == "verify --deep":
            assert {*cut, *case.lost} <= set(reported)


@for_cases(lambda case: case.state not in ("purged", "expired"))
def test_gaps_list(archive, case):
    for rows in by_partition((row["partition"], row) for row in archive.gaps if row["topic"] == str(case)):
        check_losses(case, rows, "accepted")


@for_cases()
def test_status(archive, case, capsys):
    remote = json.loads(tierd(capsys, "status", "--remote", archive.url, "--json").out)
    for status in (archive.status, remote):
        rows = [row for row in status["problems"] if row["topic"] == str(case) and row["offsets"]]
        lost = by_partition((row["partition"], offset) for row in rows for offset in range(*row["offsets"]))
        assert lost == [case.unaccepted] * len(LOGS)
