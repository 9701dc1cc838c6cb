"""Formats records as the options of `tierd cat` ask."""

import io
import marshal
from dataclasses import dataclass
from itertools import groupby, repeat
from operator import itemgetter
from typing import TYPE_CHECKING, Any

from tierd.storage.format.record_columns import RecordColumns
from tierd.tools.export.record_formats import Encoding, Template, format_json_lines, format_text_lines

if TYPE_CHECKING:
    from tierd.tools.schemas.decoder import RecordDecoder


@dataclass(frozen=True, slots=True)
class RecordPrinter:
    """A formatter of records for `tierd cat`. Thread-safe unless it has a decoder."""

    topic: str
    template: Template | None
    as_json: bool
    encoding: Encoding
    decoder: RecordDecoder | None
    for_terminal: bool

    def format(self, partition: int, records: RecordColumns) -> bytes:
        fields = self._decode(partition, records)
        if self.template is not None:
            return self.template.format(self.topic, partition, records, for_terminal=self.for_terminal, **fields)
        if self.as_json:
            return format_json_lines(
                self.topic, partition, records, self.encoding, for_terminal=self.for_terminal, **fields
            )
        return format_text_lines(partition, records, self.encoding, **fields)

    def format_each(self, partition: int, records: RecordColumns) -> list[bytes]:
        if self.template is None:
            return io.BytesIO(self.format(partition, records)).readlines()
        fields = self._decode(partition, records)
        return self.template.format_each(self.topic, partition, records, for_terminal=self.for_terminal, **fields)

    def format_rows(self, rows: list[bytes]) -> bytes:
        """Format results of `pack_rows`, which may be of several partitions."""
        output = []
        for partition, group in groupby(map(marshal.loads, rows), itemgetter(0)):
            _, *columns = map(list, zip(*group, strict=True))
            output.append(self.format(partition, RecordColumns(*columns)))
        return b"".join(output)

    def _decode(self, partition: int, records: RecordColumns) -> dict[str, Any]:
        if self.decoder is None:
            return {}
        keys, values = self.decoder.decode(partition, records)
        return {"keys": keys, "values": values}


def pack_rows(partition: int, records: RecordColumns) -> list[bytes]:
    """Serialize each record, to be formatted later."""
    return list(map(marshal.dumps, zip(repeat(partition), *records.columns)))
