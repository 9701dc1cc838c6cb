"""`tierd replay --acls` never grants more than the source did, and names what it cannot apply."""

import json

import pytest

from kit.fault_injection.killed_replay import run_killed
from kit.harnesses.cli import tierd
from kit.harnesses.kafka_metadata import commit
from kit.harnesses.records import T0_MS
from kit.harnesses.replay import WAIT_S, SourceTopic, Target, topic_acl
from kit.harnesses.source_check import produce
from kit.servers import daemon, secured_daemon
from tierd.kafka_client.cluster_requests import ClusterRequests, ErrorResponse
from tierd.protocol.codes import ErrorCode
from tierd.recovery.replay.topic_replay import TopicReplay
from tierd.remote.format.kafka_snapshots import ReadState
from tierd.storage.format.records import Record

pytestmark = pytest.mark.e2e

AUTHORIZER = ("--set", "authorizer.enable=true", "--set", "super.users=User:ANONYMOUS")
ALLOW, DENY = topic_acl("*"), topic_acl("t", "eve", allows=False)
READ_GROUPS = (3, *ALLOW[1:])
QUOTA = ('{"user": "app"}', "producer_byte_rate", 1e6)


@pytest.fixture
def secured(tmp_path):
    with secured_daemon.running(tmp_path, "", *AUTHORIZER) as running:
        yield running


@pytest.fixture
def target(secured):
    return Target(secured.daemon.address)


@pytest.fixture
def requests(target):
    return ClusterRequests({"bootstrap.servers": target.address}, WAIT_S)


@pytest.fixture
def source(tmp_path):
    source = SourceTopic(tmp_path / "bucket")
    source.fill(3)
    source.archive_access([ALLOW, DENY], [QUOTA], ["alice", "app"])
    return source


@pytest.fixture
def replay(capsys, source, target):
    def run(*words, code=0):
        done = tierd(capsys, "replay", "t", "--remote", source.url, "--bootstrap", target.address, *words)
        assert done.code == code, done
        return done

    return run


def test_acls_need_the_flag_which_a_later_run_can_add(replay, requests):
    assert "would add 2 ACLs and 1 quota" in replay("--acls", "--dry-run").out
    assert "2 ACLs, 1 quota, 2 SCRAM users" in replay().err
    assert (requests.describe_acls(), requests.describe_quotas()) == ([], [])
    own_quota = (*QUOTA[:2], 5e6)
    requests.alter_quotas([own_quota])
    done = replay("--acls")
    assert "1 user needs a password, because passwords are not archived: app" in done.out
    assert "keeps its own value of 1 archived quota" in done.err
    assert (set(requests.describe_acls()), requests.describe_quotas()) == ({ALLOW, DENY}, [own_quota])


def test_refusals_precede_all_writes(replay, source, target, requests):
    assert "renamed: t" in replay("--acls", "--topic-prefix", "dr-", code=4).err
    assert "revokes later" in replay("--acls", "--consistent", "--standby", code=2).err
    target.create("other")
    assert "not recovered: other" in replay("--acls", code=4).err
    commit(target.address, "unrelated", {"other": 0})
    source.archive_access([READ_GROUPS])
    assert "not recovered: unrelated" in replay("--acls", code=4).err
    assert [name for name in target.topics() if not name.startswith("__")] == ["other"]
    assert requests.describe_acls() == []


def test_target_with_other_records_is_not_opened(replay, target):
    target.create("t", config={"retention.ms": "-1"})
    produce(target.address, "t", 1)
    assert "not recovered: t" in replay("--acls", "--append", code=4).err
    replay("--append")
    assert "not recovered: t" in replay("--acls", code=4).err


def test_user_must_see_all_topics(replay, secured, target, requests):
    target.create("hidden")
    resources = [(2, 4, "t"), (5, 3, "*"), (4, 3, "kafka-cluster")]
    requests.create_acls([(*resource, "User:alice", "*", 2, 3) for resource in resources])
    login = ("--bootstrap", secured.address("SASL"), "--client-config", secured.java("SASL", "PLAIN"))
    assert "without Describe on all topics" in replay("--acls", *login, code=4).err


def test_topic_that_appears_during_the_replay_is_not_opened(replay, target, requests, monkeypatch):
    end_read = TopicReplay.end_read
    monkeypatch.setattr(TopicReplay, "end_read", lambda topic: (target.create("late"), end_read(topic)))
    result = json.loads(replay("--acls", "--json", code=1).out)
    assert (result["records"], result["complete"], requests.describe_acls()) == (3, False, [])


def test_nothing_is_allowed_before_all_records_and_denials(replay, source, requests, monkeypatch):
    source.fill(3, upload=False)
    source.fill(3)
    assert "the replay is not complete" in replay("--acls", code=1).err
    create = ClusterRequests.create_acls

    def refuse_denials(client, acls):
        if DENY in acls:
            raise ErrorResponse(ErrorCode.INVALID_REQUEST, "refused")
        create(client, acls)

    with monkeypatch.context() as patch:
        patch.setattr(ClusterRequests, "create_acls", refuse_denials)
        assert "cannot create the DENY ACLs" in replay("--acls", "--skip-missing", code=1).err
    assert requests.describe_acls() == []
    assert "added 2 ACLs" in replay("--acls", "--skip-missing", code=1).out


def test_what_the_archive_or_the_target_lacks_is_named(source, tmp_path, capsys):
    source.archive_groups(streams={"app": 1}, share={"workers": 2}, unarchived={"secret": ReadState.DENIED})
    with daemon.running(tmp_path / "data") as running:
        words = ("replay", "t", "--remote", source.url, "--bootstrap", running.address)
        assert "the target has no authorizer" in tierd(capsys, *words, "--acls").err
        for options in (["--dry-run"], []):
            done = tierd(capsys, *words, "--groups", *options)
            assert done.code == 1
            assert "share group workers: 1 offset not set" in done.out
            assert "lacked the permission: secret" in done.err
        assert [Target(running.address).committed(group, "t") for group in ("app", "workers")] == [{0: 1}, {}]
        done = tierd(capsys, *words, "--group", "app")
        assert (done.code, "secret" in done.err) == (0, False)


def test_uncounted_records_of_a_schema_log_are_not_foreign(replay, source, target, requests):
    source.add([Record(3, T0_MS, b'{"keytype":"NOOP"}', None)])
    run_killed("records_delivered", 2, "replay", "t", "--remote", source.url, "--bootstrap", target.address)
    assert target.read("t")
    replay("--acls")
    assert set(requests.describe_acls()) == {ALLOW, DENY}
