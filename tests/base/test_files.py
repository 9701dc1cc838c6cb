import errno
import os

import pytest

from tierd.base.files import is_directory, is_regular_file, match_paths, open_memory_file, path_exists


def test_only_a_missing_file_is_absent(tmp_path):
    (file := tmp_path / "file").touch()
    paths = [tmp_path, file, tmp_path / "missing", file / "below"]
    assert list(map(path_exists, paths)) == [True, True, False, False]
    assert list(map(is_directory, paths)) == [True, False, False, False]
    assert list(map(is_regular_file, paths)) == [False, True, False, False]
    assert [list(match_paths(path, "f*")) for path in paths] == [[file], [], [], []]
    assert list(match_paths(tmp_path.parent, f"{tmp_path.name}/f*")) == [file]


@pytest.mark.parametrize(
    "test", [path_exists, is_directory, is_regular_file, lambda path: list(match_paths(path, "*"))]
)
def test_other_errors_are_raised(tmp_path, test):
    (loop := tmp_path / "loop").symlink_to(loop)
    with pytest.raises(OSError, match=os.strerror(errno.ELOOP)):
        test(loop)


def test_memory_file_is_on_no_disk_and_is_not_inherited():
    with open_memory_file() as file:
        assert os.readlink(f"/proc/self/fd/{file.fileno()}").startswith("/memfd:")
        assert not os.get_inheritable(file.fileno())
