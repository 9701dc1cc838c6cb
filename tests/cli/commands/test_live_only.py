"""`tierd restore --live-only` restores the topics that existed at the cut, under the names that they had."""

import json

import pytest

from kit.builders.kafka_access import put_access
from kit.builders.routine_archive import CUT_MS, RoutineArchive
from kit.harnesses.cli import tierd
from recovery.restore.test_kraft_bootstrap import FORMATTED
from tierd.base.errors import RemoteUnavailable
from tierd.recovery.restore import writer


@pytest.fixture
def archive(tmp_path):
    return RoutineArchive(tmp_path / "bucket")


@pytest.fixture
def restore(capsys, archive, tmp_path):
    def run(*words, code=None):
        done = tierd(capsys, "restore", "--remote", archive.url, "--to", tmp_path / "data", "--json", *words)
        document = json.loads(done.out)
        assert done.code == (code or int(bool(document["consistent"]["inexact_groups"]))), done
        return document

    return run


def list_ends(result):
    return {row["topic"]: row["log_end"] for row in result["partitions"]}


def list_omitted(result):
    return [row["topic"] for row in result["consistent"]["omitted_topics"]]


def test_resumed_run_has_the_topics_of_the_first(restore, archive, monkeypatch):
    def fail(*_):
        raise RemoteUnavailable("outage")

    with monkeypatch.context() as patch:
        patch.setattr(writer, "register_topics", fail)
        restore(code=5)
    archive.report(1, **dict.fromkeys(archive.logs, CUT_MS + 20_000))
    result = restore()
    assert list_ends(result) == {"late": 1, "orders": 3, "reused": 2, "staging": 1}
    assert list_omitted(result) == ["reused", f"staging.{archive.earlier['staging'].topic_id}", "temporary"]
    assert result["unarchived_topics"] == []


def test_name_selects_or_excludes_whichever_topic_had_it(restore):
    words = "--dry-run", "--until", str(CUT_MS)
    assert list_ends(restore(*words, "--topic", "reused")) == {"reused": 2}
    assert "reused" not in list_ends(restore(*words, "--exclude-topic", "reused"))
    assert "existed at the cut" in restore(*words, "--topic", "temp*", code=2)["error"]
    assert "cannot be combined" in restore("--live-only", "--no-consistent", code=2)["error"]


def test_deleted_topic_comes_back_if_it_is_named(restore, archive):
    earlier = f"staging.{archive.earlier['staging'].topic_id}"
    result = restore("--topic", "temporary", "--topic", earlier, "--topic", "staging")
    assert list_ends(result).keys() == {"temporary", earlier, "staging"}
    assert all(list_ends(result).values())


def test_inexact_group_fails_the_restore_and_its_dry_run(restore):
    for words in (["--dry-run"], []):
        result = restore(*words, code=1)
        assert (result["ok"], [item["reason"] for item in result["consistent"]["inexact_groups"]]) == (
            False,
            ["no_history"],
        )


def test_topic_that_was_deleted_after_a_cut_that_moved_back_is_restored(restore, archive):
    orders = archive.logs["orders"]
    archive.commit(CUT_MS - 45_000, ends={"orders": orders.end}, ends_requested_ms=CUT_MS - 45_000)
    orders.data(CUT_MS - 40_000)
    archive.upload()
    archive.put_head(orders)
    archive.store.delete([info.key for info in archive.store.list("") if f"/{3:020}-" in info.key])
    result = restore("--dry-run", code=1)
    assert result["consistent"]["time_ms"] < CUT_MS - 30_000
    assert "temporary" in list_ends(result)


def test_refusals_come_at_once_and_their_advice_works(restore, archive, tmp_path):
    put_access(archive)
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "meta.properties").write_text("version=1\nnode.id=5\ndirectory.id=pg2V57h6Q-ieqnbLpTHdaA\n")
    (tmp_path / "data" / "bootstrap.checkpoint").write_bytes(FORMATTED)
    archive.add_topic("unreported").data(CUT_MS - 5_000)
    archive.upload()
    words = "--kafka", "--acls"
    error = restore(*words, "--no-live-only", code=4)["error"]
    assert ("--assume-archived unreported" in error, "use --live-only" in error) == (True, True)
    result = restore(*words, "--assume-archived", "unreported", "--live-only")
    assert result["access"]["applied"]
    (command,) = result["next_steps"][-1]["commands"]
    assert command.startswith("tierd replay ")
    assert all(word in command for word in ("--live-only", "--apply-settings all", "--client-config"))
