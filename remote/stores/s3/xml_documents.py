"""Access to the XML of a response. botocore drops unknown elements, and misreads or fails on malformed ones."""

import re
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import datetime
from email.utils import parsedate_to_datetime
from enum import Enum
from typing import Any
from xml.etree.ElementTree import Element, ParseError, fromstring, tostring

from tierd.base.errors import RemoteUnavailable

# --- Separates what tierd understands in an XML document from what is unknown, repeated or invalid. No I/O.
type Scalar = Callable[[str], bool]
"""Returns whether the text of an element is valid."""
type Schema = Mapping[str, "Scalar | Schema | Repeatable"]
"""The children that an element may have, by tag. Each may occur once, unless it is `Repeatable`."""

_NUMBER = re.compile(r"\s*[0-9]{1,19}\s*")
_ISO_DATE = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}")
_QUOTED_CHARS = 40


@dataclass(frozen=True, slots=True)
class Repeatable:
    content: Scalar | Schema


class FlawKind(Enum):
    """Each value is the format of a description."""

    UNKNOWN = "{path}"
    REPEATED = "a repeated {path}"
    INVALID = "an invalid {path} ({text!r})"


@dataclass(frozen=True, slots=True)
class Flaw:
    """An element that tierd cannot evaluate."""

    kind: FlawKind
    path: str
    text: str = ""

    def __str__(self) -> str:
        return self.kind.value.format(path=self.path, text=self.text[:_QUOTED_CHARS])


def is_text(text: str) -> bool:
    return True


def is_number(text: str) -> bool:
    return _NUMBER.fullmatch(text) is not None


def is_time(text: str) -> bool:
    parse = datetime.fromisoformat if _ISO_DATE.match(text) else parsedate_to_datetime
    try:
        parse(text).timestamp()
    except ValueError, OverflowError:
        return False
    return True


def one_of(*values: str) -> Scalar:
    return frozenset(values).__contains__


is_boolean = one_of("true", "false")


def split_element(element: Element, schema: Schema, path: str = "") -> tuple[Element, list[Flaw]]:
    """Return a copy of *element* with only the descendants that fit *schema*, and the flaws of the others.

    No occurrence of a repeated element is kept, because nothing shows which one the server applies.
    """
    understood = Element(element.tag)
    flaws = []
    if stray_text := (element.text or "").strip():
        flaws.append(Flaw(FlawKind.INVALID, path.removesuffix("/") or element.tag, stray_text))
    counts = Counter(child.tag for child in element)
    for child in element:
        expected = schema.get(child.tag)
        content = expected.content if isinstance(expected, Repeatable) else expected
        is_repeated = counts[child.tag] > 1 and not isinstance(expected, Repeatable)
        if content is None:
            flaws.append(Flaw(FlawKind.UNKNOWN, path + child.tag))
        elif is_repeated:
            flaws.append(Flaw(FlawKind.REPEATED, path + child.tag))
        elif not callable(content):
            understood_child, child_flaws = split_element(child, content, f"{path}{child.tag}/")
            understood.append(understood_child)
            flaws += child_flaws
        elif len(child) == 0 and content(child.text or ""):
            understood.append(child)
        else:
            flaws.append(Flaw(FlawKind.INVALID, path + child.tag, "".join(child.itertext())))
    return understood, flaws


# --- Reads the documents of a bucket's configuration.
_DOCUMENT = "Document"
_MALFORMED_STATUS = 500
"""botocore has given this status to a successful response that is not well-formed, before any handler sees it."""


@dataclass(frozen=True, slots=True)
class ConfigFormat:
    """The format of one part of a bucket's configuration."""

    operation: str
    root: str
    schema: Schema

    def filter_response(
        self, response_dict: dict[str, Any], customized_response_dict: dict[str, Any], **_: object
    ) -> None:
        """botocore `before-parse` handler. botocore gets only what fits the schema, and `document_of` everything."""
        if (document := read_document(self.operation, response_dict)) is None:
            return
        customized_response_dict[_DOCUMENT] = document
        if response_dict["body"]:
            understood, _flaws = split_element(document, self.schema)
            response_dict["body"] = tostring(understood)

    def describe_flaws(self, response: Mapping[str, Any], *, except_in: str | None = None) -> list[str]:
        """Describe what botocore's result lacks. *except_in* is the tag of children that the caller examines."""
        if _DOCUMENT not in response:  # nothing is configured
            return []
        document = document_of(response)
        if not document.tag:
            return ["an empty response"]
        examined = Element(document.tag)
        examined.text = document.text
        examined.extend(child for child in document if child.tag != except_in)
        _, flaws = split_element(examined, self.schema)
        wrong_root = [] if document.tag == self.root else [f"the root {document.tag}"]
        return [*wrong_root, *map(str, flaws)]


def document_of(response: Mapping[str, Any]) -> Element:
    """Return the XML of a result that `ConfigFormat` has filtered. Without any, the element is empty."""
    document: Element = response.get(_DOCUMENT, Element(""))
    return document


def read_document(operation: str, response_dict: Mapping[str, Any]) -> Element | None:
    """Return the XML of botocore's raw response without namespaces, or None if it reports an error.

    An empty body yields an element without a tag. Raise RemoteUnavailable for one that may have been cut off.
    """
    is_success = response_dict["status_code"] < 300
    if not response_dict["body"]:
        return Element("") if is_success else None
    if not is_success and response_dict["status_code"] != _MALFORMED_STATUS:
        return None
    try:
        document = fromstring(response_dict["body"])  # noqa: S314 (expat limits the expansion of entities)
    except (ParseError, ValueError, LookupError) as error:  # the last two are for the declared encoding
        raise RemoteUnavailable(
            f"the response to {operation} is not well-formed XML; check the endpoint and any proxy"
        ) from error
    remove_namespaces(document)
    return document if is_success and document.tag != "Error" else None


def remove_namespaces(document: Element) -> None:
    for element in document.iter():
        element.tag = element.tag.rpartition("}")[2]
