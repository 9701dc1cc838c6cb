"""`python -m bench.reading` runs, on archives that are valid and a server that lists as S3 does."""

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from bench import servers
from bench.archive.proxy import LOOPBACK
from bench.archive.stores import BUCKET
from bench.archive.testbed import RunOptions
from bench.archive.workload import Shape
from bench.reading.__main__ import ROWS
from bench.reading.generate import read_pack
from bench.reading.served_archive import KEYS, ServedArchive, Setup, serve_archive
from bench.reading.topic import Topic

ROOT = Path(__file__).resolve().parents[2]

pytestmark = [pytest.mark.s3, pytest.mark.skipif(not shutil.which("go"), reason="needs Go")]


@pytest.fixture(scope="module")
def archive(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServedArchive]:
    setup = Setup(RunOptions(), LOOPBACK, tmp_path_factory.mktemp("archives"))
    with serve_archive(Topic(Shape.parse("2x170x8KiB")), setup) as served:
        yield served


@pytest.mark.full
def test_generated_archive_passes_deep_verification(archive: ServedArchive) -> None:
    _, output = archive.run("verify", "verify", "--deep")
    assert "OK: 2 partitions, 340 of 340 segments checked in full" in output
    assert "WARNING" not in output


@pytest.mark.full
def test_listings_have_every_object_in_pages_of_1000(archive: ServedArchive) -> None:
    written = {key: len(data) for name in ("metadata", "0", "1") for key, data in read_pack(archive.packs, name)}
    keys = sorted(written)
    with closing(archive.store.bucket.connect()) as client:
        pages = [page["Contents"] for page in client.get_paginator("list_objects_v2").paginate(Bucket=BUCKET)]
        after = client.list_objects_v2(Bucket=BUCKET, StartAfter=keys[5], MaxKeys=2)
        folders = client.list_objects_v2(Bucket=BUCKET, Prefix=KEYS.own_folder, Delimiter="/")
    assert [len(page) for page in pages] == [1000, len(keys) - 1000]
    assert [(entry["Key"], entry["Size"]) for page in pages for entry in page] == sorted(written.items())
    assert ([entry["Key"] for entry in after["Contents"]], after["IsTruncated"]) == (keys[6:8], True)
    assert [entry["Key"] for entry in folders["Contents"]] == [KEYS.archive]
    expected = [KEYS.owner_folder, KEYS.partitions_folder, KEYS.topics_folder]
    assert [entry["Prefix"] for entry in folders["CommonPrefixes"]] == expected


@pytest.mark.full
@pytest.mark.timeout(600)
@pytest.mark.skipif(
    not (servers.has_kafka() and shutil.which("kcat") and shutil.which("jq")),
    reason="needs kcat, jq, Java 25 and Maven",
)
def test_all_rows_run(tmp_path: Path) -> None:
    figures = tmp_path / "figures.json"
    options = ["--shape", "2x3x64KiB", "--json", str(figures), "--place", str(tmp_path)]
    command = [sys.executable, "-m", "bench.reading", *options]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert {result["row"] for result in json.loads(figures.read_text())["results"]} == set(ROWS)
    assert list(tmp_path.iterdir()) == [figures]
