"""The codec for every API except Produce and Fetch. It uses kio's message classes and encoder, and `schema_decoder`.

`make_response` lets a handler answer all versions with one call, by omitting the fields that a version lacks.
"""

import dataclasses
import datetime
import functools
import io
import struct
from collections.abc import Mapping
from typing import Any

from kio.index import load_request_schema, load_response_schema
from kio.schema.errors import ErrorCode as KioErrorCode
from kio.schema.index import api_key_map, schema_name_map
from kio.serial import entity_writer
from kio.static.protocol import RequestPayload, ResponsePayload

from tierd.wire.errors import BadFrame
from tierd.wire.header import framed, response_header
from tierd.wire.schema_decoder import DecodeCursor, FieldSpec, field_specs, get_reader

_NO_TIME = datetime.timedelta(0)
_EPOCH = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)


def decode_control(api_key: int, version: int, body: memoryview) -> RequestPayload:
    """Decode the request body of a supported version. Raise BadFrame. Memory use is bounded by `MAX_ELEMENTS`.

    Like Kafka, ignore bytes after the last field: librdkafka 2.16 sends three extra zeros in a Metadata v13 request for
    all topics.
    """
    entity = load_request_schema(api_key, version)
    source = DecodeCursor(body, 0)
    try:
        request: RequestPayload = get_reader(entity)(source)
    except (struct.error, IndexError, UnicodeDecodeError, BadFrame) as error:
        raise BadFrame(f"{entity.__name__} v{version}: {error}") from error
    return request


def encode_control(correlation_id: int, version: int, response: ResponsePayload) -> bytes:
    """Return the complete frame, including its length prefix."""
    body = io.BytesIO()
    entity_writer(type(response))(body, response)
    return framed(response_header(response.__api_key__, version, correlation_id), body.getvalue())


def make_response(api_key: int, version: int, **fields: object) -> ResponsePayload:
    """Build the response of *version* from plain values.

    Times are integer milliseconds, error codes are integers, arrays are iterables and nested messages are mappings. kio
    values are also accepted. A field that this version lacks is omitted, and one that no version has raises TypeError.
    A missing field gets its default, or the zero value of its type.
    """
    entity = load_response_schema(api_key, version)
    response: ResponsePayload = _build(entity, fields)
    return response


def _build(entity: type[Any], values: Mapping[str, object]) -> Any:
    unknown = values.keys() - _all_field_names(entity.__api_key__, entity.__name__)
    if unknown:
        raise TypeError(f"no version of {entity.__name__} has {', '.join(sorted(unknown))}")
    return entity(**{spec.name: _field_value(spec, values) for spec in field_specs(entity)})


def _field_value(spec: FieldSpec, values: Mapping[str, object]) -> object:
    if spec.name not in values:
        return _zero_value(spec) if spec.default is dataclasses.MISSING else spec.default
    value: Any = values[spec.name]
    if not spec.array or value is None:
        return _convert_element(spec, value)
    return tuple([_convert_element(spec, element) for element in value])


def _convert_element(spec: FieldSpec, value: Any) -> object:
    if spec.entity is not None and isinstance(value, Mapping):
        return _build(spec.entity, value)
    if spec.kafka_type == "error_code":
        return KioErrorCode(value)
    if spec.kafka_type in ("timedelta_i32", "timedelta_i64") and not isinstance(value, datetime.timedelta):
        return datetime.timedelta(milliseconds=value)
    if spec.kafka_type == "datetime_i64" and isinstance(value, int):
        return _EPOCH + datetime.timedelta(milliseconds=value)
    return value


def _zero_value(spec: FieldSpec) -> object:
    if spec.array and not spec.nullable:
        return ()
    if spec.nullable or spec.kafka_type == "uuid":
        return None
    if spec.entity is not None:
        return _build(spec.entity, {})
    return _ZEROS.get(spec.kafka_type or "", 0)


_ZEROS: dict[str, object] = {
    "string": "",
    "bytes": b"",
    "bool": False,
    "error_code": KioErrorCode.none,
    "timedelta_i32": _NO_TIME,
    "timedelta_i64": _NO_TIME,
    "datetime_i64": _EPOCH,
}


@functools.cache
def _all_field_names(api_key: int, class_name: str) -> frozenset[str]:
    """Return the field names that the class has in any version of the API."""
    names: set[str] = set()
    for version in schema_name_map[api_key_map[api_key]]:
        names |= _collect_field_names(load_response_schema(api_key, version), class_name)
    return frozenset(names)


def _collect_field_names(entity: type[Any], class_name: str) -> set[str]:
    names = {spec.name for spec in field_specs(entity)} if entity.__name__ == class_name else set()
    for spec in field_specs(entity):
        if spec.entity is not None:
            names |= _collect_field_names(spec.entity, class_name)
    return names
