"""tierd gives Kafka's recorded responses on the same files, first from local disk and then from the bucket."""

import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from kit.checkers.kafka_responses import check
from kit.golden import golden
from kit.servers.daemon import Daemon, running

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]


@pytest.fixture(params=["file", pytest.param("s3", marks=[pytest.mark.s3, pytest.mark.full])])
def adopted(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Daemon]:
    """tierd on a directory that a real Kafka wrote, with a bucket."""
    shutil.copytree(golden("kafka") / "final", tmp_path / "data")
    with ExitStack() as stack:
        remote, sets, env = f"file:{tmp_path / 'bucket'}", [], {}
        if request.param == "s3":
            server = request.getfixturevalue("weed_server")
            remote, env = f"s3://{server.bucket('answers')}/tier/", server.env
            sets = ["--set", f"remote.s3.endpoint={server.endpoint}", "--set", "remote.s3.region=us-east-1"]
        yield stack.enter_context(running(tmp_path / "data", remote, *sets, env=env))


def test_responses_match_kafkas_recording(adopted: Daemon, report_figure: Callable[[str], None]) -> None:
    recording = golden("kafka") / "final.answers.jsonl"
    local = check(adopted.address, recording)
    print(f"all local\n{local}")

    adopted.run_command("copy", "--wait", "--roll", expect=None)
    adopted.run_command("evict")
    rows = {row["topic"]: row for row in adopted.status()["partitions"]}
    for topic in {r["topic"] for r in rows.values()} - {"hanging"}:
        assert rows[topic]["local_start"] == rows[topic]["log_end"] > rows[topic]["log_start"], rows[topic]
    assert rows["hanging"]["waiting"]["reason"] == "pinned", rows["hanging"]
    evicted = check(adopted.address, recording, evicted=True)
    print(f"closed segments in the bucket only\n{evicted}")

    kind = str(adopted.remote).partition(":")[0]
    for what, report in (("all local", local), ("closed segments in the bucket only", evicted)):
        report_figure(f"Kafka's recorded answers, {kind}, {what}: {report.matched} of {report.total} agree")
    for report in (local, evicted):
        assert report.matched == report.total == 3_812, str(report)
