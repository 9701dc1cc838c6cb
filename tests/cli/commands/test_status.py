"""`tierd status`, from a running daemon and from files that Kafka wrote."""

import json
import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kit.builders.status_documents import complete_document, partition_row
from kit.golden import golden
from kit.harnesses.cli import fake_daemon, tierd
from tierd.cli.commands import why
from tierd.cli.commands.status import _may_be_damaged
from tierd.config.state_files import ARCHIVE_DATA

COLUMNS = {
    "topic",
    "topic_id",
    "partition",
    "directory",
    "offline",
    "log_start",
    "last_stable",
    "open_transaction",
    "unpublished_log_start",
    "local_start",
    "copied_to",
    "log_end",
    "gaps",
    "remote_gaps",
    "local_bytes",
    "remote_bytes",
    "oldest_uncopied_ms",
    "oldest_unarchived_ms",
    "logged_to",
    "logged_bytes",
    "at_risk_ms",
    "source",
    "compaction",
    "waiting",
}
ROW = {
    "topic": "orders",
    "topic_id": "AAAAAAAAAAAAAAAAAAAAAQ",
    "partition": 3,
    "log_start": 0,
    "local_start": 70,
    "copied_to": 80,
    "log_end": 90,
    "local_bytes": 1536,
    "remote_bytes": 10 << 20,
    "oldest_uncopied_ms": 93_784_000,
    "oldest_unarchived_ms": 93_784_000,
    "waiting": {"reason": "active", "detail": "only the active segment is left"},
}
DOCUMENT = {
    "version": "0.1.0",
    "running": True,
    "mode": "own",
    "epoch": 4,
    "claim": "held",
    "health": {"status": "ok", "reasons": []},
    "conditions": [],
    "partitions": [ROW],
}
DEGRADED = {"status": "degraded", "reasons": ["something"]}


def print_status(capsys: pytest.CaptureFixture[str], tmp_path: Path, *flags: str, **changes: object) -> list[str]:
    (tmp_path / "s" / "control.sock").unlink(missing_ok=True)
    with fake_daemon(tmp_path / "s", {"result": complete_document(DOCUMENT | changes), "exit": 0}) as requests:
        result = tierd(capsys, "status", "--state", tmp_path / "s", *flags)
    assert (requests, result.code) == ([{"command": "status"}], 0)
    return result.out.splitlines()


