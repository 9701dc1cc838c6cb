"""A `file:` bucket at a mount point, and on a file system that fails."""

import errno
import os

import pytest

from tierd.base.clock import SystemClock
from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import Uuid
from tierd.remote.crc import crc32c
from tierd.remote.errors import AccessRefused
from tierd.remote.object_keys import Keys
from tierd.remote.stores.file.store import FileStore
from tierd.remote.stores.s3.credential_reloader import CredentialReloader
from tierd.storage.fs.posix_disk import PosixDisk

KEY = "tierd/archive.json"
TOPIC_FOLDER = Keys("").topic_folder("t", Uuid(bytes(range(16))))


@pytest.fixture
def store(tmp_path):
    file_store = FileStore(tmp_path, disk=PosixDisk(), clock=SystemClock())
    for key in (KEY, TOPIC_FOLDER + "0/a.log"):
        file_store.put(key, b"x", crc32c=crc32c(b"x"))
    return file_store


def fail(monkeypatch, function, below, code):
    """Make `os.<function>` fail for paths that begin with *below*. Modes would not stop root."""
    real = getattr(os, function)

    def failing(path, *args, **kwargs):
        if str(path).startswith(str(below)):
            raise OSError(code, os.strerror(code), str(path))
        return real(path, *args, **kwargs)

    monkeypatch.setattr(os, function, failing)


@pytest.mark.parametrize("name", ["lost+found", ".Trash-1000", "backups"])
def test_an_unreadable_foreign_folder_is_skipped(store, tmp_path, monkeypatch, name):
    (tmp_path / name).mkdir()
    with monkeypatch.context() as patch:
        fail(patch, "scandir", tmp_path / name, errno.EACCES)
        assert list(store.list_folders("")) == [TOPIC_FOLDER, "tierd/"]


@pytest.mark.parametrize("folder", ["tierd", TOPIC_FOLDER[:-1], TOPIC_FOLDER + "0"])
def test_an_unreadable_folder_of_the_archive_is_named(store, tmp_path, monkeypatch, folder):
    with monkeypatch.context() as patch:
        fail(patch, "scandir", tmp_path / folder, errno.EACCES)
        with pytest.raises(AccessRefused, match=f"{tmp_path / folder}: Permission denied"):
            list(store.list(""))


@pytest.mark.parametrize("code", [errno.ESTALE, errno.EIO, errno.EACCES])
@pytest.mark.parametrize("below", ["", KEY])
def test_a_failing_stat_means_unavailable(store, tmp_path, monkeypatch, code, below):
    requests = [
        lambda: store.get(KEY),
        lambda: store.head(KEY),
        lambda: store.get_with_info(KEY),
        lambda: store.pieces(KEY, 0, 1, list),
        lambda: list(store.list("tierd/")),
        lambda: store.put(KEY, b"y", crc32c=crc32c(b"y"), if_none_match=True),
    ]
    if not below:
        requests += [lambda: store.delete([KEY]), lambda: store.begin_upload(KEY), lambda: list(store.list_uploads(""))]
    with monkeypatch.context() as patch:
        fail(patch, "stat", tmp_path / below, code)
        for request in requests:
            with pytest.raises(RemoteUnavailable, match=os.strerror(code)):
                request()
    assert store.get(KEY) == b"x"


def test_an_unreadable_home_directory_is_left_unwatched(tmp_path, monkeypatch):
    renewal = CredentialReloader([tmp_path / "home" / ".aws" / "credentials"], lambda: None)
    with monkeypatch.context() as patch:
        fail(patch, "stat", tmp_path / "home", errno.EACCES)
        renewal.start()
        assert not renewal.look()
    renewal.close()


def test_symlink_loop_is_not_an_empty_bucket(tmp_path):
    (tmp_path / "bucket").symlink_to("bucket")
    for read in (lambda store: store.get(KEY), lambda store: list(store.list(""))):
        with pytest.raises(RemoteUnavailable, match="symbolic links"):
            read(FileStore(tmp_path / "bucket", disk=PosixDisk(), clock=SystemClock()))
