"""`tierd restore` of a watch mode archive: recovery points, open transactions, group offsets and topic settings."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from kit.builders.watch_archive import MINUTE_MS, START_MS, WatchArchive
from kit.harnesses.cli import CliResult, tierd
from recovery.restore.test_kraft_bootstrap import FORMATTED
from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import Uuid
from tierd.broker.partitions.registry import Registry
from tierd.recovery.restore import planner, writer
from tierd.remote.format.node_reports import ReportedSelection, put_node, read_node
from tierd.remote.object_keys import KafkaSeries
from tierd.storage.format.batch_header import parse_header
from tierd.storage.format.records import iter_records

DAY_MS = 24 * 60 * MINUTE_MS


class Restore:
    """The archive has a transaction whose marker is in `orders` but not in `payments`, and an empty topic."""

    def __init__(self, capsys: pytest.CaptureFixture[str], root: Path) -> None:
        self.capsys, self.to, self.archive = capsys, root / "data", WatchArchive(root / "bucket")
        orders, payments, _ = (self.archive.add_topic(name) for name in ("orders", "payments", "idle"))
        for log in (orders, payments):
            log.data(START_MS - 2_000, producer=(7, 0))
            log.data(START_MS - 1_999)
        orders.marker(START_MS + 10, (7, 0))
        orders.data(START_MS + 2 * MINUTE_MS)
        self.archive.upload()
        self.archive.report(1, orders=START_MS + 3 * MINUTE_MS, payments=START_MS + 5, idle=START_MS + 2 * MINUTE_MS)
        self.archive.report(2, payments=START_MS + 11)

    def __call__(self, *arguments: str) -> CliResult:
        if "--kafka" in arguments and not self.to.exists():
            self.to.mkdir()
            (self.to / "meta.properties").write_text("version=1\nnode.id=5\ndirectory.id=pg2V57h6Q-ieqnbLpTHdaA\n")
            (self.to / "bootstrap.checkpoint").write_bytes(FORMATTED)
        return tierd(self.capsys, "restore", "--remote", self.archive.url, "--to", self.to, *arguments)

    def json(self, *arguments: str) -> dict[str, Any]:
        result = self("--json", *arguments)
        document = json.loads(result.out)
        cut = document.get("consistent")
        is_inexact = cut and (
            cut["inexact_groups"] or cut["unarchived_topics"] or (cut["unreliable"] and cut["partition"])
        )
        assert result.code == (1 if is_inexact else 0), result
        return document

    def add_end_offsets(self) -> None:
        """Without them, only record timestamps place the cut, which fails the restore."""
        self.archive.commit(START_MS - DAY_MS, ends=dict.fromkeys(self.archive.logs, 0))

    def interrupt(self, monkeypatch: pytest.MonkeyPatch, *arguments: str) -> None:
        """Run a restore that fails at its last step."""

        def fail(*_: object) -> None:
            raise RemoteUnavailable("interrupted")

        with monkeypatch.context() as patch:
            patch.setattr(writer, "write_bootstrap", fail)
            assert self(*arguments).code == 5


@pytest.fixture
def restore(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> Restore:
    return Restore(capsys, tmp_path)


def ends(document: dict[str, Any]) -> dict[str, int]:
    return {row["topic"]: row["log_end"] for row in document["partitions"]}


def test_dropped_transactions_are_named(restore: Restore) -> None:
    line = "payments-0: the transaction at offset 0 is still open (producer id 7); "
    words = "--kafka", "--no-consistent"
    assert f"{line}it would be aborted\n" in restore(*words, "--dry-run").out
    dropped = [{"topic": "payments", "partition": 0, "first_offset": 0, "producer_id": 7, "gap_start": None}]
    assert restore.json(*words, "--dry-run")["dropped_transactions"] == dropped
    assert f"{line}it is aborted\nrestored to " in restore(*words).out


def test_resumed_restore_replaces_its_marker_by_a_later_commit(
    restore: Restore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first run is recorded like a plain one of release 0.4.0, and the plain command keeps that choice."""
    restore.interrupt(monkeypatch, "--kafka", "--no-consistent")
    restore.archive.logs["payments"].marker(START_MS + 10, (7, 0))
    restore.archive.upload()
    document = restore.json("--kafka")
    assert ends(document) == {"idle": 0, "orders": 4, "payments": 3}
    assert [(row["markers"], row["lost"]) for row in document["partitions"]] == [(0, [])] * 3
    assert not document["dropped_transactions"]


