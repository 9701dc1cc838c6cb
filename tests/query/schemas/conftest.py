import json
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest

from kit.builders.schema_records import running_registry, upload_topic
from tierd.api import open_archive
from tierd.cli.common.decode_options import Decoding
from tierd.query.records.selection import Selection


@pytest.fixture
def registry():
    with running_registry() as found:
        yield found


@pytest.fixture
def decode(registry, tmp_path, capsys):
    """Archives the registry's topic and the topic `t`, and decodes that. A record is a value or a tuple."""

    def parse(column):
        assert not any(b"\n" in text for text in column if text)
        return [text and json.loads(text.decode(), parse_constant=pytest.fail) for text in column]

    def run(records, *, url=None, schemas_topic="_schemas", connect_types=False):
        if records is not None:
            upload_topic(tmp_path, "t", [item if isinstance(item, tuple) else (None, item) for item in records])
            if registry.records:
                upload_topic(tmp_path, "_schemas", registry.records)
        keys, values = [], []
        with open_archive(f"file:{tmp_path}") as archive:
            decoder = Decoding(url and urlsplit(url), schemas_topic, connect_types=connect_types).open(archive, "t")
            for block in archive.reader.read("t", Selection()).events():
                decoded = decoder.decode(block.partition, block.records)
                keys, values = keys + decoded[0], values + decoded[1]
        failures, lines = decoder.finish(), capsys.readouterr().err.splitlines()
        raw_keys, raw = ([item and item.json for item in column] for column in (keys, values))
        result = SimpleNamespace(keys=parse(raw_keys), values=parse(raw), raw=raw, failures=failures, lines=lines)
        result.decoded_keys = keys
        result.decoded = values
        result.undecoded = decoder.undecoded
        return result

    return run
