"""Decodes the keys and values of a topic to JSON, with a schema file, a registry or their own schema."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from tierd.archive.records.decoded_fields import FIELDS, Caveat, Decoded, Field, Undecodable
from tierd.storage.format.record_columns import Headers, RecordColumns
from tierd.tools.schemas.decoding_report import DecodingReport
from tierd.tools.schemas.embedded_schemas import EmbeddedSchemas
from tierd.tools.schemas.file_decoder import FileDecoder, SchemaFile
from tierd.tools.schemas.framing import Framing, list_frames
from tierd.tools.schemas.model import MAX_JSON_BYTES, DecodeError, FormatOptions
from tierd.tools.schemas.registry_decoder import RegistryDecoder

_MAX_BLOCK_BYTES = 2 * MAX_JSON_BYTES
_TOO_LARGE = Undecodable(None, "the decoded records of its batch are too large")

_Result = Decoded | Undecodable | None


class RecordDecoder:
    """A FieldDecoder for the records of one topic. Use it from one thread."""

    def __init__(
        self, options: FormatOptions, files: Mapping[Field, SchemaFile], topic: str, report: Callable[[str, str], None]
    ) -> None:
        """*topic* is the name that it had in Kafka. *report* gets a label and a message with untrusted text.

        A field without an entry in *files* uses `options.source`, if there is one.
        """
        options = replace(options)  # with a set of unconverted types of its own
        self.has_connect_types = options.connect_types
        self._unconverted = options.unconverted
        self._report = DecodingReport(topic, report)
        self._embedded = EmbeddedSchemas(options)
        self._files = {field: FileDecoder(file, options, self._embedded, field) for field, file in files.items()}
        self._registries = {
            field: RegistryDecoder(options.source, options, topic, field, self._report.print_older_record)
            for field in FIELDS
            if options.source is not None
        }
        self._reported_fields: set[Field] = set()
        self._filtered_fields: set[Field] = set()
        """Their caveats are counted by a filter, which sees more records than the output."""
        self.failures = 0
        """The number of keys and values that could not be decoded."""
        self.undecoded = 0
        """The number of keys and values, other than nulls, that `decode` left as they are for lack of a schema."""

    def decode(self, partition: int, records: RecordColumns) -> tuple[list[Decoded | None], list[Decoded | None]]:
        """Return the keys and the values for output, with None for those that are to be written as bytes.

        These are nulls, data without a schema, and failures. Raises TierdError if the source is unavailable.
        """
        return self._decode_and_count(partition, records, "key"), self._decode_and_count(partition, records, "value")

    def decode_column(self, records: RecordColumns, field: Field) -> list[_Result]:
        column = records.keys if field == "key" else records.values
        rows = list(zip(column, records.headers, records.timestamps, strict=True))
        results: list[_Result] = []
        ambiguous = []
        total_bytes = 0
        for data, headers, time_ms in rows:
            result = None if data is None else self._decode_one(field, data, headers, time_ms, total_bytes)
            if type(result) is Decoded:
                total_bytes += len(result.json) + (sum(map(len, result.branches)) if result.branches else 0)
                if result.caveats and Caveat.AMBIGUOUS in result.caveats:
                    ambiguous.append(len(results))
            results.append(result)
        for at in ambiguous:  # the later records of the block may show which reading is right
            data, headers, time_ms = rows[at]
            results[at] = self._decode_one(field, data or b"", headers, time_ms, 0)
        return results

    def report_failure(self, partition: int, offset: int, field: Field, failure: Undecodable) -> None:
        if field not in self._reported_fields:
            self.failures += 1
            self._report.print_failure(partition, offset, field, failure)

    def report_caveats(self, partition: int, records: RecordColumns, field: Field, column: Sequence[_Result]) -> None:
        self._filtered_fields.add(field)
        self._count_caveats(partition, records, field, column)

    def stop_reporting(self, field: Field) -> None:
        self._reported_fields.add(field)

    def finish(self) -> int:
        """Print the notes, and return the number of failures."""
        self._report.print_totals(self.failures)
        return self.failures

    def _decode_one(self, field: Field, data: bytes, headers: Headers, time_ms: int, block_bytes: int) -> _Result:
        """Decode one key or value. *block_bytes* is the size of the results for the earlier records."""
        result = self._apply_schema(field, data, headers, time_ms, block_bytes)
        if self._unconverted:
            detail = f"it has an unexpected {min(self._unconverted)}"
            self._unconverted.clear()
            if type(result) is Decoded:
                return result._replace(caveats={**result.caveats, Caveat.UNCONVERTED: detail})
        return result

    def _apply_schema(self, field: Field, data: bytes, headers: Headers, time_ms: int, block_bytes: int) -> _Result:
        file = self._files.get(field)
        frames = list_frames(data, headers, field, is_protobuf=file is not None and file.is_protobuf)
        if file is None and not frames:
            return None
        if block_bytes > _MAX_BLOCK_BYTES:
            return _TOO_LARGE
        if file is not None:
            return file.decode(data, frames)
        if frames[0].framing in (Framing.ID_PREFIX, Framing.ID_HEADER):
            return self._registries[field].decode(data, frames, time_ms) if self._registries else None
        try:
            reading = self._embedded.decode(frames[0])
        except DecodeError as error:
            return Undecodable(None, f"it does not decode {frames[0].framing}: {error}")
        return None if reading is None else reading.to_decoded()

    def _decode_and_count(self, partition: int, records: RecordColumns, field: Field) -> list[Decoded | None]:
        column = records.keys if field == "key" else records.values
        results = self.decode_column(records, field)
        if field not in self._filtered_fields:
            self._count_caveats(partition, records, field, results)
        for offset, data, headers, result in zip(records.offsets, column, records.headers, results, strict=True):
            if type(result) is Undecodable:
                self.report_failure(partition, offset, field, result)
            elif result is None and data is not None:
                self.undecoded += 1
                self._report.count_undecoded(self._explain_missing_schema(field, data, headers), field)
        return [result if type(result) is Decoded else None for result in results]

    def _count_caveats(self, partition: int, records: RecordColumns, field: Field, column: Sequence[_Result]) -> None:
        if field in self._reported_fields:
            return
        for offset, result in zip(records.offsets, column, strict=True):
            if type(result) is Decoded and result.caveats:
                self._report.count_caveats(partition, offset, field, result.caveats)

    def _explain_missing_schema(self, field: Field, data: bytes, headers: Headers) -> Framing:
        if not (frames := list_frames(data, headers, field)):
            return Framing.NONE
        is_other_json = frames[-1].framing is Framing.CONNECT_JSON and not self._embedded.is_connect_json(data)
        return Framing.NONE if is_other_json else frames[-1].framing
