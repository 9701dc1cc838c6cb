"""Turns Protobuf schemas into file descriptors, with protoc from grpcio-tools. Blocking."""

import re
import subprocess
import sys
from base64 import b64decode
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet
from google.protobuf.message import DecodeError

from tierd.base.text import list_some
from tierd.query.schemas.model import MAX_REFERENCES, TokenBudget, read_varint

_SOURCE_NAME = "tierd-schema.proto"
"""The only file name that protoc gets. The names of references are not safe as paths."""
_TIMEOUT_S = 30
_BASE64 = re.compile(r"[A-Za-z0-9+/]+=*")
_BUILT_IN = re.compile(r"(?:google/(?:protobuf|type)|confluent(?:/types?)?)/\w+\.proto", re.ASCII)
_MAP_ENTRY = re.compile(r"\boption\s+map_entry\s*=\s*true\s*;")
_MAP_ENTRY_MARK = 536_870_910
"""Confluent's registry spells maps out with an option that protoc refuses. This reserved number stands in for it."""
_QUALIFIED_ENTRY = re.compile(r"\brepeated\s++(\.[\w.]++)(?<=Entry)")
_INVALID_KEY_TYPES = {
    FieldDescriptorProto.Type.Value(f"TYPE_{name}") for name in ("DOUBLE", "FLOAT", "BYTES", "MESSAGE", "GROUP", "ENUM")
}
_CONFLUENT_FILES = {
    "confluent/type/decimal.proto": (
        "package confluent.type; message Decimal { bytes value = 1; uint32 precision = 2; int32 scale = 3; }"
    ),
    "confluent/types/decimal.proto": 'import public "confluent/type/decimal.proto";',
    "confluent/type/variant.proto": "package confluent.type; message Variant { bytes metadata = 1; bytes value = 2; }",
    "confluent/meta.proto": (
        'package confluent; import "google/protobuf/descriptor.proto";'
        "message Rule { string name = 1; string doc = 2; string expr = 3; string sql = 4; }"
        "message Meta { string doc = 1; map<string, string> params = 2; repeated string tags = 3;"
        " repeated Rule rules = 4; }"
    )
    + "".join(
        f"extend google.protobuf.{kind.title().replace('_', '')}Options {{ Meta {kind}_meta = 1088; }}"
        for kind in ("file", "message", "field", "enum", "enum_value")
    ),
}


def compile_files(text: str, references: Sequence[tuple[str, str]]) -> list[Any]:
    """Return the FileDescriptorProtos of a schema and of all its imports, each after its own imports.

    A schema is .proto text or a descriptor in base64. Raises ValueError and SchemaTooLarge.
    """
    tree = _FileTree(dict(references).get)
    for name, _ in references:
        tree.add_import(name)
    tree.add(_SOURCE_NAME, text)
    return list(tree.files.values())


def compile_file_tree(text: str, read_import: Callable[[str], str | None]) -> list[Any]:
    """Like `compile_files`, for a schema whose imports are found by their names."""
    tree = _FileTree(read_import)
    tree.add(_SOURCE_NAME, text)
    return list(tree.files.values())


def parse_descriptor_set(raw: bytes) -> list[Any]:
    """Like `compile_files`, for a FileDescriptorSet. Return no files if *raw* is something else."""
    try:
        descriptors = list(split_descriptor_set(raw, TokenBudget()))
        sources = {FileDescriptorProto.FromString(descriptor).name: descriptor for descriptor in descriptors}
    except DecodeError, IndexError, ValueError:
        return []
    if not all(sources):
        return []
    tree = _FileTree(sources.get)
    for name in sources:
        tree.add_import(name)
    return list(tree.files.values())


def decode_descriptor(text: str) -> bytes | None:
    """Return the serialized descriptor if a registry's schema is in base64."""
    with suppress(ValueError):
        return b64decode(text) if _BASE64.fullmatch(text) else None
    return None


def iter_messages(messages: Sequence[Any]) -> Iterator[Any]:
    """Yield these DescriptorProtos and those nested in them."""
    for message in messages:
        yield message
        yield from iter_messages(message.nested_type)


