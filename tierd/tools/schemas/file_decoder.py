"""Decodes keys or values with a schema file, and decides which framing and which type of the file each has.

Every possible reading is tried. If several fit with different results, the one that was the only fit for most other
records is taken, with a caveat.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from typing import NamedTuple

from tierd.archive.records.decoded_fields import Caveat, Decoded, Field, Undecodable
from tierd.tools.schemas.embedded_schemas import EmbeddedSchemas
from tierd.tools.schemas.framing import FileFormat, Frame, Framing
from tierd.tools.schemas.inflation import inflate_zlib
from tierd.tools.schemas.model import DecodeError, FormatOptions, Reading, describe_error
from tierd.tools.schemas.windowed_keys import read_key

_DECIDING_RECORDS = 20
"""If this many fit only one type of the file, and none fits only another, the others are no longer tried."""
_WITH_ID = (Framing.ID_PREFIX, Framing.ID_HEADER, Framing.GLUE, Framing.GLUE_ZLIB)


class SchemaFile(NamedTuple):
    name: str
    types: Mapping[str, Callable[[FormatOptions], FileFormat]]
    """By name, the types that the data may have. The most likely one is first."""
    is_protobuf: bool


class _Fit(NamedTuple):
    framing: Framing
    type_name: str
    """Empty if the data has its own schema."""
    reading: Reading

    def __str__(self) -> str:
        return f"as {self.type_name} {self.framing}" if self.type_name else self.framing


class FileDecoder:
    """A decoder that uses a schema file, for one field of one topic. Use it from one thread."""

    def __init__(self, file: SchemaFile, options: FormatOptions, embedded: EmbeddedSchemas, field: Field) -> None:
        self.is_protobuf = file.is_protobuf
        self._file_name = file.name
        self._formats = {name: build(options) for name, build in file.types.items()}
        self._embedded = embedded
        self._is_key = field == "key"
        self._sole_fits = Counter[tuple[Framing, str]]()

    def decode(self, data: bytes, frames: list[Frame]) -> Decoded | Undecodable:
        fits: list[_Fit] = []
        problems: dict[Framing, Exception] = {}
        for frame in frames:
            if frame.framing is not Framing.APICURIO_HEADER:
                self._try_frame(frame, fits, problems)
        if not fits or fits[0].framing is not Framing.ID_HEADER:  # a header is not there by chance
            self._try_frame(Frame(Framing.NONE, data), fits, problems)
        if not fits:
            return Undecodable(None, self._describe_misfit(problems))
        if len(fits) == 1:
            framing, type_name, reading = fits[0]
            self._count_sole_fit(framing, type_name)
        else:
            framing, _, reading = self._choose(fits)
        if framing in _WITH_ID:
            reading = reading.with_caveat(Caveat.IGNORED_ID)
        return reading.to_decoded()

    def _try_frame(self, frame: Frame, fits: list[_Fit], problems: dict[Framing, Exception]) -> None:
        """Add to *fits* or *problems*."""
        try:
            if (reading := self._embedded.decode(frame)) is not None:
                fits.append(_Fit(frame.framing, "", reading))
                return
            if frame.framing is Framing.CONNECT_JSON:
                return
            if frame.framing is Framing.GLUE_ZLIB:
                frame = frame._replace(payload=inflate_zlib(frame.payload))
        except (DecodeError, ValueError) as error:
            problems[frame.framing] = error
            return
        for name, schema in self._formats.items():
            try:
                if self._is_key:
                    reading = read_key(partial(_read_payload, schema, frame), frame.payload)
                else:
                    reading = schema.decode_frame(frame)
            except Exception as error:  # noqa: BLE001 (the libraries raise many types for bad data)
                problems.setdefault(frame.framing, error.with_traceback(None))
            else:
                fits.append(_Fit(frame.framing, name, reading))

    def _count_sole_fit(self, framing: Framing, type_name: str) -> None:
        self._sole_fits[framing, type_name] += 1
        if len(self._formats) == 1 or self._sole_fits[framing, type_name] != _DECIDING_RECORDS:
            return
        if type_name and all(name in (type_name, "") for _, name in self._sole_fits):
            self._formats = {type_name: self._formats[type_name]}

    def _choose(self, fits: list[_Fit]) -> _Fit:
        fits = [fit for fit in fits if Caveat.OTHER_FINGERPRINT not in fit.reading.caveats] or fits
        best = min(fits, key=lambda fit: (-self._sole_fits[fit.framing, fit.type_name], fit.reading.is_partial))
        for other in fits:
            is_same = (other.reading.json, other.reading.type) == (best.reading.json, best.reading.type)
            is_worse = other.reading.is_partial and not best.reading.is_partial
            if not is_same and not is_worse:
                detail = f"decoded {best}, although it also fits {other}"
                return best._replace(reading=best.reading.with_caveat(Caveat.AMBIGUOUS, detail))
        return best

    def _describe_misfit(self, problems: dict[Framing, Exception]) -> str:
        if len(problems) == 1:
            return f"it does not fit {self._file_name}: {describe_error(problems[Framing.NONE])}"
        causes = (f"{framing} ({describe_error(error)})" for framing, error in problems.items())
        return f"it does not fit {self._file_name} {', nor '.join(causes)}"


def _read_payload(schema: FileFormat, frame: Frame, payload: bytes) -> Reading:
    try:
        return schema.decode_frame(Frame(frame.framing, payload, frame.schema_id))
    except Exception as error:  # noqa: BLE001
        raise DecodeError(describe_error(error)) from None