def test_consistent_restore_cuts_at_the_earliest_recovery_point(restore: Restore) -> None:
    restore.archive.commit(START_MS - 1_000, ends={"orders": 2, "payments": 2, "idle": 0})
    out = (result := restore("--dry-run")).out
    assert (" ends " in restore("--no-consistent", "--dry-run").err, " ends " in result.err) == (True, False)
    end_ms = restore.json("--dry-run")["consistent"]["end_ms"]
    reason = "the last consistent point before the recovery point of payments-0, 3m"
    assert (out.count(" ms)"), f"({end_ms} ms), {reason}" in out, end_ms < START_MS + 11) == (1, True, True)
    assert "each transaction is committed in all of its restored partitions or in none" in out
    document = restore.json()
    assert ends(document) == {"idle": 0, "orders": 2, "payments": 2}
    assert [row["topic"] for row in document["dropped_transactions"]] == ["orders", "payments"]
    assert (document["consistent"]["time_ms"], document["consistent"]["guaranteed"]) == (START_MS + 11, True)


def test_empty_partition_can_determine_the_time(restore: Restore) -> None:
    document = restore.json("--topic", "orders", "--topic", "idle")
    assert (document["consistent"]["partition"], ends(document)) == ("idle-0", {"idle": 0, "orders": 3})


def test_reports_are_read_before_the_segments_are_listed(restore: Restore, monkeypatch: pytest.MonkeyPatch) -> None:
    scan_archive = planner.scan_archive

    def advance_after_listing(*arguments: Any) -> Any:
        contents = scan_archive(*arguments)
        restore.archive.report(2, payments=START_MS + MINUTE_MS)
        return contents

    monkeypatch.setattr(planner, "scan_archive", advance_after_listing)
    assert restore.json()["consistent"]["time_ms"] == START_MS + 11


def test_consistent_restore_resumes_with_the_same_cut(restore: Restore, monkeypatch: pytest.MonkeyPatch) -> None:
    restore.interrupt(monkeypatch, "--kafka")
    restore.archive.logs["payments"].marker(START_MS + 10, (7, 0))
    restore.archive.upload()
    restore.archive.report(2, payments=START_MS + 3 * MINUTE_MS)
    refusal = restore("--kafka", "--no-consistent").err
    assert ("--live-only): repeat that command" in refusal, "format the directory again" in refusal) == (True, True)
    document = restore.json("--kafka")
    assert (document["consistent"]["time_ms"], ends(document)) == (
        START_MS + 11,
        {"idle": 0, "orders": 3, "payments": 3},
    )


@pytest.mark.parametrize(
    ("policy", "words", "is_guaranteed"),
    [
        ("delete", (), False),
        ("compact", (), True),
        ("delete", ("--topic", "orders"), True),
        ("delete", ("--exclude-topic", "*i*"), True),
    ],
)
def test_selected_topic_that_no_node_has_archived_voids_the_guarantee(restore, policy, words, is_guaranteed) -> None:
    """Its only broker has no running tierd, and a transaction may have written to it."""
    archive = restore.archive
    credits = replace(
        archive.settings_of("idle", {"cleanup.policy": policy}), topic="credits", topic_id=Uuid(b"c" * 16)
    )
    archive.put_settings(credits)
    selection = ReportedSelection(include=("*",), exclude=(), compacted=False)
    put_node(archive.store, archive.keys, replace(read_node(archive.store, archive.keys, 1), selection=selection))
    restore.add_end_offsets()
    for flags in (["--dry-run"], []):
        result = restore("--json", *flags, *words)
        limits = [] if is_guaranteed else ["nothing is archived of credits, which is selected for archiving"]
        assert (result.code, json.loads(result.out)["consistent"]["limits"]) == (0 if is_guaranteed else 1, limits)


