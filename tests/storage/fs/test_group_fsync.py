"""`PosixDisk.fsync_files` gives every file its own fsync and its own error, compiled or not."""

import errno
import os
import re
import resource
import shutil
import subprocess
import sys

import pytest

from kit.fault_injection import mounts
from tierd import native
from tierd.base.errors import DiskFull
from tierd.storage.fs import group_fsync
from tierd.storage.fs.posix_disk import PosixDisk

PROGRAM = """
import sys
from pathlib import Path
from tierd.storage.fs.posix_disk import PosixDisk
for path, error in PosixDisk().fsync_files(sorted(Path(sys.argv[1]).iterdir())).items():
    print(path.name, getattr(error, "errno", type(error).__name__))
"""


@pytest.fixture(params=["compiled", "python"])
def disk(request, monkeypatch):
    if request.param == "python":
        monkeypatch.setattr(group_fsync, "IS_AVAILABLE", False)
        monkeypatch.setenv(native.DISABLING_VARIABLE, "1")
    elif not group_fsync.IS_AVAILABLE:
        pytest.skip(native.explain_uncompiled())
    return PosixDisk()


def write_files(directory, count):
    directory.mkdir(exist_ok=True)
    paths = [directory / f"{number:02}" for number in range(count)]
    for path in paths:
        path.write_bytes(b"record")
    return paths


def test_missing_file_does_not_affect_the_others(disk, tmp_path):
    paths = write_files(tmp_path, 20)
    paths[9].unlink()
    descriptors = len(os.listdir("/proc/self/fd"))
    errors = disk.fsync_files(paths)
    assert {path: type(error) for path, error in errors.items()} == {paths[9]: FileNotFoundError}
    assert (disk.fsync_files([]), len(os.listdir("/proc/self/fd"))) == ({}, descriptors)


@pytest.mark.parametrize("free", [0, 1])
def test_one_free_descriptor_suffices(disk, tmp_path, free):
    paths, limits = write_files(tmp_path, 20), resource.getrlimit(resource.RLIMIT_NOFILE)
    os.close(lowest_free := os.open(tmp_path, os.O_RDONLY))
    resource.setrlimit(resource.RLIMIT_NOFILE, (lowest_free + free, limits[1]))
    try:
        errors = disk.fsync_files(paths)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert [error.errno for error in errors.values()] == ([] if free else [errno.EMFILE] * 20)


@pytest.mark.e2e
def test_failed_disk_fails_exactly_its_files(disk, tmp_path):
    with mounts.ext4(tmp_path / "failing") as failing:
        lost, intact = write_files(failing.path, 10), write_files(tmp_path / "intact", 10)
        failing.fail()
        errors = disk.fsync_files([path for pair in zip(lost, intact, strict=True) for path in pair])
    assert {path: error.errno for path, error in errors.items()} == dict.fromkeys(lost, errno.EIO)


@pytest.mark.e2e
def test_flushed_appends_survive_a_power_failure(disk, tmp_path):
    with mounts.ext4(tmp_path / "disk") as mounted:
        paths = write_files(mounted.path, 21)
        for path in (*paths, mounted.path):
            disk.fsync_file(path)
        for path in paths:
            with path.open("ab") as file:
                file.write(bytes(range(256)) * 40)
        assert disk.fsync_files(paths[:20]) == {}
        mounted.fail()
        mounted.unmount()
        mounted.mount()
        assert [path.read_bytes() == b"record" + bytes(range(256)) * 40 for path in paths] == [True] * 20 + [False]


@pytest.mark.e2e
@pytest.mark.skipif(not shutil.which("strace"), reason="needs strace")
@pytest.mark.parametrize(("fault", "reported"), [("EIO", errno.EIO), ("ENOSPC", DiskFull.__name__)])
def test_each_file_gets_an_fsync_whose_error_is_reported(disk, tmp_path, fault, reported):
    """`sync` and `syncfs` would wait for the data of other programs."""
    paths, trace = write_files(tmp_path / "files", 20), tmp_path / "trace"
    calls = "-y", "-o", trace, "-e", "trace=sync,syncfs,fsync,fdatasync", "-e", f"inject=fsync:error={fault}:when=13"
    command = ["strace", *calls, sys.executable, "-c", PROGRAM, tmp_path / "files"]
    assert subprocess.run(command, capture_output=True, text=True, check=True).stdout == f"12 {reported}\n"
    assert re.findall(r"^(\w+)\((?:\d+<(.*?)>)?", trace.read_text(), re.M) == [("fsync", str(path)) for path in paths]
