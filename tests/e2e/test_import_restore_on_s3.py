"""`tierd import` from a Kafka log directory to a real S3 server, and `tierd restore` back."""

import json
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from kit.golden import golden
from kit.harnesses.bucket import BucketFixture, in_s3
from kit.harnesses.cli import CliResult, tierd
from kit.harnesses.daemon_ops import until
from kit.servers.seaweedfs import SeaweedServer

pytestmark = [pytest.mark.e2e, pytest.mark.s3]

PARTITION = "codec-none-0"
CLOSED = ["00000000000000000000", "00000000000000000075", "00000000000000000150"]
CLOSED += ["00000000000000000225", "00000000000000000300"]


class ImportSetup:
    """A Kafka log directory, an empty bucket and the state directory for an import."""

    def __init__(self, capsys: pytest.CaptureFixture[str], root: Path, there: BucketFixture) -> None:
        self.capsys, self.source, self.state, self.there = capsys, root / "kafka", root / "state", there
        shutil.copytree(golden("kafka") / "clean" / PARTITION, self.source / PARTITION)

    def words(self, *words: str | Path) -> list[str]:
        """Return the command line with the bucket's URL and settings added."""
        sets = [word for key, value in self.there.settings.items() for word in ("--set", f"{key}={value}")]
        return [*map(str, words), "--remote", self.there.url, *sets]

    def ask(self, *words: str | Path) -> CliResult:
        return tierd(self.capsys, *self.words(*words))

    def importing(self, *more: str) -> list[str]:
        return self.words("import", "--from", self.source, "--state", self.state, *more)

    def kept(self, suffix: str) -> list[str]:
        return sorted(key for key in self.there.objects() if key.endswith(suffix))

    def bases(self) -> list[str]:
        """Return the base offsets of the committed segments."""
        return [key.rpartition("/")[2][:20] for key in self.kept(".rsm-manifest")]


@pytest.fixture
def place(
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
    weed_server: SeaweedServer,
    monkeypatch: pytest.MonkeyPatch,
    request: pytest.FixtureRequest,
) -> ImportSetup:
    for name, value in weed_server.env.items():
        monkeypatch.setenv(name, value)
    return ImportSetup(capsys, tmp_path, in_s3(weed_server, request.node.name[5:40].replace("_", "-").strip("-")))


def test_killed_import_resumes_and_restores_completely(place: ImportSetup, tmp_path: Path) -> None:
    slow = ["--set", "remote.upload.bytes.per.second=8KiB", "--set", "remote.copy.threads=1"]
    command = [sys.executable, "-m", "tierd", *place.importing(*slow)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
        until("a segment is committed", lambda: bool(place.bases()))
        process.send_signal(signal.SIGKILL)
        process.communicate()
    before = len(place.bases())
    assert 0 < before < len(CLOSED)
    ended = tierd(place.capsys, *place.importing("--json"))
    report = json.loads(ended.out)
    assert (ended.code, report["left"], place.bases()) == (3, [], CLOSED)
    assert len(CLOSED) - before - 1 <= report["segments"] <= len(CLOSED) - before
    assert json.loads(tierd(place.capsys, *place.importing("--json")).out)["segments"] == 0, (
        "everything is already imported"
    )
    verified = place.ask("verify", "--deep")
    assert (verified.code, verified.out.splitlines()[0]) == (0, f"{PARTITION}: OK: offsets 0 to 349")

    assert place.ask("restore", "--to", tmp_path / "to").code == 0
    for base in CLOSED:
        log = f"{PARTITION}/{base}.log"
        assert (tmp_path / "to" / log).read_bytes() == (place.source / log).read_bytes()


def test_thaw_reports_a_server_without_restore_support(place: ImportSetup, tmp_path: Path) -> None:
    """SeaweedFS stores the storage class but serves the object at once and rejects RestoreObject."""
    assert tierd(place.capsys, *place.importing("--set", "remote.s3.storage.class.log=GLACIER")).code == 3
    size_bytes = sum(place.there.bucket.store.head(key).size for key in place.kept(".log"))
    thaw = ["restore", "--thaw", "--to", tmp_path / "to"]
    (row,) = json.loads(place.ask(*thaw, "--dry-run", "--json").out)["classes"]
    assert (row["storage_class"], row["objects"], row["bytes"]) == ("GLACIER", len(CLOSED), size_bytes)
    refused = place.ask(*thaw)
    assert refused.code == 1
    assert "MethodNotAllowed" in refused.err
    assert place.ask("restore", "--to", tmp_path / "to").code == 0
