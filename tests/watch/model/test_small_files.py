"""`read_small_file` behaves like `Path.read_bytes`."""

from pathlib import Path
from random import Random

import pytest

from tierd.watch.model.replicas import read_small_file


@pytest.mark.parametrize("size_bytes", [0, 10, 16_384, 100_000])
def test_file_of_any_size_is_read_completely(tmp_path: Path, size_bytes: int) -> None:
    (tmp_path / "file").write_bytes(content := Random(0).randbytes(size_bytes))
    assert read_small_file(tmp_path / "file") == content


@pytest.mark.parametrize(("name", "error"), [("missing", FileNotFoundError), ("", IsADirectoryError)])
def test_error_names_the_path(tmp_path: Path, name: str, error: type[OSError]) -> None:
    with pytest.raises(error) as caught:
        read_small_file(tmp_path / name)
    assert str(caught.value).endswith(f": '{tmp_path / name}'")