@pytest.mark.parametrize(("written_ms", "expected"), [(START_MS + 11, ["credits"]), (START_MS - MINUTE_MS, [])])
def test_new_topic_that_only_a_report_names_voids_the_guarantee(restore, written_ms, expected) -> None:
    store, keys = restore.archive.store, restore.archive.keys
    put_node(store, keys, replace(read_node(store, keys, 1), written_ms=written_ms, new_topics=("credits", "orders")))
    assert restore.json("--dry-run")["consistent"]["unarchived_topics"] == expected


def test_end_that_only_record_timestamps_place_fails_unless_it_was_requested(restore: Restore) -> None:
    result = restore("--dry-run")
    assert (result.code, "would not succeed: the cut is not guaranteed" in result.out) == (1, True)
    assert restore.json("--dry-run", "--until", str(START_MS + 5))["consistent"]["unreliable"]
    result = restore()
    assert (result.code, "the exit code is 1 because the cut is not guaranteed" in result.out) == (1, True)


def test_partition_without_a_recovery_point_is_refused(restore: Restore) -> None:
    restore.add_end_offsets()
    restore.archive.put(restore.archive.keys.node(1), b"{")
    result = restore()
    assert (result.code, restore.to.exists()) == (4, False)
    assert "no recovery point is known for idle-0, orders-0" in result.err
    assert restore("--dry-run", result.err.split()[-1]).code == 0, "the last word is the flag for an inexact recovery"
    assert "has no recovery point for the selected topics" in restore("--topic", "idle").err
    flags = result.err.split("without the guarantee: ")[1].splitlines()[0].split()
    assert "WARNING: transactions may be incomplete: the archive of idle" in restore("--dry-run", *flags).out
    assert restore.json(*flags)["consistent"]["guaranteed"] is False


def test_stale_partition_does_not_silently_move_the_cut(restore: Restore) -> None:
    restore.archive.report(3, orders=START_MS + 90 * DAY_MS, idle=START_MS + 90 * DAY_MS)
    result = restore()
    assert (result.code, "payments-0 is archived only through" in result.err) == (4, True)
    assert (
        f"--assume-archived payments. To end all topics at the earlier time, add --until {START_MS + 11}" in result.err
    )
    for until_ms, time_ms in ((START_MS + 11, START_MS + 11), (START_MS + DAY_MS, START_MS + 11), (START_MS, START_MS)):
        assert restore.json("--dry-run", "--until", str(until_ms))["consistent"]["time_ms"] == time_ms


def test_gap_below_the_cut_voids_the_guarantee(restore: Restore) -> None:
    orders = restore.archive.logs["orders"]
    orders.data(START_MS + 2 * MINUTE_MS)
    orders.data(START_MS + 2 * MINUTE_MS)
    orders.upload(restore.archive.store, (5, 6))
    restore.archive.put_head(orders)
    result = restore("--topic", "orders")
    assert (result.code, "transactions may be incomplete: offsets are missing in orders-0" in result.out) == (1, True)


@pytest.mark.parametrize(
    "arguments",
    [
        ("--no-consistent", "--assume-archived", "idle"),
        ("--assume-archived", "x"),
        ("--kafka", "--zookeeper-broker", "1"),
    ],
)
def test_contradictory_options_are_refused(restore: Restore, arguments: tuple[str, ...]) -> None:
    assert restore(*arguments).code == 2


def test_group_offsets_are_those_before_the_cut(restore: Restore) -> None:
    restore.archive.commit(START_MS - 1_000, orders=1)
    restore.archive.commit(START_MS + MINUTE_MS, orders=4, payments=3, idle=50)
    groups = restore.json("--dry-run", "--no-consistent")["groups"]
    assert (groups["taken_ms"], groups["offsets"], groups["set_back"]) == (START_MS + MINUTE_MS, 3, 2)
    assert restore.json("--dry-run")["groups"]["taken_ms"] == START_MS - 1_000


