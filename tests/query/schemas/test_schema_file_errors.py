"""The name of a schema file reaches the terminal without its control characters."""

import pytest

from tierd.base.errors import UsageError
from tierd.query.schemas.schema_files import load_schema_file


@pytest.mark.parametrize("text", [None, "", "{", 'syntax = "proto3"; message A {} message B {}'])
def test_name_is_escaped(tmp_path, text):
    path = tmp_path / "a\x1b[2J\nb"
    if text is not None:
        path.write_text(text)
    with pytest.raises(UsageError) as raised:
        load_schema_file("--value-schema", str(path))
    assert str(raised.value).isprintable()
    assert r"a\x1b[2J\nb" in str(raised.value)
