"""The thresholds of the pure judgments, the runner's deadline, and what a result may print."""

import threading
from pathlib import Path

import pytest

from tierd.base.errors import RemoteUnavailable
from tierd.checks.doctor import bucket, host
from tierd.checks.doctor.host import Directory, Role
from tierd.checks.doctor.kafka import KafkaProbes, judge_access
from tierd.checks.doctor.results import Runner, failed, judge_expiry, passed
from tierd.checks.doctor.s3 import judge_capabilities
from tierd.cli.commands.doctor import format_result
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.config.topic_settings import DAY_MS, GIB, MIB
from tierd.remote.features.bucket_config import BucketConfig, LifecycleRule
from tierd.remote.stores.s3.capabilities import S3Features, Support
from tierd.tiering.snapshots.metadata_client import ClusterListing, MetadataClient, Unreadable

WATCH = ("mode=watch", "node.id=1", "watch.bootstrap=127.0.0.1:1")


def settings(*sets):
    return load(CommandLineOptions(data=(Path("/nowhere/data"),), remote="s3://bucket/tier/", sets=sets))


def outcome(result):
    return result.status.value if result.checked else "unchecked"


@pytest.mark.parametrize(
    ("role", "space", "sets", "expected"),
    [
        (Role.DATA, {"free_bytes": 256 * MIB - 1}, (), "fail"),
        (Role.DATA, {"free_bytes": 256 * MIB}, (), "warn"),
        (Role.DATA, {"free_bytes": 3 * GIB}, (), "pass"),
        (Role.DATA, {"free_bytes": 2 * GIB}, ("tierd.disk.evict.bytes=3GiB",), "warn"),
        (Role.DATA, {"free_bytes": 2 * GIB, "has_inodes": False}, (), "fail"),
        (Role.STATE, {"free_bytes": 2 * GIB}, (), "warn"),
        (Role.STATE, {"free_bytes": 2 * GIB, "cached_bytes": 3 * GIB}, (), "pass"),
        (Role.PINS, {"free_bytes": 9 * GIB}, (), "warn"),
        (Role.PINS, {"free_bytes": 11 * GIB}, (), "pass"),
    ],
)
def test_free_space(role, space, sets, expected):
    found = host.judge_space([Directory(role, Path("/d"))], host.Space(total_bytes=100 * GIB, **space), settings(*sets))
    assert outcome(found) == expected


@pytest.mark.parametrize(("samples_ms", "expected"), [([1, 50, 5000], "pass"), ([1, 51, 51], "warn"), ([1001], "fail")])
def test_fsync_is_judged_by_its_median(samples_ms, expected):
    assert outcome(host.judge_fsync(Path("/d"), samples_ms)) == expected


@pytest.mark.parametrize(
    ("limit", "partitions", "sets", "expected"),
    [
        (255, 0, (), "fail"),
        (1023, 0, (), "warn"),
        (1024, 256, (), "pass"),
        (1024, 257, (), "warn"),
        (16_384, 9000, WATCH, "pass"),
        (16_384, 9000, (*WATCH, "watch.pin=descriptors"), "warn"),
        (9000, 9000, (*WATCH, "watch.pin=descriptors"), "fail"),
    ],
)
def test_open_files(limit, partitions, sets, expected):
    assert outcome(host.judge_open_files(limit, "a test", partitions, settings(*sets))) == expected


@pytest.mark.parametrize(
    ("watches", "instances", "expected", "remedy"),
    [(200, 4, "pass", ""), (199, 4, "warn", "watches=400"), (99, 4, "fail", "watches=400"), (200, 1, "fail", "ces=8")],
)
def test_inotify(watches, instances, expected, remedy):
    found = host.judge_inotify(watches, instances, directories=100, log_dirs=2)
    assert outcome(found) == expected
    assert remedy in (found.remedy or "")


@pytest.mark.parametrize(
    ("server_ms", "expected"), [(None, "unchecked"), (10_000, "pass"), (-10_001, "warn"), (300_001, "fail")]
)
def test_clock(server_ms, expected):
    assert outcome(bucket.judge_clock(0, server_ms)) == expected


@pytest.mark.parametrize(
    ("source", "unit_variables", "expected"),
    [("env", None, "pass"), ("env", [], "warn"), ("env", ["AWS_ACCESS_KEY_ID"], "pass"), ("iam-role", [], "pass")],
)
def test_credentials_that_only_the_shell_has_are_a_warning(source, unit_variables, expected):
    assert outcome(bucket.judge_credentials(None, source, unit_variables)) == expected


def rule(**changes):
    fields = {"tagged": False, "expires": False, "moves_to": (), "old_versions_go": False, "aborts_uploads": True}
    return LifecycleRule(name="rule", prefix="", **fields | changes)


@pytest.mark.parametrize(
    ("rules", "expected"),
    [
        (None, "unchecked"),
        ((), "warn"),
        ((rule(),), "pass"),
        ((rule(moves_to=("GLACIER",)),), "warn"),
        ((rule(expires=True),), "fail"),
        ((rule(), rule(expires=True, tagged=True)), "pass"),
    ],
)
def test_lifecycle(rules, expected):
    assert outcome(bucket.judge_lifecycle(BucketConfig(rules=rules), "tier/", settings())) == expected