@pytest.mark.parametrize("has_earlier_snapshot", [True, False])
def test_offset_committed_after_the_cut_becomes_the_log_start(restore: Restore, has_earlier_snapshot: bool) -> None:
    if has_earlier_snapshot:
        restore.archive.commit(START_MS - 1_000, orders=1)
    restore.archive.commit(START_MS + MINUTE_MS, payments=2)
    out = restore("--dry-run").out
    assert "WARNING: group 'readers' restarts at the log start offset of payments-0" in out
    assert "before the cut (2023-11-14" in out
    reset = restore.json()["groups"]["reset_to_log_start"]
    assert reset == [{"group": "readers", "topic": "payments", "partition": 0}]


def test_offset_that_is_unchanged_since_before_the_cut_is_kept(restore: Restore) -> None:
    restore.archive.commit(START_MS + MINUTE_MS, START_MS - 1_000, payments=2)
    groups = restore.json()["groups"]
    assert (groups["offsets"], groups["reset_to_log_start"]) == (1, [])


SETTINGS = {
    "max.message.bytes": "5000000",
    "retention.ms": "60000",
    "min.insync.replicas": "2",
    "remote.storage.enable": "true",
    "leader.replication.throttled.replicas": "*",
    "segment.bytes": "1000",
    "message.format.version": "2.8\x1b",
}


def test_topic_settings_are_applied_or_printed(restore: Restore) -> None:
    orders = restore.archive.settings_of("orders", SETTINGS)
    restore.archive.put_settings(orders, replace(orders, topic="_schemas", topic_id=None, overrides={}))
    out = restore("--kafka", "--dry-run").out
    assert [line.split(" (")[0] for line in out.splitlines() if line.startswith("topic ")] == [
        "topic orders: not applied: retention.ms=60000",
        "topic orders: not applied: leader.replication.throttled.replicas=*",
        "topic orders: not applied: message.format.version=2.8\\x1b",
        "topic orders: not applied: min.insync.replicas=2",
        "topic orders: not applied: remote.storage.enable=true",
        "topic orders: not applied: segment.bytes=1000",
        "topic _schemas: NOT RESTORED, its records were not archived; 1 partition, replication factor 3; settings: "
        "cleanup.policy=delete",
    ]
    assert "the bucket has no topic settings for idle, payments" in out
    document = restore.json("--kafka", "--apply-retention")
    assert [row["settings"]["retention.ms"] for row in document["topics"]] == ["-1", "60000", "-1"]
    assert [row["topic"] for row in document["unarchived_topics"]] == ["_schemas"]
    assert b"\x12max.message.bytes\x085000000" in (restore.to / "bootstrap.checkpoint").read_bytes()


def test_tierd_gets_kafkas_settings_without_its_retention(restore: Restore) -> None:
    restore.archive.put_settings(restore.archive.settings_of("orders", SETTINGS))
    assert restore("--topic", "orders").code == 0
    registry = Registry.open(restore.to.with_name("data.tierd") / "registry.sqlite")
    assert [row.config for row in registry.topics()] == [{"max.message.bytes": "5000000"}]
    registry.close()


@pytest.mark.parametrize("series", [KafkaSeries.GROUPS, KafkaSeries.TOPICS])
def test_unreadable_metadata_is_reported(restore: Restore, series: KafkaSeries) -> None:
    restore.archive.put(restore.archive.keys.kafka_snapshot(series, 1), b"broken")
    result = restore()
    assert (result.code, "are in the bucket, but are unreadable" in result.out) == (1, True)
    assert (restore.to / "orders-0").is_dir()


