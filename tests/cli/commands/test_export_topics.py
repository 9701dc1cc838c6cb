"""`tierd export` with several topics, and the rules by which it and `tierd replay` match them."""

import json
from dataclasses import replace

import pytest

from kit.builders.watch_archive import START_MS, WatchArchive
from kit.harnesses.cli import tierd
from kit.harnesses.record_outputs import read_export
from tierd.base.errors import DiskFull, RemoteUnavailable
from tierd.base.ids import Uuid
from tierd.query.export.exporter import Exporter

COUNTS = {"_schemas": 1, "Audit": 2, "orders": 3, "orders-eu": 4}


class Export:
    def __init__(self, capsys, root):
        self.capsys, self.out, self.archive = capsys, root / "out", WatchArchive(root / "bucket")
        for name, count in COUNTS.items():
            self.add(name, count)

    def add(self, name, count, **options):
        log = self.archive.add_topic(name, **options)
        for number in range(count):
            log.data(START_MS + number)
        log.upload(self.archive.store, (0, count))

    def __call__(self, *words, to=""):
        places = ("--remote", self.archive.url, "--to", self.out / to)
        return tierd(self.capsys, "export", "--format", "jsonl", *places, *words)

    def names(self, *words):
        return [row["topic"] for row in json.loads(self("--dry-run", "--json", *words).out)["topics"]]


@pytest.fixture
def export(capsys, tmp_path):
    return Export(capsys, tmp_path)


def test_names_and_patterns_select_topics(export):
    assert export.names("--all") == list(COUNTS)
    assert export.names("orders", "orders*", "Audit") == ["Audit", "orders", "orders-eu"]
    assert export.names("orders,Audit") == ["Audit", "orders"]
    assert export.names("--all", "--exclude-topic", "*-eu,_*") == ["Audit", "orders"]
    assert export.names("Aud?t") == export.names("Audit", "--exclude-topic", "debug-*") == ["Audit"]
    assert not export.out.exists()


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ((), "no topic given"),
        (("orders", "--all"), "cannot be combined"),
        (("orders", "Audi"), "did you mean Audit?"),
        (("orders", "x*"), "no topic that matches 'x*'"),
        (("--all", "--exclude-topic", "order"), "no topic that matches 'order'"),
        (("orders*", "--exclude-topic", "o*"), "leaves no topic"),
    ],
)
def test_selection_without_a_match_writes_nothing(export, words, message):
    result = export(*words)
    assert (result.code, message in result.err, export.out.exists()) == (2, True, False), result


def test_all_includes_earlier_topics_and_names_what_it_leaves_out(export):
    earlier = export.archive.logs["orders"].topic_id
    export.add("orders", 1, created_ms=5, topic_id=Uuid(b"\7" * 16))
    export.add("__consumer_offsets", 1)
    settings = replace(export.archive.settings_of("Audit", {}), topic="clicks", topic_id=Uuid(b"\6" * 16))
    export.archive.put_settings(settings)
    internal = f"__consumer_offsets.{export.archive.logs['__consumer_offsets'].topic_id}"
    assert export.names("--all") == ["_schemas", "Audit", internal, "orders", "orders-eu", f"orders.{earlier}"]
    notes = export("--all", "--dry-run").err
    assert "'clicks' is left out, because its records were not archived" in notes
    assert "is left out" not in export("--all", "--exclude-topic", "clicks", "--dry-run").err


def test_each_topic_is_an_export_of_its_own_and_a_failure_stops_no_other(export):
    (export.out / "Audit").mkdir(parents=True)
    (export.out / "Audit" / "notes.txt").touch()
    assert export("orders", to="orders").code == 0
    result = export("--all")
    assert (result.code, "cannot export Audit: " in result.err) == (1, True)
    rows = [line.split() for line in result.out.splitlines()[1:-1]]
    assert [(row[0], row[1], row[-1]) for row in rows] == [
        ("_schemas", "1", "complete"),
        ("Audit", "-", "failed"),
        ("orders", "0", "complete"),
        ("orders-eu", "4", "complete"),
    ]
    document = json.loads(export("--all", "--json").out)
    assert (document["complete"], [row["topic"] for row in document["topics"] if row["error"]]) == (False, ["Audit"])
    (export.out / "Audit" / "notes.txt").unlink()
    result = export("--all", "--json")
    assert (result.code, json.loads(result.out)["complete"], json.loads(result.out)["records"]) == (0, True, 2)
    assert {name: len(read_export(export.out / name)) for name in COUNTS} == COUNTS


def test_topics_are_not_nested_in_the_export_of_one(export):
    export("orders")
    result = export("--all")
    assert (result.code, "has the export of one topic" in result.err) == (4, True), result
    assert not (export.out / "Audit").exists()


@pytest.mark.parametrize(("error", "code"), [(RemoteUnavailable("outage"), 5), (DiskFull("outage"), 1)])
def test_failure_of_the_bucket_or_disk_ends_the_run_with_a_report(export, monkeypatch, error, code):
    run = Exporter.run

    def fail_in_audit(exporter, events):
        if (export.out / "Audit").exists():
            raise error
        run(exporter, events)

    with monkeypatch.context() as patch:
        patch.setattr(Exporter, "run", fail_in_audit)
        result = export("--all")
    assert (result.code, "cannot export Audit: " in result.err, "outage" in result.err) == (code, True, True), result
    states = [line.rpartition("  ")[2] for line in result.out.splitlines()[1:-1]]
    assert states == ["complete", "failed", "not started", "not started"]
    assert json.loads(export("--all", "--json").out)["records"] == 9


@pytest.mark.s3
def test_each_topic_has_a_prefix_in_a_bucket(export, minio_bucket, tmp_path, monkeypatch):
    for name, value in minio_bucket.env.items():
        monkeypatch.setenv(name, value)
    target = minio_bucket.with_prefix(tmp_path.name)
    words = ("orders*", *target.set_args, "--to", target.url, "--json")
    assert [json.loads(export(*words).out)["records"] for _ in range(2)] == [7, 0]
    assert export(*words, "--to", f"{target.url}orders/").code == 4
    folders = [key.removeprefix(target.bucket.keys.prefix).split("/")[0] for key in target.objects()]
    assert sorted(folders) == ["orders", "orders", "orders-eu", "orders-eu"]
