"""`tierd restore -c FILE` takes only the bucket from the file of a daemon that it does not restore."""

import pytest

from kit.builders.watch_archive import START_MS, WatchArchive
from kit.harnesses.cli import tierd
from tierd.config.state_files import REGISTRY

MIRROR = 'mode = "mirror"\ndata = ["data"]\nmirror.bootstrap = "127.0.0.1:1"\n'
WATCH = 'mode = "watch"\ndata = ["new"]\nnode.id = 1\n'


@pytest.fixture
def restore(tmp_path, capsys):
    archive = WatchArchive(tmp_path / "bucket")
    archive.add_topic("orders").data(START_MS)
    archive.upload()

    def run(settings):
        (tmp_path / "tierd.toml").write_text(f'{settings}state = "state"\nremote.url = "{archive.url}"\n')
        done = tierd(capsys, "restore", "-c", tmp_path / "tierd.toml", "--to", tmp_path / "new")
        assert done.code == 0, done

    return run


@pytest.mark.parametrize("settings", [MIRROR, WATCH, 'data = ["data"]\n'], ids=["mirror", "watch", "own"])
def test_state_directory_of_another_daemon_is_not_used(restore, tmp_path, settings):
    (tmp_path / "state").mkdir()
    (tmp_path / "state" / REGISTRY).touch()
    restore(settings)
    assert (tmp_path / "new.tierd" / REGISTRY).exists()


@pytest.mark.parametrize("settings", ['data = ["new"]\n', ""])
def test_daemon_that_is_restored_gets_its_state_directory(restore, tmp_path, settings):
    restore(settings)
    assert (tmp_path / "state" / REGISTRY).exists()