def test_zookeeper_commands_have_the_ids_and_epochs_of_the_directories(restore: Restore) -> None:
    result = restore("--zookeeper-broker", "4", "--topic", "payments")
    path = Path(result.out.partition(" < ")[2].splitlines()[0])
    nodes = {node: data and json.loads(data[0]) for _, node, *data in map(str.split, path.read_text().splitlines())}
    assert nodes["/brokers/topics/payments"]["topic_id"] in (restore.to / "payments-0/partition.metadata").read_text()
    state = nodes["/brokers/topics/payments/partitions/0/state"]
    assert (state["leader"], state["leader_epoch"]) == (4, 4)
    assert nodes["/config/topics/payments"]["config"]["retention.ms"] == "-1"
    assert int(nodes["/latest_producer_id_block"]["block_end"]) > 7
    assert "it is aborted" in result.out


@pytest.mark.parametrize("age_ms", [MINUTE_MS, 2 * DAY_MS, None], ids=["recent", "stale", "unreported"])
def test_deleted_topic_does_not_affect_the_cut(restore: Restore, age_ms: int | None) -> None:
    """`payments` was deleted before its marker was written."""
    archive, now_ms = restore.archive, START_MS + 3 * MINUTE_MS
    archive.report(1, orders=now_ms, idle=now_ms)
    archive.report(2, **({} if age_ms is None else {"payments": now_ms - age_ms}))
    archive.put_settings(replace(archive.settings_of("payments", {}), deleted_ms=START_MS + 20))
    assert (
        "replaced and deleted topics are restored outside this guarantee: payments"
        in restore("--no-live-only", "--dry-run").out
    )
    assert ends(restore.json("--dry-run", "--topic", "payments")) == {"payments": 2}
    document = restore.json("--no-live-only")
    assert (document["consistent"]["time_ms"], document["consistent"]["deleted_topics"]) == (now_ms, ["payments"])
    assert ends(document) == {"idle": 0, "orders": 4, "payments": 2}


def test_topic_that_was_deleted_after_the_cut_is_within_the_guarantee(restore: Restore) -> None:
    archive = restore.archive
    archive.report(1, orders=START_MS + MINUTE_MS, idle=START_MS + MINUTE_MS, payments=START_MS + 2 * MINUTE_MS)
    archive.put_settings(replace(archive.settings_of("payments", {}), deleted_ms=START_MS + 3 * MINUTE_MS))
    document = restore.json()
    assert (document["consistent"]["deleted_topics"], ends(document)["orders"]) == ([], 2)


def test_topic_whose_name_was_reused_counts_as_deleted(restore: Restore) -> None:
    restore.add_end_offsets()
    archive = restore.archive
    old_name = f"payments.{archive.logs['payments'].topic_id}"
    archive.add_topic("payments").data(START_MS + MINUTE_MS)
    archive.logs["payments"].append_ms[1] = START_MS + MINUTE_MS
    archive.logs["payments"].upload(archive.store, (0, 1))
    archive.report(3, payments=START_MS + 3 * MINUTE_MS)
    document = restore.json("--no-live-only")
    assert [row["topic"] for row in document["topics"] if row["deleted"]] == [old_name]
    cut = document["consistent"]
    assert (cut["partition"], cut["deleted_topics"]) == ("idle-0", [old_name])


@pytest.mark.parametrize(
    ("created_ms", "has_kafka_id", "has_history", "code"),
    [(20, True, False, 0), (5, True, False, 4), (20, False, False, 4), (20, True, True, 4)],
)
def test_topic_that_was_created_after_the_cut_needs_no_recovery_point(
    restore: Restore, created_ms: int, has_kafka_id: bool, has_history: bool, code: int
) -> None:
    """Without Kafka's topic id, or with history, the creation time may be only when tierd first saw the topic."""
    restore.add_end_offsets()
    log = restore.archive.add_topic("new", created_ms=START_MS + created_ms)
    if has_history:
        log.data(START_MS)
        restore.archive.upload()
    settings = restore.archive.settings_of("new", {})
    restore.archive.put_settings(replace(settings, kafka_topic_id=log.topic_id if has_kafka_id else None))
    assert restore().code == code