def test_lifecycle_names_each_bad_rule():
    rules = (rule(expires=True), rule(moves_to=("GLACIER",)), rule(moves_old_versions_to=("GLACIER",)))
    result = bucket.judge_lifecycle(BucketConfig(rules=rules), "tier/", settings())
    assert (outcome(result), str(result).count("lifecycle rule")) == ("fail", 3)


@pytest.mark.parametrize(
    ("config", "expected"),
    [
        (BucketConfig(), "unchecked"),
        (BucketConfig(versioning="", unread=("s3:GetBucketObjectLockConfiguration",)), "unchecked"),
        (BucketConfig(versioning="Enabled"), "warn"),
        (BucketConfig(versioning="Enabled", rules=(rule(old_versions_go=True),)), "pass"),
        (BucketConfig(versioning="Enabled", rules=(rule(old_versions_go=True),), lock="1 day"), "warn"),
    ],
)
def test_versioning(config, expected):
    assert outcome(bucket.judge_versioning(config, "tier/", settings())) == expected


@pytest.mark.parametrize(
    ("support", "sets", "is_usable", "expected"),
    [
        (Support.IGNORED, (), True, "warn"),
        (Support.IGNORED, WATCH, True, "fail"),
        (Support.REJECTED, (), True, "fail"),
        (Support.REJECTED, ("remote.s3.allow.unconditional.writes=true",), True, "warn"),
        (Support.ENFORCED, (), False, "fail"),
    ],
)
def test_missing_capability(support, sets, is_usable, expected):
    table, features = [("feature", False, "consequence")], S3Features(if_match=support)
    assert outcome(judge_capabilities(table, features, settings(*sets), is_usable=is_usable)) == expected


@pytest.mark.parametrize(
    ("responses", "expected"),
    [([], "unchecked"), ([{}], "pass"), ([{}, Unreadable.FAILED], "unchecked"), ([*Unreadable], "warn")],
)
def test_kafka_access(responses, expected):
    by_name = {f"group-{number}": response for number, response in enumerate(responses)}
    assert outcome(judge_access("Describe", "group", by_name, "consequence")) == expected


def test_results_contain_no_secrets_or_control_characters():
    found = failed("\x1b[2J header 'long secret\\n' via http://user:pw@proxy/", "long secret").sanitized(
        ["long secret\n"]
    )
    assert (found.detail, found.remedy) == ("\\x1b[2J header '(secret)\\n' via http://(secret)@proxy/", "(secret)")


@pytest.mark.parametrize("hangs", [True, False])
def test_outage_fails_one_check_and_blocks_the_following_ones(hangs):
    released, seen = threading.Event(), []

    def probe():
        if hangs:
            released.wait()
        raise RemoteUnavailable("down")

    runner = Runner(lambda check, result: seen.append((check, outcome(result))), timeout_s=0.01 if hangs else 60)
    runner.run_in_turn({"first": probe, "second": lambda: passed("")}, "remedy", None)
    released.set()
    assert seen == [("first", "fail"), ("second", "unchecked")]


def test_object_lock_has_its_own_remedy():
    config = BucketConfig(versioning="Enabled", lock="1 day")
    assert "default retention" in bucket.judge_versioning(config, "tier/", settings()).remedy


@pytest.mark.parametrize(("local_topics", "expected"), [((), "pass"), (None, "unchecked")])
def test_topic_permissions_depend_on_the_log_directories(monkeypatch, local_topics, expected):
    monkeypatch.setattr(MetadataClient, "describe_topics", lambda _, names: dict.fromkeys(names))
    probes = KafkaProbes(settings(*WATCH).watch, local_topics, None)
    probes.listing = ClusterListing(cluster_id=None, topics={"visible": 1})
    assert outcome(probes.check_topics()) == expected


@pytest.mark.parametrize(
    ("setting", "local_topics", "listed", "expected"),
    [
        ("exclude=_*", (), (), "pass"),
        ("exclude=_*", None, ("_schemas",), "warn"),
        ("include=a", ("_schemas",), ("_schemas",), "pass"),
        ("include=a", ("_schemas",), (), "warn"),
    ],
)
def test_schemas_topic_that_is_not_archived_is_a_warning(setting, local_topics, listed, expected):
    probes = KafkaProbes(settings(*WATCH, f"watch.topics.{setting}").watch, local_topics, None)
    probes.listing = ClusterListing(cluster_id=None, topics=dict.fromkeys(listed, 1))
    assert (outcome(probes.check_schemas()), outcome(probes.check_topics())) == (expected, "unchecked")


def test_details_start_in_the_same_column():
    checks = ("clock", "configuration", "s3:ListBucketMultipartUploads")
    assert [format_result(check, passed("found"), None)[-1].split("  ", 1)[1] for check in checks] == [
        "clock          found",
        "configuration  found",
        "permission     s3:ListBucketMultipartUploads: found",
    ]


def test_terminal_lines_are_wrapped_but_commands_are_not():
    command = f"run `chown -R tierd /{'long/' * 20}`"
    first, *others = format_result("ownership", failed("cannot write " * 10, command), 80)
    assert "ownership      cannot write" in first
    assert all(line.index(line.strip()) == 21 for line in others)
    assert [len(line) <= 80 for line in others] == [True, True, False]
    assert others[-1].strip() == f"-> {command}"


def test_sas_token_warns_in_its_last_week():
    assert [judge_expiry("it", days * DAY_MS, 0, "renew").status for days in (6, 7)] == ["warn", "pass"]
