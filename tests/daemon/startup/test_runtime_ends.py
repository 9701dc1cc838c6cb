"""The record of log end offsets in the runtime directory."""

import shutil
import time
from types import SimpleNamespace

import pytest

from tierd.base.ids import PartitionId, Uuid
from tierd.daemon.startup.log_bounds import RuntimeEnds
from tierd.storage.fs.temporary_directories import register_runtime_file, remove_orphaned_files

HOLDER, NEW, TOPIC = Uuid(b"h" * 16), Uuid(b"n" * 16), Uuid(b"t" * 16)
SEVERAL_PAGES = {PartitionId(TOPIC, number): 2**40 + number for number in range(5_000)}


@pytest.fixture(autouse=True)
def runtime(tmp_path, monkeypatch):
    monkeypatch.setenv("RUNTIME_DIRECTORY", str(tmp_path / "run"))
    return tmp_path / "run"


def begin(state_dir, epoch=3):
    record = RuntimeEnds(state_dir, HOLDER, "cluster")
    record.begin(epoch, {})
    return record


def update(record, ends):
    for part, end in ends.items():
        record.update(SimpleNamespace(id=part, log=SimpleNamespace(high_watermark=end)))


def test_only_the_next_run_of_the_same_directories_reads_the_ends(tmp_path):
    record = begin(tmp_path)
    update(record, dict.fromkeys(SEVERAL_PAGES, 1))
    update(record, SEVERAL_PAGES)
    assert RuntimeEnds(tmp_path, HOLDER, "cluster").read() == (3, SEVERAL_PAGES)
    assert RuntimeEnds(tmp_path / "copy", HOLDER, "cluster").read() is None
    assert RuntimeEnds(tmp_path, HOLDER, "new").read() == RuntimeEnds(tmp_path, NEW, "cluster").read() == record.read()
    assert RuntimeEnds(tmp_path, NEW, "new").read() is None
    assert begin(tmp_path, epoch=4).read() is None


@pytest.mark.parametrize("content", [b"", b"x" * 70, b"x" * 96])
def test_foreign_file_is_ignored(tmp_path, content):
    register_runtime_file(tmp_path).write_bytes(content)
    assert RuntimeEnds(tmp_path, HOLDER, "cluster").read() is None


@pytest.mark.parametrize("removed", ["file", "directory"])
def test_removal_does_not_fail_appends(tmp_path, runtime, caplog, removed):
    record = begin(tmp_path)
    shutil.rmtree(runtime)
    if removed == "file":
        runtime.mkdir(mode=0o700)
    update(record, SEVERAL_PAGES)
    assert [entry.levelname for entry in caplog.records] == ["WARNING"]
    assert record.read() is None


def test_directory_that_others_can_write_is_not_used(tmp_path, runtime, caplog):
    runtime.mkdir()
    runtime.chmod(0o777)
    update(begin(tmp_path), SEVERAL_PAGES)
    assert not any(runtime.iterdir())
    assert "only this user can write" in caplog.text


def test_file_of_a_missing_state_directory_is_removed_after_a_day(tmp_path, runtime):
    begin(tmp_path)
    in_use = set(runtime.iterdir())
    begin(tmp_path / "missing")
    remove_orphaned_files(int(time.time() * 1000))
    assert set(runtime.iterdir()) > in_use
    remove_orphaned_files(int((time.time() + 90_000) * 1000))
    assert set(runtime.iterdir()) == in_use