def test_overview_has_a_verdict_and_one_line_per_topic(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    assert print_status(capsys, tmp_path, partitions=[ROW, ROW | {"partition": 4}]) == [
        "OK: tierd 0.1.0, running",
        "",
        "TOPIC   PARTITIONS    LOCAL    REMOTE    LAG  STATE",
        "orders           2  3.0 KiB  20.0 MiB  1d 2h  ok",
    ]


def test_watch_mode_shows_no_claim(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    assert print_status(capsys, tmp_path, claim="none", mode="watch")[0] == "OK: tierd 0.1.0, running, watch mode"


def test_topic_option_shows_its_partitions_and_problems(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    problems = [{"kind": "lost", "where": name, "detail": "offsets 1 to 2 are lost"} for name in ("orders-3", "b-3")]
    changes = {"partitions": [ROW | {"topic": "b"}, ROW], "problems": problems, "health": DEGRADED}
    assert print_status(capsys, tmp_path, "--topic", "orders", **changes)[2:] == [
        "Problems:",
        "  orders-3: offsets 1 to 2 are lost",
        "",
        "orders: 1 partition, local 1.5 KiB, remote 10.0 MiB",
        "             LOG  LOCAL  REMOTE  LOG    LOCAL    REMOTE",
        "PARTITION  START  START     END  END     SIZE      SIZE    LAG  WAITING",
        "        3      0     70      80   90  1.5 KiB  10.0 MiB  1d 2h  only the active segment is left",
    ]
    document = json.loads("".join(print_status(capsys, tmp_path, "--topic", "orders", "--json", **changes)))
    assert document == complete_document(DOCUMENT | changes) | {"partitions": complete_document(DOCUMENT)["partitions"]}


@pytest.mark.parametrize("flags", [(), ("--json",)])
def test_only_check_changes_the_exit_code(capsys, tmp_path, flags):
    codes = []
    for number, (health, check) in enumerate(
        [(DOCUMENT["health"], ["--check"]), (DEGRADED, []), (DEGRADED, ["--check"])]
    ):
        with fake_daemon(
            tmp_path / str(number), {"result": complete_document(DOCUMENT | {"health": health}), "exit": 0}
        ):
            codes.append(tierd(capsys, "status", "--state", tmp_path / str(number), *flags, *check).code)
    assert codes == [0, 0, 1]


def test_unknown_topic_is_a_usage_error(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    with fake_daemon(tmp_path / "s", {"result": complete_document(DOCUMENT), "exit": 0}):
        result = tierd(capsys, "status", "--state", tmp_path / "s", "--topic", "order")
    assert (result.code, "there is no topic 'order'" in result.err) == (2, True)
    assert tierd(capsys, "status", "--remote", f"file:{tmp_path}", "--partitions").code == 2


def make_outage(detail: str) -> dict[str, object]:
    """Return the changes to the document for 500 partitions in five topics with long names, all with one problem."""
    partitions = [
        ROW | {"topic": f"{'t' * 248}{topic}", "partition": number, "waiting": {"reason": "retrying", "detail": "x"}}
        for topic in range(5)
        for number in range(100)
    ]
    problems = [
        {"kind": "failing", "where": f"{row['topic']}-{row['partition']}", "detail": detail.format(number)}
        for number, row in enumerate(partitions)
    ]
    conditions = ["the bucket has not responded for 70 s"]
    return {"partitions": partitions, "problems": problems, "conditions": conditions, "health": DEGRADED}


def test_outage_of_500_partitions_fits_one_screen_without_a_terminal(capsys, tmp_path):
    outage = make_outage("cannot upload a segment ({0} attempts): PUT t/{0}/0.log: connection refused")
    lines = print_status(capsys, tmp_path, **outage, bucket={"notes": ["long " * 200] * 9, "delete_refused": []})
    assert (len(lines) <= 23, max(map(len, lines))) == (True, 80)
    assert len({line.split()[0] for line in lines if line.endswith(" problem")}) == 5, "shortened names stay distinct"
    text = " ".join(" ".join(lines).split())
    assert "the bucket has not responded for 70 s 500 partitions, such as " in text
    assert "cannot upload a segment" in text
    assert lines[-1].endswith("more not shown; --partitions shows everything)")


def test_verdict_counts_the_unverified_ranges_whose_notes_do_not_fit(capsys, tmp_path):
    unverified = [{**ROW, "reason": reason, "detail": "offsets 0 to 9"} for reason in ("continuity", "tombstones")]
    lines = print_status(capsys, tmp_path, warnings=[f"warning {n}" for n in range(30)], unverified=unverified)
    assert lines[0].endswith(", 2 unverified ranges")


def test_many_different_problems_are_all_shown(capsys, tmp_path):
    problems = [{"kind": "failed", "where": "orders-3", "detail": "x" * 10 + chr(256 + n)} for n in range(100)]
    lines = print_status(capsys, tmp_path, problems=problems, health=DEGRADED)
    assert sum(line.startswith("  orders-3: x") for line in lines) == 100
    lines = print_status(capsys, tmp_path, "--partitions", problems=problems, health=DEGRADED)
    assert sum(line.startswith("  orders-3: x") for line in lines) == 100


def test_piped_details_are_not_wrapped(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    lines = print_status(capsys, tmp_path, "--partitions", **make_outage("why " * 200 + "end"))
    assert any(line.startswith("t" * 248 + "0: ") for line in lines)
    assert lines[4].endswith("why " * 200 + "end")


def test_topic_name_may_use_the_space_under_the_next_heading(capsys, tmp_path):
    assert print_status(capsys, tmp_path, partitions=[ROW | {"topic": "t" * 43}])[2:] == [
        f"TOPIC{'PARTITIONS':>42}    LOCAL    REMOTE    LAG  STATE",
        f"{'t' * 43}   1  1.5 KiB  10.0 MiB  1d 2h  ok",
    ]


def test_messages_are_wrapped_between_clauses(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    clauses = ("the claim on s3://archive/production/eu-central is pending:", "the bucket does not exist; create it")
    lines = print_status(capsys, tmp_path, conditions=[" ".join(clauses)])
    assert lines[3:5] == [f"  {clauses[0]}", f"    {clauses[1]}"]


def test_partition_table_fits_the_terminal(capsys, tmp_path, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    row = ROW | {"waiting": {"reason": "pinned", "detail": "producer 7 has had a transaction open since offset 81"}}
    lines = print_status(capsys, tmp_path, "--partitions", partitions=[row])
    assert max(map(len, lines)) <= 80
    assert lines[5].endswith("1d 2h  transaction")
    assert lines[-2] == "  orders-3: an open transaction blocks the upload:"
    assert "pinned" not in "".join(lines)


def test_topics_pending_deletion_are_shown(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    deleted = [{"topic": "old", "partitions": 2, "remote_bytes": 2048, "deleted_ms": 0, "due_ms": 86_400_000}]
    assert print_status(capsys, tmp_path, deleted_topics=deleted)[-1].split() == [
        "old",
        "2",
        "-",
        "2.0",
        "KiB",
        "-",
        "deleting",
    ]
    assert print_status(capsys, tmp_path, "--topic", "old", deleted_topics=deleted)[-1] == (
        "  old was deleted; its 2.0 KiB in the bucket will be removed after 1970-01-02T00:00:00Z"
    )


@pytest.mark.parametrize("flags", [(), ("--partitions",)])
def test_control_characters_and_secrets_are_not_printed(capsys, tmp_path, flags):
    text = "a\nb\x1b[2J http://user:hunter2@proxy/"
    row = ROW | {"waiting": {"reason": "paused", "detail": text}}
    changes = {"partitions": [row], "conditions": [text], "bucket": {"notes": [f"{text} x"], "delete_refused": []}}
    out = "\n".join(print_status(capsys, tmp_path, *flags, **changes))
    assert out.count(r"a\nb\x1b[2J http://***@proxy/") == 3 + len(flags)


def test_json_is_the_daemons_document_unchanged(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    with fake_daemon(tmp_path / "s", {"result": complete_document(DOCUMENT), "exit": 0}):
        assert json.loads(tierd(capsys, "status", "--state", tmp_path / "s", "--json").out) == complete_document(
            DOCUMENT
        )


def test_problems_and_quarantined_files_are_listed(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    problems = [{"kind": "lost", "where": "orders-3", "detail": "offsets 45 to 69 are lost"}]
    with fake_daemon(
        tmp_path / "s", {"result": complete_document({**DOCUMENT, "problems": problems, "set_aside": 2}), "exit": 0}
    ):
        result = tierd(capsys, "status", "--state", tmp_path / "s")
    assert result.out.splitlines()[3] == "  orders-3: offsets 45 to 69 are lost"
    assert result.out.splitlines()[-1].startswith("note: 2 corrupt or outdated files")


def test_compaction_backlog_is_summarized(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    clean = {
        "cleaned_to": 80,
        "dirty_bytes": 0,
        "dirty_ratio": 0.0,
        "running": False,
        "finished_ms": 1,
        "problem": None,
    }
    dirty = {**clean, "dirty_bytes": 2048, "dirty_ratio": 0.428}
    bad = {**clean, "dirty_bytes": None, "dirty_ratio": None, "problem": "a segment: the CRC does not match"}
    partitions = [
        {**ROW, "partition": number, "compaction": compaction}
        for number, compaction in enumerate((None, clean, dirty, bad))
    ]
    with fake_daemon(tmp_path / "s", {"result": complete_document({**DOCUMENT, "partitions": partitions}), "exit": 0}):
        result = tierd(capsys, "status", "--state", tmp_path / "s")
    assert result.out.splitlines()[-2:] == [
        "note: compaction backlog: 1 of 3 compacted partitions;",
        "  the largest is orders-2 with 2.0 KiB, 43% of its cleanable bytes",
    ]


def rows(capsys: pytest.CaptureFixture[str], *arguments: str | Path) -> dict[str, dict[str, Any]]:
    result = tierd(capsys, "status", "--json", *arguments)
    assert result.code == 0, result.err
    document = json.loads(result.out)
    assert document["running"] is False
    assert all(set(row) == COLUMNS for row in document["partitions"])
    return {f"{row['topic']}-{row['partition']}": row for row in document["partitions"]}


def test_kafka_directory_is_read_without_changes(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    data = tmp_path / "data"
    shutil.copytree(golden("kafka") / "final", data)
    before = sorted((path, path.stat().st_mtime_ns) for path in data.rglob("*"))
    found = rows(capsys, "--data", data)
    assert sorted((path, path.stat().st_mtime_ns) for path in data.rglob("*")) == before
    assert not data.with_name("data.tierd").exists()
    assert found["delrec-0"]["log_start"] == 137
    answers = (golden("kafka") / "final.answers.jsonl").read_text().splitlines()
    ends = {}
    for line in answers:
        answer = json.loads(line)
        if answer.get("api") == "ListOffsets" and answer.get("timestamp") == -1 and answer["isolation"] == 0:
            ends[answer["topic"]] = answer["offset"]
    for topic, end in ends.items():
        assert found[f"{topic}-0"]["log_end"] == end


def test_log_end_is_after_the_last_valid_batch(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    data = tmp_path / "data"
    shutil.copytree(golden("kafka") / "final" / "codec-none-0", data / "codec-none-0")
    intact_end = rows(capsys, "--data", data)["codec-none-0"]["log_end"]
    log = max((data / "codec-none-0").glob("*.log"))
    log.write_bytes(log.read_bytes()[:-1])
    assert 0 < rows(capsys, "--data", data)["codec-none-0"]["log_end"] < intact_end
    log.with_suffix(".index").write_bytes(b"\xff" * 80)
    assert 0 < rows(capsys, "--data", data)["codec-none-0"]["log_end"] < intact_end


def test_directory_without_logs_or_id_is_pointed_out(capsys, tmp_path):
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "notes.txt").write_text("not a log")
    result = tierd(capsys, "status", "--partitions", "--data", tmp_path / "data")
    assert result.code == 0
    assert f"note: tierd has not started in {tmp_path / 'data'} yet, or the path is wrong" in result.out
    assert "Problems" not in result.out


def test_age_includes_the_active_segment(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    row = ROW | {"oldest_uncopied_ms": None, "oldest_unarchived_ms": 421_000}
    assert " 7m 1s " in print_status(capsys, tmp_path, partitions=[row])[-1]


def test_internal_topics_are_hidden_but_not_their_problems(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    partitions = [*(ROW | {"topic": "__consumer_offsets", "partition": number} for number in range(50)), ROW]
    problems = [{"kind": "offline", "where": "__consumer_offsets-7", "detail": "is offline"}]
    lines = print_status(capsys, tmp_path, partitions=partitions, problems=problems)
    assert lines[3] == "  __consumer_offsets-7: is offline"
    assert lines[-2].startswith("orders ")
    assert lines[-1] == "(1 internal topic hidden; --internal shows all)"
    assert print_status(capsys, tmp_path, "--internal", partitions=partitions)[3].startswith("__consumer_offsets ")


def test_topic_option_takes_patterns_and_lists(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    partitions = [ROW | {"topic": name} for name in ("a1", "a2", "b", "c")]
    lines = print_status(capsys, tmp_path, "--topic", "a*,c", "--json", partitions=partitions)
    assert [row["topic"] for row in json.loads("".join(lines))["partitions"]] == ["a1", "a2", "c"]


def test_why_says_that_an_open_transaction_blocks_the_upload(capsys, tmp_path):
    copy = {"reason": "pinned", "detail": "producer 7", "start": None, "next": "end it"}
    with fake_daemon(tmp_path / "s", {"result": {"copy": copy}, "exit": 0}):
        out = tierd(capsys, "why", "orders-3", "--state", tmp_path / "s").out
    assert out.startswith("reason: an open transaction blocks the upload: producer 7\n")


def test_pin_forecast_and_excluded_topics_are_listed(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    excluded = [{"topic": name, "reason": "compacted", "detail": "why", "remedy": "set x"} for name in "ab"]
    lines = print_status(capsys, tmp_path, excluded_topics=excluded, pin_space=[{"detail": None}, {"detail": "soon"}])
    assert lines[5:] == ["note: soon", "note: not archived (why): a, b; to archive them, set x"]


@pytest.mark.parametrize("copy", [None, {"reason": "active", "detail": "d", "start": None, "next": "wait"}])
def test_why_shows_the_age_of_the_oldest_unarchived_record(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, copy: object
) -> None:
    with fake_daemon(tmp_path / "s", {"result": {"copy": copy, "oldest_unarchived_ms": 421_000}, "exit": 0}):
        out = tierd(capsys, "why", "orders-3", "--state", tmp_path / "s").out
    assert out.endswith("oldest record that is in no uploaded segment: 7m 1s old\n")
    assert "everything is uploaded" not in out


@pytest.mark.parametrize(
    ("logged_to", "state"),
    [
        (None, "are in no uploaded segment"),
        (10, "are in no uploaded segment"),
        (15, "are in no uploaded segment; the write-ahead log has those up to 14"),
        (20, "are in the write-ahead log, but in no uploaded segment yet"),
    ],
)
def test_why_says_which_offsets_the_wal_has(capsys, monkeypatch, tmp_path, logged_to, state):
    copy = {"reason": "active", "detail": "d", "start": 10, "stop": 20, "bytes": 5, "next": "wait"}
    results = {"why": {"copy": copy}, "status": {"partitions": [partition_row(topic="t", logged_to=logged_to)]}}
    monkeypatch.setattr(why, "send_request", lambda _, name, **fields: SimpleNamespace(result=results[name]))
    assert tierd(capsys, "why", "t", "--state", tmp_path).out.startswith(f"t-0: offsets 10 to 19 (5 B) {state}\n")


def test_notes_are_not_attributed_to_the_bucket(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    bucket = {"notes": ["no permission"], "delete_refused": []}
    with fake_daemon(tmp_path / "s", {"result": complete_document({**DOCUMENT, "bucket": bucket}), "exit": 0}):
        assert tierd(capsys, "status", "--state", tmp_path / "s").out.endswith("\nnote: no permission\n")


def test_why_in_watch_mode_asks_for_the_daemon(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    (tmp_path / "data.tierd").mkdir()
    config = tmp_path / "watch.toml"
    config.write_text(
        f'mode = "watch"\nnode.id = 1\ndata = "{tmp_path}/data"\n[remote]\nurl = "file:{tmp_path}/bucket"\n'
        '[watch]\nbootstrap = "127.0.0.1:1"\n'
    )
    (tmp_path / "data.tierd" / ARCHIVE_DATA).mkdir()
    result = tierd(capsys, "why", "quiet-0", "-c", config)
    assert (result.code, "needs the running daemon" in result.err) == (2, True), result.err


def test_wrong_secret_is_shown_once(capsys, tmp_path):
    error = "tierd/archive.json: SignatureDoesNotMatch: check credentials"
    claim = f"cannot claim s3://b/: {error}"
    row = ROW | {"waiting": {"reason": "claim", "detail": f"the claim on the bucket is pending: {claim}"}}
    failure = {"kind": "failing", "where": "bucket", "detail": f"cannot read or write the claim: {error}"}
    changes = {"partitions": [row], "conditions": [f"uploads are suspended: {claim}"], "claim": "pending"}
    lines = print_status(capsys, tmp_path, problems=[failure | {"operation": "claim"}], **changes)
    assert "".join(lines).count("SignatureDoesNotMatch") == 1
    assert lines[-1] == "  orders-3: the claim on the bucket is pending"


@pytest.mark.parametrize("flags", [(), ("--topic", "orders"), ("--topic", "idle")])
def test_pause_is_shown_once(capsys, tmp_path, flags):
    pause = "uploads are paused by `tierd pause`: moving"
    rows = [ROW | {"topic": "idle"}, ROW | {"waiting": {"reason": "paused", "detail": pause}}]
    row = {"since_ms": 0, "why": "moving\n", "detail": pause}
    lines = print_status(capsys, tmp_path, *flags, partitions=rows, bucket={"notes": [pause]}, pause=row)
    assert lines[1] == r"uploads paused since 1970-01-01 00:00:00 UTC: moving\n"
    assert sum("moving" in line and "MiB" not in line for line in lines) == 1


def test_unreachable_kafka_is_shown_once(capsys, tmp_path):
    error = "cannot refresh partition leaders; using the last known ones: refused; cannot connect"
    node = {
        "node": 1, "host": "h", "partitions": 1, "waiting_segments": 0, "report_age_ms": 0, "stale": False,
        "superseded": False, "archive_lag_ms": None, "trouble": f"{error}; t-0: stranded",
    }  # fmt: skip
    text = " ".join(print_status(capsys, tmp_path, conditions=[error], fleet=[node], bucket={"notes": [error]}))
    assert (text.count("refused"), text.count("stranded"), text.count("see also the problems and notes")) == (1, 1, 1)


@pytest.mark.parametrize("others", range(7))
def test_shortened_message_keeps_its_cause(capsys, tmp_path, others):
    key = "production/eu-central/tierd/owner/00000000000000000001.json"
    detail = (
        f"cannot read or write the claim (2 attempts): {key}: the request to the bucket failed: "
        f'Could not connect to the endpoint URL: "http://127.0.0.1:9000/archive/{key}"'
    )
    changes = {
        "partitions": [ROW | {"topic": f"t{number}"} for number in range(20)],
        "conditions": [f"condition {number}" for number in range(others)],
        "problems": [{"kind": "failing", "where": "bucket", "detail": detail}],
    }
    assert "Could not connect" in " ".join(" ".join(print_status(capsys, tmp_path, **changes)).split())


@pytest.mark.parametrize("flags", [(), ("--partitions",)])
def test_outage_is_shown_once(capsys, tmp_path, flags):
    outage = "cannot reach http://s3:9000 since 01:22:29; 2 partitions wait; retrying"
    rows = [ROW | {"partition": number, "waiting": {"reason": "retrying", "detail": outage}} for number in (0, 1)]
    problems = [{"kind": "failing", "where": where, "detail": outage} for where in ("bucket", "orders-0")]
    problems.append({"kind": "lost", "where": "orders-0", "detail": "offsets 1 to 2 are lost"})
    changes = {"partitions": rows, "problems": problems, "conditions": [outage], "fleet_error": outage}
    lines = print_status(capsys, tmp_path, *flags, outage=outage, **changes)
    assert lines[2:5] == ["Problems:", f"  {outage}", "  orders-0: offsets 1 to 2 are lost"]
    assert "".join(lines).count("cannot reach") == 1


@pytest.mark.parametrize(("failures", "is_advised"), [([], True), ([{"operation": "claim"}], False)])
def test_pending_claim_suggests_damage_only_if_no_request_has_failed(failures, is_advised) -> None:
    assert _may_be_damaged({**DOCUMENT, "claim": "pending", "problems": [], "failures": failures}) is is_advised


def test_remedies_are_followed_by_the_options_that_find_the_daemon(capsys, tmp_path):
    problem = {"kind": "lost", "where": "orders-3", "detail": "see `tierd gaps list`", "command": None}
    with fake_daemon(
        tmp_path / "s", {"result": complete_document(DOCUMENT | {"health": DEGRADED, "problems": [problem]}), "exit": 0}
    ):
        assert f"tierd COMMAND ... --state {tmp_path / 's'}" in tierd(capsys, "status", "--state", tmp_path / "s").err
