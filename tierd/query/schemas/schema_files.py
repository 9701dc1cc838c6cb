"""Loads the schema of --key-schema or --value-schema: an .avsc file, a .proto file or a descriptor set. Blocking."""

import re
from collections.abc import Collection, Sequence
from functools import partial
from os.path import isfile, lexists
from pathlib import Path
from typing import Any

from tierd.base.bounded_input import LimitExceeded, describe_excess, read_file
from tierd.base.errors import UsageError
from tierd.base.text import list_some, printable
from tierd.query.schemas.decoder import SchemaFile
from tierd.query.schemas.model import COMMENT, FormatOptions, SchemaTooLarge, describe_error

_MAX_FILE_BYTES = 16 * 1024 * 1024
_MAX_DIRECTORY_BYTES = 64 * 1024 * 1024
_MAX_CHOICES = 20
_MAX_ERROR_CHARS = 10_000
_REMEDY = "pass an .avsc file, a .proto file, or the output of `protoc --include_imports --descriptor_set_out`"
_JSON_START = re.compile(rf'(?>\s++|{COMMENT})*+[{{\["]', re.DOTALL)


def load_schema_file(option: str, argument: str) -> SchemaFile:
    """Load the schema file that an option names. *argument* is FILE or FILE:TYPE. Raises UsageError."""
    name, _, wanted = argument.rpartition(":")
    if not name or lexists(argument) or "/" in wanted:
        name = argument
        wanted = ""
    try:
        return _load(Path(name), wanted)
    except (UsageError, SchemaTooLarge) as error:
        problem = f"{option} {name}: {error}"
    except OSError as error:
        problem = f"{option}: cannot read {error.filename or name}: {error.strerror}; {_REMEDY}"
    except LimitExceeded as error:
        problem = f"{option}: {error}; {_REMEDY}"
    except Exception as error:  # noqa: BLE001 (the libraries raise many types for a bad schema)
        problem = f"{option} {name}: invalid schema: {describe_error(error)}; correct it, or {_REMEDY}"
    raise UsageError(printable(problem, _MAX_ERROR_CHARS))


def _load(path: Path, wanted: str) -> SchemaFile:
    """The content decides the format, unless the extension does."""
    from tierd.query.schemas.protobuf_compiler import compile_file_tree, parse_descriptor_set

    raw = read_file(path, _MAX_FILE_BYTES)
    if files := parse_descriptor_set(raw):
        return _load_protobuf(path, files, wanted)
    text = _decode_text(raw)
    if not text.strip():
        raise UsageError(f"the file is empty; {_REMEDY}")
    if path.suffix.lower() == ".avsc" or _JSON_START.match(text):
        return _load_avro(path, text, wanted)
    return _load_protobuf(path, compile_file_tree(text, partial(_read_import, path)), wanted)


def _load_avro(path: Path, text: str, wanted: str) -> SchemaFile:
    from tierd.query.schemas.avro_files import AvroFile
    from tierd.query.schemas.avro_format import AvroFormat

    file = AvroFile(text, partial(_read_neighbors, path))
    if wanted and not file.names:
        raise UsageError(f"it defines no named type; omit :{wanted}")
    if wanted:
        name = _choose_type(path, "type", wanted, file.names, file.names)
        schemas = {name: file.build_schema(name)}
    else:
        schemas = file.build_candidates()
    for schema in schemas.values():
        AvroFormat(schema, (), FormatOptions())  # validates it
    types = {name: partial(AvroFormat, schema, ()) for name, schema in schemas.items()}
    return SchemaFile(str(path), types, is_protobuf=False)


def _load_protobuf(path: Path, files: Sequence[Any], wanted: str) -> SchemaFile:
    from tierd.query.schemas.protobuf_format import MessageFormat, MessageTypes

    types = MessageTypes(files)
    imported = {name for file in files for name in file.dependency}
    roots = [file for file in files if file.name not in imported]
    top_level = [f"{file.package}.{item.name}".removeprefix(".") for file in roots for item in file.message_type]
    if not top_level and not (wanted and types.names):
        raise UsageError("it defines no message; pass the file that defines the records' type")
    name = _choose_type(path, "message", wanted, types.names, top_level or sorted(types.names))
    return SchemaFile(str(path), {name: partial(MessageFormat, types, name)}, is_protobuf=True)


def _choose_type(path: Path, noun: str, wanted: str, names: Collection[str], usual: Sequence[str]) -> str:
    """Return the one of *names* that ends with *wanted*. If that is empty, *usual* must have only one."""
    wanted = wanted.removeprefix(".")
    if wanted in names:
        return wanted
    choices = sorted(name for name in names if name.endswith(f".{wanted}")) if wanted else usual
    if len(choices) == 1:
        return choices[0]
    problem = f"several {noun}s" if choices else f"no {noun} {wanted}"
    listed = list_some(choices or usual, _MAX_CHOICES)
    raise UsageError(f"it has {problem}; pass {path}:{noun.upper()} with one of {listed}")


def _read_neighbors(path: Path) -> dict[Path, str]:
    """Return the text of the other .avsc files in the directory."""
    texts = {}
    total_bytes = 0
    for other in sorted(path.parent.iterdir()):
        if other.suffix.lower() != ".avsc" or other.name == path.name or not isfile(other):
            continue
        raw = read_file(other, _MAX_FILE_BYTES)
        total_bytes += len(raw)
        if total_bytes > _MAX_DIRECTORY_BYTES:
            raise UsageError(f"the .avsc files in its directory are {describe_excess(_MAX_DIRECTORY_BYTES)}")
        texts[other] = _decode_text(raw)
    return texts


def _read_import(importer: Path, name: str) -> str | None:
    for directory in importer.resolve().parents:
        if isfile(directory / name):
            return _decode_text(read_file(directory / name, _MAX_FILE_BYTES))
    return None


def _decode_text(raw: bytes) -> str:
    """Names are ASCII, so bytes of another encoding can only be in comments and documentation."""
    return raw.decode("utf-8-sig", "replace").replace("\r\n", "\n").replace("\r", "\n")