class _FileTree:
    """Compiles files after their imports.

    An import that cannot be found becomes an empty file, because it often declares only custom options.
    """

    def __init__(self, find_source: Callable[[str], str | bytes | None]) -> None:
        self._find_source = find_source
        self._budget = TokenBudget()
        self._pending: set[str] = set()
        self._missing: list[str] = []
        self.files: dict[str, Any] = {}

    def add_import(self, name: str) -> None:
        if name in self.files:
            return
        source = _find_built_in(name) or self._find_source(name)
        if source is None:
            self._missing.append(name)
        self.add(name, source or b"")

    def add(self, name: str, source: str | bytes) -> None:
        if name in self._pending or len(self._pending) > MAX_REFERENCES:
            raise ValueError(f"the imports of {name} form a cycle, or are nested too deeply")
        self._pending.add(name)
        if isinstance(source, bytes):
            file = FileDescriptorProto.FromString(source)
        elif descriptor := decode_descriptor(source):
            file = self._parse_descriptor(descriptor)
        else:
            file = FileDescriptorProto.FromString(self._compile(name, source))
        for imported in file.dependency:
            self.add_import(imported)
        file.name = name
        self.files[name] = file
        self._pending.remove(name)

    def _parse_descriptor(self, descriptor: bytes) -> Any:
        try:
            return FileDescriptorProto.FromString(check_descriptor(descriptor, self._budget))
        except DecodeError, IndexError, ValueError:
            raise ValueError("it is neither .proto text nor a descriptor") from None

    def _compile(self, name: str, text: str) -> bytes:
        self._budget.spend_on(text)
        for imported in list_imports(text):
            self.add_import(imported)
        try:
            return _run_protoc(simplify(text), FileDescriptorSet(file=self.files.values()).SerializeToString())
        except ValueError as error:
            where = "" if name == _SOURCE_NAME else f"{name}: "
            missing = f" (imports not found: {list_some(self._missing)})" if self._missing else ""
            raise ValueError(f"{where}{error}{missing}") from None


def _find_built_in(name: str) -> str | bytes | None:
    """Return the text or descriptor of a file that schemas may import without a reference."""
    if name in _CONFLUENT_FILES:
        return 'syntax = "proto3";' + _CONFLUENT_FILES[name]
    if name.startswith("google/") and _BUILT_IN.fullmatch(name):
        with suppress(ImportError):
            return bytes(import_module(name.removesuffix(".proto").replace("/", ".") + "_pb2").DESCRIPTOR.serialized_pb)
    return None


@lru_cache(maxsize=256)
def _run_protoc(text: str, imports: bytes) -> bytes:
    """protoc runs in a child process, because it writes to stderr and may abort."""
    with TemporaryDirectory(prefix="tierd-protoc-") as directory:
        Path(directory, _SOURCE_NAME).write_bytes(_MAP_ENTRY.sub(f"reserved {_MAP_ENTRY_MARK};", text).encode())
        Path(directory, "in").write_bytes(imports)
        command = [sys.executable, "-m", "grpc_tools.protoc", "-I.", "--descriptor_set_in=in", "-oout", _SOURCE_NAME]
        result = subprocess.run(command, cwd=directory, capture_output=True, timeout=_TIMEOUT_S)  # noqa: S603
        if result.returncode:
            lines = result.stderr.decode(errors="replace").replace(f"{_SOURCE_NAME}:", "line ").splitlines()
            errors = [line for line in lines if "warning" not in line.lower()]
            located = [line for line in errors if line.startswith("line ")]  # the others may be from its log
            raise ValueError("protoc: " + next(iter(located or errors), "it crashed"))
        file = FileDescriptorSet.FromString(Path(directory, "out").read_bytes()).file[0]
    for message in iter_messages(file.message_type):
        if [span.start for span in message.reserved_range] == [_MAP_ENTRY_MARK]:
            message.options.map_entry = True
            message.ClearField("reserved_range")
    _restore_map_entries(file, text)
    return bytes(file.SerializeToString())


def _restore_map_entries(file: Any, text: str) -> None:
    """Karapace drops the option `map_entry` when it prints a descriptor as text.

    Such an entry type has the name and the fields that protoc gives it, and the text refers to it by its full name.
    """
    qualified = set(_QUALIFIED_ENTRY.findall(text))
    if not qualified:
        return
    uses = Counter(field.type_name for message in iter_messages(file.message_type) for field in message.field)
    for message in iter_messages(file.message_type):
        nested = {item.name: item for item in message.nested_type}
        for field in message.field:
            name = "".join(word[:1].upper() + word[1:] for word in field.name.split("_")) + "Entry"
            is_own_entry = field.type_name.endswith(f".{message.name}.{name}") and name in nested
            if is_own_entry and field.type_name in qualified and uses[field.type_name] == 1:
                nested[name].options.map_entry |= _has_entry_fields(nested[name])


def _has_entry_fields(message: Any) -> bool:
    shape = [(field.name, field.number, field.label, field.proto3_optional) for field in message.field]
    single = FieldDescriptorProto.LABEL_OPTIONAL
    has_fields = shape == [("key", 1, single, False), ("value", 2, single, False)]
    return has_fields and message.field[0].type not in _INVALID_KEY_TYPES and not message.nested_type


# --- Counts the fields of serialized descriptors before the library parses them. No I/O.
# The functions raise SchemaTooLarge, and IndexError or ValueError if the data is no descriptor.
_VARINT = 0
_LENGTH_DELIMITED = 2
_FIXED_BYTES = {1: 8, 5: 4}
_MAX_DEPTH = 100


def split_descriptor_set(raw: bytes, budget: TokenBudget) -> Iterator[bytes]:
    """Yield the results of `check_descriptor` for each file."""
    for number, content, _ in _iter_fields(raw, budget):
        if number != FileDescriptorSet.FILE_FIELD_NUMBER or not content:
            raise ValueError("it is no descriptor set")
        yield check_descriptor(content, budget)


