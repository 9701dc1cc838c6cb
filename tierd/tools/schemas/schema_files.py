"""Loads the schema of --key-schema or --value-schema: an .avsc file, a .proto file or a descriptor set. Blocking."""

import codecs
from collections.abc import Callable, Sequence
from functools import partial
from os.path import isfile, lexists
from pathlib import Path
from typing import Any, NamedTuple

from tierd.base.bounded_input import LimitExceeded, read_file
from tierd.base.errors import UsageError
from tierd.base.text import list_some, printable
from tierd.tools.schemas.model import Format, FormatOptions, describe_error

_MAX_FILE_BYTES = 16 * 1024 * 1024
_MAX_CHOICES = 20
_MAX_ERROR_CHARS = 10_000
_REMEDY = "pass an .avsc file, a .proto file, or the output of `protoc --include_imports --descriptor_set_out`"


class SchemaFile(NamedTuple):
    name: str
    build_format: Callable[[FormatOptions], Format]
    is_protobuf: bool


def load_schema_file(option: str, argument: str) -> SchemaFile:
    """*argument* is FILE or FILE:MESSAGE. Raises UsageError."""
    name, _, message = argument.rpartition(":")
    if not name or lexists(argument) or "/" in message:
        name = argument
        message = ""
    try:
        return _load(Path(name), message)
    except UsageError as error:
        problem = f"{option} {name}: {error}"
    except OSError as error:
        problem = f"{option}: cannot read {error.filename or name}: {error.strerror}; {_REMEDY}"
    except LimitExceeded as error:
        problem = f"{option}: {error}; {_REMEDY}"
    except Exception as error:  # noqa: BLE001 (the libraries raise many types for a bad schema)
        problem = f"{option} {name}: invalid schema: {describe_error(error)}; correct it, or {_REMEDY}"
    raise UsageError(printable(problem, _MAX_ERROR_CHARS))


def _load(path: Path, message: str) -> SchemaFile:
    """The content decides the format, unless the extension does."""
    from tierd.tools.schemas.avro_format import AvroFormat
    from tierd.tools.schemas.protobuf_compiler import compile_file_tree, parse_descriptor_set

    raw = read_file(path, _MAX_FILE_BYTES)
    if files := parse_descriptor_set(raw):
        return _choose_message(path, files, message)
    text = _decode_text(raw)
    if not text.strip():
        raise UsageError(f"the file is empty; {_REMEDY}")
    is_avro = path.suffix.lower() == ".avsc" or text.lstrip()[0] in '{["'
    if not is_avro:
        return _choose_message(path, compile_file_tree(text, partial(_read_import, path)), message)
    if message:
        raise UsageError(f"only a Protobuf schema takes a message name; omit :{message}")
    AvroFormat(text, (), FormatOptions())  # validates it
    return SchemaFile(str(path), partial(AvroFormat, text, ()), is_protobuf=False)


def _choose_message(path: Path, files: Sequence[Any], wanted: str) -> SchemaFile:
    from tierd.tools.schemas.protobuf_format import MessageFormat
    from tierd.tools.schemas.protobuf_types import MessageTypes

    types = MessageTypes(files)
    imported = {name for file in files for name in file.dependency}
    roots = [file for file in files if file.name not in imported]
    top_level = [f"{file.package}.{item.name}".removeprefix(".") for file in roots for item in file.message_type]
    wanted = wanted.removeprefix(".")
    if wanted in types.names:
        choices = [wanted]
    elif wanted:
        choices = sorted(name for name in types.names if name.endswith(f".{wanted}"))
    else:
        choices = top_level
    if len(choices) == 1:
        return SchemaFile(str(path), partial(MessageFormat, types, choices[0]), is_protobuf=True)
    if not choices and not top_level:
        raise UsageError("it defines no message; pass the file that defines the records' type")
    problem = "several messages" if choices else f"no message {wanted}"
    listed = list_some(choices or top_level, _MAX_CHOICES)
    raise UsageError(f"it has {problem}; pass {path}:MESSAGE with one of {listed}")


def _read_import(importer: Path, name: str) -> str | None:
    for directory in importer.resolve().parents:
        if isfile(directory / name):
            return _decode_text(read_file(directory / name, _MAX_FILE_BYTES))
    return None


def _decode_text(raw: bytes) -> str:
    """Names are ASCII, so bytes of another encoding can only be in comments and documentation."""
    if raw.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        encoding = "utf-16"
    elif b"\0" in raw[:2]:
        encoding = "utf-16-le" if raw[0] else "utf-16-be"
    else:
        encoding = "utf-8-sig"
    return raw.decode(encoding, "replace").replace("\r\n", "\n").replace("\r", "\n")
