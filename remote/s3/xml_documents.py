"""Access to the XML of a response. botocore drops unknown elements, and misreads or fails on malformed ones."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any
from xml.etree.ElementTree import Element, ParseError, fromstring, tostring

from tierd.base.errors import RemoteUnavailable
from tierd.remote.s3.xml_schema import Schema, split_element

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