def check_descriptor(raw: bytes, budget: TokenBudget) -> bytes:
    """Return the FileDescriptorProto without its source positions, which are large and not needed."""
    kept = []
    for number, content, field in _iter_fields(raw, budget):
        if number != FileDescriptorProto.SOURCE_CODE_INFO_FIELD_NUMBER:
            _count_content(FileDescriptorProto.DESCRIPTOR, number, content, budget, 0)
            kept.append(raw[field])
    return b"".join(kept)


def _count_content(parent: Any, number: int, content: bytes, budget: TokenBudget, depth: int) -> None:
    field = parent.fields_by_number.get(number)
    if field is None or field.message_type is None:
        return
    if depth > _MAX_DEPTH:
        raise ValueError("it is nested too deeply")
    for inner_number, inner_content, _ in _iter_fields(content, budget):
        if inner_content:
            _count_content(field.message_type, inner_number, inner_content, budget, depth + 1)


def _iter_fields(data: bytes, budget: TokenBudget) -> Iterator[tuple[int, bytes, slice]]:
    """Yield the number of each field, its content if it has a length, and its position."""
    at = 0
    while at < len(data):
        budget.spend(1)
        start = at
        tag, at = read_varint(data, at)
        number, wire_type = divmod(tag, 8)
        content = b""
        if wire_type == _LENGTH_DELIMITED:
            length, at = read_varint(data, at)
            content = data[at : at + length]
            at += length
        elif wire_type == _VARINT:
            _, at = read_varint(data, at)
        elif wire_type in _FIXED_BYTES:
            at += _FIXED_BYTES[wire_type]
        else:
            raise ValueError(f"invalid wire type at byte {start}")
        if at > len(data):
            raise ValueError("the data ends early")
        yield number, content, slice(start, at)


# --- Rewrites .proto text that registries accept so that protoc accepts it too. No I/O.
# It drops what cannot affect decoding: custom options with their declarations, and services. Line numbers are kept.
_COMMENT_OR_STRING = re.compile(r"""//[^\n]*|/\*.*?(?:\*/|\Z)|(["'])(?:\\.|(?!\1)[^\\\n])*+\1?""", re.DOTALL)
_IMPORT = re.compile(r'\bimport\s*+(?:(?:public|weak|option)\s*+)?("++)')
_CONSTRUCT = re.compile(
    r"(?P<option>\boption\s*+(?:features\.)?(?=\())"
    r"|(?P<block>\b(?:service\s++\w++|extend\s++\.?google\.protobuf\.\w+Options)\s*+\{)"
    r"|(?P<list>\[)"
    r"|\boneof\s++\w++\s*+\{\s*+(?P<label>optional)\s"
)
_PUNCTUATION = re.compile(r"[\[\]{}(),;]")


def list_imports(text: str) -> list[str]:
    return [text[match.start(1) + 1 : match.end(1) - 1] for match in _IMPORT.finditer(_mask(text))]


def simplify(text: str) -> str:
    masked = _mask(text)
    pieces = []
    at = 0
    while match := _CONSTRUCT.search(masked, at):
        start = match.start()
        replacement = ""
        if match["label"]:  # Confluent's registry prints the synthetic oneof of an optional field
            start, end = match.span("label")
        elif match["list"]:
            replacement, end = _keep_standard_options(text, masked, match.end())
        else:
            end = _find_delimiter(text, masked, match.end(), ";" if match["option"] else "}") + 1
        lost_lines = text.count("\n", start, end) - replacement.count("\n")
        pieces += [text[at:start], replacement, "\n" * lost_lines]
        at = end
    return "".join(pieces) + text[at:]


def _mask(text: str) -> str:
    """Return a text of the same length, in which comments are spaces and strings consist of quotes."""
    return _COMMENT_OR_STRING.sub(lambda match: ('"' if match[1] else " ") * len(match[0]), text)


def _keep_standard_options(text: str, masked: str, at: int) -> tuple[str, int]:
    """Return the list of options that starts at *at* without the custom ones, and its end."""
    kept = []
    while True:
        end = _find_delimiter(text, masked, at, ",]")
        name = masked[at:end].partition("=")[0].strip()
        if name and "(" not in name:
            kept.append(text[at:end])
        at = end + 1
        if masked[end:at] != ",":
            return f"[{','.join(kept)}]" if kept else "", at


def _find_delimiter(text: str, masked: str, at: int, delimiters: str) -> int:
    """Return the position of the first delimiter outside brackets. Raises ValueError."""
    depth = 0
    for match in _PUNCTUATION.finditer(masked, at):
        if depth == 0 and match[0] in delimiters:
            return match.start()
        depth += (match[0] in "[{(") - (match[0] in "]})")
        if depth < 0:
            break
    line = text.count("\n", 0, at) + 1
    raise ValueError(f"line {line}: no {delimiters[-1]} ends what starts here")
