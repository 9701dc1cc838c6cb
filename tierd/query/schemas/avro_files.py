"""Turns an .avsc file into self-contained schemas, with the types that it uses from its directory. Blocking."""

import json
import re
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any

from tierd.base.errors import UsageError
from tierd.base.text import list_some
from tierd.query.schemas.avro_format import PRIMITIVES, RECORD_KINDS
from tierd.query.schemas.model import COMMENT, TokenBudget

UNION = "a union"
_NAMED_KINDS = ("enum", "fixed", *RECORD_KINDS)
_STRING_OR_COMMENT = re.compile(rf'("(?>[^"\\]++|\\.)*+"?)|{COMMENT}', re.DOTALL)
_MAX_CANDIDATES = 100
"""The members of a longer list are not tried one by one."""

Definition = dict[str, Any]
"""A named type with an explicit namespace."""


def strip_comments(text: str) -> str:
    """Java's parser accepts them. Line numbers are kept."""
    return _STRING_OR_COMMENT.sub(lambda match: match[1] or " " + "\n" * match[0].count("\n"), text)


class AvroFile:
    """Methods raise UsageError, SchemaTooLarge, and whatever an invalid schema causes."""

    def __init__(self, text: str, read_neighbors: Callable[[], Mapping[Path, str]]) -> None:
        """*read_neighbors* returns the text of the other .avsc files. It is called only if one is needed."""
        self._budget = TokenBudget()
        self._read_neighbors = cache(read_neighbors)
        self._parse_neighbor = cache(self._load_neighbor)
        self._document = self._parse(text)
        self._definitions = dict(_iter_definitions(self._document, ""))
        self.names = list(self._definitions)
        """The full names of the types that the file itself defines."""

    def build_schema(self, name: str) -> str:
        return json.dumps(self._expand(self._definitions[name], "", {}))

    def build_candidates(self) -> dict[str, str]:
        """Return, by name, the schemas that the file can stand for. The most likely one is first.

        A list is a union, or defines several types. If one of them uses another, the latter is more likely.
        """
        whole = json.dumps(self._expand(self._document, "", {}))
        if not isinstance(self._document, list):
            return {self.names[0] if self.names else "its type": whole}
        records = [item for item in self._document if isinstance(item, dict) and item["type"] in RECORD_KINDS]
        if len(records) < len(self._document) or len(records) > _MAX_CANDIDATES:
            return {UNION: whole}
        members = [_define(record, "")[0] for record in records]
        used = {other for name in members for other in self._list_used(name) if other != name}
        roots = {name: self.build_schema(name) for name in members if name not in used}
        return roots | {UNION: whole} if len(roots) < len(members) else {UNION: whole} | roots

    def _list_used(self, name: str) -> list[str]:
        defined: dict[str, Definition] = {}
        self._expand(self._definitions[name], "", defined)
        return list(defined)

    def _parse(self, text: str) -> Any:
        self._budget.spend_on(text)
        return json.loads(strip_comments(text))

    def _expand(self, schema: Any, namespace: str, defined: dict[str, Definition]) -> Any:
        """Return *schema* with each named type defined where it first occurs."""
        if isinstance(schema, list):
            return [self._expand(branch, namespace, defined) for branch in schema]
        if isinstance(schema, str):
            return schema if schema in PRIMITIVES else self._expand_reference(schema, namespace, defined)
        kind = schema["type"]
        if kind in ("array", "map"):
            key = "items" if kind == "array" else "values"
            return schema | {key: self._expand(schema[key], namespace, defined)}
        if kind not in _NAMED_KINDS:
            return schema if kind in PRIMITIVES else self._expand(kind, namespace, defined)
        name, definition = _define(schema, namespace)
        if name in defined:
            if _strip_docs(defined[name]) != _strip_docs(definition):
                raise UsageError(f"the type {name} has two different definitions; remove one")
            return name
        defined[name] = definition
        if kind not in RECORD_KINDS:
            return definition
        namespace = definition["namespace"]
        fields = [field | {"type": self._expand(field["type"], namespace, defined)} for field in schema["fields"]]
        return definition | {"fields": fields}

    def _expand_reference(self, reference: str, namespace: str, defined: dict[str, Definition]) -> Any:
        name = reference if "." in reference else f"{namespace}.{reference}".removeprefix(".")
        if name in defined:
            return name
        if (definition := self._find(name)) is not None:
            return self._expand(definition, "", defined)
        if name != reference and (definition := self._find(reference)) is not None:
            # Java also looks outside any namespace. fastavro does not, so the type is moved into this one.
            return self._expand(definition | {"namespace": namespace}, "", defined)
        advice = "correct the name, or put a valid .avsc file that defines it into the same directory"
        raise UsageError(f"invalid schema: the type {name} is not defined; {advice}")

    def _find(self, name: str) -> Definition | None:
        if name in self._definitions:
            return self._definitions[name]
        short_name = name.rpartition(".")[2]
        mentioning = (path for path, text in self._read_neighbors().items() if short_name in text)
        paths = [path for path in mentioning if name in self._parse_neighbor(path)]
        found = [self._parse_neighbor(path)[name] for path in paths]
        if any(_strip_docs(definition) != _strip_docs(found[0]) for definition in found):
            files = list_some([path.name for path in paths])
            raise UsageError(f"{files} define the type {name} differently; keep only the right one in the directory")
        return found[0] if found else None

    def _load_neighbor(self, path: Path) -> dict[str, Definition]:
        try:
            return dict(_iter_definitions(self._parse(self._read_neighbors()[path]), ""))
        except ValueError, KeyError, TypeError, AttributeError, RecursionError:
            return {}


def _define(schema: dict[str, Any], namespace: str) -> tuple[str, Definition]:
    """Return the full name of a named type that occurs in *namespace*, and its definition."""
    qualifier, _, name = schema["name"].rpartition(".")
    namespace = qualifier or schema.get("namespace", namespace) or ""
    return f"{namespace}.{name}".removeprefix("."), schema | {"name": name, "namespace": namespace}


def _strip_docs(item: Any) -> Any:
    if isinstance(item, dict):
        return {name: _strip_docs(member) for name, member in item.items() if name != "doc"}
    return list(map(_strip_docs, item)) if isinstance(item, list) else item


def _iter_definitions(schema: Any, namespace: str) -> Iterator[tuple[str, Definition]]:
    if isinstance(schema, list):
        for branch in schema:
            yield from _iter_definitions(branch, namespace)
    elif isinstance(schema, dict) and schema["type"] in _NAMED_KINDS:
        name, definition = _define(schema, namespace)
        yield name, definition
        for field in schema.get("fields", ()):
            yield from _iter_definitions(field["type"], definition["namespace"])
    elif isinstance(schema, dict):
        yield from _iter_definitions(schema.get("items") or schema.get("values") or schema["type"], namespace)
