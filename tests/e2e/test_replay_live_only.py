"""The manual's recovery succeeds at the first attempt, whatever topics Kafka has deleted, and its advice works."""

import json
import shlex

import pytest

from kit.builders.kafka_access import put_access
from kit.builders.routine_archive import CUT_MS, RoutineArchive
from kit.harnesses.cli import tierd
from kit.harnesses.replay import WAIT_S, Target, topic_acl
from kit.servers import daemon
from tierd.kafka_client.cluster_requests import ClusterRequests

pytestmark = pytest.mark.e2e

AUTHORIZER = ("--set", "authorizer.enable=true", "--set", "super.users=User:ANONYMOUS")
ACLS = {topic_acl("*"), topic_acl("staging", "eve", allows=False), topic_acl("temporary")}
MANUAL = ("--all", "--acls", "--no-groups")
"""The archive has no commit history, so its group would be inexact."""


@pytest.fixture
def target(tmp_path):
    with daemon.running(tmp_path / "data", None, *AUTHORIZER) as running:
        yield Target(running.address)


@pytest.fixture
def archive(tmp_path):
    archive = RoutineArchive(tmp_path / "bucket")
    put_access(archive, acls=tuple(ACLS), quotas=())
    return archive


@pytest.fixture
def replay(capsys, archive, target):
    def run(*words, code=0):
        done = tierd(capsys, "replay", *words, "--remote", archive.url, "--bootstrap", target.address)
        assert done.code == code, done
        return done

    return run


def run_printed(capsys, command):
    return tierd(capsys, *shlex.split(command)[1:])


def list_topics(target):
    return {name for name in target.topics() if not name.startswith(("__", "tierd-"))}


def list_acls(target):
    return set(ClusterRequests({"bootstrap.servers": target.address}, WAIT_S).describe_acls())


def test_topics_of_the_cut_are_recovered_and_the_others_named(replay, archive, target, capsys):
    assert "--live-only" in replay("--all", "--no-live-only", "--acls", code=4).err
    done = replay(*MANUAL)
    assert list_topics(target) == {"orders", "staging", "late", "reused"}
    assert [len(target.read(name)[0]) for name in ("staging", "reused")] == [1, 2]
    assert list_acls(target) == ACLS
    omitted = ["reused", f"staging.{archive.earlier['staging'].topic_id}", "temporary"]
    assert f"did not exist at the cut, and are not replayed: {', '.join(omitted)}\n" in done.out
    result = json.loads(replay(*MANUAL, "--json").out)
    assert [row["topic"] for row in result["consistent"]["omitted_topics"]] == omitted

    commands = [command for step in result["next_steps"] for command in step["commands"]]
    assert done.out.endswith(f"{commands[-1]}\n")
    *_, safe, retention = commands
    assert run_printed(capsys, safe).code == 0
    settings = target.settings("orders")
    assert (settings["message.timestamp.type"], settings["retention.ms"]) == ("LogAppendTime", "-1")
    assert run_printed(capsys, retention).code == 0
    assert target.settings("orders")["retention.ms"] == str(10**13)


def test_resumed_run_keeps_a_topic_that_kafka_has_deleted_since(replay, archive, target):
    replay("orders", "lat*")
    archive.report(1, **dict.fromkeys(("orders", "staging", "reused"), CUT_MS + 20_000))
    result = json.loads(replay("orders", "lat*", "--json").out)
    assert [row["topic"] for row in result["topics"]] == ["late", "orders"]
    target.delete("late")
    result = json.loads(replay("orders", "lat*", "--json").out)
    assert [row["topic"] for row in result["topics"]] == ["orders"]


def test_deleted_topic_comes_back_if_it_is_named(replay, target):
    replay("temporary")
    assert (list_topics(target), bool(target.read("temporary")[0])) == ({"temporary"}, True)


def test_all_refusals_come_at_once(replay, archive, target):
    archive.add_topic("unreported").data(CUT_MS - 5_000)
    archive.upload()
    target.create("orders", config={"message.timestamp.type": "LogAppendTime"})
    target.create("foreign")
    refusals = replay(*MANUAL, code=4).err
    for refusal in ("no recovery point is known for unreported-0", "LogAppendTime", "not recovered: foreign"):
        assert refusal in refusals
    assert list_topics(target) == {"orders", "foreign"}


@pytest.mark.parametrize("has_error", [False, True], ids=["missing records", "failed topic"])
def test_advice_after_a_failure_applies_the_acls(replay, archive, target, capsys, has_error):
    if has_error:
        target.create("orders", config={"retention.ms": "-1", "max.message.bytes": "70"})
    else:
        archive.lose_second_segment("orders")
    *_, alternative = json.loads(replay(*MANUAL, "--json", code=1).out)["next_steps"]
    assert list_acls(target) == set()
    assert run_printed(capsys, *alternative["commands"]).code == (0 if has_error else 1)
    assert list_acls(target) == ACLS


@pytest.mark.full
def test_topic_of_an_earlier_run_does_not_block_the_acls(replay, target):
    replay("temporary")
    replay(*MANUAL)
    assert list_acls(target) == ACLS