def test_group_offsets_are_from_before_a_removed_commit(restore: Restore) -> None:
    """The later offsets may be those of the removed transaction, whose input the group would then skip."""
    restore.archive.report(2, payments=START_MS + MINUTE_MS)
    restore.archive.commit(START_MS - 1_000, orders=1)
    restore.archive.commit(START_MS + 500, orders=2)
    assert restore.json()["groups"]["taken_ms"] == START_MS - 1_000


@pytest.mark.parametrize("target", [(), ("--kafka",)])
@pytest.mark.parametrize("policy", ["compact", "delete,compact", None])
def test_compacted_topic_keeps_its_policy_and_history(
    restore: Restore, policy: str | None, target: tuple[str, ...]
) -> None:
    restore.archive.add_topic("state", config={"cleanup.policy": "compact"})
    if policy is not None:
        overrides = {"cleanup.policy": policy, "retention.ms": "1", "retention.bytes": "1"}
        restore.archive.put_settings(restore.archive.settings_of("state", overrides))
    (topic,) = restore.json("--no-consistent", "--topic", "state", *target)["topics"]
    limits = {"retention.ms": "-1", "retention.bytes": "-1"} if target else {}
    assert topic["settings"] == limits | {"cleanup.policy": policy or "compact"}


def test_deleted_topic_is_marked_and_can_be_excluded(restore: Restore) -> None:
    restore.add_end_offsets()
    archive = restore.archive
    archive.put_settings(replace(archive.settings_of("payments", {}), deleted_ms=1), archive.settings_of("idle", {}))
    assert "topic payments: DELETED in Kafka" in restore("--dry-run", "--no-live-only").out
    assert [row["deleted"] for row in restore.json("--dry-run", "--no-live-only")["topics"]] == [False, False, True]
    assert ", the end of the archive, " in restore("--dry-run", "--topic", "payments").out
    assert restore("--exclude-topic", "payment").code == restore("--topic=idle", "--exclude-topic=idle").code == 2
    document = restore.json("--exclude-topic", "payments", "--exclude-topic", "idle")
    assert (list(ends(document)), document["unarchived_topics"]) == (["orders"], [])


def test_selected_topic_without_archived_records_is_explained(restore: Restore) -> None:
    restore.archive.put_settings(replace(restore.archive.settings_of("orders", {}), topic="_schemas", topic_id=None))
    result = restore("--topic", "_schemas")
    assert (result.code, "the records of topic '_schemas' were not archived" in result.err) == (2, True)


def test_topic_that_tierd_created_without_overrides_has_known_settings(restore: Restore) -> None:
    restore.archive.add_topic("own", adopted=False)
    assert "the bucket has no topic settings for idle, orders, payments;" in restore("--dry-run", "--no-consistent").out


def test_restore_that_met_a_missing_object_can_be_repeated(restore: Restore) -> None:
    """The group's offset was raised past the missing segment, and must come back."""
    archive, orders = restore.archive, restore.archive.logs["orders"]
    first = next(info.key for info in archive.store.list("") if "orders-" in info.key and info.key.endswith(".log"))
    orders.data(START_MS + 3 * MINUTE_MS)
    archive.upload()
    archive.commit(START_MS, orders=1)
    raw = archive.store.get(first)
    archive.put(first, raw[:-1] + b"?")
    result = restore("--kafka", "--no-consistent")
    assert (result.code, "repeat this command" in result.out) == (1, True)
    archive.put(first, raw)
    assert [row["lost"] for row in restore.json("--kafka")["partitions"]] == [[], [], []]
    assert b"".join(path.read_bytes() for path in sorted(restore.to.glob("orders-0/*.log"))) == orders.log()
    (offsets,) = (path.read_bytes() for path in restore.to.glob("__consumer_offsets-*/*.log"))
    (commit,) = iter_records(offsets, parse_header(offsets))
    assert int.from_bytes(commit.value[2:10]) == 1
    assert restore("--kafka").code == 4


def test_partition_that_holds_the_cut_back_is_named(restore: Restore) -> None:
    assert "payments-0 holds the cut back, so the later records of other partitions stay" in restore().out
